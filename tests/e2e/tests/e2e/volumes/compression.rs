//! Drives compress the settled data of volumes with `compression=on`. `docs/guides/capacity.md` has the ratios that
//! these tests print.

use crate::safety::site::{check, fill};
use crate::{MIB, REPLICAS, compressible_bytes, random_bytes};
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Run, binaries, eventually, prerequisites, qemu, settled};
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};

/// Copies the files of the installed packages that a minimal Debian has to `tree`.
const COPY_SYSTEM: &str = r#"mkdir tree
dpkg-query -W -f '${Priority} ${binary:Package}\n' | awk '$1 ~ /^(required|important|standard)$/ { print $2 }' |
    xargs dpkg -L | grep '^/.' | sort -u | while read -r path; do [ ! -f "$path" ] || echo "$path"; done |
    tar -c --no-recursion --ignore-failed-read -T - | tar -x -C tree"#;
/// PostgreSQL refuses to run as root.
const POSTGRES_UID: u32 = 65534;
/// Loads the file lists of all installed packages, and the lines of the Rust sources below `$1`, into tables with
/// indexes. They are the only files in `tree`.
const LOAD_TABLES: &str = r#"cat /var/lib/dpkg/info/*.list | tr '\n' '\0' | xargs -0 stat -c '%s|%Y|%i|%n' 2>/dev/null |
    grep -v '[\\]\||.*|.*|.*|' > files
find "$1" -name '*.rs' -exec awk 'FNR == 1 { file++ } { gsub(/[\\\t\r]/, " "); print file "\t" FNR "\t" $0 }' {} + > lines
chmod a+r files lines
bin=$(pg_config --bindir)
as_user="setpriv --reuid $0 --regid $0 --clear-groups"
$as_user mkdir tree
$as_user "$bin/initdb" --no-sync --no-locale data
$as_user "$bin/postgres" --single -D data -c exit_on_error=on -c fsync=off postgres <<END
CREATE TABLESPACE tree LOCATION '$PWD/tree'
SET default_tablespace = tree
CREATE TABLE files (id serial PRIMARY KEY, size bigint, modified bigint, inode bigint, path text)
COPY files (size, modified, inode, path) FROM '$PWD/files' (DELIMITER '|')
CREATE INDEX ON files (path)
CREATE TABLE lines (id serial PRIMARY KEY, file int, number int, line text)
COPY lines (file, number, line) FROM '$PWD/lines'
CREATE INDEX ON lines (file, number)
END"#;

/// Starts a cluster whose data settles within two seconds.
pub fn start(nodes: u32, drive_size: &str) -> Result<Cluster> {
    Host::shared()?.cluster(nodes).drive_size(drive_size).set("settle_time=1s").start()
}

/// Waits until `df` shows at least this ratio of compression.
pub fn wait_for_ratio(cluster: &Cluster, wanted: f64) -> Result<()> {
    eventually(300, || {
        let df = cluster.json("df")?;
        let used = df.uint("raw_used_bytes")?;
        let ratio = (used + df.uint("raw_saved_bytes")?) as f64 / used.max(1) as f64;
        ensure!(ratio >= wanted, "the ratio is {ratio:.2}: {df}");
        Ok(())
    })
}

/// Waits until a field of `volume show` is in the range.
fn wait_for_bytes(cluster: &Cluster, volume: &str, field: &str, range: std::ops::Range<u64>) -> Result<()> {
    eventually(120, || {
        let bytes = cluster.show(volume)?.uint(field)?;
        ensure!(range.contains(&bytes), "{field} is {bytes}, which is not in {range:?}");
        Ok(())
    })
}

#[test]
fn compression_saves_space_until_it_is_turned_off() -> Result<()> {
    let cluster = start(3, "256MiB")?;
    cluster.create_volume("v", "8MiB")?;
    let data = compressible_bytes(8 << 20, 1);
    fill(&cluster, "v", &data)?;
    assert!(cluster.ctl("volume set v compression=on")?.contains("needs new space"));
    wait_for_ratio(&cluster, 1.7)?;
    wait_for_bytes(&cluster, "v", "saved_bytes", 3 * MIB..5 * MIB)?;
    assert!(cluster.ctl("df")?.contains("Compression:"));
    assert!(cluster.ctl("volume show v")?.contains("on, saves"));
    assert!(cluster.json("volume show --space v")?.uint("saved_bytes")? >= 3 * MIB);
    assert!(cluster.metric("blockd_drive_saved_bytes")? >= 3 * MIB * REPLICAS);

    cluster.kill("n1 n2 n3")?;
    cluster.start("n1 n2 n3")?;
    cluster.wait("v", "healthy")?;
    check(&cluster, "v", &data)?;
    wait_for_ratio(&cluster, 1.7)?;

    cluster.ctl("volume set v compression=off")?;
    wait_for_bytes(&cluster, "v", "used_bytes", 8 * MIB..9 * MIB)?;
    wait_for_bytes(&cluster, "v", "saved_bytes", 0..1)?;
    check(&cluster, "v", &data)?;
    cluster.destroy()
}

#[test]
fn an_encrypted_volume_refuses_compression_and_ignores_an_inherited_value() -> Result<()> {
    let cluster = start(1, "256MiB")?;
    cluster.ctl("key generate")?;
    cluster.refused("volume create both --size 1MiB --encrypt --set compression=on", "E2709")?;
    cluster.ctl("project create lab compression=on")?;
    cluster.create_volume("lab/secret", "1MiB --encrypt")?;
    cluster.refused("volume set lab/secret compression=on", "E2709")?;
    assert_eq!(cluster.show("lab/secret")?["compression"], false);
    for command in ["volume show lab/secret", "volume show --properties lab/secret"] {
        assert!(cluster.ctl(command)?.contains("does not apply, because the volume is encrypted"));
    }

    cluster.create_volume("plain", "1MiB --set compression=on")?;
    cluster.ctl("volume clone plain converted --encrypt")?;
    let clone = cluster.show("converted")?;
    assert!(clone["compression"] == false && clone["compression_ignored"] == false, "{clone}");
    cluster.destroy()
}

#[test]
#[ignore = "waits for the growth of a volume"]
fn a_compressed_volume_grows_by_its_uncompressed_data() -> Result<()> {
    let cluster = start(1, "256MiB")?;
    cluster.create_volume("v", "16MiB --set compression=on")?;
    fill(&cluster, "v", &compressible_bytes(16 << 20, 1))?;
    wait_for_bytes(&cluster, "v", "saved_bytes", 6 * MIB..10 * MIB)?;
    cluster.ctl("volume set v grow_up_to=32MiB")?;
    wait_for_bytes(&cluster, "v", "size_bytes", 17 * MIB..33 * MIB)?;
    cluster.destroy()
}

#[test]
#[ignore = "waits for the measurement of a project"]
fn a_quota_counts_the_uncompressed_data_of_snapshots() -> Result<()> {
    let cluster = start(1, "256MiB")?;
    cluster.ctl("project create lab compression=on")?;
    cluster.create_volume("lab/v", "8MiB")?;
    for seed in 0..3 {
        fill(&cluster, "lab/v", &compressible_bytes(8 << 20, seed))?;
        cluster.ctl(&format!("snapshot create lab/v@s{seed}"))?;
    }
    // On the drive, the three states exceed the volume's size by less than the quota.
    wait_for_bytes(&cluster, "lab/v", "saved_bytes", 9 * MIB..14 * MIB)?;
    cluster.ctl("project set lab quota=10MiB")?;
    let refusal = eventually(60, || cluster.refused("snapshot create --dry-run lab/v@more", "E2705"))?;
    refusal.mentions(&["too much old data"])?;
    cluster.destroy()
}

/// Puts the directory `tree` into ext4 on a volume, and requires that compression shrinks it by the ratio `wanted`.
fn shrink_tree(cluster: &Cluster, tree: &str, wanted: f64) -> Result<()> {
    cluster.program("mke2fs").words(&format!("-q -t ext4 -b 4096 -d {tree} image 512M")).run()?;
    cluster.create_volume("v", "512MiB")?;
    let uri = cluster.uri("n1", "v");
    cluster.program("qemu-img").words("convert -n --target-is-zero -f raw -O raw image").arg(&uri).run()?;
    let used = || {
        cluster.wait_for_idle_drives()?;
        let bytes = cluster.metric("blockd_drive_used_bytes")?;
        eventually(60, || {
            ensure!(cluster.json("df")?.uint("raw_used_bytes")?.abs_diff(bytes) < MIB);
            Ok(bytes)
        })
    };
    let before = used()?;
    ensure!(before >= 20 * MIB, "{before} bytes are too little data to judge");

    cluster.ctl("volume set v compression=on")?;
    wait_for_ratio(cluster, wanted)?;
    let after = settled(used)?;
    let ratio = before as f64 / after as f64;
    println!(
        "{} MiB shrank to {} MiB, a ratio of {ratio:.2}\n{}",
        before / MIB,
        after / MIB,
        cluster.ctl("df")?
    );
    ensure!(ratio >= wanted, "the ratio is only {ratio:.2}");
    ensure!(qemu::images_equal(&cluster.path("image").display().to_string(), &uri)?);
    Ok(())
}

#[test]
#[ignore = "copies a Debian system"]
fn a_debian_system_shrinks_at_least_1_8_times() -> Result<()> {
    prerequisites::require(&["mke2fs", "qemu-img", "dpkg-query"])?;
    let cluster = start(1, "1GiB")?;
    cluster.program("sh").args(["-ec", COPY_SYSTEM]).run()?;
    shrink_tree(&cluster, "tree", 1.8)?;
    cluster.destroy()
}

#[test]
#[ignore = "needs root and PostgreSQL"]
fn postgresql_tables_of_text_and_integers_shrink_at_least_twice() -> Result<()> {
    prerequisites::require(&["mke2fs", "qemu-img", "pgbench", "setpriv"])?;
    let cluster = start(1, "1GiB")?;
    let dir = cluster.path("postgres");
    fs::create_dir(&dir)?;
    fs::set_permissions(cluster.path(""), Permissions::from_mode(0o711))?;
    chown(&dir, Some(POSTGRES_UID), None)?;
    let mut load = cluster.program("sh");
    load.args(["-ec", LOAD_TABLES])
        .arg(POSTGRES_UID.to_string())
        .arg(binaries::workspace_root().join("crates"));
    load.current_dir(&dir).run()?;
    shrink_tree(&cluster, "postgres/tree", 2.0)?;
    cluster.destroy()
}

#[test]
#[ignore = "waits for several passes of the cleaner"]
fn random_data_is_never_rewritten() -> Result<()> {
    let cluster = start(1, "256MiB")?;
    cluster.create_volume("random", "64MiB")?;
    let data = random_bytes(64 << 20);
    fill(&cluster, "random", &data)?;
    cluster.wait_for_idle_drives()?;
    let before = cluster.metric("blockd_drive_written_bytes_total")?;

    cluster.ctl("volume set random compression=on")?;
    // The compression of later data shows that the cleaner has passed the random data.
    for witness in ["first", "second", "third"] {
        cluster.create_volume(witness, "1MiB --set compression=on")?;
        fill(&cluster, witness, &compressible_bytes(256 << 10, 1))?;
        wait_for_bytes(&cluster, witness, "saved_bytes", 1..MIB)?;
    }
    cluster.wait_for_idle_drives()?;
    let written = cluster.metric("blockd_drive_written_bytes_total")? - before;
    let moved = cluster.metric("blockd_drive_rewritten_bytes_total")?;
    println!("The drive wrote {written} bytes, of which {moved} were rewritten data");
    assert!(moved <= 3 * (256 << 10) && written < 4 * MIB, "more than the witnesses was written");
    assert_eq!(cluster.show("random")?["saved_bytes"], 0);
    check(&cluster, "random", &data)?;
    cluster.destroy()
}

#[test]
fn the_setting_compresses_present_and_future_volumes_that_have_no_own_value() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).set("settle_time=1s").start()?;
    cluster.create_volume("old", "4MiB")?;
    cluster.create_volume("plain", "4MiB --set compression=off")?;
    cluster.ctl("config set compression=on")?;
    cluster.create_volume("new", "4MiB")?;

    for volume in ["plain", "old", "new"] {
        crate::safety::site::fill(&cluster, volume, &crate::compressible_bytes(4 << 20, 1))?;
    }
    for volume in ["old", "new"] {
        wait_for_bytes(&cluster, volume, "saved_bytes", MIB..3 * MIB)?;
    }
    wait_for_bytes(&cluster, "plain", "saved_bytes", 0..1)?;

    let properties = |volume: &str| cluster.ctl(&format!("volume show {volume} --properties"));
    let is_on =
        |text: String| text.lines().any(|line| line.split_whitespace().take(2).eq(["compression", "on"]));
    assert!(is_on(properties("new")?) && !is_on(properties("plain")?));
    cluster.destroy()
}
