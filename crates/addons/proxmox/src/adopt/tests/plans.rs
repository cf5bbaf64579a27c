//! Plans for several storages, and for single guests.

use super::*;
use crate::adopt::backup_warnings;
use crate::adopt::observe::VolumeRow;
use crate::adopt::site::MIB;

/// Seven unequal hosts with four storages. Each of the 27 VMs runs, and has a TPM and disks that are `percent` full.
fn reference(percent: u64) -> Site {
    // The pools are in GB, and the disks of each VM in GiB. Without a prefix, they belong to the storage `a`.
    const HOSTS: [(&str, &str); 7] = [
        ("1610", "boot:125, 32 1000"),
        ("1690 b:1890", "32 100, 32 100, 32 100, 32, 32 b:1500, 125, 32"),
        ("1610", "125, 32 1000"),
        ("1610", "32 100, 125, 32 100"),
        ("1610 b:1570 c:3810", "32, 125 c:1000, 32 b:100, 32 b:1500, 32 500, 125 150, 32 100"),
        ("1610", "32 250, 32 100, 32 100"),
        ("3690", "32 250, 32 250 100, 32 1000"),
    ];
    fn parse(word: &str) -> (&str, u64) {
        let (storage, size) = word.split_once(':').unwrap_or(("a", word));
        (storage, size.parse().unwrap())
    }
    let mut site = site(&[]);
    for (number, (pools, guests)) in (1_u32..).zip(HOSTS) {
        let mut host = Host::default();
        for (storage, size) in pools.split(' ').chain(["boot:165"]).map(parse) {
            add_pool(&mut host, storage, size * 1_000_000_000);
        }
        for (id, disks) in (100 * number..).zip(guests.split(", ")) {
            let disks = Vec::from_iter(disks.split(' ').map(parse));
            for (index, &(storage, size)) in disks.iter().enumerate() {
                add_disk(
                    &mut host,
                    id,
                    &format!("scsi{index}"),
                    storage,
                    size * GIB / 100 * percent,
                    size * GIB,
                );
            }
            for key in ["efidisk0", "tpmstate0"] {
                add_disk(&mut host, id, key, disks[0].0, MIB, 4 * MIB);
            }
        }
        site.hosts.insert(format!("n{number}"), host);
    }
    site
}

fn sides(site: &Site) -> Vec<(String, Side)> {
    let guests = site.hosts.values().flat_map(|host| host.guests.values());
    guests.flat_map(|guest| &guest.disks).map(|(key, disk)| (key.clone(), disk.side.clone())).collect()
}

fn claimed(site: &Site) -> u64 {
    site.hosts.values().flat_map(|host| host.devices.values()).map(|device| device.size).sum()
}

fn only(guest: u32) -> Choices {
    Choices { guests: vec![guest], ..Choices::default() }
}

#[test]
fn one_plan_adopts_the_reference_site_at_40_percent() {
    let mut site = reference(40);
    let plan = predict(&site, &Choices::default());
    plan.check().unwrap();
    assert_eq!(plan.must_stop.len(), 27);
    assert!(plan.risks[1].contains("will be overcommitted") && plan.risks[1].contains("10.6 TiB"), "{plan}");
    assert!(plan.risks[2].contains("could not be rebuilt") && plan.risks[2].ends_with(": n5"), "{plan}");
    assert_eq!(run(&mut site, &Choices::default(), |_| false), plan.steps.len());
    assert!(sides(&site).iter().all(|(key, side)| (*side == Side::Blockd) != (key == "tpmstate0")));
    site.hosts.values_mut().flat_map(|host| host.guests.values_mut()).for_each(|it| it.is_running = false);
    run(&mut site, &Choices::default(), |_| false);
    assert!(sides(&site).iter().all(|(_, side)| *side == Side::Blockd));
}

#[test]
fn the_reference_site_is_refused_at_60_percent_with_remedies_that_work() {
    let site = reference(60);
    let plan = predict(&site, &Choices::default());
    let fix = plan.check().unwrap_err().fix;
    assert!(fix.contains("--blockd-copies 2") && !fix.contains("--headroom"), "{fix}");
    predict(&Site { copies: 2, ..site.clone() }, &Choices::default()).check().unwrap();

    let size =
        plan.remedies[0].strip_prefix("add a drive of ").unwrap().strip_suffix(" to each host").unwrap();
    let size = proto::text::parse_size(size).unwrap();
    let mut larger = site;
    larger.hosts.values_mut().for_each(|host| host.spare = [("a".to_owned(), size)].into());
    predict(&larger, &Choices::default()).check().unwrap();
}

#[test]
fn a_plan_offers_a_headroom_and_then_states_its_risk() {
    let site = seven_hosts(700);
    assert_eq!(predict(&site, &Choices::default()).remedies[0], "use --headroom 10");
    let plan = predict(&site, &choices(Goal::Adopt, Some(10)));
    assert!(plan.risks[0].starts_with("a pool will have promised"), "{plan}");
}

#[test]
fn the_way_back_returns_each_disk_to_its_own_storage() {
    let mut site = reference(40);
    let before = sides(&site);
    run(&mut site, &Choices::default(), |_| false);
    assert_ne!(sides(&site), before);
    run(&mut site, &choices(Goal::Back, Some(10)), |_| false);
    assert_eq!(sides(&site), before);
    assert_eq!(claimed(&site), 0);
}

#[test]
fn a_disk_goes_back_to_another_storage_only_if_that_is_named() {
    let mut site = small();
    run(&mut site, &only(100), |_| false);
    site.volumes.values_mut().for_each(|volume| volume.origin = Some("gone".into()));
    let back = choices(Goal::Back, None);
    assert!(matches!(next(&site, &back), Next::End(rest) if rest[0].text.contains("came from gone")));
    run(&mut site, &Choices { locals: vec!["lvm".into()], ..back }, |_| false);
    assert!(all_on(&site, lvm()));
}

#[test]
fn a_linked_clone_needs_room_for_its_full_size_on_the_way_back() {
    let shortage = |parent: Value| {
        let mut site = small();
        run(&mut site, &only(100), |_| false);
        let row = json!({
            "id": 1, "name": "vm-100-disk-0", "state": "healthy", "copies": 3, "parent": parent,
            "size_bytes": 950 * GIB, "used_bytes": 100 * GIB, "labels": {"pve.origin": "lvm"},
        });
        let row: VolumeRow = serde_json::from_value(row).unwrap();
        site.volumes.insert("vm-100-disk-0".into(), row.volume());
        predict(&site, &choices(Goal::Back, Some(10))).shortage
    };
    assert_eq!(shortage(Value::Null), None);
    assert!(shortage(json!("base-900-disk-0@__base__")).unwrap().contains("lvm has too little space"));
}

#[test]
fn a_plan_warns_only_of_the_chosen_guests_that_have_no_backup_job() {
    let unprotected = [json!({"vmid": 100}), json!({"vmid": "200"})];
    let warnings = |choices: Choices| backup_warnings(&small(), &choices, &unprotected);
    assert_eq!(warnings(Choices::default()).len(), 2);
    assert_eq!(warnings(only(200)), ["guest 200 is in no backup job"]);
    assert!(warnings(only(300)).is_empty());
}

#[test]
fn a_full_pool_stops_the_moves_from_other_storages() {
    let mut site = small();
    site.hosts.values_mut().for_each(|host| add_pool(host, "other", 1000 * GIB));
    let from = |storage: &str| Choices { locals: vec![storage.into()], ..Choices::default() };
    assert_eq!(run(&mut site, &from("other"), |_| false), 3);
    n1(&mut site).pools.get_mut("other").unwrap().metadata_percent = 90;
    n1(&mut site).offered.remove("other");
    let (_, rest) = rehearse(&mut site, &from("lvm"));
    assert!(rest.len() == 3 && rest[0].text.ends_with("the drive in other"), "{rest:?}");

    copy(&mut site, "n2", 200, "scsi0", &Disk { side: lvm(), name: "vm-200-disk-0".into() }, &Side::Blockd);
    site.hosts.get_mut("n2").unwrap().is_busy = true;
    assert_eq!(next(&site, &from("lvm")), Next::Do("n2".into(), Step::CancelMove));
}

#[test]
fn one_guest_claims_only_the_space_to_fill_its_disks() {
    let mut site = reference(40);
    run(&mut site, &only(203), |_| false);
    assert_eq!(site.guest(203).unwrap().disks["scsi0"].side, Side::Blockd);
    assert!(site.usable() >= 32 * GIB && claimed(&site) < 130 * GIB, "{}", claimed(&site));
    assert_eq!(run(&mut site, &only(203), |_| false), 0);
}

#[test]
fn guest_after_guest_stays_within_the_growths_of_a_drive() {
    let mut site = site(&[(4000, 30, 5, 10); 3]);
    let mut growths = 0;
    for id in (100..130).chain(200..230).chain(300..330) {
        let (steps, _) = rehearse(&mut site, &only(id));
        growths +=
            steps.iter().filter(|step| step.node == "n1" && step.action.starts_with("provide")).count();
    }
    assert!(all_on(&site, Side::Blockd) && growths < 63, "{growths}");
}

#[test]
fn a_kept_source_is_neither_moved_nor_reused_nor_deleted() {
    let mut site = small();
    let source = site.guest(100).unwrap().disks["scsi0"].clone();
    run(&mut site, &Choices { keeps_source: true, ..only(100) }, |_| false);
    assert!(predict(&site, &only(100)).warnings[0].contains("outdated source"));
    assert_eq!(run(&mut site, &only(100), |_| false), 0);
    run(&mut site, &choices(Goal::Back, None), |_| false);
    assert_eq!(site.guest(100).unwrap().disks["scsi0"], Disk { side: lvm(), name: "vm-100-disk-1".into() });
    assert!(site.volume("n1", &source).is_some());
}

#[test]
fn a_kept_source_stays_after_a_migration_has_left_its_receipt_behind() {
    let mut site = small();
    run(&mut site, &Choices { keeps_source: true, ..only(100) }, |_| false);
    site.hosts.values_mut().for_each(|host| host.kept.clear());
    let plan = predict(&site, &only(100));
    assert!(plan.steps.is_empty(), "{plan}");
    assert!(plan.remaining[0].contains("the name of a kept source"), "{plan}");
}

#[test]
fn the_plan_counts_kept_sources_and_the_snapshot_of_a_running_guest() {
    let keeping = Choices { keeps_source: true, ..Choices::default() };
    let plan = predict(&site(&[(2000, 10, 50, 100); 3]), &keeping);
    assert!(plan.remedies.iter().any(|remedy| remedy == "omit --keep-source"), "{plan}");

    let mut site = site(&[(1000, 1, 430, 430), (1000, 0, 0, 0), (1000, 0, 0, 0)]);
    assert!(predict(&site, &Choices::default()).shortage.is_some());
    n1(&mut site).guests.values_mut().for_each(|guest| guest.is_running = false);
    assert!(predict(&site, &Choices::default()).shortage.is_none());
}

#[test]
fn the_other_disks_move_after_one_has_failed() {
    let mut site = small();
    let disk = site.guest(100).unwrap().disks["scsi0"].clone();
    copy(&mut site, "n1", 100, "scsi0", &disk, &Side::Blockd);
    site.attempted.insert(("n1".into(), disk), "it has failed".into());
    let (_, rest) = rehearse(&mut site, &Choices::default());
    assert!(matches!(&rest[..], [one] if one.text == "scsi0 of guest 100 on n1: it has failed"), "{rest:?}");
    assert_eq!(Vec::from_iter(site.volumes.into_keys()), ["vm-200-disk-0", "vm-300-disk-0"]);
}

#[test]
fn the_volumes_of_kubernetes_stay_with_advice() {
    for name in ["vm-9999-pvc-1a", "vm-100-pvc-1a", "vm-9999-static"] {
        let mut site = small();
        pool(&mut site).volumes.insert(Disk { side: lvm(), name: name.into() }, Volume::default());
        assert!(predict(&site, &Choices::default()).warnings[0].contains("new claim"));
        configure(&mut site, &format!("scsi0: lvm:vm-100-disk-0\nscsi1: lvm:{name}"));
        let plan = predict(&site, &Choices::default());
        assert!(matches!(&plan.remaining[..], [one] if one.contains("new claim")), "{plan}");
    }
}

#[test]
fn a_host_may_lack_a_local_storage_or_the_blockd_storage() {
    let mut site = small();
    site.hosts.insert("n0".into(), Host::default());
    n1(&mut site).lacks_blockd = true;
    let (_, rest) = rehearse(&mut site, &Choices::default());
    assert!(matches!(&rest[..], [one] if one.text.contains("not enabled")), "{rest:?}");
    assert_eq!(site.volumes.len(), 2);
}

#[test]
fn a_vm_on_an_old_qemu_must_stop() {
    let mut report = Report::default();
    parse_section(&mut report, &storages(), "guest qemu-server 100 old-qemu 0", "scsi0: lvm:vm-100-disk-0")
        .unwrap();
    let mut site = small();
    n1(&mut site).guests = report.host.guests;
    let plan = predict(&site, &Choices::default());
    assert!(plan.must_stop.contains(&100) && plan.remaining[0].contains("QEMU before 8.2"), "{plan}");
}

#[test]
fn the_disks_move_although_a_partial_copy_cannot_be_deleted() {
    let mut site = small();
    let disk = site.guest(100).unwrap().disks["scsi0"].clone();
    let partial = copy(&mut site, "n1", 100, "scsi0", &disk, &Side::Blockd);
    site.attempted.insert(("n1".into(), partial), "it is in use".into());
    rehearse(&mut site, &Choices::default());
    assert!(all_on(&site, Side::Blockd) && site.volumes.len() == 4);
}
