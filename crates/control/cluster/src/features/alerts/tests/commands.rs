//! The targets of alerts, and the problems that were announced to them.

use crate::features::alerts::announced;
use crate::stored::{AlertTargetRemove, AlertTargetSet, AlertsAnnounced, Announced};
use crate::testing::World;
use errors::ErrorCode;
use schema::rows::{AlertIncident, AlertTarget};
use schema::v1::AlertKind;

fn set() -> AlertTargetSet {
    let target = AlertTarget { kind: AlertKind::Webhook.into(), ..AlertTarget::default() };
    AlertTargetSet { name: "chat".into(), target }
}

fn remove() -> AlertTargetRemove {
    AlertTargetRemove { name: "chat".into() }
}

/// Adds the target, and returns the revision of its incidents.
fn add(world: &mut World) -> u64 {
    world.admin(set()).unwrap();
    announced(&world.state, "chat").unwrap().revision
}

/// Stores one delivered incident, and returns the new revision.
fn announce(world: &mut World, revision: u64) -> Result<u64, ErrorCode> {
    let mut row = Announced { revision, ..Announced::default() };
    row.log.incidents.push(AlertIncident { version: 1, delivered: 1, ..AlertIncident::default() });
    world.admin(AlertsAnnounced { name: "chat".into(), announced: row }).map_err(|refusal| refusal.code())?;
    Ok(announced(&world.state, "chat").unwrap().revision)
}

#[test]
fn a_late_announcement_overwrites_no_newer_one() {
    let mut world = World::with_nodes(1);
    let added = add(&mut world);
    let first = announce(&mut world, added).unwrap();
    assert_eq!(announce(&mut world, added), Err(ErrorCode::RECORD_CHANGED));
    announce(&mut world, first).unwrap();

    world.admin(remove()).unwrap();
    let added = add(&mut world);
    announce(&mut world, added).unwrap();
    assert_eq!(announce(&mut world, first), Err(ErrorCode::RECORD_CHANGED));
}

#[test]
fn a_removed_target_leaves_no_row() {
    let mut world = World::with_nodes(1);
    let added = add(&mut world);
    announce(&mut world, added).unwrap();
    world.admin(remove()).unwrap();
    assert_eq!(announce(&mut world, added), Err(ErrorCode::RECORD_CHANGED));
    assert_eq!(announced(&world.state, "chat"), None);
    assert_eq!(world.admin(remove()).unwrap_err().code(), ErrorCode::NOT_FOUND);
}

#[test]
fn only_new_recipients_get_the_incidents_again() {
    let mut world = World::with_nodes(1);
    let added = add(&mut world);
    announce(&mut world, added).unwrap();
    for (url, delivered) in [("", 1), ("https://other", 0)] {
        let mut command = set();
        command.target.secret = "new".into();
        command.target.url = url.into();
        world.admin(command).unwrap();
        assert_eq!(announced(&world.state, "chat").unwrap().log.incidents[0].delivered, delivered);
    }
}
