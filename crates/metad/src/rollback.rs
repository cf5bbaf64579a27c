//! Stores the leader's finding that the metadata is older than the drives, and refuses requests from then on.
//!
//! See `docs/internals/consistency.md#metadata-rollback`.

use cluster::MetaState;
use errors::ErrorCode;
use os::files;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use tonic::Status;

/// The file in the state directory that holds the evidence of a rollback.
const VERDICT_FILE: &str = "metad.outdated";

/// The evidence that the metadata is outdated. It outlasts a restart, which could otherwise hide it.
#[derive(Default)]
pub struct Verdict {
    state_dir: PathBuf,
    evidence: OnceLock<String>,
}

impl Verdict {
    /// Loads the verdict on `state`. A verdict on a database that has been removed is deleted.
    pub fn load(state_dir: &Path, state: &MetaState) -> io::Result<Verdict> {
        let path = state_dir.join(VERDICT_FILE);
        let mut stored = files::read_optional(&path)?;
        if state.header().cluster.is_none() && stored.take().is_some() {
            std::fs::remove_file(path)?;
        }
        Ok(Verdict { state_dir: state_dir.into(), evidence: stored.map(OnceLock::from).unwrap_or_default() })
    }

    pub fn record(&self, evidence: String) {
        let evidence = self.evidence.get_or_init(|| evidence);
        tracing::error!(%evidence, "the metadata is older than the drives; see docs/guides/metadata-recovery.md");
        if let Err(error) = files::replace(&self.state_dir, VERDICT_FILE, evidence) {
            tracing::warn!(%error, "cannot write {VERDICT_FILE}; the next start repeats the check");
        }
    }

    pub fn is_outdated(&self) -> bool {
        self.evidence.get().is_some()
    }

    /// Fails if the metadata is outdated.
    pub fn check(&self) -> Result<(), Status> {
        let Some(evidence) = self.evidence.get() else { return Ok(()) };
        let message = "the metadata is older than the drives, so the cluster refuses to use it";
        let fix = "run blockctl cluster backup FILE --allow-stale on an active metadata server's host, and restore that file as in \
                   docs/guides/metadata-recovery.md";
        Err(crate::access::refuse(ErrorCode::METADATA_OUTDATED, [message, evidence.as_str(), fix]))
    }
}
