//! The targets of alerts, and the problems that were announced to them.

use crate::features::alerts::announced;
use crate::stored::{AlertTargetRemove, AlertTargetSet, AlertsAnnounced, Announced};
use crate::testing::World;
use errors::ErrorCode;
use schema::rows::AlertTarget;
use schema::v1::AlertKind;

fn set() -> AlertTargetSet {
    let target = AlertTarget { kind: AlertKind::Webhook.into(), ..AlertTarget::default() };
    AlertTargetSet { name: "chat".into(), target }
}

fn remove() -> AlertTargetRemove {
    AlertTargetRemove { name: "chat".into() }
}

/// Returns the new revision.
fn announce(world: &mut World, revision: u64) -> Result<u64, ErrorCode> {
    let row = Announced { revision, ..Announced::default() };
    world.admin(AlertsAnnounced { name: "chat".into(), announced: row }).map_err(|refusal| refusal.code())?;
    Ok(announced(&world.state, "chat").unwrap().revision)
}

#[test]
fn a_late_announcement_overwrites_no_newer_one() {
    let mut world = World::with_nodes(1);
    world.admin(set()).unwrap();
    let first = announce(&mut world, 0).unwrap();
    assert_eq!(announce(&mut world, 0), Err(ErrorCode::RECORD_CHANGED));
    announce(&mut world, first).unwrap();

    world.admin(remove()).unwrap();
    world.admin(set()).unwrap();
    announce(&mut world, 0).unwrap();
    assert_eq!(announce(&mut world, first), Err(ErrorCode::RECORD_CHANGED));
}

#[test]
fn a_removed_target_leaves_no_row() {
    let mut world = World::with_nodes(1);
    world.admin(set()).unwrap();
    announce(&mut world, 0).unwrap();
    world.admin(remove()).unwrap();
    assert_eq!(announce(&mut world, 0), Err(ErrorCode::RECORD_CHANGED));
    assert_eq!(announced(&world.state, "chat"), None);
    assert_eq!(world.admin(remove()).unwrap_err().code(), ErrorCode::NOT_FOUND);
}
