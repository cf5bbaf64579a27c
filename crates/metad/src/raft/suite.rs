//! Runs openraft's storage conformance suite against the log store and the state machine.

use super::database::Db;
use super::log_store::LogStore;
use super::snapshot::Snapshots;
use super::state_machine::{MachineCall, StateMachine};
use super::types::{Reply, StorageError, Types};
use cluster::{Command, MetaState};
use openraft::testing::{StoreBuilder, Suite};
use tempfile::TempDir;
use tokio::sync::mpsc;

struct TempStoreBuilder;

/// A minimal replacement for the driver task, which only applies entries and installs snapshots.
async fn run_state_owner(mut state: MetaState, mut calls: mpsc::Receiver<MachineCall>) {
    while let Some(call) = calls.recv().await {
        match call {
            MachineCall::Apply { entries, done } => {
                let outcomes = entries.into_iter().map(|e| match e.command {
                    None => Ok((Reply { response: None }, state.skip_entry(e.index))),
                    Some(command) => {
                        let outcome = state.apply(e.index, &Command::decode(&command.0)?);
                        Ok((Reply { response: Some(outcome.response) }, outcome.changes))
                    }
                });
                let _ = done.send(outcomes.collect());
            }
            MachineCall::Install { state: new, done } => {
                state = *new;
                let _ = done.send(());
            }
        }
    }
}

impl StoreBuilder<Types, LogStore, StateMachine, TempDir> for TempStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError> {
        let dir = tempfile::tempdir().unwrap();
        let db = Db::open(&dir.path().join("db")).unwrap();
        let snapshots = Snapshots::open(&dir.path().join("snapshots")).unwrap();
        let (calls, machine) = mpsc::channel(4);
        tokio::spawn(run_state_owner(MetaState::new(), machine));
        Ok((dir, LogStore::new(db.clone()), StateMachine::new(db, snapshots, calls)))
    }
}

#[test]
fn openrafts_storage_suite_passes() {
    Suite::test_all(TempStoreBuilder).unwrap();
}
