//! `blockctl repository`: the places that receive backups.

use super::access::{self, Access};
use super::tasks;
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result, exit};
use crate::output::{Output, ago, count, details, list, now_ms, table, text_if};
use backup::tiers::{StandbySource, Tier, TierConfig};
use backup::{
    Catalog, DrillResult, Record, Records, RepositoryConfig, RepositorySecret, RepositoryStatus, Stored,
    Task, VolumeStatus, Work,
};
use client::control::Control;
use client::records::{self, Commit};
use proto::text::format_size;
use serde_json::{Value, json};
use std::path::PathBuf;

#[derive(clap::Subcommand, Debug)]
#[command(infer_subcommands = true)]
pub enum Command {
    Add(Add),
    /// List the repositories.
    #[command(visible_alias = "ls", after_help = examples!("repository list"))]
    List,
    /// Show a repository and the results of its upkeep.
    #[command(after_help = examples!("repository show offsite"))]
    Show {
        /// Name of the repository.
        name: String,
    },
    Set(Set),
    /// Print the key of a repository.
    ///
    /// Anyone who has the key and can reach the repository can read all its backups.
    #[command(after_help = examples!("repository key offsite > offsite.key"))]
    Key {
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
                let all = Overview::fetch(&context.control()?).await?;
                let json = json!({"repositories": Value::from_iter(all.iter().map(Overview::to_json))});
                let header = ["NAME", "URL", "BACKUPS", "DAMAGED", "METADATA"];
                Ok(Output::new("repository.list/1", json, table(&header, all.iter().map(Overview::row))))
            }
            Command::Show { name } => {
                let control = context.control()?;
                access::fetch(&control, &name).await?;
                let overview =
                    Overview::fetch(&control).await?.into_iter().find(|overview| overview.name == name);
                Ok(overview.map(|overview| overview.show()).unwrap_or_default())
            }
            Command::Set(args) => args.run(context).await,
            Command::Key { name } => {
                let control = context.control()?;
                access::fetch(&control, &name).await?;
                let key = access::fetch_secret(&control, &name).await?.value.key;
                Ok(Output::new("repository.key/1", json!({"repository": name, "key": key}), key))
            }
            Command::Remove { name } => remove(context, &name).await,
        }
    }
}

/// Create a backup repository, or add one that exists.
///
/// Without a key, the command creates the repository and prints its new key. Keep that key outside the cluster,
/// because no backup can be read without it. With a key, the command adds an existing repository.
///
/// The backup daemons on all nodes must be able to reach the repository, but this host need not. A directory must
/// therefore be on a file system that all nodes mount at the same path.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "repository add nas /mnt/nas/blockd",
    "repository add far s3://backups/lab --s3-endpoint https://s3.lan --credentials-file s3",
    "repository add nas /mnt/nas/blockd --key-file nas.key",
))]
pub struct Add {
    /// Name by which this cluster refers to the repository.
    #[arg(value_parser = access::name)]
    name: String,
    /// `s3://BUCKET/PREFIX`, or the absolute path of a directory.
    url: String,
    #[command(flatten)]
    access: Access,
    /// Create the repository with the given key or passphrase.
    #[arg(long)]
    create: bool,
    /// Default limit on the transfer rate of each job, such as 20MB/s.
    #[arg(long, value_name = "RATE", value_parser = access::rate)]
    bwlimit: Option<u64>,
}

impl Add {
    async fn run(self, context: &Context) -> Result<Output> {
        let Add { name, url, .. } = &self;
        let (config, mut secret) = self.access.load(url)?;
        let change = context.change(&format!("add repository {name} at {url}"))?;
        if let Some(existing) = records::get::<RepositoryConfig>(change.control(), name).await? {
            return Err(Failure::new(
                ErrorCode::REPOSITORY_IN_USE,
                format!("repository {name} already exists"),
            )
            .with_exit(exit::CONFLICT)
            .cause(format!("it is at {}", existing.value.url))
            .fix("choose another name"));
        }
        let is_new_key = secret.key.is_empty();
        if is_new_key {
            repository::Key::generate().expose().clone_into(&mut secret.key);
        }
        let commit = Commit::new()
            .expect::<RepositoryConfig>(name, 0)
            .put(name, &RepositoryConfig { bwlimit: self.bwlimit, added_ms: now_ms(), ..config })
            .put(name, &secret);
        let work = Work::Connect { repository: name.clone(), create: is_new_key || self.create };
        let Some(ids) = tasks::submit(context, &change, commit, vec![work]).await? else {
            return Ok(change.preview());
        };
        let task = tasks::succeed(change.control(), ids[0]).await?;
        let warning = format!(
            "\nIts key is:\n\n    {}\n\nStore the key outside this cluster now. If the cluster is lost, no backup can be \
             read without it.",
            secret.key
        );
        let json = json!({
            "repository": name, "url": url, "created": task.result["created"], "backups": task.result["backups"],
            "key": is_new_key.then_some(&secret.key),
        });
        Ok(Output::new("repository.add/1", json, task.message + &text_if(is_new_key, warning)))
    }
}

/// Change the S3 credentials or the default bandwidth limit of a repository.
///
/// Jobs that are running keep the old values.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("repository set offsite --bwlimit 20MB/s"))]
#[command(group = clap::ArgGroup::new("changes").required(true).multiple(true))]
pub struct Set {
    /// Name of the repository.
    name: String,
    /// File with the lines `AWS_ACCESS_KEY_ID=...` and `AWS_SECRET_ACCESS_KEY=...`.
    #[arg(long, value_name = "FILE", group = "changes")]
    credentials_file: Option<PathBuf>,
    /// Default limit on the transfer rate of each job, such as 20MB/s, or 0 for none.
    #[arg(long, value_name = "RATE", value_parser = access::rate, group = "changes")]
    bwlimit: Option<u64>,
}

impl Set {
    async fn run(self, context: &Context) -> Result<Output> {
        let name = &self.name;
        let change = context.change(&format!("change repository {name}"))?;
        let Stored { value: mut config, version, .. } = access::fetch(change.control(), name).await?;
        config.bwlimit = self.bwlimit.or(config.bwlimit).filter(|limit| *limit > 0);
        let mut commit = Commit::new().expect::<RepositoryConfig>(name, version).put(name, &config);
        if let Some(file) = &self.credentials_file {
            let mut secret = access::fetch_secret(change.control(), name).await?.value;
            (secret.access_key_id, secret.secret_access_key) = access::credentials(Some(file))?;
            commit = commit.put(name, &secret);
        }
        let message = format!("Changed repository {name}");
        tasks::commit(&change, &commit.event("RepositoryChanged", &message)).await?;
        Ok(change.report(Output::message("repository.set/1", message)))
    }
}

/// Returns what still needs the repository `name`: policies, standbys, cold volumes and unfinished jobs.
fn users(records: &Records, name: &str) -> Vec<String> {
    let is_result = |key: &str| {
        [VolumeStatus::PREFIX, DrillResult::PREFIX, Catalog::PREFIX].iter().any(|p| key.starts_with(p))
    };
    let names_it =
        |json: &str| serde_json::from_str(json).is_ok_and(|value: Value| value["repository"] == name);
    let others = records.iter().filter(|(key, json)| !is_result(key) && names_it(json));
    let others = others.map(|(key, json)| match serde_json::from_str::<backup::tiers::ColdVolume>(json) {
        Ok(cold) => format!("cold volume {}", cold.volume),
        Err(_) => key.trim_start_matches(backup::WATCHED).replacen('/', " ", 1),
    });
    let is_cold = records.value::<TierConfig>(Tier::Cold.as_str()).is_some_and(|tier| tier.location == name);
    let patterns = records.value::<StandbySource>(name).unwrap_or_default().patterns.into_iter();
    let others = others
        .chain(is_cold.then(|| "the cold tier".into()))
        .chain(patterns.map(|text| format!("standby {text}")));
    let mut tasks = records.all::<Task>();
    tasks.retain(|task| !task.value.state.has_ended() && task.value.work.repository() == Some(name));
    others.chain(tasks.iter().map(|task| format!("job {}", task.value.id))).collect()
}

async fn remove(context: &Context, name: &str) -> Result<Output> {
    let control = context.control()?;
    let (config, records) = (access::fetch(&control, name).await?, records::read(&control, "").await?);
    let users = users(&records, name);
    if !users.is_empty() {
        return Err(Failure::new(ErrorCode::REPOSITORY_IN_USE, format!("repository {name} is in use"))
            .cause(format!("it is needed by {}", list(&users)))
            .fix("delete its policies and standbys, recall its cold volumes, unset its tier, and wait for its jobs"));
    }
    let action = format!("forget repository {name} and its key, without which its backups cannot be read");
    let change = context.destructive_change(&action, name)?;
    let message = format!("Removed repository {name}; its backups remain at {}", config.value.url);
    let mut commit = Commit::new()
        .expect::<RepositoryConfig>(name, config.version)
        .delete::<RepositoryConfig>(name)
        .delete::<RepositorySecret>(name)
        .delete::<RepositoryStatus>(name);
    for catalog in records.all::<Catalog>().iter().filter(|catalog| catalog.value.repository == name) {
        commit = commit
            .delete::<Catalog>(&catalog.name)
            .delete::<VolumeStatus>(&catalog.name)
            .delete::<DrillResult>(&catalog.name);
    }
    tasks::commit(&change, &commit.event("RepositoryRemoved", &message)).await?;
    Ok(change.report(Output::message("repository.remove/1", message)))
}

/// The cluster's records of one repository.
struct Overview {
    name: String,
    config: RepositoryConfig,
    status: RepositoryStatus,
    volumes: usize,
    backups: u64,
}

/// Formats a time in the past, where 0 stands for never.
pub fn when(unix_ms: u64) -> String {
    if unix_ms == 0 { "never".into() } else { ago(unix_ms) }
}

impl Overview {
    async fn fetch(control: &Control) -> Result<Vec<Overview>> {
        let (records, catalogs) =
            (records::read(control, backup::WATCHED).await?, records::list::<Catalog>(control).await?);
        let overview = |Stored { name, value: config, .. }: Stored<RepositoryConfig>| {
            let own =
                || catalogs.iter().map(|catalog| &catalog.value).filter(|catalog| catalog.repository == name);
            let volumes =
                own().filter(|catalog| !catalog.volume.starts_with(backup::METADATA_PREFIX)).count();
            let backups = own().map(|catalog| catalog.backups.len() as u64 + catalog.omitted).sum();
            Overview { status: records.value(&name).unwrap_or_default(), name, config, volumes, backups }
        };
        Ok(records.all().into_iter().map(overview).collect())
    }

    fn to_json(&self) -> Value {
        let Overview { config, status, .. } = self;
        json!({
            "name": self.name, "url": config.url, "s3_endpoint": config.endpoint, "s3_region": config.region,
            "bwlimit": config.bwlimit, "connected": config.connected, "volumes": self.volumes, "backups": self.backups,
            "damaged": status.damaged, "metadata_ms": status.metadata_ms, "verified_ms": status.verified_ms,
            "pruned_ms": status.pruned_ms, "metadata_error": status.metadata_failure.as_ref().map(|f| &f.message),
        })
    }

    fn row(&self) -> [String; 5] {
        let (backups, damaged) = (self.backups.to_string(), self.status.damaged.len().to_string());
        [self.name.clone(), self.config.url.clone(), backups, damaged, when(self.status.metadata_ms)]
    }

    fn show(&self) -> Output {
        let Overview { config, status, .. } = self;
        let failure = status
            .metadata_failure
            .as_ref()
            .map(|failure| format!("; the last attempt failed: {}", failure.message));
        let text = details(&[
            ("Name", self.name.clone() + &text_if(!config.connected, " (not connected yet)")),
            ("URL", config.url.clone()),
            ("S3 endpoint", config.endpoint.clone().unwrap_or_default()),
            ("S3 region", config.region.clone().unwrap_or_default()),
            (
                "Bandwidth limit",
                config.bwlimit.map(|limit| format!("{}/s", format_size(limit))).unwrap_or_default(),
            ),
            ("Contents", format!("{} of {}", count(self.backups, "backup"), count(self.volumes, "volume"))),
            ("Damaged", list(&status.damaged)),
            ("Metadata backed up", when(status.metadata_ms) + &failure.unwrap_or_default()),
            ("Verified", when(status.verified_ms)),
            ("Pruned", when(status.pruned_ms)),
        ]);
        Output::new("repository.show/1", self.to_json(), text)
    }
}
