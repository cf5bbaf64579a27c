//! Tracks the free space under each metad's state directory, for the health checks on the leader.
//!
//! A metad whose file system is full exits once its reserve is used up. Followers report their space in
//! their responses to the leader's heartbeats.

use super::types::MetadId;
use os::locked;
use proto::control::health::FileSystemSpace;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const MEASURE_INTERVAL: Duration = Duration::from_secs(2);

/// This metad's state directory, and the latest report of each peer. Clones share the reports.
#[derive(Clone, Debug)]
pub struct StateDirs {
    own: PathBuf,
    measured: Arc<Mutex<Option<FileSystemSpace>>>,
    peers: Arc<Mutex<BTreeMap<MetadId, FileSystemSpace>>>,
}

impl StateDirs {
    pub fn new(own: &Path) -> StateDirs {
        StateDirs { own: own.into(), measured: Arc::default(), peers: Arc::default() }
    }

    /// Measures this metad's own file system, on another thread because a hanging one may block. Never returns.
    pub async fn keep_measured(self) {
        loop {
            let dir = self.own.clone();
            let space = tokio::task::spawn_blocking(move || os::files::space(&dir)).await;
            *locked(&self.measured) =
                space.ok().flatten().map(|(free, total)| FileSystemSpace { free, total });
            tokio::time::sleep(os::until_tick(MEASURE_INTERVAL)).await;
        }
    }

    /// Returns the latest measurement of this metad's own file system.
    pub fn own(&self) -> Option<FileSystemSpace> {
        *locked(&self.measured)
    }

    /// Returns the latest report of a peer.
    pub fn of_peer(&self, peer: MetadId) -> Option<FileSystemSpace> {
        locked(&self.peers).get(&peer).copied()
    }

    pub fn record(&self, peer: MetadId, space: FileSystemSpace) {
        locked(&self.peers).insert(peer, space);
    }
}
