use super::decide::{Choices, Goal, Next, Step, next};
use super::observe::{Report, parse_guest, parse_section};
use super::plan::{apply, copy, extend, predict, rehearse};
use super::site::{Disk, GIB, Guest, Host, Kind, Pool, Side, Site, Volume};
use super::storages::Storages;
use proptest::prelude::*;
use serde_json::{Value, json};

fn storages() -> Storages {
    let local = json!({"storage": "lvm", "type": "lvmthin", "vgname": "pve", "thinpool": "data"});
    Storages::choose(&[local, json!({"storage": "fast", "type": "blockd"})], None, None).unwrap()
}

/// Builds hosts from the size of the pool, the number of guests, and the data and size of each guest's disk, in GiB.
/// A volume's ID is that of its guest, and the model's copies inherit it.
fn site(hosts: &[(u64, u32, u64, u64)]) -> Site {
    let mut site = Site { copies: 3, full_percent: 95, ..Site::default() };
    for (number, &(pool, guests, data, size)) in (1_u32..).zip(hosts) {
        let mut host = Host { has_storage: true, ..Host::default() };
        let mut pool = Pool { size: pool * GIB, ..Pool::default() };
        for id in (0..guests).map(|index| 100 * number + index) {
            let name = format!("vm-{id}-disk-0");
            host.guests.insert(id, vm(&format!("scsi0: lvm:{name}")));
            let data = data * GIB;
            pool.used += data;
            let volume =
                Volume { id: format!("{id}"), size: size * GIB, used: data, data, ..Volume::default() };
            pool.volumes.insert(name, volume);
        }
        host.pool = Some(pool);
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
fn reference(disk_size: u64) -> Site {
    let hosts = [(1640, 8), (1640, 9), (1750, 7), (3500, 12), (3500, 14), (5000, 10), (6100, 10)];
    let mut site = site(&hosts.map(|(pool, guests)| (pool, guests, 60, disk_size)));
    site.hosts.values_mut().skip(5).for_each(|host| host.spare = 1000 * GIB);
    site
}

fn choices(goal: Goal, headroom: Option<u8>) -> Choices {
    Choices { goal, headroom, guests: Vec::new() }
}

fn n1(site: &mut Site) -> &mut Host {
    site.hosts.get_mut("n1").unwrap()
}

fn all_on(site: &Site, side: Side) -> bool {
    let mut guests = site.hosts.values().flat_map(|host| host.guests.values());
    guests.all(|guest| guest.disks.len() == 1 && guest.disks["scsi0"].side == side)
}

/// Applies the part of a step that precedes a kill.
fn interrupt(site: &mut Site, name: &str, step: &Step) {
    let host = site.hosts.get_mut(name).unwrap();
    match step {
        Step::Provide { kind, size } => extend(host, *kind, *size),
        Step::RemoveDevice(kind) => {
            host.drives.retain(|drive| drive.kind != Some(*kind));
            host.devices.get_mut(kind).unwrap().is_released = true;
        }
        Step::Move { guest, key, disk } => {
            let target = copy(site, name, *guest, key, disk);
            let volumes = match target.side {
                Side::Blockd => &mut site.volumes,
                Side::Local => &mut site.hosts.get_mut(name).unwrap().pool.as_mut().unwrap().volumes,
            };
            volumes.get_mut(&target.name).unwrap().id = "partial".into();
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
        if let Step::Provide { kind: Kind::Pooled, size } = step {
            let pool = site.hosts[&name].pool.as_ref().unwrap();
            let sizes: u64 = pool.volumes.values().map(|volume| volume.size).sum();
            let used: u64 = pool.volumes.values().map(|volume| volume.used).sum();
            let kept = choices.headroom.map_or(sizes, |percent| used + pool.size / 100 * u64::from(percent));
            assert!(size + kept.min(sizes) <= pool.size, "{name} is overcommitted");
        }
        if is_killed(count) {
            interrupt(site, &name, &step);
        } else {
            apply(site, &name, &step);
        }
        for (name, host) in &site.hosts {
            assert!(host.pool.as_ref().is_none_or(|pool| pool.used <= pool.size), "{name} after {step}");
            assert!(host.drives.iter().all(|drive| drive.used <= drive.capacity), "{name} after {step}");
            for (id, guest) in &host.guests {
                assert_eq!(site.volume(name, &guest.disks["scsi0"]).unwrap().id, id.to_string());
            }
        }
    }
    panic!("the run does not end");
}

#[test]
fn the_reference_site_moves_in_and_removes_its_pools() {
    let mut site = reference(150);
    let plan = predict(&site, &Choices::default());
    plan.check().unwrap();
    assert_eq!(run(&mut site, &Choices::default(), |_| false), plan.steps.len());
    assert!(all_on(&site, Side::Blockd));
    run(&mut site, &choices(Goal::RemovePools, None), |_| false);
    assert!(site.hosts.values().all(|host| host.pool.is_none() && host.drives.len() == 1));
}

#[test]
fn overcommitted_pools_need_a_stated_headroom() {
    let mut site = reference(700);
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
            assert!(all_on(&site, if is_back { Side::Local } else { Side::Blockd }));
            assert_eq!(site.volumes.len(), if is_back { 0 } else { 8 });
            for host in site.hosts.values() {
                assert_eq!(host.devices.is_empty(), is_back);
                assert_eq!(host.pool.is_none(), goal == Goal::RemovePools);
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
    let name_reused = after_move(|site| n1(site).note.as_mut().unwrap().source_id = "older".into());
    assert_eq!(name_reused, on_n1(Step::ForgetMove));
}

#[test]
fn an_interrupted_switch_keeps_both_volumes() {
    let interrupted = |config: &str| {
        after_move(|site| {
            n1(site).note.as_mut().unwrap().is_switching = true;
            configure(site, config);
        })
    };
    assert!(matches!(interrupted("lock: clone\nscsi0: lvm:vm-100-disk-0"), Next::Halt(_)));
    assert_eq!(interrupted("scsi0: lvm:vm-100-disk-0"), on_n1(Step::ForgetMove));
    assert_eq!(interrupted("scsi0: fast:vm-100-disk-0\nunused0: lvm:vm-100-disk-0"), on_n1(Step::ForgetMove));
}

#[test]
fn a_complete_copy_stays_if_the_configuration_names_the_source_again() {
    let reverted = |is_complete: bool| {
        after_move(|site| {
            n1(site).note.as_mut().unwrap().is_complete = is_complete;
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
        n1(site).note.as_mut().unwrap().is_complete = false;
        configure(site, "scsi0: lvm:vm-100-disk-0");
        replace(site);
    });
    assert_eq!(after_failure, on_n1(Step::ForgetMove));
}

#[test]
fn a_source_stays_if_a_partial_copy_was_attached_by_hand() {
    let attached = after_move(|site| n1(site).note.as_mut().unwrap().is_complete = false);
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
        "device": "drive blockd-adopt-data d1",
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
    parse("group 1000 0", "data|a|1000||1.00|1.00\nblockd-adopt-data|b|900|data|1.00|");
    facts["device"].as_str().unwrap().lines().for_each(|title| parse(title, ""));
    let drive = serde_json::from_value(facts["drive"].take()).unwrap();
    let orphans = serde_json::from_value(facts["orphans"].take()).unwrap();
    let mut site = site(&[]);
    site.hosts.insert("n1".into(), report.into_host(&[drive], &[orphans], false));
    next(&site, &choices(goal, None))
}

#[test]
fn a_device_in_a_named_pool_or_with_unknown_contents_stays() {
    for goal in [Goal::RemovePools, Goal::Back] {
        for (pointer, value, reason) in [
            ("/drive/pool", json!("fast"), "pool fast"),
            ("/drive/node", json!("n2"), "may hold data"),
            ("/device", json!("drive blockd-adopt-data foreign"), "may hold data"),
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
        let removal = on_n1(Step::RemoveDevice(Kind::Pooled));
        assert_eq!(removal_with(goal, "/drive/replicas", json!(0)), removal);
        assert_eq!(removal_with(goal, "/device", json!("removed blockd-adopt-data")), removal);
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
        n1(site).pool.as_mut().unwrap().used = 995 * GIB;
    });
    assert_eq!(cancelled, on_n1(Step::CancelMove));
    let refused = after_move(|site| {
        n1(site).note = None;
        n1(site).pool.as_mut().unwrap().used = 950 * GIB;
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
        assert!(site.volume("n1", &Disk { side: Side::Local, name: "vm-100-disk-0".into() }).is_some());
    }
}

#[test]
fn a_default_installation_has_no_spare_space_and_inactive_volumes_count_as_full() {
    let mut report = Report::default();
    let title = format!("group {} {}", 1700 * GIB, 16 * GIB);
    let lvs = "  data|a|10000||25.50|1.20\n  root|b|900|||\n  base-1-disk-0|c|700|data||\n";
    parse_section(&mut report, &storages(), &title, lvs).unwrap();
    let pool = report.host.pool.clone().unwrap();
    assert_eq!((report.host.spare, pool.used, pool.volumes.len()), (0, 2550, 1));
    assert_eq!(pool.volumes["base-1-disk-0"].data, 700);
    assert!(parse_section(&mut report, &storages(), &title, "data|a").is_none());
}

#[test]
fn a_copy_from_zfs_needs_the_uncompressed_size() {
    let mut report = Report::default();
    let storages = Storages { group: "r/d".into(), thin_pool: String::new(), ..storages() };
    let list = "r/d 1 200 800 9 - 0\nr/d/vm-1-disk-0 2 100 800 300 500 -\nr/d/vm-1-disk-0@auto 3 0 - 9 500 -";
    parse_section(&mut report, &storages, "zfs", &list.replace(' ', "\t")).unwrap();
    let pool = report.host.pool.unwrap();
    let volume = &pool.volumes["vm-1-disk-0"];
    assert_eq!((pool.size, volume.data, volume.has_snapshots), (850, 300, true));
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
