//! `blockctl apply` and `blockctl config export`. `docs/guides/apply.md` describes the file and the rules.
//!
//! `apply` parses the [`file`](mod@file), fetches the [`state`], and computes a [`plan`](mod@plan). It then sends the
//! plan twice: as a dry run, so that a mistake in the last entry changes nothing, and for real. No step deletes or
//! shrinks anything, and nothing is stored between runs, so a run that fails midway can simply be repeated.

mod export;
mod file;
mod plan;
mod sections;
mod state;
mod volumes;

use crate::change::Change;
use crate::commands::block_on;
use crate::commands::volume::wait_until_ready;
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result, exit};
use crate::output::{Output, count, now_ms, text_if};
use api::v1;
use client::control::{Rpc, request_id};
use file::{File, Problem, SCHEMA};
use plan::{Consent, Request, Step};
use serde_json::{Value, json};
use state::State;
use std::path::PathBuf;

/// The number of earlier changes that metad remembers when it evaluates a request of a dry run.
const DRY_RUN_MEMORY: usize = 256;

/// Create and change pools, policies, classes, projects, volumes, tiers and rules as a YAML file describes them.
///
/// Objects that the file does not mention stay as they are, and nothing is ever deleted or shrunk. With `--dry-run`,
/// the command shows the difference between the cluster and the file. Lowering a volume's redundancy, detaching a
/// policy and letting an existing volume expire need confirmation. `config export` shows the format.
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
    /// Allow changes that move replicas between drives. They run as jobs in the background.
    #[arg(long = "move")]
    allow_moves: bool,
}

#[derive(clap::Subcommand, Debug)]
#[command(infer_subcommands = true)]
pub enum ConfigCommand {
    /// Print the pools, policies, classes, projects and volumes as a file for `apply`.
    ///
    /// The file has no data and no snapshots, so it is not a backup.
    #[command(after_help = examples!("config export > storage.yaml"))]
    Export,
}

impl ConfigCommand {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let file = export::export(&State::fetch(&context.control()?, None).await?, now_ms());
        Ok(Output::new(SCHEMA, json!(file), file.to_yaml()))
    }
}

/// What became of a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    /// It has been made, or has passed the dry run.
    Accepted,
    /// It has started the job with this ID.
    Started(u64),
    /// The dry run cannot tell whether it would succeed.
    Unchecked,
}

impl Apply {
    pub fn run(self, context: &Context) -> Result<Output> {
        let (source, text) = match self.file.as_os_str() == "-" {
            true => ("stdin".to_owned(), std::io::read_to_string(std::io::stdin())),
            false => (self.file.display().to_string(), std::fs::read_to_string(&self.file)),
        };
        let text = text.map_err(|error| Failure::io(&source, &error))?;
        let file = File::parse(&text).map_err(|problem| problem.in_file(&source))?;
        block_on(self.apply(context, &source, &file))
    }

    async fn apply(&self, context: &Context, source: &str, file: &File) -> Result<Output> {
        let located = |problem: Problem| problem.in_file(source);
        let trial = Change::new(context.control()?, "", true);
        let state = State::fetch(trial.control(), Some(file)).await?;
        let (steps, notes) = (plan::plan(file, &state).map_err(located)?, sections::notes(file, &state));
        let needing = |consent| steps.iter().filter(move |step| step.consent == consent);
        let quote = |consent| Vec::from_iter(needing(consent).map(|step| format!("\n  {step}"))).concat();
        if let Some(step) = needing(Consent::Move).next().filter(|_| !self.allow_moves) {
            let error = Failure::new(ErrorCode::APPLY_MOVES_DATA, format!("{} needs a move", step.object()))
                .cause(format!("these changes copy data between drives:{}", quote(Consent::Move)))
                .fix("run the command again with --move");
            return Err(located(step.locate(error)));
        }

        let mut outcomes = Vec::new();
        for (index, step) in steps.iter().enumerate() {
            outcomes.push(match send(&trial, &step.request).await {
                Err(error) if step.is_dependent && may_pass_later(&error, index) => Outcome::Unchecked,
                result => result.map_err(|error| located(step.locate(error)))?,
            });
        }
        if context.dry_run {
            return Ok(report(&steps, &outcomes, &notes, true));
        }
        if needing(Consent::Confirmation).next().is_some() {
            context.confirm(
                &format!("reduce the protection of data:{}", quote(Consent::Confirmation)),
                "apply",
            )?;
        }

        let change = context.change("")?;
        for (index, step) in steps.iter().enumerate() {
            let progress = format!("{index} of {} made before it", count(steps.len(), "change"));
            let result = send(&change, &step.request).await;
            outcomes[index] = result.map_err(|error| located(step.locate(error.cause(progress))))?;
        }
        Ok(report(&steps, &outcomes, &notes, false))
    }
}

/// Returns whether the dry run's refusal of step number `index` may be wrong because the step depends on earlier ones.
///
/// metad applies the commands of a dry run on top of each other, which is where it checks sizes against quotas. But it
/// looks names up and places replicas in the real state.
fn may_pass_later(error: &Failure, index: usize) -> bool {
    match error.code {
        ErrorCode::VOLUME_TOO_LARGE | ErrorCode::PROJECT_QUOTA | ErrorCode::ENCRYPTION_REQUIRED => {
            index >= DRY_RUN_MEMORY
        }
        _ => matches!(
            error.exit,
            exit::NOT_FOUND | exit::CONFLICT | exit::STATE | exit::FULL | exit::PRECONDITION
        ),
    }
}

async fn send(change: &Change, request: &Request) -> Result<Outcome> {
    macro_rules! send {
        ($request:ident, $method:ident) => {{
            let mut request = $request.clone();
            request.request_id = request_id();
            change.send(request, Rpc::$method).await?
        }};
    }
    let job = |response: Option<v1::DrainResponse>| {
        response.and_then(|response| response.job).map_or(Outcome::Accepted, |job| Outcome::Started(job.id))
    };
    let placed = match request {
        Request::Assign(request) => return Ok(job(send!(request, assign_drives))),
        Request::Move(request) => return Ok(job(send!(request, move_volume))),
        Request::Create(request) => send!(request, create_volume).and(Some(&request.name)),
        Request::Grow(request) => send!(request, resize_volume).and(Some(&request.name)),
        Request::Policy(request) => send!(request, create_policy).and(None),
        Request::Class(request) => send!(request, set_class).and(None),
        Request::Project(request) => send!(request, set_project).and(None),
        Request::Set(request) => send!(request, set_volume).and(None),
        Request::Tier(request) => send!(request, set_tier).and(None),
        Request::Rule(request) => send!(request, set_lifecycle_rule).and(None),
        Request::Cache(request) => send!(request, set_cache).and(None),
        Request::Attach(request) => send!(request, attach_policy).and(None),
    };
    if let Some(volume) = placed {
        wait_until_ready(change.control(), volume).await?;
    }
    Ok(Outcome::Accepted)
}

fn report(steps: &[Step], outcomes: &[Outcome], notes: &[String], is_dry_run: bool) -> Output {
    let (mut lines, mut changes) = (String::new(), Vec::new());
    for (step, &outcome) in steps.iter().zip(outcomes) {
        let job = if let Outcome::Started(id) = outcome { Some(format!("j{id}")) } else { None };
        let needs_confirmation = step.consent == Consent::Confirmation;
        lines += &format!("\n{step}");
        lines += &text_if(is_dry_run && needs_confirmation, " (needs confirmation)");
        lines += &text_if(outcome == Outcome::Unchecked, " (*)");
        lines.extend(job.iter().map(|job| format!(" (job {job})")));
        changes.push(json!({
            "action": if step.is_new { "create" } else { "change" }, "kind": step.kind, "name": step.name,
            "line": step.name.line, "details": step.details, "needs_confirmation": needs_confirmation,
            "checked": outcome != Outcome::Unchecked, "job": job,
        }));
    }
    if outcomes.contains(&Outcome::Unchecked) {
        lines +=
            "\n(*) Depends on earlier changes, so its placement and quotas are checked only when it is made.";
    }
    let summary = match steps.len() {
        0 => "no changes: the cluster agrees with the file".into(),
        number => count(number, "change"),
    };
    let mut output = match is_dry_run {
        true => Output::dry_run(&format!("make {summary}")),
        false => Output::new("apply/1", json!({}), format!("Made {summary}")),
    };
    output.text += &lines;
    output.text.extend(notes.iter().map(|note| format!("\nNote: {note}")));
    output.json.insert("notes".into(), Value::from(notes));
    output.json.insert("changes".into(), Value::from(changes));
    output
}

#[cfg(test)]
mod tests;
