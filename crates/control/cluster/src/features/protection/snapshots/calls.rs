//! The handlers of the calls in `snapshots.proto`. That for quotas is in `policy/calls.rs`.

use super::Leader;
use super::status::{cold_snapshot_views, snapshot_view, snapshot_views};
use crate::core::branches::seal::commands::GROUP_MAX;
use crate::core::calls::call::{Call, Reply, Result, invalid, non_empty, required_name};
use crate::core::calls::finish;
use crate::core::calls::lookup::{find_snapshot, find_volume};
use crate::core::commands::answer::AdminResponse;
use crate::core::sessions::in_use::Part;
use crate::registry::{Context, Registry, View};
use crate::state::MetaState;
use crate::stored::{
    SnapshotCreate, SnapshotDelete, SnapshotItem, SnapshotLabel, SnapshotProtect, SnapshotRename,
    SnapshotState, SnapshotsStarted,
};
use proto::{BranchId, Generation, SnapshotId};
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::request::parse_id;
use schema::roles::Callers;
use schema::roles::privileges::{ERASE, FORCE, Privilege};
use schema::snapshots::{Creator, Keeper};
use schema::v1::{Marks, SnapshotPurpose};
use schema::{rpc, v1};

/// Changing a mark on which the backup daemons rely, such as the one that names a snapshot's backup.
const CHANGE_MARKS: Privilege =
    Privilege { callers: Callers::CLUSTER_ADMINS, action: "change the marks of the backup daemons" };
/// Choosing a purpose that is exempt from the quotas, or changing a purpose.
const CHOOSE_PURPOSE: Privilege =
    Privilege { callers: Callers::CLUSTER_ADMINS, action: "give a snapshot this purpose" };

/// Protecting a snapshot when it is taken.
const PROTECT: Privilege = Privilege { callers: Callers::OPERATORS, action: "protect snapshots" };

pub(super) fn register(registry: &mut Registry<Leader>) {
    registry.change(rpc::CreateSnapshots, create, when_sealed).issues_numbers();
    registry.act(rpc::SnapshotVolumes, create_by_guest);
    registry.read(rpc::ListSnapshots, list);
    registry.read(rpc::ShowSnapshot, show);
    registry.change(rpc::RenameSnapshot, rename, finish::done);
    registry.change(rpc::DeleteSnapshot, delete, finish::done);
    registry.change(rpc::ProtectSnapshot, protect, finish::done);
    registry.change(rpc::LabelSnapshot, label, finish::done);
    registry.act(rpc::AwaitFreeze, await_freeze);
}

fn create(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::CreateSnapshotsRequest,
) -> Result<Reply<v1::Snapshots>> {
    if !request.ids.is_empty() && request.ids.len() != request.names.len() {
        return Err(invalid("give either one id per snapshot or no ids"));
    }
    // The command checks this too, but a waiting call examines all its names after every event.
    if request.names.len() > GROUP_MAX {
        return Err(AdminRefusal::BadGroup { max: GROUP_MAX as u64 });
    }
    if request.protect_until_ms > 0 {
        call.require(PROTECT)?;
    }
    let purpose = given_purpose(request.purpose)?.unwrap_or(SnapshotPurpose::Manual);
    if purpose.creator() == Creator::Administrator {
        call.require(CHOOSE_PURPOSE)?;
    }
    let mut marks = authorized_marks(call, request.marks)?.unwrap_or_default();
    // A recall gives the IDs too, but restores the marks that the snapshot had.
    marks.imported |= !request.ids.is_empty() && !marks.recalled;
    let mut items = Vec::new();
    for (index, name) in request.names.into_iter().enumerate() {
        let id = match request.ids.get(index) {
            Some(imported) => parse_id("a snapshot id", imported)?,
            None => call.inputs.random_id(index),
        };
        let volume = find_volume(cx.state, &name.volume)?;
        items.push(SnapshotItem {
            volume,
            branch: cx.state.volumes()[&volume].branch,
            name: name.snapshot,
            id: SnapshotId(id),
        });
    }
    let op = SnapshotCreate {
        items: items.clone(),
        labels: request.labels,
        protect_until_ms: request.protect_until_ms,
        purpose: purpose.into(),
        marks: marks.non_empty(),
    };
    cx.core.propose_seal(cx.state, call, &items, op.into())
}

/// Reads the purpose in a request, and refuses an unknown one.
fn given_purpose(number: i32) -> Result<Option<SnapshotPurpose>> {
    let purpose =
        SnapshotPurpose::try_from(number).map_err(|_| invalid("the snapshot's purpose is unknown"))?;
    Ok((purpose != SnapshotPurpose::Unspecified).then_some(purpose))
}

/// Returns the marks in a request, unless the caller may not change marks.
fn authorized_marks(call: &Call, marks: Option<Marks>) -> Result<Option<Marks>> {
    let marks = marks.and_then(Marks::non_empty);
    if marks.is_some() {
        call.require(CHANGE_MARKS)?;
    }
    Ok(marks)
}

/// Responds once all new snapshots are sealed, or any is gone.
fn when_sealed(view: &View, call: &Call, output: &AdminResponse) -> Result<Option<v1::Snapshots>> {
    let started = output.get::<SnapshotsStarted>()?;
    let keys = Vec::from_iter(started.views.iter().map(|id| id.key()));
    let state = view.state;
    if view.core.awaits_mark(state, &keys) {
        return Ok(None);
    }
    let Some(rows) = keys.iter().map(|key| state.snapshots().get(key)).collect::<Option<Vec<_>>>() else {
        let mut names = Vec::from_iter(keys.iter().map(|(branch, _)| state.branch_name(*branch)));
        call.hide(&mut names);
        return Err(AdminRefusal::SealAborted { names });
    };
    if rows.iter().any(|row| row.state() != SnapshotState::Sealed) {
        return Ok(None);
    }
    let snapshots = keys.iter().filter_map(|key| snapshot_view(state, *key)).collect();
    // By the time of a retry, a volume may have left the caller's project.
    Ok(Some(visible(state, call, snapshots)))
}

/// Removes the snapshots, and the names of the clones, that the caller may not see.
fn visible(state: &MetaState, call: &Call, mut snapshots: Vec<v1::Snapshot>) -> v1::Snapshots {
    snapshots.retain(|snapshot| snapshot.name.as_ref().is_some_and(|name| call.sees(state, &name.volume)));
    call.hide_relatives(snapshots.iter_mut().flat_map(|snapshot| &mut snapshot.clones));
    v1::Snapshots { snapshots }
}

fn create_by_guest(
    leader: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::SnapshotVolumesRequest,
) -> Result<Reply<v1::SnapshotReport>> {
    if request.protect_until_ms > 0 {
        call.require(PROTECT)?;
    }
    leader.batches.begin(cx.state, call, request)?;
    Ok(Reply::Later)
}

fn list(view: &View, call: &Call, request: v1::ListSnapshotsRequest) -> Result<v1::Snapshots> {
    let volume = non_empty(request.volume).map(|name| find_volume(view.state, &name)).transpose()?;
    let mut snapshots = snapshot_views(view.state, volume);
    if request.include_cold {
        snapshots.extend(cold_snapshot_views(view.state, volume));
    }
    Ok(visible(view.state, call, snapshots))
}

fn show(view: &View, call: &Call, request: v1::ShowSnapshotRequest) -> Result<v1::Snapshot> {
    let (key, _) = find_snapshot(view.state, &required_name(request.name)?)?;
    let mut snapshot = snapshot_view(view.state, key).expect("the snapshot was just found");
    call.hide_relatives(&mut snapshot.clones);
    Ok(snapshot)
}

/// Demands the privilege to erase if the snapshot keeps contents that were then overwritten, as by a rollback. Names
/// that denote no snapshot need no privilege.
pub(crate) fn require_erase_if_safety(
    state: &MetaState,
    call: &Call,
    volume: &str,
    snapshot: &str,
) -> Result<()> {
    let found = state.volume_named(volume).and_then(|(id, _)| state.snapshot_named(id, snapshot));
    if found.is_some_and(|(_, row)| row.purpose().keeper() == Keeper::Administrator) {
        call.require(ERASE)?;
    }
    Ok(())
}

/// Like [`find_snapshot`], but refuses a snapshot that has only taken the name of the one with `expected_id`. An empty
/// ID accepts any snapshot.
fn find_expected(
    state: &MetaState,
    name: &v1::SnapshotName,
    expected_id: &[u8],
) -> Result<((BranchId, Generation), String)> {
    let (key, found) = find_snapshot(state, name)?;
    if !expected_id.is_empty() && parse_id("expected_id", expected_id)? != state.snapshots()[&key].id.0 {
        return Err(AdminRefusal::Changed { name: name.volume.clone() });
    }
    Ok((key, found))
}

fn rename(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::RenameSnapshotRequest,
) -> Result<Reply<v1::Done>> {
    let name = required_name(request.name)?;
    // Administrators delete by name, so a safety snapshot could be slipped into one of their deletions.
    require_erase_if_safety(cx.state, call, &name.volume, &name.snapshot)?;
    let ((branch, generation), from) = find_snapshot(cx.state, &name)?;
    Ok(Reply::propose(SnapshotRename { branch, generation, from, to: request.to }))
}

fn delete(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::DeleteSnapshotRequest,
) -> Result<Reply<v1::Done>> {
    let name = required_name(request.name)?;
    require_erase_if_safety(cx.state, call, &name.volume, &name.snapshot)?;
    let volume = find_volume(cx.state, &name.volume)?;
    let (key, name) = find_expected(cx.state, &name, &request.expected_id)?;
    // A reader that has just disconnected counts until its node has reported that.
    if let Some(until) = cx.core.wait_for_guests(cx.state, call, &[volume], Part::Snapshot(key)) {
        return Ok(Reply::Wait(until));
    }
    let (branch, generation) = key;
    Ok(Reply::propose(SnapshotDelete { branch, generation, name }))
}

fn protect(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::ProtectSnapshotRequest,
) -> Result<Reply<v1::Done>> {
    let force = non_empty(request.force);
    if force.is_some() {
        call.require(FORCE)?;
    }
    let ((branch, generation), name) = find_snapshot(cx.state, &required_name(request.name)?)?;
    Ok(Reply::propose(SnapshotProtect { branch, generation, name, until_ms: request.until_ms, force }))
}

fn label(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::LabelSnapshotRequest,
) -> Result<Reply<v1::Done>> {
    let marks = authorized_marks(call, request.marks)?;
    let unmark = authorized_marks(call, request.unmark)?;
    let purpose = given_purpose(request.purpose)?.map(i32::from);
    if purpose.is_some() {
        call.require(CHOOSE_PURPOSE)?;
    }
    let set = request.set;
    let remove = request.remove.into_iter().collect();
    let full_name = required_name(request.name)?;
    let ((branch, generation), name) = find_expected(cx.state, &full_name, &request.expected_id)?;
    let expected = (request.expected_branch, request.expected_generation);
    if request.expected_branch != 0 && expected != (branch.0, generation.0) {
        return Err(AdminRefusal::Changed { name: full_name.volume });
    }
    Ok(Reply::propose(SnapshotLabel { branch, generation, name, set, remove, marks, unmark, purpose }))
}

fn await_freeze(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::AwaitFreezeRequest,
) -> Result<Reply<v1::FreezeOrder>> {
    let volume = find_volume(cx.state, &request.name)?;
    // Another volume may have taken the name since the host mapped its device.
    if request.volume_id != 0 && request.volume_id != volume.0 {
        return Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name: request.name });
    }
    if call.is_dry_run {
        return Ok(Reply::DryRunPassed);
    }
    cx.core.freeze_request(call.token, volume, &request);
    Ok(Reply::Later)
}
