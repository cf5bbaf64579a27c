//! Tracks the free space under each metad's state directory, for the health checks on the leader.
//!
//! A metad whose file system is full exits once its reserve is used up. Followers report their space in
//! their responses to the leader's heartbeats.

use super::types::MetadId;
use platform::locked;
use proto::control::health::FileSystemSpace;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

/// This metad's state directory, and the latest report of each peer. Clones share the reports.
#[derive(Clone, Debug)]
pub struct StateDirs {
    own: PathBuf,
    peers: Arc<Mutex<BTreeMap<MetadId, FileSystemSpace>>>,
}

impl StateDirs {
    pub fn new(own: &Path) -> StateDirs {
        StateDirs { own: own.into(), peers: Arc::default() }
    }

    /// Measures this metad's own file system.
    pub fn own(&self) -> Option<FileSystemSpace> {
        platform::files::space(&self.own).map(|(free, total)| FileSystemSpace { free, total })
    }

    /// Returns the latest report of a peer.
    pub fn of_peer(&self, peer: MetadId) -> Option<FileSystemSpace> {
        locked(&self.peers).get(&peer).copied()
    }

    pub fn record(&self, peer: MetadId, space: FileSystemSpace) {
        locked(&self.peers).insert(peer, space);
    }
}
