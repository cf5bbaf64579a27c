//! Bad blocks: maintenance sessions for the repair of detached volumes, and the events that record
//! corruption.
//!
//! See `docs/internals/consistency.md#corruption-and-repair`.
//!
//! The tests use a `Fleet`: one leader and fake nodes, on simulated time.

use crate::testing::fleet::{Fleet, Purpose, drive};
use proto::control::{BadBlockCount, Corruption, MetaRequest};
use proto::{BranchId, Epoch, NodeId, RequestId, Span};
use schema::rpc;
use schema::v1::WaitFor;

fn ready(fleet: &mut Fleet) -> BranchId {
    let branch = fleet.create("v", 10);
    fleet.until("ready", 5, |fleet| fleet.has_reached("v", WaitFor::Ready));
    fleet.settle(5);
    branch
}

#[test]
fn a_maintenance_session_starts_only_while_a_drive_requests_repair() {
    let mut fleet = Fleet::new(3);
    let branch = ready(&mut fleet);
    let epoch = |fleet: &Fleet| fleet.state.branches()[&branch].epoch;
    assert_eq!(epoch(&fleet), Epoch(1));
    let damage = |needs_session| vec![BadBlockCount { branch, blocks: 3, needs_session }];
    fleet.damage.insert(NodeId(2), damage(true));
    fleet.until("a session", 5, |fleet| epoch(fleet) == Epoch(2));
    fleet.damage.insert(NodeId(2), damage(false));
    fleet.settle(10);
    let before = fleet.log.len();
    let last = epoch(&fleet);
    fleet.run(Span::secs(90));
    assert_eq!((fleet.log.len(), epoch(&fleet)), (before, last), "bad blocks alone start no further session");
    let drives = fleet.read(rpc::ListDrives).drives;
    assert_eq!(drives.iter().map(|d| d.bad_blocks).collect::<Vec<_>>(), [0, 3, 0]);
    assert_eq!(fleet.show("v").bad_blocks, 3);
}

#[test]
fn a_repeated_corruption_report_is_logged_once() {
    let mut fleet = Fleet::new(3);
    let branch = ready(&mut fleet);
    let reports = [
        (1, Corruption::Drive { drive: drive(2), found: 5, repaired: 4 }),
        (1, Corruption::Drive { drive: drive(2), found: 5, repaired: 4 }),
        (2, Corruption::Unrecoverable { blocks: 1, first_offset: 4096 }),
    ];
    for (id, corruption) in reports {
        let request = RequestId(1 << 100 | id);
        fleet.send(NodeId(2), Purpose::Other, MetaRequest::Corruption { request, branch, corruption });
    }
    let events = fleet.events(2);
    let texts: Vec<&str> = events.iter().map(|e| e.text.as_str()).collect();
    assert!(
        texts[0].starts_with("Volume v: 5 bad blocks found on ") && texts[0].contains(", 4 repaired"),
        "{texts:?}"
    );
    assert!(
        texts[1].starts_with("Volume v: no in-sync copy could read 1 block, starting at byte 4096"),
        "{texts:?}"
    );
}
