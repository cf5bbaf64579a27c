//! The space that ZFS charges. The suite `zfs` checks the same against real pools.

use super::*;
use crate::adopt::zfs::{Vdev, overhead};

/// Builds a host from the script's sections. The storages `a`, `b` and `c` are the datasets `r/a`, `r/b` and `r/a/c`.
fn observe(sections: &[(&str, &str)]) -> Host {
    let local =
        |name: &str, path: &str| json!({"storage": name, "type": "zfspool", "pool": path, "sparse": 1});
    let all = [
        local("a", "r/a"),
        local("b", "r/b"),
        local("c", "r/a/c"),
        json!({"storage": "fast", "type": "blockd"}),
    ];
    let storages = Storages::choose(&all, None).unwrap();
    let mut report = Report::default();
    report.host.offered.insert("a".into());
    for (title, body) in sections {
        parse_section(&mut report, &storages, title, &body.replace(' ', "\t")).unwrap();
    }
    report.into_host(&[], &[], false)
}

#[test]
fn the_overhead_includes_pointers_parity_and_padding() {
    assert_eq!(overhead(&[], 16 << 10).0, 16);
    // The first two are examples in OpenZFS's source: 4 KiB are charged as 6.4 KiB, and 8 KiB as 12.8 KiB.
    for (name, children, block_kib, expected) in [
        ("raidz1-0", "5", 4_u64, 663),
        ("raidz1-0", "5", 8, 632),
        ("raidz1-0", "5", 16, 216),
        ("raidz2-1", "6", 16, 16),
        ("draid1:8d:9c:0s-0", "-", 16, 1016),
    ] {
        let vdev = Vdev::parse(name, "12", children).unwrap();
        assert_eq!(overhead(&[vdev], block_kib << 10).0, expected, "{name} with {block_kib} KiB");
    }
}

#[test]
fn the_reservation_fits_and_leaves_room_for_the_moves() {
    let list = format!("r/a 1 0 {} 0 - 0 - 0", 1000 * GIB);
    // Each case has the bytes that ZFS reserves for 16 KiB.
    for (vdev, reserved) in [("vdev raidz2-0 12 6", 16_384 + 256), ("vdev raidz1-0 12 5", 19_661 + 256)] {
        let mut site = site(&[]);
        for name in ["n1", "n2", "n3"] {
            site.hosts.insert(name.into(), observe(&[(vdev, ""), ("zfs a", list.as_str())]));
        }
        add_disk(n1(&mut site), 100, "scsi0", "a", 50 * GIB, 100 * GIB);
        run(&mut site, &Choices::default(), |_| false);
        assert!(all_on(&site, Side::Blockd));
        let size = n1(&mut site).device(&Kind::Pooled("a".into())).size;
        assert!((830 * GIB..=833 * GIB).contains(&(size / 16_384 * reserved)), "{size}");
    }
}

#[test]
fn a_copy_from_zfs_needs_the_uncompressed_size() {
    let list = "r/a 1 200 800 9 - 0 - 0\nr/a/vm-1-disk-0 2 100 800 300 500 - 8192 0\n\
                r/a/vm-1-disk-0@auto 3 0 - 9 500 - - -";
    let host = observe(&[("zfs a", list)]);
    let volume = host.pools["a"].volumes.values().next().unwrap();
    assert_eq!((host.pools["a"].size, volume.data, volume.has_snapshots), (850, 300, true));
}

#[test]
fn the_datasets_of_one_pool_share_its_free_space_and_one_drive() {
    let host = observe(&[
        ("zfs a", "r/a 1 100 500 9 - 0 - 0\nr/a/c 2 100 500 9 - 0 - 0"),
        ("zfs b", "r/b 3 400 500 9 - 0 - 0\nr/b/blockd-adopt-zvol 4 400 870 30 390 - 16384 370"),
        ("zfs c", "r/a/c 2 100 500 9 - 0 - 0\nr/a/c/vm-1-disk-0 5 100 500 90 200 - 16384 0"),
    ]);
    let (kind, pool) = host.pool_of("c").unwrap();
    assert_eq!((host.pools.len(), pool.size, pool.used, pool.volumes.len()), (1, 850, 130, 1));
    assert_eq!(host.device(&kind).allocated, 30);
}
