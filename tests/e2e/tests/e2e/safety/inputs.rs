//! A configuration file, an image or a stream takes effect completely, or is refused.

use crate::TestRng;
use anyhow::Result;
use e2e::{Host, Json, Run, prerequisites, qemu};
use rand::{RngExt, SeedableRng};
use std::fs;

#[test]
#[ignore = "belongs to the safety suite"]
fn settings_without_effect_are_refused_by_name() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    let blocks = Vec::from_iter(include_str!("foreign_config.yaml").split("---\n"));
    for (yaml, keys) in [
        ("storage: {encryption: true}", &["storage.encryption", "encryption: required"][..]),
        (blocks[0], &["volumes.default_type", "volumes.encryption", "volumes.replication_factor"]),
        (blocks[1], &["1 key", "cache.backend.pool_size"]),
        (blocks[2], &["archive-old-data.pattern", "delete-tmp.pattern", "target_tier"]),
    ] {
        fs::write(cluster.path("f.yaml"), yaml)?;
        cluster.refused("apply -f f.yaml --yes", "E2720")?.mentions(keys)?;
    }
    let command = "lifecycle rule set r --pattern tmp/** --age 7d --delete --yes";
    cluster.refused(command, "error[E")?.mentions(&["cannot see the files"])?;
    cluster.destroy()
}

#[test]
#[ignore = "belongs to the safety suite"]
fn truncated_images_of_every_format_are_refused() -> Result<()> {
    prerequisites::require(&["bwrap", "qemu-img"])?;
    let cluster = Host::shared()?.cluster(1).start()?;
    let mut rng = TestRng::seed_from_u64(1);
    fs::write(cluster.path("source"), Vec::from_iter((0..2 << 20).map(|_| rng.random_range(1..64u8))))?;
    let formats = [
        ("qcow2", "image"),
        ("qcow2 -c", "image"),
        ("qcow2 -o data_file=data", "data"),
        ("qed", "image"),
        ("vdi", "image"),
        ("vpc -o force_size=on", "image"),
        ("vhdx -o block_size=1M", "image"),
        ("vmdk", "image"),
        ("vmdk -o subformat=streamOptimized", "image"),
        ("vmdk -o subformat=monolithicFlat", "image-flat"),
        ("vmdk -o subformat=twoGbMaxExtentSparse", "image-s001"),
    ];
    for (index, (format, file)) in formats.into_iter().enumerate() {
        cluster.program("qemu-img").words(&format!("convert -f raw -O {format} source image")).run()?;
        let volume = format!("v{index}");
        cluster.ctl(&format!("volume import image {volume} --allow-backing-files"))?;
        assert!(qemu::images_equal(&cluster.path("source").to_string_lossy(), &cluster.uri("n1", &volume))?);
        let file = fs::File::options().write(true).open(cluster.path(file))?;
        let len = file.metadata()?.len();
        // The first table of a qcow2 file is at 192 KiB.
        for cut in [len - 600, len / 1024 * 512, 192 << 10, 1024] {
            file.set_len(cut)?;
            cluster.refused("volume import image cut --allow-backing-files", "E2420")?;
        }
    }
    assert_eq!(cluster.volumes()?.len(), formats.len());
    cluster.program("qemu-img").words("convert -f raw -O qcow2 source disguised.raw").run()?;
    cluster.command("volume import disguised.raw raw").outcome()?.exit_code(2)?;
    cluster
        .command("volume import disguised.raw raw --source-format raw")
        .outcome()?
        .success()?
        .mentions(&["looks like a qcow2"])?;
    cluster.destroy()
}

#[test]
#[ignore = "belongs to the safety suite"]
fn incremental_imports_follow_a_source_that_grows_and_is_rolled_back() -> Result<()> {
    prerequisites::require(&["qemu-img", "qemu-io"])?;
    let cluster = Host::shared()?.cluster(1).start()?;
    let write = |volume: &str, arguments: &str| -> Result<()> {
        qemu::io(&cluster.uri("n1", volume), &[format!("write -P {arguments}")])?;
        cluster.wait(volume, "detached")
    };
    let import = |name: &str| -> Result<()> {
        cluster.ctl(&format!("snapshot import {name} copy"))?;
        assert_eq!(cluster.show("copy")?.uint("size_bytes")?, cluster.show("v")?.uint("size_bytes")?);
        let [source, copy] = ["v", "copy"].map(|volume| cluster.uri("n1", &format!("{volume}@{name}")));
        assert!(qemu::images_equal(&source, &copy)?, "snapshot {name} differs");
        cluster.wait("copy", "detached")
    };
    for (change, data, name, base) in [
        ("create v --size 4MiB", "1 0 2M", "a", ""),
        ("resize v --size 8MiB", "2 1M 5M", "b", "--from a"),
        ("rollback v@a --yes", "3 0 4k", "c", "--from a"),
        ("rollback v@b --yes", "4 7M 4k", "d", "--from c"),
    ] {
        cluster.ctl(&format!("volume {change}"))?;
        write("v", data)?;
        cluster.ctl(&format!("snapshot create v@{name}"))?;
        cluster.ctl(&format!("snapshot export v@{name} {name} {base}"))?;
        import(name)?;
    }

    // A guest's writes to the copy are given up only by a rollback, even if a snapshot holds them.
    cluster.ctl("snapshot create v@e")?;
    cluster.ctl("snapshot export v@e e --from d")?;
    write("copy", "9 0 4k")?;
    cluster.refused("snapshot import e copy", "E1944")?;
    cluster.ctl("snapshot create copy@local")?;
    cluster.refused("snapshot import e copy", "E1944")?;
    cluster.ctl("volume rollback copy@d --yes")?;
    import("e")?;
    cluster.destroy()
}
