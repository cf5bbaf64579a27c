//! Command encoding, the volume lifecycle, request deduplication and refusal texts.
//!
//! Each test applies commands to a [`World`] and checks the exact response, also for duplicate and delayed
//! commands.

use crate::core::commands::event::EVENTS_MAX;
use crate::core::placement::new_chunks::Plan;
use crate::stored::setting_set::Setting;
use crate::stored::{
    Assign, ClusterInit, Created, LogEntry, Phase, Pool, Propose, Release, Replacement, SettingSet,
    VolumeCreate, VolumeDelete, VolumeRename, VolumeResize,
};
use crate::testing::*;
use crate::{AdminRefusal, AdminResponse, Command, DecodeError, Response};
use errors::ErrorCode;
use prost::Message;
use proto::MemberState::{InSync, Stale};
use proto::control::{MetaRefusal, MetaResponse, SessionKind};
use proto::{BranchId, ChunkIndex, ClusterId, ConfigNumber, DriveId, Epoch, NodeId, ProcessNumber, VolumeId};
use schema::refusal::ObjectKind;

#[test]
fn an_unknown_command_is_an_error_and_never_skipped() {
    let good = Command {
        at_ms: 1,
        uptime_ms: 0,
        request: None,
        caller: None,
        op: Release { branch: BranchId(1), epoch: Epoch(1) }.into(),
    }
    .encode();
    assert!(Command::decode(&good).is_ok());
    assert!(matches!(Command::decode(&[]), Err(DecodeError::Malformed(_))));
    for level in [4, 99] {
        let other = [&[level], &good[1..]].concat();
        assert_eq!(
            Command::decode(&other),
            Err(DecodeError::Level(proto::compat::FeatureLevel(level.into())))
        );
    }
    assert!(matches!(Command::decode(&[good[0], 0, 0, 250, 1]), Err(DecodeError::Malformed(_))));
    assert!(matches!(Command::decode(&good[..good.len() - 1]), Err(DecodeError::Malformed(_))));
    let level = good[0];
    let long = [good, vec![0]].concat();
    assert!(matches!(Command::decode(&long), Err(DecodeError::Malformed(_))));
    // This message is valid, but it is not an operation.
    let entry = LogEntry { op: schema::Any::of(&Pool {}), ..Default::default() };
    let unknown = [vec![level], entry.encode_to_vec()].concat();
    assert!(matches!(Command::decode(&unknown), Err(DecodeError::Malformed(_))));
}

#[test]
fn a_cluster_is_initialized_only_once() {
    let mut world = World::default();
    let init = ClusterInit { cluster: ClusterId(5), name: "c".into() };
    let node = node_add_op("a", "x:1", 1);
    assert_eq!(world.admin(node), Err(AdminRefusal::NoCluster));
    assert_eq!(world.admin(init.clone()), Ok(AdminResponse::Done));
    assert_eq!(world.state.header().cluster.as_ref().unwrap().id, ClusterId(5));
    assert_refusal(world.admin(init), ErrorCode::CLUSTER_EXISTS, "Cluster c ");
    assert_eq!(world.admin(SettingSet { setting: Some(Setting::DownOut(20_000)) }), Ok(AdminResponse::Done));
    assert_eq!(world.state.settings().down_out_ms, 20_000);
}

#[test]
fn a_volume_is_created_by_a_maintenance_session_and_then_ready() {
    let mut world = World::with_nodes(3);
    let op = world.create_op("v", 40 * MIB, &[1, 2, 3]);
    assert_eq!(world.admin(op.clone()), Ok(volume_created(VolumeId(1))));
    assert_eq!(world.admin(op), Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: "v".into() }));
    let branch = world.lookup("v").1;
    assert_eq!(world.attach(branch, 1, SessionKind::Guest), MetaResponse::Refused(MetaRefusal::NotReady));
    // The maintenance session that creates the replicas is opened together with the volume.
    let row = &world.state.branches()[&branch];
    let session = row.session.expect("the volume is created with a session");
    assert_eq!((row.epoch, row.clean, session.kind), (Epoch(1), false, SessionKind::Maintenance));
    assert_eq!((row.assigned, session.node, session.process), (Some(NodeId(1)), NodeId(1), ProcessNumber(1)));
    // Another node can take over the creation, but only after it is assigned.
    let rejected = old_epoch(Epoch(1));
    assert_eq!(world.attach(branch, 2, SessionKind::Maintenance), rejected, "host 2 is not assigned");
    assert!(world.internal(Assign { branch, epoch: Epoch(1), node: Some(NodeId(2)) }));
    assert!(!world.internal(Assign { branch, epoch: Epoch(1), node: Some(NodeId(2)) }), "duplicate");
    let attachment = world.attached(branch, 2, SessionKind::Maintenance);
    assert_eq!(
        (attachment.epoch, attachment.placement, attachment.clean, attachment.configurations().len()),
        (Epoch(2), Some(1), false, 3)
    );
    assert!(attachment.configurations().iter().all(|c| c.number == ConfigNumber(0) && c.members.len() == 3));
    let mut incarnations: Vec<u64> = attachment
        .configurations()
        .iter()
        .flat_map(|c| c.members.iter().map(|m| m.location.incarnation.0))
        .collect();
    incarnations.sort_unstable();
    assert_eq!(incarnations, (1..=9).collect::<Vec<u64>>(), "each copy has its own incarnation");
    let created = |epoch, placement| created_op(branch, epoch, placement);
    let old = old_epoch(Epoch(2));
    assert_eq!(world.node(created(Epoch(1), 1)), old);
    let MetaResponse::Created { configurations, placement } = world.node(created(Epoch(2), 1)) else {
        panic!()
    };
    assert_eq!((configurations.len(), placement), (3, None));
    assert!(configurations.iter().all(|(_, c)| c.number == ConfigNumber(1) && states(c) == vec![InSync; 3]));
    let again = world.node(created(Epoch(2), 1));
    assert_eq!(
        again,
        MetaResponse::Created { configurations, placement: None },
        "a duplicate gets the same response"
    );
    assert_eq!(world.state.branches()[&branch].phase(), Phase::Ready);
}

#[test]
fn creation_replaces_a_failed_drive_or_continues_without_it() {
    let mut world = World::with_nodes(5);
    let op = world.create_op("v", 40 * MIB, &[1, 2, 3]);
    world.admin(op).unwrap();
    let branch = world.lookup("v").1;
    let attachment = world.maintenance(branch, 1);
    let failed = vec![drive_of(3)];
    let replacement = |chunk, n| Replacement {
        chunk: ChunkIndex(chunk),
        drives: vec![drive_of(1), drive_of(2), drive_of(n)],
    };
    // Chunk 0 has a valid replacement, chunk 1 an invalid one (the failed drive itself), and chunk 2 none.
    let replacements = vec![replacement(0, 4), replacement(1, 3)];
    let created = Created {
        branch,
        epoch: attachment.epoch,
        placement: 1,
        first_chunk: 0,
        end_chunk: u32::MAX,
        failed,
        replacements,
    };
    let MetaResponse::Created { configurations, placement } = world.node(created.clone()) else { panic!() };
    assert_eq!(placement, Some(2), "chunk 0 must be created on the replacement drive");
    let [c0, c1, c2] = [0, 1, 2].map(|i| configurations[i].1.clone());
    assert_eq!(c0.number, ConfigNumber(0));
    assert_eq!(c0.members[2].location.drive, drive_of(4));
    assert_eq!(
        c0.members[0].location,
        attachment.configurations()[0].members[0].location,
        "created copies are kept"
    );
    assert_eq!((c1.number, states(&c1)), (ConfigNumber(1), vec![InSync, InSync, Stale]));
    assert_eq!((c2.number, states(&c2)), (ConfigNumber(1), vec![InSync, InSync, Stale]));
    let erased = world.state.garbage(drive_of(3), 10);
    assert_eq!(
        erased,
        vec![replica(branch, 0, attachment.configurations()[0].members[2].location.incarnation.0)]
    );
    let repeat = world.node(created);
    assert_eq!(
        repeat,
        MetaResponse::Created { configurations, placement: Some(2) },
        "an old placement changes nothing"
    );
    let rest = created_op(branch, attachment.epoch, 2);
    let MetaResponse::Created { placement, .. } = world.node(rest) else { panic!() };
    assert_eq!(placement, None);
    // With fewer than `min_in_sync` replicas and no replacement, the chunk stays uncreated.
    let op = world.create_op("w", MIB, &[1, 2, 3]);
    world.admin(op).unwrap();
    let branch = world.lookup("w").1;
    let epoch = world.maintenance(branch, 1).epoch;
    let failed = vec![drive_of(2), drive_of(3)];
    let response = world.node(Created {
        branch,
        epoch,
        placement: 1,
        first_chunk: 0,
        end_chunk: u32::MAX,
        failed,
        replacements: vec![],
    });
    let MetaResponse::Created { placement, configurations } = response else { panic!() };
    assert_eq!((placement, configurations[0].1.number), (Some(1), ConfigNumber(0)));
}

#[test]
fn an_invalid_size_or_plan_is_refused() {
    let mut world = World::with_nodes(3);
    let mut with = |change: &dyn Fn(&mut VolumeCreate)| {
        let mut op = world.create_op("v", 32 * MIB, &[1, 2, 3]);
        change(&mut op);
        world.admin(op).unwrap_err()
    };
    let size = with(&|op| op.geometry.size += 1);
    assert_eq!(size, AdminRefusal::BadSize { size: 32 * MIB + 1, nearest: 32 * MIB });
    let outdated: [&dyn Fn(&mut Plan); 4] =
        [&|p| p.chunks.truncate(1), &|p| p.chunks[0] = 1, &|p| p.groups[0][2] = DriveId(5), &|p| {
            p.groups[0][2] = p.groups[0][1]
        }];
    for change in outdated {
        let refusal = with(&|op| change(&mut op.plan));
        assert_eq!(refusal, AdminRefusal::PlacementOutdated);
    }
}

#[test]
fn a_deleted_volume_leaves_its_replicas_to_be_erased() {
    let (mut world, volume, branch) = World::with_volume(3, 40 * MIB);
    let epoch = world.guest(branch, 1).epoch;
    let attached =
        AdminRefusal::Attached { name: "v".into(), node: NodeId(1), node_name: "node-1".into(), epoch };
    let delete =
        |force: Option<&str>| VolumeDelete { volume, force: force.map(Into::into), with_snapshots: false };
    assert_eq!(world.admin(delete(None)), Err(attached));
    assert_eq!(world.admin(delete(Some("it is a test"))), Ok(AdminResponse::Done));
    assert_eq!(world.admin(delete(None)), err_not_found(ObjectKind::Volume, "v1"));
    for n in 1..=3 {
        assert_eq!(world.state.garbage(drive_of(n), 10).len(), 3);
        assert_eq!(world.state.replicas_on(drive_of(n)), 0);
    }
    let c = Propose { branch, epoch, changes: vec![], baselines: vec![] };
    assert_eq!(world.node(c), MetaResponse::Refused(MetaRefusal::NoSuchVolume));
    let (again, _) = world.volume("v", MIB, &[1, 2, 3]);
    assert_ne!(again, volume, "ids are never reused");
    assert_eq!(
        world.refusal_code(delete(None)),
        ErrorCode::NOT_FOUND,
        "a delayed duplicate does not delete the new volume"
    );
}

#[test]
fn orphans_reported_at_mount_become_garbage() {
    let (mut world, _, branch) = World::with_volume(3, MIB);
    let named = world.config(branch, 0).members[0].location.incarnation.0;
    let all = [
        replica(branch, 0, named),
        replica(branch, 5, 2),
        replica(BranchId(9), 0, 3),
        replica(branch, 0, 999),
    ];
    let op = mount_op(1, &[1, 50], 1 << 40, all.to_vec(), 0);
    assert_eq!(world.node(op), MetaResponse::DriveConfirmed { drive: drive_of(1) });
    let garbage = world.state.garbage(drive_of(1), 10);
    assert_eq!(
        garbage,
        vec![all[1], all[2]],
        "copies in use and incarnations that the leader never issued are spared"
    );
    assert_eq!(world.state.drives()[&drive_of(1)].capacity, 1 << 40);
}

#[test]
fn a_volume_is_renamed_grown_and_given_another_class() {
    let (mut world, volume, branch) = World::with_volume(4, 20 * MIB);
    world.volume("other", MIB, &[1, 2, 3]);
    let rename = |from: &str, to: &str| VolumeRename { volume, from: from.into(), to: to.into() };
    assert_eq!(world.admin(rename("v", "other")), err_exists(ObjectKind::Volume, "other"));
    assert_eq!(world.admin(rename("v", "x")), Ok(AdminResponse::Done));
    assert_eq!(world.admin(rename("v", "y")), err_changed("x"));

    let group = vec![drive_of(2), drive_of(3), drive_of(4)];
    let plan = |n| Plan { groups: vec![group.clone()], chunks: vec![0; n] };
    let resize = |from, to, n| VolumeResize { volume, from: from * MIB, to: to * MIB, plan: plan(n) };
    let shrink = AdminRefusal::Shrink { name: "x".into(), size: 20 * MIB, to: 10 * MIB };
    assert_eq!(world.admin(resize(20, 10, 0)), Err(shrink));
    assert_eq!(world.admin(resize(20, 30, 0)), Ok(AdminResponse::Done), "within the last chunk");
    assert_eq!(world.admin(resize(20, 60, 2)), err_changed("x"));
    assert_eq!(world.admin(resize(30, 60, 1)), Err(AdminRefusal::PlacementOutdated));
    let attachment = world.guest(branch, 1);
    assert_eq!(world.admin(resize(30, 60, 2)), Ok(AdminResponse::Done), "an attached volume can grow");
    assert_eq!(world.epoch(branch), attachment.epoch, "the current session continues");
    let attachment = world.guest(branch, 1);
    assert_eq!(attachment.placement, Some(2), "the next session inherits the pending placement");
    world.detach(branch, attachment.epoch);
    assert_eq!(world.admin(resize(60, 90, 2)), err_not_ready("x"));
    let m = world.maintenance(branch, 2);
    let numbers: Vec<u64> = m.configurations().iter().map(|c| c.number.0).collect();
    assert_eq!((m.placement, numbers), (Some(2), vec![1, 1, 0, 0]));
    let created = Created {
        branch,
        epoch: m.epoch,
        placement: 2,
        first_chunk: 2,
        end_chunk: 4,
        failed: vec![],
        replacements: vec![],
    };
    let MetaResponse::Created { configurations, placement: None } = world.node(created) else { panic!() };
    assert_eq!(
        configurations.iter().map(|(c, _)| c.0).collect::<Vec<u32>>(),
        vec![2, 3],
        "only the reported chunks are returned"
    );

    let op = |min_in_sync| copies_op(volume, 2, min_in_sync);
    assert_eq!(world.admin(op(Some(3))), Err(AdminRefusal::BadMinInSync { min_in_sync: 3, copies: 2 }));
    assert_eq!(world.admin(op(None)), Ok(AdminResponse::Done));
    assert_eq!(world.state.chunks(branch).unwrap().unhealthy(), 4, "every chunk has a surplus copy");
    assert!(world.state.is_healthy(branch), "surplus copies do not make the volume unhealthy");
}

#[test]
fn a_repeated_request_gets_the_cached_response() {
    let (mut world, _, branch) = World::with_volume(4, MIB);
    let attach = attach_op(branch, 1, SessionKind::Guest);
    let first = world.apply(Some(1), attach.clone());
    let Response::Node(MetaResponse::Attached(attachment)) = &first else { panic!() };
    let again = world.apply(Some(1), attach.clone());
    let Response::Node(MetaResponse::Attached(mut b)) = again else { panic!() };
    assert!(b.views.index > attachment.views.index, "the views in a cached response are refreshed");
    b.views.index = attachment.views.index;
    assert_eq!(&b, attachment);
    assert_eq!(world.epoch(branch), attachment.epoch, "no new epoch");

    let refused = world.apply(Some(2), attach_op(branch, 2, SessionKind::Guest));
    world.detach(branch, attachment.epoch);
    let late = world.apply(Some(2), attach_op(branch, 2, SessionKind::Guest));
    assert_eq!(late, refused, "a duplicate of a refused request has no effect");
    assert!(world.state.branches()[&branch].session.is_none());
    let over = Response::Node(old_epoch(attachment.epoch));
    assert_eq!(world.apply(Some(1), attach), over, "a duplicate does not revive an ended session");

    let create = world.create_op("w", MIB, &[1, 2, 3]);
    let created = world.apply(Some(3), create.clone());
    assert_eq!(world.apply(Some(3), create), created);
    assert_eq!(world.state.volumes().len(), 2);
}

#[test]
fn every_refusal_has_a_unique_code_a_message_a_cause_and_a_remedy() {
    let mut codes = std::collections::BTreeSet::new();
    let name = || "x".to_owned();
    let all = [
        AdminRefusal::NoCluster,
        AdminRefusal::BadToken,
        AdminRefusal::UnknownSetting { key: name(), known: vec![name()] },
        AdminRefusal::BadSetting { key: name(), value: name(), low: name(), high: name() },
        crate::core::commands::validate::check_name("").unwrap_err(),
        AdminRefusal::BadSize { size: 1, nearest: MIB },
        crate::core::commands::validate::check_chunk_shift(1).unwrap_err(),
        AdminRefusal::BadCopies { copies: 9, max: 5 },
        AdminRefusal::BadMinInSync { min_in_sync: 4, copies: 3 },
        AdminRefusal::NotFound { noun: ObjectKind::Volume, name: name() },
        AdminRefusal::Exists { noun: ObjectKind::Volume, name: name() },
        AdminRefusal::HoldsReplicas { noun: ObjectKind::Node, name: name(), replicas: 3 },
        AdminRefusal::NotDrained { noun: ObjectKind::Drive, name: name() },
        AdminRefusal::NodeUp { name: name() },
        AdminRefusal::DriveOnOtherNode { drive: DriveId(1), node: NodeId(1), name: name() },
        AdminRefusal::Attached { name: name(), node: NodeId(3), node_name: "n3".into(), epoch: Epoch(41) },
        AdminRefusal::NotReady { name: name() },
        AdminRefusal::Shrink { name: name(), size: 2, to: 1 },
        AdminRefusal::Changed { name: name() },
        AdminRefusal::TooFewDomains { need: 3, have: 2, nodes: 2, full: 0 },
        AdminRefusal::PlacementOutdated,
        AdminRefusal::OutcomeUnknown,
        AdminRefusal::NodeIdentityMismatch {
            name: name(),
            node: NodeId(2),
            known: name(),
            address: name(),
            up: true,
        },
        AdminRefusal::ClusterMismatch { node: NodeId(2), reported: None, cluster: ClusterId(1) },
        AdminRefusal::ShrinkClone { name: name(), parent: name() },
        AdminRefusal::JobInProgress { name: name(), job: "j1".into(), kind: name() },
    ];
    for r in &all {
        assert!(codes.insert(r.code()), "{r:?} must have a unique code");
        assert!(
            !r.failure().message.is_empty()
                && !r.failure().cause.is_empty()
                && !r.failure().fix.is_empty()
                && r.code().exit() > 0
        );
    }
    let in_use =
        AdminRefusal::InUse { name: name(), node: NodeId(3), node_name: "n3".into(), epoch: Epoch(41) };
    assert_eq!(
        (in_use.code(), in_use.failure().message, in_use.code().exit()),
        (all[15].code(), all[15].failure().message, all[15].code().exit())
    );
    assert!(!in_use.failure().fix.contains("--force"), "resize has no --force option");
    assert!(all[15].failure().fix.contains("blockctl volume delete x --force=REASON"));
    assert_eq!(all[15].failure().message, "Volume x is attached on host n3");
    assert_eq!(all[19].failure().message, "The volume needs 3 hosts with a usable drive; available: 2");
}

#[test]
fn the_event_log_and_response_cache_are_bounded() {
    let mut world = World::with_nodes(1);
    let mut state = world.state.clone();
    let mut index = world.index;
    for i in 0..(EVENTS_MAX as u64 + 5) {
        index += 1;
        let op = SettingSet { setting: Some(Setting::DownOut(60_000 + i)) };
        let request = Some(proto::RequestId(u128::from(i)));
        let outcome = state.apply(
            proto::LogIndex(index),
            &Command { at_ms: i, uptime_ms: i, request, caller: None, op: op.into() },
        );
        assert!(
            outcome.changes.len() <= 7,
            "only the header, settings, and rotated event and response rows change"
        );
    }
    assert_eq!(state.events().len(), EVENTS_MAX);
    world.state = state;
    world.state.check();
    let loaded = crate::MetaState::load(world.state.rows()).unwrap();
    assert!(loaded == world.state);
}

#[test]
fn an_invalid_setting_names_its_fault_and_guesses_no_value() {
    for (value, cause) in [("7", "needs a unit"), ("100d", "must be between 0s and 90d")] {
        let failure = Setting::parse("trash", value).unwrap_err().failure();
        assert!(failure.cause.contains(cause) && !failure.fix.contains("trash="), "{failure:?}");
    }
}
