//! The steps of a directed scenario, and the state that performs them.
//!
//! A script runs in *rounds*. Each round waits until the first volume's guest is attached, assigns the [roles](Who) to
//! hosts, and then performs the steps in order. The fault phase lasts until the last round has ended. All durations are in
//! milliseconds.

mod runner;

use super::Plan;
use crate::cluster::net::HostIndex;
use crate::counts::Fault;
use crate::workload::layout::Contents;
use proto::Time;
use proto::bugs::{Bug, Switches};

/// The hosts that a step affects.
#[derive(Clone, Copy, Debug)]
pub enum Who {
    /// The host on which the guest ran at the start of the round.
    Guest,
    /// Another host, with a replica if possible.
    Peer,
    /// A third host, with a replica if possible.
    OtherPeer,
    /// All hosts but `Guest`.
    Others,
    All,
}

/// An event for which a script can wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trigger {
    /// The bug's switch is reached, whether the bug is on or off.
    SwitchReached,
    /// A session starts a resync attempt.
    ResyncStarted,
    /// A minute of the rewind history begins.
    MinuteBegun,
}

/// One step of a script. Only `Wait` and `Until` take time.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Waits for a random time within these bounds.
    Wait(u64, u64),
    /// Waits for the next occurrence of the trigger, or until the runner's timeout.
    Until(Trigger),
    /// Injects a fault as a random scenario does, with a random target and duration.
    Inject(Fault),
    /// Kills the processes, and restarts them after this time.
    Kill(Who, u64),
    /// Cuts the power for this time.
    PowerLoss(Who, u64),
    /// Partitions the hosts from all others for this time. They can still reach metad.
    Partition(Who, u64),
    /// Holds back what the first hosts send to the second ones for this time.
    Mute(Who, Who, u64),
    /// Partitions the hosts from metad for this time.
    CutOffMetad(Who, u64),
    /// Stalls and then breaks the connections that `Guest` has opened. It reconnects at once, while the stalled bytes take
    /// up to a second to arrive.
    BreakLinksUnnoticed,
    /// Delays each I/O by up to 200 ms, for this time.
    SlowDrive(Who, u64),
    /// Lets no flush complete for this time.
    StallFlushes(Who, u64),
    /// Delays by a second each write of an extent or more that starts within this time.
    StallLargeWrites(Who, u64),
    /// Makes a drive fail until its process restarts.
    FailDrive(Who),
    /// Makes a drive fail until it is retried.
    FailDriveBriefly(Who),
    /// Flips bits in some blocks of a replica.
    Corrupt(Who),
    /// Makes the reads of a drive's data fail for this time.
    FailReads(Who, u64),
    /// Drains a drive.
    Drain(Who),
    /// Destroys one copy of the superblock.
    DamageSuperblock(Who),
    /// Makes the drive of `Guest` ignore flushes, and keep each write in its cache for this time.
    IgnoreFlushes(u64),
    /// Cuts the power of all hosts, and leaves `Peer` off.
    Blackout,
    /// Starts a new guest on this host by force. The old guest keeps issuing requests for this time.
    Takeover(Who, u64),
    /// Forces the volume to the host where it already is. The guest continues, and a new session retries its requests.
    RenewSession,
    /// Starts a live migration to `Peer`.
    OpenStandby,
    /// Lets both ends of the migration outlive their node's process. Neither may be fenced from now on.
    KeepClients,
    /// Resumes the kept clients on these hosts, unless they are connected.
    Reconnect(Who),
    /// Checks that both kept clients are connected, and closes the one on which the guest does not run.
    EndMigration,
    /// Lets a guest write that has only read so far.
    StartWriting,
    /// Lets the guest only read from now on.
    StopWriting,
    /// Stops the guest's requests, as a hypervisor does at the end of a migration.
    PauseGuest,
    /// Lets the guest continue on the target of its migration, unless it has requests in flight.
    MoveToStandby,
    /// Takes a snapshot of all volumes.
    Snapshot,
    /// Deletes all snapshots.
    DeleteSnapshots,
    /// Switches the rewind history of all volumes on or off. A script must leave it off.
    History(bool),
    /// Sets the weights of the guest's writes and discards.
    Changes { write: u64, discard: u64 },
    /// Sets how far the guest's further writes can be compressed.
    WriteContents(Contents),
    /// Writes this many whole extents at once, starting with the given extent of the guest's region.
    Fill { first: u64, count: u64 },
    /// Writes the first three quarters of this many extents.
    FillPartly { count: u64 },
    /// Turns the volume's compression on.
    Compress,
    /// Reads the newest snapshot on these hosts.
    ReadSnapshot(Who),
    /// Clones a volume, and starts a guest on the clone.
    CloneVolume,
    /// Flattens a clone.
    Flatten,
    /// Grows the volume to cover the guest's region.
    Grow,
    /// Backs up the metadata.
    BackUpMetadata,
    /// Loses the metadata and restores the backup.
    RestoreMetadata,
}

/// The progress of a run's script, and the switches of the seeded bugs. A random scenario has an empty script.
#[derive(Debug)]
pub struct Script {
    bug: Option<Bug>,
    switches: Switches,
    reached: bool,
    /// The steps of all rounds. `None` starts a round.
    steps: Vec<Option<Step>>,
    /// The index of the next step.
    position: usize,
    is_running: bool,
    awaited: Option<Trigger>,
    /// When the current round stops waiting for the guest.
    round_deadline: Option<Time>,
    /// The hosts for `Guest`, `Peer` and `OtherPeer`.
    roles: [HostIndex; 3],
}

impl Script {
    /// Creates the script of the directed scenario for `bug`, which `switches` must watch.
    pub fn new(bug: Option<Bug>, switches: Switches) -> Script {
        let steps = bug.map(Plan::of).map(|plan| {
            Vec::from_iter(std::iter::once(None).chain(plan.steps.into_iter().map(Some))).repeat(plan.rounds)
        });
        Script {
            bug,
            switches,
            reached: false,
            steps: steps.unwrap_or_default(),
            position: 0,
            is_running: false,
            awaited: None,
            round_deadline: None,
            roles: [0, 1, 2],
        }
    }

    pub fn is_directed(&self) -> bool {
        self.bug.is_some()
    }

    /// Returns whether this is a directed scenario whose bug is on.
    pub fn is_bug_enabled(&self) -> bool {
        self.bug.is_some_and(Bug::is_enabled)
    }

    pub fn has_history(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Some(Step::History(_))))
    }

    pub fn is_running(&self) -> bool {
        self.is_running
    }

    /// Returns whether the run has reached the switch at any time.
    pub fn was_reached(&mut self) -> bool {
        self.poll_switch() || self.reached
    }

    /// Returns whether the switch was reached since the previous call.
    fn poll_switch(&mut self) -> bool {
        let reached = self.bug.is_some_and(|bug| self.switches.take_reached().contains(bug));
        self.reached |= reached;
        reached
    }
}
