//! Decides when a replica may be read, written, dropped or removed (`docs/internals/consistency.md#membership`).
//!
//! Copies are counted by node, because the drives of one node fail together. The caller selects replicas with the
//! predicates of [`Standing`], and passes on the number of their nodes.

use proto::bugs::Bug;
use proto::control::ChangeCause;

/// The session's knowledge about one replica.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Standing {
    /// Its drive accepts requests, and no response is overdue.
    pub is_responsive: bool,
    /// It may have lost unflushed writes.
    pub in_doubt: bool,
    /// It has not been compared with its peers since an unclean mount.
    pub uncompared: bool,
    /// It is known to lack data.
    pub deficient: bool,
    /// Its contents differ from those that the chunk keeps. Such a replica is also deficient.
    pub differs: bool,
    /// It differs because its drive has lost flushed writes.
    pub lost_durable: bool,
}

impl Standing {
    /// Whether the replica is neither in doubt nor known to lack data.
    pub fn is_sound(self) -> bool {
        !self.deficient && !self.in_doubt
    }

    /// Whether the replica responds and is certain to have every write. Only such replicas replace a leaving one, which
    /// may otherwise be the only good copy.
    pub fn is_complete(self) -> bool {
        self.is_responsive && self.is_sound() && (!self.uncompared || Bug::UncomparedIsComplete.fires())
    }

    /// Whether the replica is a witness replica for the drop of `suspect`. During recovery, it must also have responded to
    /// the fence.
    ///
    /// An overdue replica is none, because the session itself may be the one that is cut off. Nor is a replica in doubt,
    /// because the suspect may hold the only copy of the writes that it has lost. That does not matter if the loss has
    /// been accepted, or if the suspect's contents have been rejected.
    pub fn is_witness_against(self, suspect: Standing, stage: Stage) -> bool {
        let accepts_doubt = match stage {
            Stage::Recovering { loss_accepted } => loss_accepted || suspect.differs,
            Stage::Serving => false,
        };
        self.is_responsive
            && !self.deficient
            && (accepts_doubt || !self.in_doubt || Bug::DoubtIsWitness.fires())
    }
}

/// How far a session has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stage {
    /// It fences and reconciles the replicas.
    Recovering {
        /// An administrator has accepted the loss of unflushed writes.
        loss_accepted: bool,
    },
    /// It serves its guest.
    Serving,
}

/// Whether a chunk has an uncompared sound replica, and a peer to compare it with. Its writes wait meanwhile, and its
/// uncompared replicas are not read.
pub fn awaits_comparison(in_sync: impl Iterator<Item = Standing> + Clone) -> bool {
    let mut sound = in_sync.filter(|replica| replica.is_sound());
    sound.clone().count() > 1 && sound.any(|replica| replica.uncompared)
}

/// Whether the guest may read a replica, or a resync copy it. An uncompared one must be the last sound one of `in_sync`.
pub fn is_readable(replica: Standing, in_sync: impl Iterator<Item = Standing> + Clone) -> bool {
    replica.is_responsive && replica.is_sound() && !(replica.uncompared && awaits_comparison(in_sync))
}

/// Whether a chunk may be written. A write would give the outdated blocks of its extent a new version, so it waits for the
/// comparison of the replicas that are `certain` to stay in-sync, and until no replica that differs is `in_sync`.
pub fn is_settled(
    certain: impl Iterator<Item = Standing> + Clone,
    mut in_sync: impl Iterator<Item = Standing>,
) -> bool {
    !awaits_comparison(certain) && !in_sync.any(|replica| replica.differs)
}

/// Whether a serving session sends its writes to an in-sync replica.
///
/// One in doubt is about to be dropped. If the others lose power first, the next session reconciles from it. A write would
/// have given it the newest version of an extent, although its drive may have lost flushed blocks there.
pub fn receives_writes(replica: Standing) -> bool {
    !replica.in_doubt || Bug::WriteDespiteDoubt.fires()
}

/// Whether a drive is sent the durable watermark. The next session would take it as a sign that the drive has kept its
/// flushed writes. `drive` is in doubt or uncompared if one of its in-sync replicas may be.
pub fn receives_durable_watermark(drive: Standing) -> bool {
    drive.is_responsive && !drive.in_doubt && (!drive.uncompared || Bug::WatermarkBeforeComparison.fires())
}

/// Whether recovery drops and resyncs a replica in doubt, because `compared_nodes` are a majority of the `copies`.
/// Reconciliation would not find writes that its drive has falsely reported as flushed.
///
/// Only sound replicas count that are not uncompared. Any other may have lost such writes itself.
pub fn is_outvoted(compared_nodes: u32, copies: u8) -> bool {
    compared_nodes > u32::from(copies) / 2 && !Bug::TrustFlushesInDoubt.fires()
}

/// Returns the cause for dropping a replica that follows from its own state, as opposed to its silence.
///
/// `is_unverifiable` means that an unreadable block keeps reconciliation from making it equal to the others.
pub fn known_cause(
    replica: Standing,
    stage: Stage,
    is_unverifiable: bool,
    is_outvoted: impl FnOnce() -> bool,
) -> Option<ChangeCause> {
    if replica.lost_durable {
        return Some(ChangeCause::LostFlushed);
    }
    if replica.differs {
        return Some(ChangeCause::Differs);
    }
    if replica.deficient {
        return Some(ChangeCause::Reported);
    }

    // Recovery normally reconciles a replica in doubt. Once the session serves, only a resync can restore it.
    if replica.in_doubt && (stage == Stage::Serving || is_unverifiable || is_outvoted()) {
        return Some(ChangeCause::InDoubt);
    }
    // A replica that kept power is marked only for a block that it could not read.
    is_unverifiable.then_some(ChangeCause::Reported)
}

/// The facts about a replica that the session has cause to drop.
#[derive(Clone, Copy, Debug)]
pub struct Suspicion {
    /// The symptom.
    pub cause: ChangeCause,
    /// The number of copies that the volume should have.
    pub copies: u8,
    /// The number of nodes with a [witness replica](Standing::is_witness_against).
    pub witness_nodes: u32,
    /// metad considers the suspect's drive down.
    pub is_down: bool,
    /// The suspect's node is connected, and `min_in_sync` other replicas are [complete](Standing::is_complete).
    pub is_connected_and_spare: bool,
    /// The suspect has long been silent, and a further node is on the session's side.
    pub wins_tie: bool,
}

/// The grounds on which a replica may be dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Grounds {
    /// The session's own observations suffice.
    Observed,
    /// The drop is valid only if metad still considers the drive down when it commits the change.
    MarkedDown,
}

impl Suspicion {
    /// Returns the evidence that the fault is not the session's own. Without it, the replica stays in-sync.
    pub fn grounds(self) -> Option<Grounds> {
        // The session is on the majority's side of any partition.
        let copies = u32::from(self.copies);
        if self.witness_nodes > copies / 2 {
            return Some(Grounds::Observed);
        }

        let has_witness = self.witness_nodes >= 1;
        match self.cause {
            // These causes come from the drive's own responses, which a partition cannot produce.
            ChangeCause::InDoubt
            | ChangeCause::Reported
            | ChangeCause::LostFlushed
            | ChangeCause::Differs
                if has_witness =>
            {
                Some(Grounds::Observed)
            }
            // metad has lost the drive too. The session's list may be outdated, so metad checks that again.
            ChangeCause::Disconnected | ChangeCause::Timeout if has_witness && self.is_down => {
                Some(Grounds::MarkedDown)
            }
            // The node itself says that it does not serve the drive, so this is no partition.
            ChangeCause::Disconnected if self.is_connected_and_spare => Some(Grounds::Observed),
            // Neither half is a majority. The long silence has given metad time to mark one of them down.
            ChangeCause::Disconnected | ChangeCause::Timeout
                if self.witness_nodes * 2 == copies && self.wins_tie =>
            {
                Some(Grounds::Observed)
            }
            _ => None,
        }
    }
}
