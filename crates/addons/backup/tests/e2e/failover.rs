//! Whole guests fail over to a second site, and a whole site comes back from its kit.

use super::kit::with_passphrase;
use super::*;
use crate::safety::site;
use e2e::{Host, eventually, prerequisites, wait_until};
use std::os::unix::fs::PermissionsExt;

const DISKS: [&str; 3] = ["db-disk-0", "db-disk-1", "db-disk-2"];

fn fill_disks(cluster: &Cluster, disks: &[&str], byte: u8) -> Result<()> {
    disks.iter().try_for_each(|disk| site::fill(cluster, disk, &vec![byte; CHUNK]))
}

fn check_disks(cluster: &Cluster, disks: &[impl AsRef<str>], byte: u8) -> Result<()> {
    disks.iter().try_for_each(|disk| site::check(cluster, disk.as_ref(), &vec![byte; CHUNK]))
}

fn rehearse(cluster: &Cluster, copy: &str) -> Result<Vec<String>> {
    cluster.json(&format!("restore db latest-snapshot --as {copy}"))?.strings("disks", "volume")
}

#[test]
#[ignore = "runs two clusters for minutes"]
fn a_standby_follows_its_guest_and_the_returning_site_does_not_start_it() -> Result<()> {
    let first = site::start(1)?;
    DISKS[..2].iter().try_for_each(|disk| first.create_volume(disk, "1MiB"))?;
    fill_disks(&first, &DISKS[..2], 1)?;
    first.ctl("backup create db")?;
    let second = site::start_second(&first)?;
    second.refused("standby add bd", "E2824")?;
    second.ctl("standby add db --interval 2s")?;
    let copy = rehearse(&second, "one")?;
    assert_eq!(copy.len(), 2);
    check_disks(&second, &copy, 1)?;

    // The guest gains a disk and loses another. A backup of a single disk is no update.
    first.create_volume(DISKS[2], "1MiB")?;
    first.ctl("volume delete db-disk-0 --with-snapshots --yes")?;
    fill_disks(&first, &DISKS[1..], 2)?;
    first.ctl("backup create db")?;
    fill_disks(&first, &DISKS[1..], 3)?;
    first.ctl("backup create db-disk-1")?;
    second.ctl("standby sync db")?;
    let copy = rehearse(&second, "two")?;
    assert_eq!(copy.len(), 2);
    check_disks(&second, &copy, 2)?;

    first.kill("all")?;
    second.ctl("standby promote db --yes")?;
    check_disks(&second, &DISKS[1..], 2)?;
    first.start("all")?;
    for disk in &DISKS[1..] {
        eventually(120, || {
            ensure!(first.show(disk)?["hold"]["kind"] == "promoted");
            Ok(())
        })?;
    }
    ensure!(read_uri(&first.uri("n1", DISKS[1])).is_err(), "the guest runs at both sites");

    fill_disks(&second, &DISKS[1..], 4)?;
    second.ctl("backup create db")?;
    first.ctl("standby add db --yes")?;
    first.ctl("standby promote db --yes")?;
    check_disks(&first, &DISKS[1..], 4)?;
    second.destroy()?;
    first.destroy()
}

#[test]
#[ignore = "runs two clusters for minutes"]
fn a_standby_that_cannot_get_a_disk_fails_and_leaves_the_first_site_alone() -> Result<()> {
    let first = site::start(1)?;
    first.create_volume(DISKS[0], "1MiB")?;
    first.ctl("backup create db")?;
    let second = site::start_second(&first)?;
    second.create_volume(DISKS[1], "1MiB --label guest=other")?;
    second.ctl("standby add db")?;

    first.create_volume(DISKS[1], "1MiB")?;
    first.ctl("backup create db")?;
    second.refused("standby sync db", "E2852")?;
    second.refused("standby promote db --yes", "E2852")?;
    first.ctl("backup create db")?;
    second.ctl("volume rename db-disk-1 other")?;
    second.ctl("standby promote db --yes")?;
    check_disks(&second, &DISKS[..2], 0)?;
    second.destroy()?;
    first.destroy()
}

/// Mounts the two disks with the NBD URIs `$1` and `$2`, and runs PostgreSQL on them with pgbench's load, until the file
/// `stop` appears. It first checks the balances, or creates the database if there is none.
const DATABASE: &str = r#"
    PATH=$PATH:$(echo /usr/lib/postgresql/*/bin)
    export PGHOST=$PWD/socket PGUSER=guest PGDATABASE=postgres
    as_guest() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
    finish() {
        set +e
        [ -z "$server" ] || { kill -QUIT "$server"; wait "$server"; }
        umount data log; umount data.nbd log.nbd; wait
    }
    trap finish EXIT
    mkdir -p data log data.nbd log.nbd socket; chown 65534 socket; rm -f socket/.s.*
    for disk in "data $1" "log $2"; do
        set -- $disk
        nbdfuse -C 1 "$1.nbd/disk" "$2" &
        until [ -e "$1.nbd/disk" ]; do kill -0 $!; sleep 0.1; done
        blkid "$1.nbd/disk" > /dev/null || mkfs.ext4 -q "$1.nbd/disk"
        mount -o loop "$1.nbd/disk" "$1"
        chown 65534 "$1"
    done

    [ -d data/pg ] || { as_guest initdb -U guest -D data/pg -X "$PWD/log/wal" --wal-segsize 1 -k > /dev/null; is_new=1; }
    rm -f data/pg/postmaster.pid
    setpriv --reuid 65534 --regid 65534 --clear-groups postgres -D data/pg -k "$PGHOST" -h '' -c max_wal_size=16MB 2>> server.log &
    server=$!
    until pg_isready -q; do kill -0 $server; sleep 0.1; done
    [ -z "$is_new" ] || pgbench -qi 2> /dev/null
    psql -At -c "select count(*), coalesce(sum(delta), 0) = all (array[
        (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers),
        (select sum(bbalance) from pgbench_branches)]) from pgbench_history" > balances.new
    mv balances.new balances
    while [ ! -e stop ]; do pgbench -n -c 2 -T 1 > /dev/null 2>&1 || sleep 0.1; done
"#;

#[test]
#[ignore = "needs root, FUSE, loop devices and PostgreSQL"]
fn a_database_on_two_disks_survives_ten_failovers() -> Result<()> {
    prerequisites::require(&["pgbench", "nbdfuse", "setpriv"])?;
    let first = Host::shared()?.cluster(1).drive_size("2GiB").start()?;
    first.ctl("dev up --backup")?;
    let url = first.path("repo").display().to_string();
    add_repository(&first, &url)?;
    let second = first.host().cluster(1).drive_size("2GiB").start()?;
    second.ctl("dev up --backup")?;
    second.ctl(&format!("repository add r {url} --key-file {}", first.path("key").display()))?;
    DISKS[..2].iter().try_for_each(|disk| first.create_volume(disk, "192MiB"))?;
    let dir = first.path("guest");
    std::fs::create_dir(&dir)?;
    std::fs::set_permissions(first.path(""), std::fs::Permissions::from_mode(0o711))?;

    let mut transactions = None;
    let (mut active, mut passive) = (&first, &second);
    for round in 0..=10_u64 {
        let _ = std::fs::remove_file(dir.join("stop"));
        let _ = std::fs::remove_file(dir.join("balances"));
        let mut command = active.program("unshare");
        command.args(["-m", "sh", "-ec", DATABASE, "guest"]).current_dir(&dir);
        command.args(DISKS[..2].iter().map(|disk| active.uri("n1", disk)));
        let mut guest = command.start()?;
        wait_until("the database to start", 180, || {
            guest.ensure_running().map(|()| dir.join("balances").exists())
        })?;
        let balances = std::fs::read_to_string(dir.join("balances"))?;
        let (count, agree) = balances.trim().split_once('|').context("no balances")?;
        eprintln!("round {round}: {count} transactions");
        ensure!(agree == "t" && Some(count.parse::<u64>()?) > transactions, "round {round}: {balances}");
        transactions = Some(count.parse()?);

        if round < 10 {
            active.ctl("backup create db")?;
            passive.ctl("standby add db --interval 1s --yes")?;
            active.ctl("backup create db")?;
            // The site dies at another moment of the next backup, and of the update from the previous one.
            active.ctl("backup create db --no-wait")?;
            std::thread::sleep(std::time::Duration::from_millis(round * 250));
            active.kill("all")?;
        }
        std::fs::write(dir.join("stop"), "")?;
        guest.wait()?;
        if round < 10 {
            passive.ctl("standby promote db --yes")?;
            active.start("all")?;
            eventually(180, || {
                ensure!(active.show(DISKS[1])?["hold"]["kind"] == "promoted");
                Ok(())
            })?;
            std::mem::swap(&mut active, &mut passive);
        }
    }
    second.destroy()?;
    first.destroy()
}

#[test]
#[ignore = "restores twenty guests"]
fn a_lost_site_comes_back_in_one_step() -> Result<()> {
    let old = site::start(1)?;
    old.ctl("class create gold iops=5000")?;
    let mut disks = Vec::new();
    for index in 0..20_u8 {
        let project = ["shop", "lab", "ci"][usize::from(index % 3)];
        if index < 3 {
            old.ctl(&format!("project create {project} quota=1GiB class=gold"))?;
        }
        for disk in 0..=index % 2 {
            let name = format!("{project}/g{index}-disk-{disk}");
            old.create_volume(&name, "1MiB")?;
            fill_disks(&old, &[&name], index)?;
            disks.push((name, index));
        }
    }
    old.create_volume("deleted", "1MiB")?;
    old.create_volume("web", "1MiB")?;
    old.ctl(&format!("user create k8s --role provisioner --output {}", old.path("k8s").display()))?;
    old.ctl("volume grant shop/g0-disk-0 k8s")?;
    old.ctl("plan set p --for cluster --rewind 1h --backups yearly --keep-backups last=1")?;
    let kit = old.path("kit").display().to_string();
    with_passphrase(&old, &format!("kit save {kit}"))?.success()?;
    old.ctl("backup create --plan p")?;
    old.ctl("volume rename web www")?;
    old.ctl("volume delete deleted --with-snapshots --yes")?;
    old.ctl("backup create --metadata")?;
    old.ctl("dev down")?;
    std::fs::rename(old.path("repo"), old.path("moved"))?;

    let new = old.host().cluster(1).start()?;
    new.ctl("dev up --backup")?;
    let lost = with_passphrase(&new, &format!("kit restore {kit} --yes"))?.exit_code(1)?;
    ensure!(lost.text().contains("--url r=URL"), "{}", lost.text());
    let restore = format!("kit restore {kit} --url r={}", old.path("moved").display());
    let preview = with_passphrase(&new, &format!("{restore} --dry-run"))?.success()?.text();
    eprintln!("{preview}");
    ensure!(
        preview.contains("shop/g0, from") && new.json("repository list")?.list("repositories")?.is_empty()
    );

    with_passphrase(&new, &format!("{restore} lab/* --yes"))?.success()?;
    ensure!(new.volumes()?.iter().all(|name| name.starts_with("lab/")));
    let restored = with_passphrase(&new, &format!("{restore} --yes"))?.success()?.text();
    eprintln!("{restored}");
    ensure!(
        restored.contains("Guest lab/g1: Already present")
            && restored.contains("volume grant shop/g0-disk-0 k8s")
    );
    ensure!(restored.contains("blockctl volume rename web www"));
    assert_eq!(new.volumes()?.len(), disks.len() + 1);
    for (name, byte) in &disks {
        check_disks(&new, &[name], *byte)?;
        assert_eq!(new.show(name)?["class"], "gold");
    }
    ensure!(new.json("user list")?.list("users")?.is_empty());

    new.refused("backup create --plan p", "E2805")?;
    new.ctl("repository set r --take-over --yes")?;
    new.ctl("backup create --plan p")?;
    eventually(30, || {
        ensure!(new.command("status").outcome()?.text().contains("21 of 21 guests backed up"));
        Ok(())
    })?;
    new.destroy()?;
    old.destroy()
}

#[test]
#[ignore = "runs two clusters"]
fn a_kit_takes_no_guest_from_the_plans_of_a_cluster_in_use() -> Result<()> {
    let old = site::start(1)?;
    old.create_volume("web", "1MiB")?;
    old.create_volume("scratch", "1MiB")?;
    old.ctl("plan set theirs --for cluster --rewind 1h --backups yearly --keep-backups last=1")?;
    old.ctl("plan set exempt --for guest:scratch --rewind none --yes")?;
    let kit = old.path("kit").display().to_string();
    with_passphrase(&old, &format!("kit save {kit}"))?.success()?;
    old.ctl("backup create web")?;
    old.ctl("backup create --metadata")?;
    old.ctl("dev down")?;

    let used = old.host().cluster(1).start()?;
    used.ctl("dev up --backup")?;
    used.ctl(&format!("repository add own {}", used.path("own").display()))?;
    used.create_volume("mine", "1MiB")?;
    used.ctl("plan set ours --for cluster --rewind 1h --backups yearly --keep-backups last=1")?;

    // A repeated command gives the same advice.
    for _ in 0..2 {
        let restored = with_passphrase(&used, &format!("kit restore {kit} web --yes"))?.success()?.text();
        ensure!(
            restored.contains("blockctl plan set theirs --for cluster")
                && restored.contains("blockctl plan set exempt --for guest:scratch"),
            "{restored}"
        );
        assert_eq!(used.show("mine")?["plan"], "ours");
    }

    used.ctl("plan set theirs --for guest:web --yes")?;
    eventually(30, || {
        ensure!(used.show("web")?["plan"] == "theirs");
        Ok(())
    })?;
    used.destroy()?;
    old.destroy()
}
