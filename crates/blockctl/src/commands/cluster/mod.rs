//! `blockctl cluster` and `blockctl events`: the cluster as a whole, its metads, settings and event log.

pub mod access;
pub mod backup;
mod events;
pub mod orphans;
pub mod status;
pub mod versions;

pub use events::Events;

use super::{job, procedure};
use crate::host::enroll;
use crate::prelude::*;

/// The time that the metads may take to find each other at new addresses and elect a leader.
const SET_ADDRESS_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Init(enroll::Init),
    Join(enroll::Join),
    /// Make a spare metadata server active.
    ///
    /// The leader chooses the active metadata servers by itself, and may undo this unless the setting `auto_voters` is off.
    #[command(after_help = examples!("cluster promote-server 4"))]
    PromoteServer {
        /// ID of the metadata server, as listed by `host list --metadata`.
        id: u64,
    },
    /// Change the addresses of metadata servers that have moved.
    ///
    /// First restart each of them with the new `address` in its metad.toml. If a majority has moved, list all
    /// of them in one command. The command needs no leader, and contacts the new addresses by itself.
    #[command(after_help = examples!(
        "cluster set-address 3=10.0.0.13:7400",
        "cluster set-address 1=10.1.0.1:7400 2=10.1.0.2:7400 3=10.1.0.3:7400",
    ))]
    SetAddress {
        /// A metadata server's ID and its new address.
        #[arg(value_name = "ID=HOST:PORT", value_parser = values::metad, required = true)]
        metads: Vec<(u64, String)>,
    },
    /// Remove a metadata server from the cluster, and revoke its certificate.
    #[command(after_help = examples!("cluster remove-server 3"))]
    RemoveServer {
        /// ID of the metadata server, as listed by `host list --metadata`.
        id: u64,
    },
    /// Spread copies evenly over the drives.
    ///
    /// A balance also starts automatically when a drive is added or fills up much faster than others, unless
    /// the setting `auto_balance` is off.
    #[command(after_help = examples!("cluster balance"))]
    Balance(job::OptionalWait),
    /// Run a fire drill: crash blockd on one host after another, and verify that no write is lost.
    ///
    /// The drill needs a healthy cluster, and writes only to scratch volumes. Guests notice short pauses. It skips
    /// hosts that the cluster cannot do without, and hosts with a client that is not known to reconnect.
    #[command(after_help = examples!("cluster drill --dry-run", "cluster drill"))]
    Drill {
        #[command(flatten)]
        waiting: job::Waiting,
    },
    /// Upgrade blockd on one host after another, while the guests keep running.
    ///
    /// Each host installs the newest signed version from /etc/apt/sources.list.d/blockd.list, and restarts its daemons
    /// when the cluster can do without it. The job stops at the first problem. Run the command again to continue, or
    /// to finish the restarts after an installation with apt.
    ///
    /// To restart one host without a quorum and without any check, run `systemctl try-restart metad blockd` on it.
    #[command(after_help = examples!("cluster upgrade --dry-run", "cluster upgrade"))]
    Upgrade {
        #[command(flatten)]
        waiting: job::Waiting,
    },
    /// Power off all storage hosts.
    ///
    /// Shut down the guests first. When the hosts are switched on again, in any order, the cluster resumes by itself.
    #[command(after_help = examples!("cluster shutdown"))]
    Shutdown,
    Backup(backup::Backup),
    RotateCa(access::RotateCa),
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Init(args) => args.run(context).await,
            Command::Join(args) => args.run(context).await,
            Command::PromoteServer { id } => access::promote(context, id).await,
            Command::SetAddress { metads } => set_addresses(context, metads).await,
            Command::RemoveServer { id } => {
                let action = format!("remove metadata server {id} from the cluster");
                let change = context.destructive_change(&action, &id.to_string())?;
                change.send(v1::RemoveMetadRequest { id, demote: false }, Rpc::remove_metad).await?;
                Ok(change.done("cluster.leave/1", format!("Removed metadata server {id}")))
            }
            Command::Balance(wait) => {
                let change = context.change("balance copies over the drives")?;
                let job = change.send(v1::BalanceRequest { request_id: request_id() }, Rpc::balance).await?;
                let Some(job) = job else { return Ok(change.preview()) };
                wait.finish(change.control(), job.id, job::started("cluster.balance/2", &job)).await
            }
            Command::Drill { waiting } => {
                procedure::run(context, v1::JobKind::FireDrill, String::new(), waiting).await
            }
            Command::Upgrade { waiting } => {
                procedure::run(context, v1::JobKind::Upgrade, String::new(), waiting).await
            }
            Command::Shutdown => {
                procedure::run(context, v1::JobKind::Shutdown, String::new(), job::Waiting::default()).await
            }
            Command::Backup(args) => args.run(context).await,
            Command::RotateCa(args) => args.run(context).await,
        }
    }
}

/// Resume expiry, lifecycle rules and standbys after a restore of the metadata. Run `recovery review` first.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("recovery resume"))]
pub struct Resume {
    /// Also let guests use this volume, which an interrupted restore has left on hold. It may be incomplete.
    #[arg(long, value_name = "VOLUME")]
    release: Vec<String>,
}

impl Resume {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let change =
            context.destructive_change("resume everything that `recovery review` lists", "resume")?;
        let request = v1::ResumeClusterRequest { release: self.release, request_id: request_id() };
        job::run(&change, "cluster.resume/1", request, Rpc::resume_cluster).await
    }
}

pub async fn review(context: &Context) -> Result<Output> {
    let review = context.control()?.call(v1::ListRequest {}, Rpc::show_review).await?;
    let rows = review.items.iter().cloned().map(|item| [item.object, item.effect, item.command]);
    let state = match review.paused_since_ms {
        Some(since) => {
            format!("Paused since {}. To continue, run: blockctl recovery resume", format_date(since))
        }
        None => "The cluster is not paused.".into(),
    };
    Ok(Output::new(
        "cluster.review/1",
        json::of(&review),
        format!("{}\n\n{state}", table(&["OBJECT", "EFFECT", "TO CHANGE IT"], rows)),
    ))
}

async fn set_addresses(context: &Context, metads: Vec<(u64, String)>) -> Result<Output> {
    let moves: Vec<String> =
        metads.iter().map(|(id, address)| format!("metadata server {id} to {address}")).collect();
    // The usual endpoints may all be outdated.
    let control = context.control()?.with_timeout(SET_ADDRESS_TIMEOUT);
    control.prefer(metads.iter().map(|(_, address)| address.clone()));
    let member = |(id, address)| v1::MetadMember { id, address, voter: true, ..Default::default() };
    let request = v1::SetMetadAddressesRequest { members: metads.into_iter().map(member).collect() };
    let change = Change::new(control, &format!("move {}", list(&moves)), context.dry_run);
    change.send(request, Rpc::set_metad_addresses).await?;
    Ok(change.done("cluster.set-address/1", format!("Moved {}", list(&moves))))
}

#[derive(clap::Subcommand, Debug)]
pub enum Config {
    /// Show all settings, or one.
    #[command(after_help = examples!("config get", "config get down_out"))]
    Get {
        /// Setting to show [default: all]
        key: Option<String>,
    },
    /// Change a setting.
    #[command(after_help = examples!(
        "config set down_out=30m",
        "config set warn_percent=70",
        "config set auto_balance=off",
    ))]
    Set {
        /// Setting and its new value. `config get` lists the settings.
        #[arg(value_name = "KEY=VALUE", value_parser = values::key_value)]
        setting: (String, String),
    },
}

impl Config {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let (response, key) = match self {
            Config::Get { key } => {
                (context.control()?.call(v1::GetConfigRequest {}, Rpc::get_config).await?, key)
            }
            Config::Set { setting: (key, value) } => {
                let change = context.change(&format!("set {key} to {value}"))?;
                let request = v1::SetConfigRequest { key: key.clone(), value, request_id: request_id() };
                let Some(settings) = change.send(request, Rpc::set_config).await? else {
                    return Ok(change.preview());
                };
                (settings, Some(key))
            }
        };
        let mut settings = response.settings;
        if let Some(key) = key {
            let known: Vec<String> = settings.iter().map(|setting| setting.key.clone()).collect();
            if !known.contains(&key) {
                return Err(Failure::new(ErrorCode::UNKNOWN_SETTING, format!("unknown setting \"{key}\""))
                    .with_exit(exit::NOT_FOUND)
                    .cause(format!("the settings are {}", list(&known)))
                    .fix("blockctl config get"));
            }
            settings.retain(|setting| setting.key == key);
        }
        let json = json::of(&v1::Settings { settings: settings.clone() });
        let text = table(&["KEY", "VALUE"], settings.into_iter().map(|setting| [setting.key, setting.value]));
        Ok(Output::new("cluster.config/1", json, text))
    }
}
