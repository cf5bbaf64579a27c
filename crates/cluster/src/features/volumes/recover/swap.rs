//! Puts a volume that was restored from a backup in the place of the old one, within one command.
//!
//! All three names are in one project. The renames therefore change no quota, no reader and no rewind window.

use crate::core::calls::call::Result;
use crate::core::commands::op::Apply;
use crate::features::backups::recovery::hand_over;
use crate::features::{access, projects, snapshots};
use crate::state::MetaState;
use crate::stored::{PolicyAttach, PolicyDetach, QuotaSet, RecoverJob, RecoverProgress, VolumeRename};
use proto::limits::NAME_MAX;
use proto::names::project_of;
use proto::{JobId, VolumeId};

/// Returns the name under which the backup is restored. If it fits, so does the later name of the old volume.
pub(super) fn temporary_name(work: &RecoverJob, job: JobId) -> Result<String> {
    with_suffix(work, &format!("-restored-{job}"))
}

/// Appends `suffix` to the volume's name, which is shortened if necessary.
fn with_suffix(work: &RecoverJob, suffix: &str) -> Result<String> {
    let stem: String = work.name.chars().take(NAME_MAX - suffix.len()).collect();
    if project_of(&stem) != project_of(&work.name) || stem.ends_with('/') {
        let cause = "the name of its project leaves no room for a temporary name";
        return Err(work.refusal(cause, "restore into another volume with --as"));
    }
    Ok(stem + suffix)
}

/// Fails if the recovery ends with a swap, and the old volume does not allow that.
pub(super) fn check(state: &MetaState, work: &RecoverJob) -> Result<()> {
    let Some(replaced) = work.replaced.filter(|_| work.backup.is_some()) else { return Ok(()) };
    // An administrator may have deleted the old volume in order to make room for the new one.
    if !state.volumes().contains_key(&replaced.volume) && state.volume_named(&work.name).is_none() {
        return Ok(());
    }
    work.check_replaceable(state, replaced)
}

/// Swaps the volumes, if the recovery ends with a swap. `new` must no longer be held.
pub(super) fn apply(
    state: &mut MetaState,
    at: u64,
    job: JobId,
    work: &RecoverJob,
    new: VolumeId,
    progress: &mut RecoverProgress,
) -> Result<()> {
    let (Some(replaced), Some(backup)) = (work.replaced, &work.backup) else { return Ok(()) };
    check(state, work)?;
    let old = replaced.volume;
    let name = work.name.as_str();
    let rename = |state: &mut MetaState, volume: VolumeId, from: &str, to: &str| {
        VolumeRename { volume, from: from.into(), to: to.into() }.apply(state, at)
    };
    if state.volumes().contains_key(&old) {
        let previous = with_suffix(work, &format!("-before-{job}"))?;
        rename(state, old, name, &previous)?;
        if let Err(refusal) = rename(state, new, work.working_name(), name) {
            // Guests must not find the name vacant.
            rename(state, old, &previous, name)?;
            return Err(refusal);
        }
        progress.previous = Some(previous);
    } else {
        rename(state, new, work.working_name(), name)?;
    }

    if state.any_volume(old).is_none() {
        progress.notes.push(
            "The old volume was erased meanwhile, so repeat its grants, and check its policies and its standbys".into(),
        );
        return Ok(());
    }
    hand_over(state, at, job, backup, [old, new]);
    access::move_grants(state, old, new);
    progress.notes.extend(move_policies(state, at, old, new));
    let own =
        |volume| projects::catalog_entry(state, volume).map(|entry| entry.local.clone()).unwrap_or_default();
    if own(old) != own(new) {
        progress.notes.push(format!(
            "Its properties differ from the previous ones; see blockctl volume show --properties {name}"
        ));
    }
    Ok(())
}

/// Gives `new` the snapshot policies and the snapshot quota of `old`. Returns a note for each that was refused.
fn move_policies(state: &mut MetaState, at: u64, old: VolumeId, new: VolumeId) -> Vec<String> {
    let mut notes = Vec::new();
    for policy in Vec::from_iter(snapshots::policies_of(state, old)) {
        let attached = PolicyAttach { policy, volume: new }.apply(state, at);
        if let Err(refusal) = attached {
            let name = &snapshots::policies(state)[&policy].name;
            notes.push(format!("Policy {name} was not attached: {}", refusal.failure().summary()));
        }
        // Further runs would expire the old volume's snapshots, which may be newer than the backup. This is refused
        // only for a volume in the trash, which has no runs.
        let _ = PolicyDetach { policy, volume: old }.apply(state, at);
    }
    if let Some(quota) = snapshots::quota(state, old) {
        let set = QuotaSet { volume: new, quota: Some(quota) }.apply(state, at);
        notes.extend(
            set.err().map(|refusal| format!("It has no snapshot quota: {}", refusal.failure().summary())),
        );
    }
    notes
}
