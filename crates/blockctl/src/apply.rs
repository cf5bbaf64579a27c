//! `blockctl apply` and `blockctl config export`, on top of [`declarative::apply`].

use crate::prelude::*;
use crate::runtime::block_on;
use declarative::apply::{self, Input, Plan};

/// Create and change the objects that a YAML file describes.
///
/// These are pools, plans, classes, projects, volumes, tiers and rules.
/// Objects that the file does not mention stay as they are, and nothing is ever deleted or shrunk. With `--dry-run`,
/// the command shows the difference between the cluster and the file. Lowering a volume's redundancy, shortening a
/// plan and letting an existing volume expire need confirmation. `config export` shows the format.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "apply -f storage.yaml --dry-run",
    "apply -f storage.yaml",
    "apply -f storage.yaml --move",
))]
pub struct Apply {
    /// The file, or `-` for standard input.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Allow changes that move copies between drives. They run as jobs in the background.
    #[arg(long = "move")]
    allow_moves: bool,
}

#[derive(clap::Subcommand, Debug)]
pub enum ConfigCommand {
    #[command(flatten)]
    Settings(crate::commands::cluster::Config),
    /// Print the pools, plans, classes, projects and volumes as a file for `apply`.
    ///
    /// The file has no data and no snapshots, so it is not a backup.
    #[command(after_help = examples!("config export > storage.yaml"))]
    Export,
}

impl ConfigCommand {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if let ConfigCommand::Settings(command) = self {
            return command.run(context).await;
        }
        let exported = apply::export(&context.control()?).await?;
        let mut json = json::of(&exported);
        Ok(match context.format {
            // A user who asks for YAML expects a file that `apply` accepts.
            Format::Yaml => Output::new(apply::SCHEMA, json["config"].take(), ""),
            _ => Output::new("config.export/1", json, exported.file),
        })
    }
}

impl Apply {
    pub fn run(self, context: &Context) -> Result<Output> {
        let (source, text) = match self.file.as_os_str() == "-" {
            true => ("stdin".to_owned(), std::io::read_to_string(std::io::stdin())),
            false => (self.file.display().to_string(), std::fs::read_to_string(&self.file)),
        };
        let text = text.map_err(|error| Failure::io(&source, &error))?;
        let input = Input::parse(&source, &text)?;
        block_on(async {
            let control = context.control()?;
            let plan = Plan::check(&control, &input, self.allow_moves).await?;
            if context.dry_run {
                return Ok(report(&plan.preview()));
            }
            if let Some(action) = plan.to_confirm() {
                context.confirm(&action, "apply")?;
            }
            Ok(report(&plan.execute().await?))
        })
    }
}

fn report(report: &v1::ConfigChanges) -> Output {
    let summary = match report.changes.len() {
        0 => "no changes: the cluster agrees with the file".into(),
        number => count(number, "change"),
    };
    let mut text = format!("{} {summary}", if report.dry_run { "Would make" } else { "Made" });
    for change in &report.changes {
        text += &format!("\n{change}");
        text += &text_if(report.dry_run && change.needs_confirmation, " (needs confirmation)");
        text += &text_if(!change.checked, " (*)");
        text.extend(change.job.map(|job| format!(" (job j{job})")));
    }
    if report.changes.iter().any(|change| !change.checked) {
        text +=
            "\n(*) Depends on earlier changes, so its placement and quotas are checked only when it is made.";
    }
    Output::new("apply/1", json::of(report), text)
}
