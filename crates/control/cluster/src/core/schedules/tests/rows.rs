//! The replicated side of schedules. The tests call the methods of a bare `MetaState`.

use super::hourly;
use crate::core::schedules::action::WHOLE_CLUSTER;
use crate::core::tables::LoadError;
use crate::stored::Tick;
use crate::{AdminRefusal, MetaState};
use proto::VolumeId;
use schedule::calendar::HOUR;
use schema::Any;
use schema::rows::ScheduleRow;

#[test]
fn a_claimed_slot_stays_claimed_when_its_schedule_is_replaced() {
    let mut state = MetaState::new();
    let id = state.put_schedule(hourly("a"));
    state.attach_schedule(0, id, WHOLE_CLUSTER);
    let check = |state: &MetaState, slot_ms: u64| state.check_slot(slot_ms, id, WHOLE_CLUSTER, slot_ms);
    assert_eq!(check(&state, HOUR), Ok(()));
    state.claim_slot(id, WHOLE_CLUSTER, HOUR);

    assert_eq!(state.put_schedule(ScheduleRow { jitter_ms: 7, ..hourly("a") }), id);
    state.attach_schedule(0, id, WHOLE_CLUSTER);
    assert_eq!(state.schedules[&id].jitter_ms, 7);
    assert!(matches!(check(&state, HOUR), Err(AdminRefusal::Changed { .. })));
    assert_eq!(check(&state, 2 * HOUR), Ok(()));

    state.remove_schedule(id);
    assert_ne!(state.put_schedule(hourly("a")), id);
    assert!(matches!(check(&state, 2 * HOUR), Err(AdminRefusal::Changed { .. })));
}

#[test]
fn loading_accepts_the_whole_cluster_but_no_missing_volume_or_unknown_action() {
    let mut state = MetaState::new();
    let id = state.put_schedule(hourly("a"));
    let error = |state: &MetaState| MetaState::load(state.rows()).err();
    state.attach_schedule(0, id, WHOLE_CLUSTER);
    assert_eq!(error(&state), None);

    state.attach_schedule(0, id, VolumeId(9));
    assert_eq!(error(&state), Some(LoadError::Inconsistent("a run refers to a missing volume or schedule")));
    state.detach_schedule(id, VolumeId(9));

    state.schedules.insert(id, ScheduleRow { action: Any::of(&Tick {}), ..hourly("a") });
    assert_eq!(error(&state), Some(LoadError::Inconsistent("a schedule has an unknown action")));
}
