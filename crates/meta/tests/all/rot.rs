//! Bad blocks: a session is seen to where nobody has the volume open, and what was found and mended is written down.

use crate::common;

use common::fleet::{Ask, Fleet, drive};
use meta::view::WaitFor;
use meta::{AdminAnswer, AdminRequest};
use proto::control::{Damage, MetaRequest, Rot};
use proto::{BranchId, Epoch, NodeId, RequestId, Span};

fn ready(f: &mut Fleet) -> BranchId {
    let branch = f.create("v", 10);
    f.until("ready", 5, |f| f.waited("v", WaitFor::Ready));
    f.settle(5);
    branch
}

#[test]
fn a_maintenance_session_comes_where_a_drive_asks_for_one_and_no_other_after_it() {
    let mut f = Fleet::new(3);
    let branch = ready(&mut f);
    let epoch = |f: &Fleet| f.state.branches()[&branch].epoch;
    assert_eq!(epoch(&f), Epoch(1));
    let damage = |wanted| vec![Damage { branch, blocks: 3, wanted }];
    f.damage.insert(NodeId(2), damage(true));
    f.until("a session", 5, |f| epoch(f) == Epoch(2));
    f.damage.insert(NodeId(2), damage(false));
    f.settle(10);
    let (before, last) = (f.log.len(), epoch(&f));
    f.run(Span::secs(90));
    assert_eq!((f.log.len(), epoch(&f)), (before, last), "it is there, and nobody is wanted");
    let AdminAnswer::Drives(drives) = f.admin(AdminRequest::DriveList).unwrap() else { panic!("drives") };
    assert_eq!(drives.iter().map(|d| d.bad_blocks).collect::<Vec<_>>(), [0, 3, 0]);
    let show = AdminRequest::VolumeShow { name: "v".into() };
    let AdminAnswer::Volume(v) = f.admin(show).unwrap() else { panic!("a volume") };
    assert_eq!(v.bad_blocks, 3);
}

#[test]
fn what_was_mended_is_an_event_once_however_often_it_is_said() {
    let mut f = Fleet::new(3);
    let branch = ready(&mut f);
    let said = [
        (1, Rot::Drive { drive: drive(2), found: 5, mended: 4 }),
        (1, Rot::Drive { drive: drive(2), found: 5, mended: 4 }),
        (2, Rot::Everywhere { blocks: 1, first: 4096 }),
    ];
    for (id, rot) in said {
        let request = RequestId(1 << 100 | id);
        f.ask(NodeId(2), Ask::Other, MetaRequest::Rot { request, branch, rot });
    }
    let AdminAnswer::Events(events) = f.admin(AdminRequest::Events { after: 0, limit: 2 }).unwrap() else {
        panic!("events")
    };
    let texts: Vec<&str> = events.iter().map(|e| e.text.as_str()).collect();
    assert!(
        texts[0].starts_with("Volume v: 5 bad blocks found on ") && texts[0].contains(", 4 repaired"),
        "{texts:?}"
    );
    assert!(
        texts[1].starts_with("Volume v: 1 blocks are corrupt on every replica, starting at byte 4096"),
        "{texts:?}"
    );
}
