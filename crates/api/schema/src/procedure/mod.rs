//! Jobs that take an administrator's steps in order: a reboot, a shutdown, a fire drill and a drive's replacement.
//!
//! The metad leader gathers [`Facts`], calls [`Procedure::step`], stores the procedure if it has changed, and only then
//! performs the returned [`Action`]. See `docs/decisions/0082-procedures.md`.
//!
//! # Invariants
//!
//! - [`Action::Stop`] is returned at most once per node. Every other action is repeated until the facts show its effect.
//! - Every procedure ends through [`Stage::Tidy`], which removes its maintenance and its scratch volume.
//! - No decision depends on a wall clock.

mod step;
#[cfg(test)]
mod tests;

pub use step::{Action, Facts, NodeFacts, OldDrive};

use crate::v1;
use errors::Failure;
use proto::limits::DRILL_VOLUME_PREFIX;
use proto::text::{list, text_if};
use serde::{Deserialize, Serialize};

/// The purpose of a procedure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// Reboots one host.
    Reboot,
    /// Shuts all hosts down, and ends when they have returned.
    Shutdown,
    /// Crashes one blockd after another under a verifying load.
    FireDrill,
    /// Drains and removes the drive with this ID.
    Replace(u64),
}

/// The current step of a procedure.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// Starts the maintenance or the drain, or creates the scratch volume.
    Prepare,
    /// Waits until the old drive is empty, and removes it.
    Drain,
    /// Starts the writes.
    Load,
    /// Checks that the nodes may stop.
    Stop,
    /// The nodes were ordered to stop. Waits for their return.
    Away,
    /// Waits until their replicas are in-sync.
    Resync,
    /// Ends the writes.
    Collect,
    /// Reads them through the node that has crashed.
    ReadBack,
    /// Compares the replicas of the scratch volume.
    Compare,
    /// Undoes [`Stage::Prepare`].
    Tidy,
    /// The job has ended.
    Ended,
}

/// A procedure's claim to the maintenance of a node. As on Proxmox VE, the start time identifies a maintenance.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Claim {
    /// The procedure neither starts nor ends a maintenance.
    #[default]
    None,
    /// The node had no maintenance when the procedure began.
    Wanted,
    /// The procedure's maintenance began at this time, in Unix milliseconds.
    Since(u64),
}

/// A node that a procedure stops.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Target {
    /// The node's ID.
    pub node: u32,
    /// Its name when the procedure began.
    pub name: String,
    /// The claim to its maintenance.
    pub claim: Claim,
    /// Its blockd process when the procedure began, or when it last stopped a node.
    pub process: u64,
    /// The node's monotonic clock at that time, in milliseconds.
    #[serde(default)]
    pub clock_ms: u64,
    /// The number of drives that this process served.
    pub drives: u64,
    /// In a fire drill, the ID of the other node that runs the load.
    pub writer: u32,
    /// The number of acknowledged writes of that load.
    pub writes: u64,
    /// Their highest latency, in milliseconds.
    pub pause_ms: u64,
    /// Whether all of them were found, and all replicas were equal.
    pub verified: bool,
}

/// A stored procedure. The record is named by [`Procedure::record_name`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Procedure {
    /// Its number among all jobs.
    pub id: u64,
    /// Its purpose.
    pub kind: Kind,
    /// The object that it works on, such as `node pve3`.
    pub subject: String,
    /// The ID of the request that has started it. May be empty.
    pub request: Vec<u8>,
    /// A random number, so that no user's volume has the name of a scratch volume.
    pub nonce: u64,
    /// The nodes to stop.
    pub targets: Vec<Target>,
    /// In a fire drill, the index of the current target.
    pub round: usize,
    /// The current step.
    pub stage: Stage,
    /// The number of volumes that were not healthy before the stop. The resync does not wait for that many.
    pub unhealthy_before: u32,
    /// The results so far, as sentences. Lines are only appended.
    pub report: Vec<String>,
    /// Whether it was asked to end early.
    pub cancel: bool,
    /// Why it has failed.
    pub failure: Option<Failure>,
    /// When it began, in Unix milliseconds.
    pub started_ms: u64,
    /// When it ended, in Unix milliseconds, or 0.
    pub ended_ms: u64,
}

impl Procedure {
    /// Returns a procedure before its first step, and without its numbers and times.
    #[must_use]
    pub fn new(kind: Kind, subject: String, targets: Vec<Target>) -> Procedure {
        Procedure {
            id: 0,
            kind,
            subject,
            request: Vec::new(),
            nonce: 0,
            targets,
            round: 0,
            stage: Stage::Prepare,
            unhealthy_before: 0,
            report: Vec::new(),
            cancel: false,
            failure: None,
            started_ms: 0,
            ended_ms: 0,
        }
    }

    /// Returns the name of the record of job `id`. The names sort like the numbers.
    #[must_use]
    pub fn record_name(id: u64) -> String {
        format!("{id:012}")
    }

    /// Returns whether the leader still works on it.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.stage != Stage::Ended
    }

    /// Returns the nodes that the current stage concerns.
    #[must_use]
    pub fn current(&self) -> &[Target] {
        match self.kind {
            Kind::FireDrill => self.targets.get(self.round..=self.round).unwrap_or_default(),
            _ => &self.targets,
        }
    }

    /// Returns the name of the scratch volume of a fire drill's current round.
    #[must_use]
    pub fn scratch(&self) -> String {
        format!("{DRILL_VOLUME_PREFIX}{:016x}-{}", self.nonce, self.round + 1)
    }

    fn names(&self) -> String {
        list(&Vec::from_iter(self.current().iter().map(|target| &target.name)))
    }

    fn activity(&self) -> String {
        let names = self.names();
        match self.stage {
            Stage::Prepare => "preparing".into(),
            Stage::Drain => "moving the replicas off the old drive".into(),
            Stage::Load => "starting the load".into(),
            Stage::Stop => format!("checking that {names} may stop"),
            Stage::Away => format!("waiting for {names} to stop and return"),
            Stage::Resync => format!("waiting for the resync of {names}"),
            Stage::Collect | Stage::ReadBack | Stage::Compare => "verifying the writes".into(),
            Stage::Tidy => "cleaning up".into(),
            Stage::Ended => self.report.last().cloned().unwrap_or_default(),
        }
    }

    /// Describes the procedure as a job. Its result has the stage, the report, and the verified rounds of a fire drill.
    #[must_use]
    pub fn job(&self) -> v1::Job {
        let kind = match self.kind {
            Kind::Reboot => v1::JobKind::Reboot,
            Kind::Shutdown => v1::JobKind::Shutdown,
            Kind::FireDrill => v1::JobKind::FireDrill,
            Kind::Replace(_) => v1::JobKind::Replace,
        };
        let state = match self.failure {
            _ if self.is_running() => v1::JobState::Running,
            Some(_) => v1::JobState::Failed,
            None if self.cancel => v1::JobState::Cancelled,
            None => v1::JobState::Done,
        };
        let rounds = Vec::from_iter(self.targets.iter().filter(|target| target.verified).map(
            |target| serde_json::json!({"node": target.name, "pause_ms": target.pause_ms, "writes": target.writes}),
        ));
        let cancelling = text_if(self.cancel && self.is_running(), "it is being cancelled");
        v1::Job {
            id: self.id,
            kind: kind.into(),
            target: self.subject.clone(),
            state: state.into(),
            started_ms: self.started_ms,
            ended_ms: self.ended_ms,
            problem: self.failure.as_ref().map_or(cancelling, Failure::summary),
            cancel_requested: self.cancel,
            message: self.activity(),
            result: serde_json::json!({"stage": self.stage, "report": self.report, "rounds": rounds})
                .to_string(),
            failure: self.failure.clone().map(Into::into),
            ..v1::Job::default()
        }
    }
}
