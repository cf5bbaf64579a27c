//! The parts that `blockctl share` and `apply` have in common.

use crate::Result;
use client::control::{Control, Rpc};
use errors::{ErrorCode, Failure, exit};
use grpc::v1::{self, ShareState};
use proto::text::format_duration;
use std::time::{Duration, Instant};

/// Outlasts a server's failure and the move to the next one.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Parses the hosts of a share: `all`, `none`, or their names.
#[must_use]
pub fn parse_hosts(words: &[String]) -> v1::ShareHosts {
    match words {
        [word] if word == "all" || word == "none" => v1::ShareHosts { all: word == "all", names: Vec::new() },
        names => v1::ShareHosts { all: false, names: names.to_vec() },
    }
}

/// Returns the storage hosts that may mount a share, in the form of [`parse_hosts`]. The list is empty if none may.
#[must_use]
pub fn host_words(share: &v1::Share) -> Vec<String> {
    let hosts = share.hosts.clone().unwrap_or_default();
    if hosts.all { vec!["all".into()] } else { hosts.names }
}

/// Describes a share.
///
/// # Errors
///
/// Fails like [`Control::call`].
pub async fn show(control: &Control, name: &str) -> Result<v1::Share> {
    Ok(control.call(v1::ShowShareRequest { name: name.into() }, Rpc::show_share).await?)
}

/// Waits while a share is being formatted, started or stopped, and passes its state to `report` meanwhile.
///
/// # Errors
///
/// Fails if that takes more than three minutes.
pub async fn settle(control: &Control, name: &str, mut report: impl FnMut(&v1::Share)) -> Result<v1::Share> {
    let start = Instant::now();
    loop {
        let share = show(control, name).await?;
        let state = share.state();
        if !matches!(state, ShareState::Creating | ShareState::Starting | ShareState::Stopping) {
            return Ok(share);
        }
        if start.elapsed() >= SETTLE_TIMEOUT {
            let message = format!("share {name} is still {state} after {}", format_duration(SETTLE_TIMEOUT));
            return Err(Failure::new(ErrorCode::VOLUME_TIMEOUT, message)
                .with_exit(exit::FAILURE)
                .cause(&share.problem)
                .fix(format!("the cluster keeps trying; see `blockctl share show {name}`")));
        }
        report(&share);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks that a share has not failed.
///
/// # Errors
///
/// Fails if its file system does not mount.
pub fn check_mounts(share: &v1::Share) -> Result<()> {
    if share.state() != ShareState::Failed {
        return Ok(());
    }
    let name = &share.name;
    Err(Failure::new(ErrorCode::CANNOT_BE_SHARE, format!("share {name} cannot be served"))
        .cause(&share.problem)
        .fix(format!("restore its volume from an earlier point, and run `blockctl share start {name}`")))
}
