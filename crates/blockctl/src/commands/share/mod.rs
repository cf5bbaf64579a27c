//! `blockctl share`. A share is a volume, so the commands for volumes grow, protect and restore it.

mod access;
mod create;
mod show;

pub use show::summary;

use super::volume::Deletion;
use crate::prelude::*;
use crate::progress::Progress;
use access::Access;
use declarative::shares;
use v1::ShareState;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    Create(create::Create),
    /// List the shares, and the hosts that can serve them.
    #[command(visible_alias = "ls", after_help = examples!("share list"))]
    List,
    /// Show a share's state and clients, and how to mount it.
    #[command(after_help = examples!("share show media"))]
    Show {
        /// Name of the share.
        share: String,
    },
    Set(Set),
    /// Serve a share again after `share stop` or a failure.
    #[command(after_help = examples!("share start media", "share start media --trust"))]
    Start {
        /// Name of the share.
        share: String,
        /// Serve contents that are not recorded as written only by the share's server, such as those of a promoted
        /// standby. A storage host mounts their ext4 file system, so you must trust everyone who could write to it.
        #[arg(long)]
        trust: bool,
    },
    Stop(Stop),
    #[command(visible_alias = "rm")]
    Delete(Delete),
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Create(args) => args.run(context).await,
            Command::List => Ok(show::format_list(
                &context.control()?.call(v1::ListSharesRequest {}, Rpc::list_shares).await?,
            )),
            Command::Show { share } => {
                let share = shares::show(&context.control()?, &share).await?;
                Ok(Output::new("share.show/1", json::of(&share), show::to_text(&share)))
            }
            Command::Set(args) => args.run(context).await,
            Command::Start { share, trust } => start(context, &share, trust).await,
            Command::Stop(args) => args.run(context).await,
            Command::Delete(args) => args.run(context).await,
        }
    }
}

/// Waits while the share is being formatted, started or stopped, and reports progress meanwhile.
async fn settle(control: &Control, name: &str) -> Result<v1::Share> {
    let mut progress = Progress::new();
    shares::settle(control, name, |share| progress.report(0, 0, || format!("{name}: {}", summary(share))))
        .await
}

/// Returns whether the share has a server or needs one, so that it must be stopped before its volume can be replaced.
pub fn is_served(share: &v1::Share) -> bool {
    matches!(share.state(), ShareState::Creating | ShareState::Starting | ShareState::Serving)
}

/// Returns the request that stops or starts a share.
fn switch(name: &str, stopped: bool) -> v1::SetShareRequest {
    v1::SetShareRequest {
        name: name.into(),
        stopped: Some(stopped),
        request_id: request_id(),
        ..Default::default()
    }
}

/// Change which hosts and networks may mount a share.
///
/// An omitted option keeps its value. Unmount the share first on a client that loses its access, or its programs wait
/// until it has access again.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "share set media --hosts all",
    "share set media --address 10.0.0.50 --allow 10.0.0.0/24,10.0.7.3",
    "share set media --hosts n1,n2 --address none",
))]
#[command(group = clap::ArgGroup::new("access").args(["hosts", "address", "allow", "allow_root"]).multiple(true).required(true))]
pub struct Set {
    /// Name of the share.
    share: String,
    #[command(flatten)]
    options: Access,
}

impl Set {
    async fn run(self, context: &Context) -> Result<Output> {
        let Set { share: name, options } = self;
        let change = context.change(&format!("change the clients of share {name}"))?;
        let current = shares::show(change.control(), &name).await?;
        let request = v1::SetShareRequest {
            name: name.clone(),
            hosts: options.hosts(),
            floating: options.floating(current.floating)?,
            request_id: request_id(),
            ..Default::default()
        };
        if change.send(request, Rpc::set_share).await?.is_none() {
            return Ok(change.preview());
        }
        let share = settle(change.control(), &name).await?;
        let text = format!("Changed the clients of share {name}\n{}", show::next_steps(&share));
        Ok(Output::new("share.set/1", json::of(&share), text))
    }
}

async fn start(context: &Context, name: &str, trust: bool) -> Result<Output> {
    let change = context.change(&format!("start share {name}"))?;
    if change.send(v1::SetShareRequest { trust, ..switch(name, false) }, Rpc::set_share).await?.is_none() {
        return Ok(change.preview());
    }
    let share = settle(change.control(), name).await?;
    shares::check_mounts(&share)?;
    let text = match share.state() {
        ShareState::Serving => format!("Started share {name} on {}", share.server),
        _ => format!("Started share {name}\n{}", show::next_steps(&share)),
    };
    Ok(Output::new("share.start/1", json::of(&share), text))
}

/// Stop serving a share, so that its volume can be restored, renamed or archived.
///
/// The command refuses a share that is mounted. The share keeps its files and its settings.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("share stop media", "share stop media --disconnect"))]
pub struct Stop {
    /// Name of the share.
    share: String,
    /// Stop the share even if it is mounted. The programs that use it wait until it is started again.
    #[arg(long)]
    disconnect: bool,
}

impl Stop {
    async fn run(self, context: &Context) -> Result<Output> {
        let Stop { share: name, disconnect } = self;
        let change = context.change(&format!("stop share {name}"))?;
        let request = v1::SetShareRequest { force: disconnect, ..switch(&name, true) };
        if change.send(request, Rpc::set_share).await?.is_none() {
            return Ok(change.preview());
        }
        let share = settle(change.control(), &name).await?;
        let text = format!("Stopped share {name}. To serve it again, run: blockctl share start {name}");
        Ok(Output::new("share.stop/1", json::of(&share), text))
    }
}

/// Stop a share, and move its volume to the trash.
///
/// The command refuses a share that is mounted. `restore NAME trash` and `share start` bring it back with its settings.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("share delete media", "share delete media --with-snapshots --yes"))]
pub struct Delete {
    /// Name of the share.
    share: String,
    /// Delete the share even if it is mounted. The programs that use it then hang, and lose their unwritten data.
    #[arg(long)]
    disconnect: bool,
    #[command(flatten)]
    deletion: Deletion,
}

impl Delete {
    async fn run(self, context: &Context) -> Result<Output> {
        let Delete { share: name, disconnect, deletion } = self;
        let share = shares::show(&context.control()?, &name).await?;
        let change = context.destructive_change(&deletion.action(&format!("share {name}"), 1), &name)?;
        let is_served = is_served(&share);
        if is_served {
            change
                .send(v1::SetShareRequest { force: disconnect, ..switch(&name, true) }, Rpc::set_share)
                .await?;
        }
        let mut request = v1::DeleteVolumeRequest { expected_id: Some(share.id), ..deletion.request(&name) };
        if context.dry_run {
            // A dry run does not stop the server, so only a forced deletion reaches the remaining checks.
            request.force = text_if(is_served, "dry run");
            return match change.send(request, Rpc::delete_volume).await {
                Err(error) if !(is_served && error.exit == exit::PERMISSION) => Err(for_share(error)),
                _ => Ok(change.preview()),
            };
        }

        let result = match settle(change.control(), &name).await {
            Ok(_) => change.send(request, Rpc::delete_volume).await.map_err(for_share),
            Err(error) => Err(error),
        };
        let retained_until = match result {
            Ok(deleted) => deleted.and_then(|deleted| deleted.retained_until_ms),
            Err(error) if is_served => {
                return Err(match start(context, &name, false).await {
                    Ok(_) => error,
                    Err(_) => {
                        error.cause(format!("the share is not served; run `blockctl share start {name}`"))
                    }
                });
            }
            Err(error) => return Err(error),
        };
        let restart = text_if(is_served || share.stopped, format!(" && blockctl share start {name}"));
        let message = match retained_until.map(format_date) {
            None => format!("Deleted share {name}"),
            Some(date) => format!(
                "Moved share {name} to the trash until {date}. \
                 To undo this, run: blockctl restore {name} trash{restart}"
            ),
        };
        let json = json!({"name": name, "message": message, "retained_until_ms": retained_until});
        Ok(Output::new("share.delete/1", json, message))
    }
}

/// Adapts the remedy of a refused deletion, because `volume delete` refuses a share that is served.
fn for_share(error: Failure) -> Failure {
    let fix = error.fix.replace("volume delete", "share delete");
    error.fix(fix)
}
