//! The condition of a volume, which Kubernetes calls its health.

use crate::v1::VolumeCondition;
use grpc::v1::{Share, VolumeState};

/// Describes the problem of a volume that has this state in the cluster, if it has one.
pub fn of_cluster(volume: &str, state: VolumeState) -> Option<String> {
    let problem = match state {
        VolumeState::Degraded => "degraded, because not all of its copies are in sync",
        VolumeState::Damaged => "damaged, and reads of its lost blocks fail",
        VolumeState::Unavailable | VolumeState::Frozen => "unavailable, and its I/O waits",
        _ => return None,
    };
    Some(format!("volume {volume} is {problem}; `blockctl volume show {volume}` gives the reason"))
}

/// Describes the problem of a share, if it has one.
pub fn of_share(share: &Share) -> Option<String> {
    let Share { name, problem, .. } = share;
    if share.stopped {
        return Some(format!("share {name} is stopped; run `blockctl share start {name}`"));
    }
    (!problem.is_empty())
        .then(|| format!("share {name} has a problem: {problem}; see `blockctl share show {name}`"))
}

/// Returns a condition that is abnormal if there are any problems.
pub fn report(problems: impl IntoIterator<Item = String>) -> VolumeCondition {
    let message = Vec::from_iter(problems).join(". ");
    match message.is_empty() {
        true => VolumeCondition { abnormal: false, message: "no problem is known".into() },
        false => VolumeCondition { abnormal: true, message },
    }
}
