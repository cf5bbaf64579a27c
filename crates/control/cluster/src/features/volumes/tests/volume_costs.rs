//! The work of the leader and the Raft entries for each operation on a volume, by the volume's size.

use crate::stored::{DriveMove, SliceMounts, VolumeDelete};
use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::requests::{
    clone_request, create_request, delete_request, resize_request, rollback_request, snapshot_request,
};
use crate::{MetaState, Request, ServiceEffect, ServiceEvent, Token};
use proto::control::{MetaRequest, MetaResponse};
use proto::space::{MeasureResult, UsageTotals};
use proto::work::{Unit, Work};
use proto::{MountId, NodeId, Span};
use schema::v1::WaitFor;
use schema::{rpc, v1};

const SIZES: [u64; 3] = [24 << 30, 1536 << 30, 16 << 40];

/// Runs `operation`, checks the size of its steps and commands, and returns the number of its commands.
fn bounded(fleet: &mut Fleet, name: &str, operation: impl FnOnce(&mut Fleet)) -> u64 {
    fleet.longest_step = 0;
    fleet.largest_command = 0;
    fleet.log.clear();
    operation(fleet);
    println!(
        "{name}: {} commands, largest {} bytes, longest step {}",
        fleet.log.len(),
        fleet.largest_command,
        fleet.longest_step
    );
    assert!(fleet.longest_step < 30_000);
    assert!(fleet.largest_command < 40 << 10);
    fleet.log.len() as u64
}

fn provision(fleet: &mut Fleet, name: &str, request: Request) {
    fleet.admin_delayed(request).expect("the request is valid");
    fleet.until("ready", 30, |fleet| fleet.has_reached(name, WaitFor::Ready));
    fleet.settle(20);
}

fn with_volume(nodes: u32, size: u64) -> Fleet {
    let mut fleet = Fleet::new(nodes);
    provision(&mut fleet, "v", create_request("v", size, None, 3));
    fleet
}

#[test]
fn creating_cloning_and_rolling_back_take_a_command_per_window() {
    for size in SIZES {
        let mut fleet = Fleet::new(7);
        let most = (size >> 38) + 20;
        let create = create_request("v", size, None, 3);
        assert!(bounded(&mut fleet, "create", |fleet| provision(fleet, "v", create)) <= most);
        fleet.admin_delayed(snapshot_request("v", "s")).expect("the volume is ready");
        fleet.settle(20);
        let clone = clone_request(Some("s"), "c");
        assert!(bounded(&mut fleet, "clone", |fleet| provision(fleet, "c", clone)) <= most);
        let rollback = rollback_request("v", "s");
        assert!(bounded(&mut fleet, "rollback", |fleet| provision(fleet, "v", rollback)) <= most);
    }
}

#[test]
fn growing_attaching_showing_and_deleting_take_bounded_steps() {
    for size in SIZES {
        let mut fleet = with_volume(7, 1 << 30);
        let grow = resize_request("v", size);
        bounded(&mut fleet, "grow", |fleet| provision(fleet, "v", grow));
        let branch = fleet.state.volume_named("v").expect("it was created").1.branch;
        bounded(&mut fleet, "attach", |fleet| fleet.guest(1, branch));
        bounded(&mut fleet, "show", |fleet| assert_eq!(fleet.show("v").size, size));
        assert!(fleet.longest_step < 500);
        let delete = v1::DeleteVolumeRequest {
            name: "v".into(),
            force: "test".into(),
            now: true,
            ..Default::default()
        };
        bounded(&mut fleet, "delete", |fleet| {
            fleet.admin_delayed(Request::new(rpc::DeleteVolume, delete)).expect("it is forced");
            fleet.until("erased", 30, |fleet| (1..=7).all(|n| fleet.state.garbage_count(drive(n)) == 0));
        });
        assert_eq!(fleet.nodes.values().map(|node| node.erased as u64).sum::<u64>(), 3 * (size >> 28));
    }
}

#[test]
fn empty_replicas_move_to_a_new_drive_and_off_a_slow_one_in_batches() {
    for size in [24 << 30, 192 << 30, 1536 << 30] {
        let mut fleet = with_volume(3, size);
        fleet.fill = 512;
        let most = 4 + (size >> 36);
        bounded(&mut fleet, "balance", |fleet| {
            fleet.add(4);
            fleet.until("balanced", 60, |fleet| fleet.state.index().moves.is_empty());
        });
        assert!(fleet.state.replicas_on(drive(4)) >= (size >> 28) / 2);
        assert!(fleet.placements() as u64 <= most);

        fleet.configure("v", "latency=low").expect("the property is valid");
        for (n, micros) in [(1, 100), (2, 100), (3, 100), (4, 5000)] {
            fleet.node_mut(n).flush_latency = Some(Span::micros(micros));
        }
        bounded(&mut fleet, "latency", |fleet| {
            fleet.until("the slow drive is empty", 60, |fleet| fleet.state.replicas_on(drive(4)) == 0);
        });
        assert!(fleet.placements() as u64 <= most);
    }
}

#[test]
fn a_sweep_continues_after_a_restart() {
    let mut fleet = with_volume(3, SIZES[1]);
    let volume = fleet.state.volume_named("v").expect("it was created").0;
    let has_pages = |fleet: &Fleet| fleet.state.rows().any(|row| row.table == "core.chunks");
    fleet.apply(VolumeDelete { volume, force: None, with_snapshots: false });
    assert!(has_pages(&fleet));
    assert!(fleet.state.next_unswept().is_some());
    assert_eq!(fleet.state.garbage_count(drive(1)), 6144);
    let loaded = MetaState::load(fleet.state.rows()).expect("the rows are consistent");
    assert!(loaded == fleet.state);
    fleet.state = loaded;
    fleet.restart_metads();
    fleet.until("erased", 30, |fleet| fleet.state.garbage_count(drive(1)) == 0);
    assert!(!has_pages(&fleet));
}

#[test]
fn a_drive_that_has_missed_a_deletion_is_confirmed_in_bounded_steps() {
    for size in [24 << 30, 1536 << 30, 4 << 40] {
        let mut fleet = with_volume(3, size);
        fleet.kill(3);
        fleet.admin_delayed(delete_request("v", true, false)).expect("it is not in use");
        fleet.until("swept", 30, |fleet| fleet.state.next_unswept().is_none());
        let mounted = MetaRequest::DriveMounted {
            node: NodeId(3),
            drive: drive(3),
            mounts: vec![MountId(1), MountId(2)],
            capacity: 1 << 40,
            replicas: fleet.state.garbage(drive(3), usize::MAX),
            path: "p".into(),
        };
        bounded(&mut fleet, "mount", |fleet| {
            fleet.send(NodeId(3), Purpose::Other, mounted);
            fleet.run(Span::secs(3));
        });
        assert!(fleet.state.drives()[&drive(3)].mounts.contains(&MountId(2)));
    }
}

#[test]
fn moving_a_drive_visits_runs_and_not_chunks() {
    for size in SIZES {
        let mut fleet = with_volume(3, size);
        let branch = fleet.state.volume_named("v").expect("it was created").1.branch;
        fleet.kill(3);
        fleet.until("down", 60, |fleet| fleet.state.is_out_of_use(drive(3)));
        let before = fleet.state.chunks(branch).expect("it was created").clone();
        let mounts =
            vec![SliceMounts { slice: drive(3), mounts: fleet.state.drives()[&drive(3)].mounts.clone() }];
        let op = DriveMove { drive: drive(3), to: NodeId(2), mounts };
        let ((), work) = Work::measure(|| {
            fleet.apply(op);
            while let Some(step) = fleet.state.next_backlog_step() {
                fleet.apply(step);
            }
        });
        assert!(work.of(Unit::Chunk) < u64::from(before.count()), "{work:?}");
        let after = fleet.state.chunks(branch).expect("it still exists");
        for ((_, old), (_, new)) in before.iter().zip(after.iter()) {
            let mut expected = old.member(drive(3)).expect("each drive has a copy").location;
            expected.node = NodeId(2);
            assert_eq!(new.member(drive(3)).map(|member| member.location), Some(expected));
            assert_eq!(new.number.0, old.number.0 + 1);
        }
    }
}

#[test]
fn an_empty_volume_is_measured_in_few_batches() {
    let mut fleet = with_volume(3, SIZES[1]);
    fleet.measure("v", 1).expect("it exists");
    let mut replicas = 0;
    while let Some((node, order)) = fleet.measures.pop() {
        assert!(order.id.part <= 7);
        replicas += order.replicas.len();
        let measured = MeasureResult { id: order.id, totals: UsageTotals::default() };
        fleet.send(node, Purpose::Other, MetaRequest::Measured { node, measured });
    }
    assert_eq!(replicas, 3 * 6144);
}

#[test]
fn retries_share_the_command_that_is_in_progress() {
    let mut fleet = Fleet::new(3);
    let tokens = [1001, 1002, 1003].map(Token);
    let mut proposed = Vec::new();
    for token in tokens {
        let request = MetaRequest::Deleted { drive: drive(1), replicas: Vec::new() };
        let wall_ms = fleet.wall_ms();
        fleet.service.handle(
            fleet.now,
            wall_ms,
            &fleet.state,
            ServiceEvent::Node { from: NodeId(1), token, request },
        );
        proposed.extend(std::iter::from_fn(|| fleet.service.poll()));
    }
    let [ServiceEffect::Propose { proposal, command }] = &proposed[..] else { panic!("{proposed:?}") };
    let applied = fleet.commit(*proposal, command);
    fleet.event(applied);
    assert!(tokens.iter().all(|token| fleet.responses[token] == MetaResponse::Ok));
}
