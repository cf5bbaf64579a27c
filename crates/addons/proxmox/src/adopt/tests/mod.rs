mod mover;
mod plans;
mod zfs;

use super::decide::{Choices, Goal, Next, Step, next};
use super::observe::{Report, parse_guest, parse_section};
use super::prediction::{apply, copy, extend, predict, rehearse};
use super::site::{Allocation, Comparison, Disk, GIB, Guest, Host, Kind, MoveNote, Pool, Side, Site, Volume};
use super::storages::Storages;
use proptest::prelude::*;
use serde_json::{Value, json};

fn storages() -> Storages {
    let local = json!({"storage": "lvm", "type": "lvmthin", "vgname": "pve", "thinpool": "data"});
    Storages::choose(&[local, json!({"storage": "fast", "type": "blockd"})], None).unwrap()
}

#[test]
fn compression_is_offered_with_its_risk_and_keeps_the_other_properties() {
    let with = |key: &str, value: Value| {
        Storages::choose(&[json!({"storage": "fast", "type": "blockd", key: value})], None).unwrap()
    };
    let plain = with("blockd-properties", "compression=off iops=3000".into());
    let offer = plain.compression_note(false).unwrap();
    assert!(offer.contains("--compress") && offer.contains("needs new space"), "{offer}");
    let properties = plain.with_compression().unwrap();
    assert_eq!(properties, "iops=3000 compression=on");
    assert!(!plain.compresses() && with("blockd-properties", properties.into()).compresses());

    for encrypting in [with("blockd-encrypt", 1.into()), with("blockd-properties", "encryption=on".into())] {
        assert!(encrypting.compression_note(false).is_none() && encrypting.with_compression().is_err());
    }
}

fn lvm() -> Side {
    Side::Local("lvm".into())
}

fn add_pool(host: &mut Host, storage: &str, size: u64) {
    let storages = [(storage.to_owned(), Allocation::default())].into();
    host.pools.insert(storage.into(), Pool { size, storages, ..Pool::default() });
    host.groups.insert(storage.into(), storage.into());
    host.offered.insert(storage.into());
}

/// Gives a running VM a disk. The volume's ID names the guest and the key, and the model's copies inherit it.
fn add_disk(host: &mut Host, id: u32, key: &str, storage: &str, data: u64, size: u64) {
    let guest = host.guests.entry(id).or_insert_with(|| vm(""));
    let side = Side::Local(storage.into());
    let number = guest.disks.values().filter(|disk| disk.side == side).count();
    let disk = Disk { side, name: format!("vm-{id}-disk-{number}") };
    guest.disks.insert(key.into(), disk.clone());
    let pool = host.pools.get_mut(storage).unwrap();
    pool.used += data;
    pool.volumes
        .insert(disk, Volume { id: format!("{id}/{key}"), size, used: data, data, ..Volume::default() });
}

/// Builds hosts from the size of the pool, the number of guests, and the data and size of each guest's disk, in GiB.
fn site(hosts: &[(u64, u32, u64, u64)]) -> Site {
    let mut site = Site { copies: 3, full_percent: 95, ..Site::default() };
    for (number, &(pool, guests, data, size)) in (1_u32..).zip(hosts) {
        let mut host = Host::default();
        add_pool(&mut host, "lvm", pool * GIB);
        for index in 0..guests {
            add_disk(&mut host, 100 * number + index, "scsi0", "lvm", data * GIB, size * GIB);
        }
        site.hosts.insert(format!("n{number}"), host);
    }
    site
}

fn vm(config: &str) -> Guest {
    Guest { is_running: true, ..parse_guest(&storages(), config) }
}

fn small() -> Site {
    site(&[(1000, 1, 100, 200); 3])
}

/// Seven hosts of 1.6 to 7 TiB. Five have only a boot disk, whose 16 GiB of free space are not spare.
fn seven_hosts(disk_size: u64) -> Site {
    let hosts = [(1640, 8), (1640, 9), (1750, 7), (3500, 12), (3500, 14), (5000, 10), (6100, 10)];
    let mut site = site(&hosts.map(|(pool, guests)| (pool, guests, 60, disk_size)));
    site.hosts.values_mut().skip(5).for_each(|host| host.spare = [("lvm".to_owned(), 1000 * GIB)].into());
    site
}

fn choices(goal: Goal, headroom: Option<u8>) -> Choices {
    Choices { goal, headroom, ..Choices::default() }
}

fn n1(site: &mut Site) -> &mut Host {
    site.hosts.get_mut("n1").unwrap()
}

fn note(site: &mut Site) -> &mut MoveNote {
    n1(site).note.as_mut().unwrap()
}

fn pool(site: &mut Site) -> &mut Pool {
    n1(site).pools.get_mut("lvm").unwrap()
}

fn all_on(site: &Site, side: Side) -> bool {
    let mut guests = site.hosts.values().flat_map(|host| host.guests.values());
    guests.all(|guest| guest.disks.len() == 1 && guest.disks["scsi0"].side == side)
}

/// Applies the part of a step that precedes a kill.
fn interrupt(site: &mut Site, name: &str, step: &Step) {
    let host = site.hosts.get_mut(name).unwrap();
    match step {
        Step::Provide { kind, size } => extend(host, kind, *size),
        Step::RemoveDevice(kind) => {
            host.drives.retain(|drive| drive.kind.as_ref() != Some(kind));
            host.devices.get_mut(kind).unwrap().is_released = true;
        }
        Step::Move { guest, key, disk, to } => {
            let target = copy(site, name, *guest, key, disk, to);
            let mut pools = site.hosts.get_mut(name).unwrap().pools.values_mut();
            let volume = match to {
                Side::Blockd => site.volumes.get_mut(&target.name),
                Side::Local(_) => pools.find_map(|pool| pool.volumes.get_mut(&target)),
            };
            volume.unwrap().id = "partial".into();
            site.hosts.get_mut(name).unwrap().note.as_mut().unwrap().target_id = Some("partial".into());
        }
        Step::DeleteSource { .. } | Step::DeletePartialCopy { .. } => {
            let note = host.note.clone();
            apply(site, name, step);
            site.hosts.get_mut(name).unwrap().note = note;
        }
        _ => {}
    }
}

/// Runs to the end, checks the promises after each step, and returns the number of steps.
fn run(site: &mut Site, choices: &Choices, is_killed: impl Fn(usize) -> bool) -> usize {
    for count in 0..5000 {
        let (name, step) = match next(site, choices) {
            Next::Do(name, step) => (name, step),
            Next::End(_) => return count,
            other => panic!("{other:?}"),
        };
        if let Step::Provide { kind: Kind::Pooled(storage), size } = &step {
            let pool = &site.hosts[&name].pools[storage];
            let sizes: u64 = pool.volumes.values().map(|volume| volume.size).sum();
            let used: u64 = pool.volumes.values().map(|volume| volume.used).sum();
            let kept = choices.headroom.map_or(sizes, |percent| used + pool.size / 100 * u64::from(percent));
            assert!(pool.overhead.gross(*size) + kept.min(sizes) <= pool.size, "{name} is overcommitted");
        }
        if is_killed(count) {
            interrupt(site, &name, &step);
        } else {
            apply(site, &name, &step);
        }
        for (name, host) in &site.hosts {
            assert!(host.pools.values().all(|pool| pool.used <= pool.size), "{name} after {step}");
            assert!(host.drives.iter().all(|drive| drive.used <= drive.capacity), "{name} after {step}");
            for (id, guest) in &host.guests {
                for (key, disk) in guest.disks.iter().filter(|(key, _)| !key.starts_with("unused")) {
                    assert_eq!(site.volume(name, disk).unwrap().id, format!("{id}/{key}"));
                }
            }
        }
    }
    panic!("the run does not end");
}

#[test]
fn seven_hosts_move_in_and_remove_their_pools() {
    let mut site = seven_hosts(150);
    let plan = predict(&site, &Choices::default());
    plan.check().unwrap();
    assert_eq!(run(&mut site, &Choices::default(), |_| false), plan.steps.len());
    assert!(all_on(&site, Side::Blockd));
    run(&mut site, &choices(Goal::RemovePools, None), |_| false);
    assert!(site.hosts.values().all(|host| host.pools.is_empty() && host.drives.len() == 1));
}

#[test]
fn overcommitted_pools_need_a_stated_headroom() {
    let mut site = seven_hosts(700);
    assert!(predict(&site, &Choices::default()).check().is_err());
    run(&mut site, &choices(Goal::Adopt, Some(10)), |_| false);
    assert!(all_on(&site, Side::Blockd));
}

#[test]
fn three_hosts_fit_a_quarter_but_not_a_third_and_keep_their_pools() {
    let mut crowded = site(&[(2000, 10, 67, 100); 3]);
    n1(&mut crowded).guests.values_mut().for_each(|guest| guest.is_container = true);
    assert!(predict(&crowded, &Choices::default()).check().is_err(), "running containers need space too");
    let mut site = site(&[(2000, 10, 50, 100); 3]);
    run(&mut site, &Choices::default(), |_| false);
    assert!(all_on(&site, Side::Blockd));
    assert_eq!(run(&mut site, &choices(Goal::RemovePools, None), |_| false), 0);
}

#[test]
fn a_kill_at_any_step_leads_to_the_same_end() {
    let start = site(&[(1600, 3, 60, 100), (1600, 2, 90, 500), (3500, 2, 50, 50), (7000, 1, 200, 900)]);
    let mut adopted = start.clone();
    rehearse(&mut adopted, &Choices::default());
    for (start, goal) in [(&start, Goal::Adopt), (&adopted, Goal::RemovePools), (&adopted, Goal::Back)] {
        let choices = choices(goal, Some(10));
        let steps = run(&mut start.clone(), &choices, |_| false);
        assert!(steps >= 16);
        for kill in 0..steps {
            let mut site = start.clone();
            run(&mut site, &choices, |count| count == kill);
            let is_back = goal == Goal::Back;
            assert!(all_on(&site, if is_back { lvm() } else { Side::Blockd }));
            assert_eq!(site.volumes.len(), if is_back { 0 } else { 8 });
            for host in site.hosts.values() {
                assert_eq!(host.devices.is_empty(), is_back);
                assert_eq!(host.pools.is_empty(), goal == Goal::RemovePools);
            }
        }
    }
}

/// Returns the decision if `change` happens just before the source of guest 100 would be deleted.
fn after_move(change: impl FnOnce(&mut Site)) -> Next {
    let mut site = small();
    while n1(&mut site).note.is_none() {
        let Next::Do(name, step) = next(&site, &Choices::default()) else { panic!("no disk has moved") };
        apply(&mut site, &name, &step);
    }
    change(&mut site);
    next(&site, &Choices::default())
}

fn configure(site: &mut Site, config: &str) {
    n1(site).guests.insert(100, vm(config));
}

fn on_n1(step: Step) -> Next {
    Next::Do("n1".into(), step)
}

#[test]
fn a_source_stays_until_all_copies_are_in_sync() {
    assert!(matches!(after_move(|_| {}), Next::Do(_, Step::DeleteSource { .. })));
    assert!(matches!(after_move(|site| site.fault = Some("degraded".into())), Next::Wait(_)));
    assert!(matches!(
        after_move(|site| site.volumes.values_mut().for_each(|it| it.copies = 2)),
        Next::Wait(_)
    ));
    assert!(matches!(after_move(|site| n1(site).is_busy = true), Next::Wait(_)));
}

#[test]
fn no_volume_is_deleted_if_the_guest_has_changed_since_the_move() {
    for config in [
        "scsi0: fast:vm-100-disk-0\nscsi1: lvm:vm-100-disk-0",
        "scsi0: fast:vm-100-disk-0\nunused0: lvm:vm-100-disk-0\n[old]\nscsi0: lvm:vm-100-disk-0",
        "scsi0: fast:vm-100-disk-0\nunused0: lvm:vm-100-disk-0\nscsi1: /dev/mapper/pve-vm--100--disk--0",
        "scsi0: fast:vm-100-disk-7\nunused0: lvm:vm-100-disk-0",
        "scsi0: lvm:vm-100-disk-0\nunused0: fast:vm-100-disk-0",
        "unused0: lvm:vm-100-disk-0",
    ] {
        assert_eq!(after_move(|site| configure(site, config)), on_n1(Step::ForgetMove), "{config}");
    }
    let migrated = after_move(|site| n1(site).guests.clear());
    assert_eq!(migrated, on_n1(Step::ForgetMove));
    let name_reused = after_move(|site| note(site).source_id = "older".into());
    assert_eq!(name_reused, on_n1(Step::ForgetMove));
}

#[test]
fn an_interrupted_switch_keeps_both_volumes() {
    let interrupted = |config: &str| {
        after_move(|site| {
            note(site).is_switching = true;
            configure(site, config);
        })
    };
    assert!(matches!(interrupted("lock: clone\nscsi0: lvm:vm-100-disk-0"), Next::Halt(_)));
    assert!(matches!(interrupted("scsi0: lvm:vm-100-disk-0"), Next::Halt(_)));
    assert_eq!(interrupted("scsi0: fast:vm-100-disk-0\nunused0: lvm:vm-100-disk-0"), on_n1(Step::ForgetMove));
}

#[test]
fn a_move_is_concluded_after_the_ha_manager_has_taken_the_guest_to_another_host() {
    let recovered = |is_switching: bool, has_copy: bool| {
        after_move(|site| {
            note(site).is_switching = is_switching;
            note(site).is_complete = false;
            n1(site).guests.clear();
            site.hosts.get_mut("n2").unwrap().guests.insert(100, vm("scsi0: lvm:vm-100-disk-0"));
            site.volumes.retain(|_, _| has_copy);
        })
    };
    assert!(matches!(recovered(true, true), Next::Halt(_)));
    assert_eq!(recovered(true, false), on_n1(Step::ForgetMove));
    assert!(matches!(recovered(false, true), Next::Do(_, Step::DeletePartialCopy { .. })));
}

#[test]
fn a_source_is_deleted_only_after_a_comparison_has_found_no_difference() {
    let decide = |comparison: Comparison, has_snapshot: bool| {
        after_move(|site| {
            note(site).comparison = comparison;
            note(site).has_snapshot = has_snapshot;
        })
    };
    assert_eq!(decide(Comparison::Missing, true), on_n1(Step::FinishComparison));
    assert_eq!(decide(Comparison::Equal, true), on_n1(Step::FinishComparison));
    assert!(matches!(
        decide(Comparison::Missing, false),
        Next::Do(_, Step::KeepSource { is_compared: false, .. })
    ));
    assert!(matches!(decide(Comparison::Different, true), Next::Mismatch(_)));
    let resolved = after_move(|site| {
        note(site).comparison = Comparison::Different;
        pool(site).volumes.clear();
    });
    assert_eq!(resolved, on_n1(Step::ForgetMove));
}

#[test]
fn a_resumed_run_keeps_the_source_that_the_interrupted_run_would_have_kept() {
    assert!(matches!(
        after_move(|site| note(site).keeps_source = true),
        Next::Do(_, Step::KeepSource { .. })
    ));
}

#[test]
fn a_complete_copy_stays_if_the_configuration_names_the_source_again() {
    let reverted = |is_complete: bool| {
        after_move(|site| {
            note(site).is_complete = is_complete;
            configure(site, "scsi0: lvm:vm-100-disk-0");
        })
    };
    assert!(matches!(reverted(false), Next::Do(_, Step::DeletePartialCopy { .. })));
    assert_eq!(reverted(true), on_n1(Step::ForgetMove));
}

#[test]
fn a_volume_that_has_taken_the_name_of_the_copy_causes_no_deletion() {
    let replace = |site: &mut Site| site.volumes.get_mut("vm-100-disk-0").unwrap().id = "newer".into();
    assert_eq!(after_move(replace), on_n1(Step::ForgetMove));
    let after_failure = after_move(|site| {
        note(site).is_complete = false;
        configure(site, "scsi0: lvm:vm-100-disk-0");
        replace(site);
    });
    assert_eq!(after_failure, on_n1(Step::ForgetMove));
}

#[test]
fn a_source_stays_if_a_partial_copy_was_attached_by_hand() {
    let attached = after_move(|site| note(site).is_complete = false);
    assert_eq!(attached, on_n1(Step::ForgetMove));
}

#[test]
fn the_way_back_keeps_the_devices_of_a_cluster_that_has_lost_its_metadata() {
    let mut site = small();
    rehearse(&mut site, &Choices::default());
    site.volumes.clear();
    site.hosts.values_mut().for_each(|host| host.drives.clear());
    assert!(matches!(next(&site, &choices(Goal::Back, None)), Next::End(rest) if rest.len() == 3));
}

/// Returns the decision about a host whose pool has only a drained, empty drive, after one observed fact has changed.
fn removal_with(goal: Goal, pointer: &str, value: Value) -> Next {
    let mut facts = json!({
        "device": "drive lvm blockd-adopt-data d1",
        "node": {"name": "n1", "drives": [{"id": "d1", "state": "serving", "used_bytes": 0}]},
        "drive": {
            "id": "d1", "node": "n1", "state": "draining", "pool": "default", "replicas": 0,
            "capacity_bytes": 900, "used_bytes": 0, "unused_bytes": 0,
        },
        "orphans": {"drive": "d1", "unknown": 0},
    });
    *facts.pointer_mut(pointer).unwrap() = value;
    let mut report = Report::default();
    let mut parse = |title: &str, body: &str| parse_section(&mut report, &storages(), title, body).unwrap();
    parse("node", &facts["node"].to_string());
    parse("group lvm 1000 0", "data|a|1000||1.00|1.00\nblockd-adopt-data|b|900|data|1.00|");
    facts["device"].as_str().unwrap().lines().for_each(|title| parse(title, ""));
    let drive = serde_json::from_value(facts["drive"].take()).unwrap();
    let orphans = serde_json::from_value(facts["orphans"].take()).unwrap();
    let mut site = site(&[]);
    let drives = [drive];
    site.fault = report.unserved(&drives);
    report.host.offered.insert("lvm".into());
    site.hosts.insert("n1".into(), report.into_host(&drives, &[orphans], false));
    next(&site, &choices(goal, None))
}

#[test]
fn a_device_that_blockd_has_refused_stops_all_steps() {
    let decision = removal_with(Goal::Adopt, "/node/drives", json!([]));
    assert!(matches!(&decision, Next::Wait(reason) if reason.contains("does not serve")), "{decision:?}");
}

#[test]
fn a_device_in_a_named_pool_or_with_unknown_contents_stays() {
    for goal in [Goal::RemovePools, Goal::Back] {
        for (pointer, value, reason) in [
            ("/drive/pool", json!("fast"), "pool fast"),
            ("/drive/node", json!("n2"), "may hold data"),
            ("/device", json!("drive lvm blockd-adopt-data foreign"), "may hold data"),
            ("/device", json!(""), "may hold data"),
            ("/orphans/unknown", json!(1), "--orphans"),
        ] {
            let decision = removal_with(goal, pointer, value);
            assert!(matches!(&decision, Next::End(rest) if rest[0].text.contains(reason)), "{decision:?}");
        }
    }
}

#[test]
fn a_device_is_removed_only_if_its_node_finds_it_empty_or_has_a_receipt() {
    for goal in [Goal::RemovePools, Goal::Back] {
        let removal = on_n1(Step::RemoveDevice(Kind::Pooled("lvm".into())));
        assert_eq!(removal_with(goal, "/drive/replicas", json!(0)), removal);
        assert_eq!(removal_with(goal, "/device", json!("removed lvm blockd-adopt-data")), removal);
        for (pointer, value) in [
            ("/drive/replicas", json!(1)),
            ("/drive/state", json!("up")),
            ("/node/drives", json!([])),
            ("/node/drives/0/state", json!("failed")),
            ("/node/drives/0/used_bytes", json!(4096)),
        ] {
            assert_ne!(removal_with(goal, pointer, value), removal, "{pointer}");
        }
    }
}

#[test]
fn guests_that_fill_a_pool_stop_the_moves() {
    let cancelled = after_move(|site| {
        n1(site).is_busy = true;
        pool(site).used = 995 * GIB;
    });
    assert_eq!(cancelled, on_n1(Step::CancelMove));
    let refused = after_move(|site| {
        n1(site).note = None;
        pool(site).used = 950 * GIB;
    });
    assert!(matches!(refused, Next::End(rest) if rest.len() == 3 && rest[0].text.contains("pool on n1")));
}

#[test]
fn the_plan_names_disks_that_cannot_move_and_their_pool_stays() {
    for (config, reason) in [
        ("scsi0: DISK\n[old]\nscsi0: DISK", "snapshots"),
        ("scsi0: DISK\n[PENDING]\nmemory: 1", "pending"),
        ("scsi0: DISK\nvmstate: other:state", "hibernated"),
        ("scsi0: DISK\nprotection: 1", "protection"),
        ("scsi0: DISK\nlock: backup", "locked"),
        ("tpmstate0: file=DISK,size=4M", "stop the guest"),
        ("ide2: DISK,media=cdrom", "not a guest's disk"),
    ] {
        let mut site = small();
        site.copies = 2;
        configure(&mut site, &config.replace("DISK", "lvm:vm-100-disk-0"));
        let plan = predict(&site, &Choices::default());
        assert!(plan.to_string().contains(reason) && plan.shortage.is_none(), "{plan}");
        rehearse(&mut site, &Choices::default());
        rehearse(&mut site, &choices(Goal::RemovePools, None));
        assert!(site.volume("n1", &Disk { side: lvm(), name: "vm-100-disk-0".into() }).is_some());
    }
}

#[test]
fn a_default_installation_has_no_spare_space_and_inactive_volumes_count_as_full() {
    let mut report = Report::default();
    let title = format!("group lvm {} {}", 1700 * GIB, 16 * GIB);
    let lvs = "  data|a|10000||25.50|1.20\n  root|b|900|||\n  base-1-disk-0|c|700|data||\n";
    parse_section(&mut report, &storages(), &title, lvs).unwrap();
    let pool = report.host.pools["lvm"].clone();
    assert_eq!((report.host.spare["pve"], pool.used, pool.volumes.len()), (0, 2550, 1));
    assert_eq!(pool.volumes[&storages().locals[0].disk("base-1-disk-0")].data, 700);
    assert!(parse_section(&mut report, &storages(), &title, "data|a").is_none());
}

#[test]
fn two_names_for_one_pool_are_refused_only_on_a_host_that_offers_both() {
    let local = |name: &str, nodes: &str| json!({"storage": name, "type": "lvmthin", "vgname": "pve", "thinpool": "data", "nodes": nodes});
    let all = [local("a", "n1"), local("b", "n1,n2"), json!({"storage": "fast", "type": "blockd"})];
    let storages = Storages::choose(&all, None).unwrap();
    assert!(storages.on("n1").is_err());
    assert!(matches!(storages.on("n2").unwrap()[..], [only] if only.name == "b"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn kills_never_lose_a_disk_or_overfill_a_pool(
        hosts in prop::collection::vec((1600..7000_u64, 0..5_u32, 1..380_u64, 380..900_u64), 2..8),
        headroom in prop::option::of(1..30_u8),
        kills in prop::collection::btree_set(0..80_usize, 0..30),
        last in prop::sample::select(vec![Goal::Back, Goal::RemovePools]),
    ) {
        let mut site = site(&hosts);
        for goal in [Goal::Adopt, last] {
            run(&mut site, &choices(goal, headroom), |count| kills.contains(&count));
            prop_assert!(site.volumes.values().all(|volume| volume.id != "partial"));
        }
    }
}
