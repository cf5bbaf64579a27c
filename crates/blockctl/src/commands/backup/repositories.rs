//! `blockctl repository`: the places that receive backups.

use super::access::{self, Access};
use crate::commands::job;
use crate::prelude::*;
use proto::text::format_ms;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Add(Add),
    /// List the repositories.
    #[command(visible_alias = "ls", after_help = examples!("repository list"))]
    List,
    /// Show a repository and the results of its upkeep.
    #[command(after_help = examples!("repository show offsite", "repository show offsite --print-key > offsite.key"))]
    Show {
        /// Name of the repository.
        name: String,
        /// Print only the repository's key, for a standby site. It opens all backups of volumes in this repository.
        #[arg(long)]
        print_key: bool,
    },
    Set(Set),
    /// Give a repository format 3, which makes incremental backups smaller, and prune it.
    ///
    /// A new repository already has it. The existing backups stay, but blockd 0.2.0 can no longer read them.
    #[command(after_help = examples!("repository upgrade offsite"))]
    Upgrade {
        /// Name of the repository.
        name: String,
    },
    /// Make the cluster forget a repository and its key. The backups in it are left as they are.
    #[command(visible_alias = "rm", after_help = examples!("repository remove offsite"))]
    Remove {
        /// Name of the repository.
        name: String,
    },
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Add(args) => args.run(context).await,
            Command::List => {
                let listed = context.control()?.call(v1::ListRequest {}, Rpc::list_repositories).await?;
                let text = columns!(for repository in &listed.repositories => {
                    "NAME" => repository.name,
                    "URL" => repository.url,
                    "BACKUPS" => repository.backups,
                    "DAMAGED" => repository.damaged.len(),
                    "METADATA" => when(repository.metadata_ms),
                });
                Ok(Output::new("repository.list/2", json::of(&listed), text))
            }
            Command::Show { name, print_key: false } => Ok(show(fetch(&context.control()?, &name).await?)),
            Command::Set(args) => args.run(context).await,
            Command::Upgrade { name } => upgrade(context, name).await,
            Command::Show { name, print_key: true } => {
                let request = v1::ShowRepositoryAccessRequest { repository: Some(name.clone()) };
                let key = context.control()?.call(request, Rpc::show_repository_access).await?.key;
                Ok(Output::new("repository.key/1", json!({"repository": name, "key": key}), key))
            }
            Command::Remove { name } => {
                fetch(&context.control()?, &name).await?;
                let action = format!(
                    "forget repository {name} and its key, so that its backups need a recovery kit from before now"
                );
                let change = context.destructive_change(&action, &name)?;
                let request = v1::NameRequest { name, request_id: request_id() };
                job::run(&change, "repository.remove/1", request, Rpc::remove_repository).await
            }
        }
    }
}

/// Create a backup repository, or add one that exists.
///
/// Without a key, the command creates the repository. Run `kit save` afterwards, because its new key would otherwise be
/// lost with the cluster. With a key or a recovery kit, the command adds an existing repository.
///
/// Every host mounts an NFS or SMB share by itself, and the repository is the folder `blockd` in it. A storage of
/// Proxmox VE stands for its share. If you give a path instead, all hosts must have the same file system mounted there.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "repository add nas nfs://nas.lan/volume1/backups",
    "repository add nas proxmox://synology",
    "repository add far s3://backups/lab --s3-endpoint https://s3.lan --credentials-file s3",
    "repository add nas smb://nas.lan/backups --credentials-file login --key-file nas.key",
))]
pub struct Add {
    /// Name by which this cluster refers to the repository.
    #[arg(value_parser = access::name)]
    name: String,
    /// `nfs://SERVER/EXPORT`, `smb://SERVER/SHARE`, `proxmox://STORAGE`, `s3://BUCKET/PREFIX`, or an absolute path.
    url: String,
    #[command(flatten)]
    access: Access,
    /// Create the repository with the given key or passphrase.
    #[arg(long)]
    create: bool,
    /// Limit on the transfer rate of all jobs together, such as 20MB/s.
    #[arg(long, value_name = "RATE", value_parser = access::rate)]
    bwlimit: Option<u64>,
    /// Protect each new backup with S3 Object Lock for this long, such as 30d. The lock cannot be lifted.
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    lock: Option<Duration>,
}

impl Add {
    async fn run(self, context: &Context) -> Result<Output> {
        let Add { name, url, bwlimit, .. } = self;
        let mut lock_ms = self.lock.map(declarative::values::millis);
        let mut access = match self.access.read_kit()? {
            Some(kit) => {
                let entry = self.access.load_from(&kit, Some(name.as_str()), Some(url.as_str()))?;
                lock_ms = lock_ms.or(entry.lock_ms);
                entry.access.unwrap_or_default()
            }
            None => self.access.load(&url)?,
        };
        let change = context.change(&format!("add repository {name} at {url}"))?;
        let new_key = access.key.is_empty().then(|| repository::Key::generate().expose().to_owned());
        access.key = new_key.clone().unwrap_or(access.key);
        let request = v1::AddRepositoryRequest {
            name: name.clone(),
            access: Some(access),
            create: new_key.is_some() || self.create,
            lock_ms,
            bwlimit,
            request_id: request_id(),
        };
        let Output { json, mut text, .. } = job::run(&change, "", request, Rpc::add_repository).await?;
        if new_key.is_some() {
            text += "\nOnly this cluster has its key. To keep it safe, run: blockctl kit save FILE";
        }
        if !context.dry_run {
            text += &offer_to_use(context, &name)
                .await
                .unwrap_or_else(|failure| format!("\nNo plan was changed: {}", failure.summary()));
        }
        // The job replaces the name of a Proxmox VE storage by the address of its share.
        let url = json.get("url").and_then(|stored| stored.as_str()).unwrap_or(&url);
        let created = json.get("created");
        let backups = json.get("backups");
        let json =
            json!({"repository": name, "url": url, "created": created, "backups": backups, "key": new_key});
        Ok(change.report(Output::new("repository.add/1", json, text)))
    }
}

/// Offers to back up to a new repository, because nothing does by itself. Without a terminal, returns the command for that.
async fn offer_to_use(context: &Context, repository: &str) -> Result<String> {
    let control = context.control()?;
    let listed = control.call(v1::ListRequest::default(), Rpc::list_plans).await?;
    let suggested = listed.suggested.unwrap_or_default();
    let mut specs = listed.plans.into_iter().filter_map(|plan| plan.spec);
    let existing = specs.find(|spec| spec.applies_to.iter().any(|target| target == "cluster"));
    // A read-only repository takes no backups.
    let Some(entry) = suggested.backups.first() else { return Ok(String::new()) };
    let entry = v1::PlanBackups { repository: repository.into(), ..entry.clone() };

    let command = match &existing {
        Some(spec) => format!(
            "blockctl plan set {} --repository {repository} --backups daily \
             --keep-backups daily=14,weekly=8,monthly=6 --test-restore monthly",
            spec.name
        ),
        None => "blockctl plan set default --for cluster".to_owned(),
    };
    let advice = format!("\nNo plan backs up to it yet. To back up all guests daily, run: {command}");
    let mut spec = existing.unwrap_or(v1::PlanSpec { backups: Vec::new(), ..suggested });
    if !context.asks() || !spec.backups.is_empty() || spec.needs_no_backups {
        return Ok(advice);
    }

    eprint!("Back up all guests to {repository} daily, with plan {}? [Y/n] ", spec.name);
    if !matches!(read_line("the terminal")?.trim(), "" | "y" | "Y" | "yes") {
        return Ok(advice);
    }
    spec.backups.push(entry);
    let request =
        v1::SetPlanRequest { spec: Some(spec), confirmation: String::new(), request_id: request_id() };
    Ok(format!("\n{}", control.call(request, Rpc::set_plan).await?.message))
}

/// Change the address, the credentials or the bandwidth limit of a repository.
///
/// The command moves no data. A new address counts only once a host has found the same repository there, with all its
/// backups. Running jobs continue with the new values.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("repository set offsite --bwlimit 20MB/s", "repository set nas --url /mnt/new"))]
#[command(group = clap::ArgGroup::new("changes").required(true).multiple(true))]
pub struct Set {
    /// Name of the repository.
    name: String,
    /// File with the lines `username=...` and `password=...` for SMB, or `AWS_ACCESS_KEY_ID=...` and
    /// `AWS_SECRET_ACCESS_KEY=...` for S3.
    #[arg(long, value_name = "FILE", group = "changes")]
    credentials_file: Option<PathBuf>,
    /// Limit on the transfer rate of all jobs together, such as 20MB/s, or 0 for none.
    #[arg(long, value_name = "RATE", value_parser = access::rate, group = "changes")]
    bwlimit: Option<u64>,
    /// `nfs://SERVER/EXPORT`, `smb://SERVER/SHARE`, `proxmox://STORAGE`, `s3://BUCKET/PREFIX`, or an absolute path.
    #[arg(long, group = "changes")]
    url: Option<String>,
    /// URL of the S3 server, or "" for Amazon S3.
    #[arg(long, value_name = "URL", group = "changes")]
    s3_endpoint: Option<String>,
    /// S3 region.
    #[arg(long, value_name = "REGION", group = "changes")]
    s3_region: Option<String>,
    /// File with the certificate of the S3 server or of its authority, or /dev/null for none.
    #[arg(long, value_name = "FILE", group = "changes")]
    ca_file: Option<PathBuf>,
    /// Allow an S3 server without TLS.
    #[arg(long, requires = "s3_endpoint")]
    allow_http: bool,
    /// Accept the new address even if backups are missing there.
    #[arg(long = "allow-missing")]
    force: bool,
    /// After `kit import`, declare that the old site is gone. This cluster then continues its backups.
    #[arg(long, group = "changes")]
    take_over: bool,
    /// Period within which all data is read again, such as 30d, or `sample` to read 2 % each month [default: sample on S3,
    /// and otherwise 30d]
    #[arg(long, value_name = "PERIOD", value_parser = |text: &str| period(text, "sample"), group = "changes")]
    verify: Option<u64>,
    /// How long the backups of a volume are kept after this cluster has erased it, such as 90d, or `forever` [default:
    /// forever]
    #[arg(long, value_name = "PERIOD", value_parser = |text: &str| period(text, "forever"), group = "changes")]
    keep_deleted: Option<u64>,
}

/// Parses a duration into milliseconds, or the word `zero` into 0.
fn period(text: &str, zero: &str) -> Result<u64, String> {
    match proto::text::parse_duration(text) {
        _ if text == zero => Ok(0),
        Ok(duration) if !duration.is_zero() => Ok(values::millis(duration)),
        _ => Err(format!("expected a duration such as 30d, or `{zero}`")),
    }
}

/// Describes the scheduled verification of a repository.
pub fn describe_verification(repository: &v1::Repository) -> String {
    let Some(bytes) = repository.verify_monthly_bytes else { return String::new() };
    let scope = match repository.verify_period_ms {
        Some(period_ms) => format!("reads all data within {}", format_ms(period_ms)),
        None => "checks weekly that all data exists, and reads a sample".into(),
    };
    format!("{scope} (about {} per month)", format_size(bytes))
}

impl Set {
    async fn run(self, context: &Context) -> Result<Output> {
        let losing = text_if(self.force, ", even if it loses backups");
        let taking =
            text_if(self.take_over, ", and refuse further backups of the old site's volumes from there");
        let keep_ms = self.keep_deleted.filter(|period_ms| *period_ms > 0);
        let expiring = keep_ms.map(|period_ms| {
            format!(
                ", and delete the backups of every volume that was erased over {} ago",
                format_ms(period_ms)
            )
        });
        let action =
            format!("change repository {}{losing}{taking}{}", self.name, expiring.unwrap_or_default());
        let change =
            context.risky_change(&action, &self.name, self.force || self.take_over || keep_ms.is_some())?;
        let credentials = self.credentials_file.map(|file| access::credentials(Some(&file))).transpose()?;
        let request = v1::SetRepositoryRequest {
            name: self.name,
            credentials,
            bwlimit: self.bwlimit,
            url: self.url,
            allow_http: self.s3_endpoint.is_some().then_some(self.allow_http),
            s3_endpoint: self.s3_endpoint,
            s3_region: self.s3_region,
            ca_pem: self.ca_file.as_deref().map(access::read).transpose()?,
            force: self.force,
            take_over: self.take_over,
            verify_period_ms: self.verify,
            keep_deleted_ms: self.keep_deleted,
            request_id: request_id(),
        };
        job::run(&change, "repository.set/1", request, Rpc::set_repository).await
    }
}

async fn upgrade(context: &Context, name: String) -> Result<Output> {
    let action = format!("upgrade repository {name} to format 3, which blockd 0.2.0 cannot read");
    let change = context.destructive_change(&action, &name)?;
    let request = v1::PruneBackupsRequest {
        repository: Some(name),
        upgrade_format: true,
        request_id: request_id(),
        ..Default::default()
    };
    job::run(&change, "repository.upgrade/1", request, Rpc::prune_backups).await
}

/// Formats a time in the past, where 0 stands for never.
fn when(unix_ms: u64) -> String {
    if unix_ms == 0 { "never".into() } else { ago(unix_ms) }
}

async fn fetch(control: &Control, name: &str) -> Result<v1::Repository> {
    let mut all = control.call(v1::ListRequest {}, Rpc::list_repositories).await?.repositories.into_iter();
    all.find(|repository| repository.name == name).ok_or_else(|| {
        Failure::new(ErrorCode::UNKNOWN_REPOSITORY, format!("repository {name} does not exist"))
            .fix("blockctl repository list")
    })
}

fn show(shown: v1::Repository) -> Output {
    let json = json::of(&shown);
    let verification = describe_verification(&shown);
    let failure = shown.metadata_failure.map(|failure| format!("; the last attempt failed: {failure}"));
    let text = details(&[
        ("Name", shown.name + &text_if(!shown.connected, " (not connected yet)")),
        ("ID", shown.repository_id),
        ("URL", shown.url),
        ("S3 endpoint", shown.s3_endpoint.unwrap_or_default()),
        ("S3 region", shown.s3_region.unwrap_or_default()),
        ("Bandwidth limit", access::rate_text(shown.bwlimit)),
        ("Object Lock", shown.lock_ms.map(Duration::from_millis).map(format_duration).unwrap_or_default()),
        ("Read-only, as of", shown.as_of_ms.map(format_date).unwrap_or_default()),
        ("Read-only", text_if(shown.awaits_take_over, "until it is taken over")),
        ("Contents", format!("{} of {}", count(shown.backups, "backup"), count(shown.volumes, "volume"))),
        ("Damaged", list(&shown.damaged)),
        ("Unusable on", shown.node_failures.join("; ")),
        ("Metadata backed up", when(shown.metadata_ms) + &failure.unwrap_or_default()),
        ("Verification", verification),
        ("Verified", when(shown.verified_ms)),
        (
            "Deleted volumes",
            shown.keep_deleted_ms.map_or_else(
                || "kept for ever".into(),
                |period_ms| format!("kept for {}", format_ms(period_ms)),
            ),
        ),
        ("Pruned", when(shown.pruned_ms)),
    ]);
    Output::new("repository.show/2", json, text)
}
