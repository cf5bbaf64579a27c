//! The commands in `state.proto`.

use super::{Leader, needs_server, share, trust};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::core::sessions::in_use::Part;
use crate::features::{projects, publications};
use crate::registry::{Registry, View};
use crate::state::MetaState;
use crate::stored::{
    Share, ShareAddress, ShareAssign, ShareAttach, ShareCreate, ShareDetach, ShareMounted, ShareNodes,
    ShareRestarted, ShareServer, ShareSet,
};
use errors::{ErrorCode, Failure};
use proto::VolumeId;
use proto::compat::FeatureLevel;
use proto::text::format_size;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::rows::{CatalogEntry, NewEvent};
use schema::v1::EventKind;

/// The most hosts of orchestrators that one share can have. It is Kubernetes' limit on the nodes of a cluster.
const ATTACHMENTS_MAX: usize = 5000;
/// The smallest share in bytes. `mke2fs` omits the journal below half of this, and the journal takes 4 MiB.
const SIZE_MIN: u64 = 16 << 20;

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.command::<ShareCreate>();
    registry.command::<ShareSet>();
    registry.command::<ShareAttach>();
    registry.command::<ShareDetach>();
    registry.command::<ShareAssign>();
    registry.command::<ShareMounted>();
    registry.command::<ShareRestarted>();
}

/// Returns the name and the row of a share outside the trash.
pub(super) fn live_share(state: &MetaState, volume: VolumeId) -> Result<(String, &Share), AdminRefusal> {
    let name = state.live_name(volume)?;
    match share(state, volume) {
        Some(row) => Ok((name, row)),
        None => {
            let failure = Failure::new(ErrorCode::NOT_FOUND, format!("Volume {name} is not a share"));
            Err(failure.fix("blockctl share list").into())
        }
    }
}

fn store(state: &mut MetaState, volume: VolumeId, row: Share) {
    state.features.shares.shares.insert(volume, row);
}

/// Refuses to put the volume `new` in the place of the share `old`, unless it is from a share of this cluster. `backup`
/// is the backup from which `new` was restored, if any. Whether a host may mount the result is up to [`trust`].
pub(crate) fn check_replacement(
    state: &MetaState,
    old: VolumeId,
    new: VolumeId,
    backup: Option<&CatalogEntry>,
) -> Result<(), AdminRefusal> {
    let Some(row) = share(state, old) else { return Ok(()) };
    let cluster = state.header().cluster.as_ref().map(|cluster| format!("{:032x}", cluster.id.0));
    let was_share = match backup {
        Some(backup) => {
            let source = VolumeId(backup.volume_id);
            cluster.as_ref() == Some(&backup.cluster_id)
                && (share(state, source).is_some() || row.predecessors.contains(&source))
        }
        None => share(state, new).is_some(),
    };
    if was_share {
        return Ok(());
    }
    let name = state.any_volume(old).map_or("", |volume| &volume.name);
    let failure = Failure::new(ErrorCode::CANNOT_BE_SHARE, format!("Cannot restore share {name} in place"));
    let failure = failure.cause("the volume was not a share of this cluster at that point");
    Err(failure.fix("restore the point with --copy, and share that copy with --existing").into())
}

/// Passes the settings of a share to the volume that a restore has put in its place. Neither is in use.
pub(crate) fn move_share(state: &mut MetaState, from: VolumeId, to: VolumeId) {
    let Some(mut row) = share(state, from).cloned() else { return };
    let round = state.applied();
    // The replaced volume can come back, so no client may write to it either.
    store(state, from, Share { is_formatted: true, is_stopped: true, round, ..Share::default() });

    row.predecessors.retain(|volume| *volume != from);
    row.predecessors.push(from);
    // The restored file system deserves another attempt, and must never be formatted.
    store(state, to, Share { is_formatted: true, failure: None, server: None, round, ..row });
}

/// Refuses a floating address that another share has.
fn check_address_free(
    state: &MetaState,
    volume: VolumeId,
    floating: Option<&ShareAddress>,
) -> Result<(), AdminRefusal> {
    let Some(ShareAddress { address, .. }) = floating else { return Ok(()) };
    let has_it = |row: &Share| row.floating.as_ref().is_some_and(|other| other.address == *address);
    let mut rows = state.features.shares.shares.iter();
    let Some((other, _)) = rows.find(|(other, row)| **other != volume && has_it(row)) else { return Ok(()) };
    let name = state.any_volume(*other).map_or("", |row| &row.name);
    let (place, fix) = match state.volumes().contains_key(other) {
        true => ("", "choose another address"),
        false => (" in the trash", "choose another address, or erase that share"),
    };
    let failure = Failure::new(ErrorCode::INVALID_FLOATING_ADDRESS, format!("Address {address} is taken"));
    Err(failure.cause(format!("share {name}{place} has it")).fix(fix).into())
}

/// Returns the nodes that still exist. One may have been removed since the leader looked up its name.
fn existing_nodes(state: &MetaState, nodes: &ShareNodes) -> ShareNodes {
    let ids = nodes.ids.iter().copied().filter(|id| state.nodes().contains_key(id)).collect();
    ShareNodes { all: nodes.all, ids }
}

/// Returns whether a volume that may become a share has a file system. Fails if a client may have written to it.
fn has_trusted_file_system(state: &MetaState, volume: VolumeId, name: &str) -> Result<bool, AdminRefusal> {
    if trust::is_trusted(state, volume) {
        return Ok(true);
    }
    let branch = &state.branches()[&state.volumes()[&volume].branch];
    match (branch.latest_guest, branch.parent) {
        (None, None) => Ok(false),
        (Some(_), _) => Err(untrusted_volume(name, "a client has opened it")),
        (None, Some(_)) => Err(untrusted_volume(name, trust::UNTRUSTED)),
    }
}

/// The frozen form of [`has_trusted_file_system`] for level 14. It goes by a parent link, which a consolidation can
/// change, so the leader proposes no clone at that level.
fn has_file_system_by_lineage(state: &MetaState, volume: VolumeId, name: &str) -> Result<bool, AdminRefusal> {
    let branch = &state.branches()[&state.volumes()[&volume].branch];
    let source = branch.parent.and_then(|parent| state.branches().get(&parent.branch));
    let source_share = source.and_then(|source| share(state, source.volume));
    let cause = match source_share {
        _ if branch.latest_guest.is_some() => "a client has opened it",
        _ if branch.parent.is_none() => return Ok(false),
        Some(source) if source.is_formatted => return Ok(true),
        Some(_) => "it is a clone of a share that has no file system yet",
        None => "it is a clone of a volume that is not a share",
    };
    Err(untrusted_volume(name, cause))
}

/// Refuses a volume that is too small for a journal, without which one failover would damage its file system.
fn check_size(state: &MetaState, volume: VolumeId) -> Result<(), AdminRefusal> {
    let name = state.live_name(volume)?;
    if state.size_of(volume) >= SIZE_MIN {
        return Ok(());
    }
    let failure = Failure::new(ErrorCode::CANNOT_BE_SHARE, format!("Volume {name} is too small for a share"));
    let failure = failure.cause("its file system would have no room for a journal");
    Err(failure.fix(format!("choose a size of at least {}", format_size(SIZE_MIN))).into())
}

/// Returns the feature level that a floating address needs.
fn level_of(floating: Option<&ShareAddress>) -> FeatureLevel {
    match floating {
        Some(floating) if !floating.root_networks.is_empty() => FeatureLevel::V0_4,
        _ => FeatureLevel::FIRST,
    }
}

fn untrusted_volume(name: &str, cause: &str) -> AdminRefusal {
    let failure = Failure::new(ErrorCode::CANNOT_BE_SHARE, format!("Volume {name} cannot become a share"));
    let fix = format!(
        "if an administrator of the cluster trusts its ext4 file system, run `blockctl share create {name} --existing`"
    );
    failure.cause(cause).fix(fix).into()
}

impl Apply for ShareCreate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Never(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let volume = self.volume;
        let name = state.live_name(volume)?;
        if publications::retired_name(state, volume).is_some() {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name });
        }
        if share(state, volume).is_some() {
            let failure = Failure::new(ErrorCode::NAME_IN_USE, format!("Share {name} already exists"));
            return Err(failure.fix(format!("blockctl share show {name}")).into());
        }
        let branch = state.volumes()[&volume].branch;
        // Restored metadata does not know which clients have opened the volume since its backup.
        state.check_not_frozen(branch)?;
        let has_file_system =
            if trust::is_recorded(state) { has_trusted_file_system } else { has_file_system_by_lineage };
        let is_formatted = self.existing || has_file_system(state, volume, &name)?;
        state.check_unused(volume, Part::Contents)?;
        check_address_free(state, volume, self.floating.as_ref())?;

        state.invalidate_earlier_guests(branch);
        if trust::is_recorded(state) {
            // From now on, every guest counts as the share's server.
            state.supersede_current_epoch(branch);
            trust::trust(state, volume);
        }
        let row = Share {
            nodes: existing_nodes(state, &self.nodes),
            floating: self.floating.clone(),
            is_formatted,
            round: state.applied(),
            ..Share::default()
        };
        store(state, volume, row);
        state.log_event(at, NewEvent::info(EventKind::ShareChanged, &format!("Created share {name}")));
        Ok(AdminResponse::Done)
    }

    fn level(&self) -> FeatureLevel {
        level_of(self.floating.as_ref())
    }

    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        let state = view.state;
        super::calls::check_servers(view, self.volume)?;
        if share(state, self.volume).is_none() {
            check_size(state, self.volume)?;
            projects::check_share_count(state, &state.live_name(self.volume)?)?;
        }
        // Level 14 would trust a clone by its lineage. No volume has the record there, so this admits only empty ones.
        if !trust::is_recorded(state) && !self.existing && share(state, self.volume).is_none() {
            has_trusted_file_system(state, self.volume, &state.live_name(self.volume)?)?;
        }
        Ok(())
    }
}

impl Apply for ShareSet {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let (name, before) = live_share(state, self.volume)?;
        let mut row = before.clone();
        if let Some(nodes) = &self.nodes {
            row.nodes = existing_nodes(state, nodes);
        }
        if let Some(floating) = &self.floating {
            row.floating = (!floating.address.is_empty()).then(|| floating.clone());
            check_address_free(state, self.volume, row.floating.as_ref())?;
        }
        row.is_stopped = self.stopped.unwrap_or(row.is_stopped);
        if self.stopped == Some(false) {
            // The share would start by itself as soon as a restore or a recall ends, whatever its result.
            state.check_not_held(self.volume)?;
            row.failure = None;
        }
        let is_untrusted = !trust::may_mount(state, self.volume);
        if is_untrusted && self.trust() {
            // A holder could still change the contents that the administrator confirms.
            state.check_not_held(self.volume)?;
        } else if is_untrusted && self.stopped == Some(false) {
            let failure = Failure::new(ErrorCode::CANNOT_BE_SHARE, format!("Cannot start share {name}"));
            return Err(failure.cause(trust::UNTRUSTED).fix(trust::advice(&name)).into());
        }
        let confirms = is_untrusted && self.trust();
        if row == *before && !confirms {
            return Ok(AdminResponse::Done);
        }
        let verb = match self.stopped {
            _ if confirms => "Confirmed the contents of",
            Some(true) if !before.is_stopped => "Stopped",
            Some(false) if before.is_stopped || before.failure.is_some() => "Started",
            _ => "Changed the clients of",
        };
        store(state, self.volume, row);
        if confirms {
            trust::trust(state, self.volume);
        }
        state.log_event(at, NewEvent::info(EventKind::ShareChanged, &format!("{verb} share {name}")));
        Ok(AdminResponse::Done)
    }

    fn level(&self) -> FeatureLevel {
        if self.trust.is_some() { FeatureLevel::V0_4 } else { level_of(self.floating.as_ref()) }
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl Apply for ShareAttach {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Never(self.volume)
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let (name, row) = live_share(state, self.volume)?;
        let host = &self.attachment.host;
        publications::check_host_name(host)?;
        if publications::retired_name(state, self.volume).is_some() {
            return Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name });
        }
        let key = (host, &self.attachment.user);
        let position = match row.attachments.binary_search_by_key(&key, |known| (&known.host, &known.user)) {
            Err(position) => position,
            Ok(found) if row.attachments[found] == self.attachment => return Ok(AdminResponse::Done),
            Ok(found) => {
                let purpose = if row.attachments[found].is_read_only { "reading" } else { "writing" };
                let message = format!("Share {name} is already attached to host {host} for {purpose}");
                return Err(Failure::new(ErrorCode::PUBLISHED, message).fix("detach it first").into());
            }
        };
        if row.attachments.len() >= ATTACHMENTS_MAX {
            let message = format!("Share {name} is attached to {ATTACHMENTS_MAX} hosts");
            return Err(Failure::new(ErrorCode::SHARE_IN_USE, message)
                .fix("detach one of them first")
                .into());
        }
        let mut row = row.clone();
        row.attachments.insert(position, self.attachment.clone());
        store(state, self.volume, row);
        let text = format!("Attached share {name} to {host}");
        state.log_event(at, NewEvent::info(EventKind::ShareChanged, &text));
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl Apply for ShareDetach {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        let (name, row) = live_share(state, self.volume)?;
        let mut row = row.clone();
        let removed = Vec::from_iter(row.attachments.extract_if(.., |known| {
            self.host.as_ref().is_none_or(|host| *host == known.host)
                && self.user.as_ref().is_none_or(|user| *user == known.user)
        }));
        if !removed.is_empty() {
            store(state, self.volume, row);
            let text = format!("Detached share {name} from {}", self.host.as_deref().unwrap_or("all hosts"));
            state.log_event(at, NewEvent::info(EventKind::ShareChanged, &text));
        }
        Ok(AdminResponse::Done)
    }

    fn request_text(&self, _: &MetaState) -> Option<String> {
        None
    }
}

impl Apply for ShareAssign {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let volume = self.volume;
        let Ok((name, row)) = live_share(state, volume) else { return false };
        let may_serve = |node| needs_server(state, volume) && state.nodes().contains_key(&node);
        // A hold has its own guest, which must not be fenced.
        if row.round != self.round || !self.node.is_none_or(may_serve) || state.hold(volume).is_some() {
            return false;
        }
        let mut row = row.clone();
        row.round = state.applied();
        let successor = self.node.map(|node| ShareServer {
            node,
            address: self.address.clone(),
            published_to: format!("{}/share/{}", state.node_name(node), row.round.0),
        });
        let host = successor.as_ref().map(|server| server.published_to.as_str());
        if publications::replace_writer(state, at, volume, host).is_err() {
            return false;
        }

        let previous = std::mem::replace(&mut row.server, successor);
        let from = previous.map(|server| state.node_name(server.node));
        let to = self.node.map(|node| state.node_name(node));
        let reason = &self.reason;
        let text = match (from, to) {
            (Some(from), Some(to)) => format!("Moved share {name} from {from} to {to}: {reason}"),
            (None, Some(to)) => format!("Host {to} serves share {name}"),
            (_, None) => format!("Share {name} is no longer served: {reason}"),
        };
        store(state, volume, row);
        state.log_event(at, NewEvent::info(EventKind::ShareMoved, &text));
        true
    }
}

impl Apply for ShareMounted {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let Ok((name, row)) = live_share(state, self.volume) else { return false };
        if row.round != self.round {
            return false;
        }
        let mut row = row.clone();
        match &self.failure {
            None => row.is_formatted = true,
            Some(failure) => {
                // A new round makes the next start a new attempt, even on the same node.
                if publications::replace_writer(state, at, self.volume, None).is_err() {
                    return false;
                }
                row.server = None;
                row.round = state.applied();
                row.failure = Some(failure.clone());
                let text = format!("Share {name} has stopped: {failure}");
                state.log_event(at, NewEvent::warning(EventKind::ShareFailed, &text));
            }
        }
        store(state, self.volume, row);
        true
    }
}

impl Apply for ShareRestarted {
    type Output = bool;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> bool {
        let Ok((name, row)) = live_share(state, self.volume) else { return false };
        if row.restarted_ms == Some(self.restarted_ms) {
            return false;
        }
        let row = Share { restarted_ms: Some(self.restarted_ms), ..row.clone() };
        store(state, self.volume, row);

        let host = state.node_name(self.node);
        let text = format!("Restarted the NFS server of share {name} on {host}: {}", self.reason);
        state.log_event(at, NewEvent::warning(EventKind::ShareRestarted, &text).about(&name));
        true
    }

    fn level(&self) -> FeatureLevel {
        FeatureLevel::V0_4
    }
}
