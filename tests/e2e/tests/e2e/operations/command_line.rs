//! Properties of all commands: node names, dry runs, and the error for a lost quorum.

use crate::faults::metadata_loss::address;
use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, Process, Run, eventually};
use serde_json::Value;

/// Starts a blockd that joins as `name` with the token, as on a real host, and gives it a drive.
fn join(cluster: &Cluster, name: &str) -> Result<Process> {
    let dir = cluster.dir().join(name);
    super::certificates::give_token(cluster, name)?;
    let config = format!(
        "name = '{name}'\nstate_dir = 'state'\nnbd_socket = 'nbd.sock'\nadmin_socket = 'admin.sock'\n"
    );
    std::fs::write(dir.join("blockd.toml"), config)?;
    let mut shell = cluster.program("sh");
    shell.current_dir(&dir).args(["-c", "exec \"$0\" --config blockd.toml 2>log"]);
    let blockd = shell.arg(cluster.host().bin_dir().join("blockd")).start()?;
    let drive = cluster.drive_path(name);
    std::fs::File::create(&drive)?.set_len(256 << 20)?;
    let add =
        format!("drive add {} --yes --socket {}", drive.display(), cluster.admin_socket(name).display());
    eventually(60, || cluster.ctl(&format!("--dry-run {add}")))?;
    cluster.ctl(&add)?;
    Ok(blockd)
}

/// Fails if `text` contains the ID of one of the nodes that have another name.
fn ensure_no_ids(text: &str) -> Result<()> {
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric());
    ensure!(!words.any(|word| ["n2", "n3"].contains(&word)), "a host is shown by its ID:\n{text}");
    Ok(())
}

#[test]
fn a_node_is_shown_only_under_its_name() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    let first = join(&cluster, "pve1")?;
    let second = join(&cluster, "pve2")?;
    eventually(60, || cluster.ctl("--dry-run volume create v --size 1MiB"))?;
    cluster.ctl("volume create v --size 1MiB --near pve1")?;
    let mut guest = cluster.start_load("pve1", "v", "v.log", "--depth 1")?;
    guest.wait_for_writes(1)?;
    cluster.refused("volume migrate v --cancel", "E1284")?;
    cluster.ctl("volume migrate v --to pve2")?;
    assert_eq!(cluster.show("v")?.string("migration/node")?, "pve2");
    assert!(cluster.ctl("volume show v")?.contains("to pve2, permitted until"));
    assert_eq!(cluster.json("volume list")?.string("volumes/0/attached")?, "pve1");
    drop(second);
    cluster.wait_until_degraded("v", "pve2")?;
    eventually(60, || cluster.ctl("host drain pve2"))?;
    for command in [
        "status",
        "drive list --orphans",
        "events",
        "job list",
        "host list",
        "host show pve1",
        "host ok-to-stop pve1",
        "host remove pve2 --yes",
        "drive list",
        "volume list",
        "volume show v",
        "volume verify v",
        "volume delete v --yes",
        "volume rename v w",
    ] {
        for format in ["table", "json"] {
            let outcome = cluster.command(command).args(["--format", format]).outcome()?;
            ensure_no_ids(&outcome.to_string())?;
        }
    }
    guest.stop()?;
    drop(first);
    let log = std::fs::read_to_string(cluster.dir().join("pve1/log"))?;
    assert!(log.contains("peer=pve2"), "{log}");
    ensure_no_ids(&log)?;
    cluster.destroy()
}

#[test]
#[expect(clippy::too_many_lines, reason = "most of it is lists of commands")]
fn dry_runs_fail_like_the_real_commands_and_change_nothing() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "1MiB")?;
    for command in [
        "snapshot create v@s",
        "snapshot export v@s stream",
        "plan set p --for guest:v --snapshots yearly --keep-snapshots last=1",
    ] {
        cluster.ctl(command)?;
    }
    let drive = cluster.drive_path("n1");
    let spare = cluster.path("spare");
    std::fs::File::create(&spare)?.set_len(256 << 20)?;
    let add = |path: &std::path::Path| format!("drive add {} --host n1", path.display());
    let refused = [
        "cluster init",
        "cluster join wrong",
        "cluster promote-server 9",
        "user create a/b --output user",
        "user delete nope",
        "cluster remove-server 9",
        "config set down_out=1s",
        "cluster backup stream",
        "recovery adopt b9",
        "recovery discard b9",
        "recovery rebuild-metadata --cluster 11111111111111111111111111111111",
        "host add --register n1",
        "host drain nope",
        "host remove n1",
        "recovery lose-drive 1",
        "job cancel j99",
        &add(&drive),
        &add(&cluster.path("missing")),
        &add(&cluster.path("stream")),
        &format!("{} --no-format", add(&spare)),
        "volume create v --size 1M",
        "volume create w --size 1000B",
        "volume clone v w --size 4K",
        "volume delete nope",
        "volume delete v",
        "volume resize v --size 4K",
        "volume flatten v",
        "volume rename v v",
        "volume rollback v@nope",
        "volume undelete v",
        "volume purge v",
        "volume migrate v --to nope",
        "volume quota nope --snapshots 1",
        "recovery accept-loss v",
        "snapshot create v@s",
        "snapshot delete v@nope",
        "snapshot rename v@s a/b",
        "snapshot label v@s a/b=c",
        "snapshot protect v@nope --until 1d",
        "snapshot export v@s stream",
        "snapshot import stream v",
        "plan set p --rewind 49h",
        "restore v @nope",
        "plan delete nope",
        "dev up --hosts 4",
    ];
    for command in refused {
        let dry = cluster.command("--format json --dry-run").words(command).outcome()?;
        let real = cluster.command("--format json --yes").words(command).outcome()?;
        let error: Value = serde_json::from_str(&dry.stderr).map_err(|_| anyhow::anyhow!("{dry}"))?;
        assert!(real.stderr == dry.stderr && real.status == dry.status, "{dry}\n{real}");
        assert_eq!(error["exit_code"].as_i64(), dry.status.code().map(i64::from));
    }
    let state = || -> Result<Vec<String>> {
        let lists = ["volume list", "snapshot list", "host list", "drive list", "plan list", "job list"];
        let counts = lists.iter().map(|list| Ok(cluster.ctl(list)?.lines().count().to_string()));
        let members = cluster.json("status")?.list("metad/members")?.len().to_string();
        counts.chain([Ok(members), cluster.ctl("config get"), cluster.ctl("snapshot export v@s -")]).collect()
    };
    let before = state()?;
    for command in [
        "cluster remove-server 3",
        "config set down_out=20s",
        "cluster balance",
        "host add",
        "cluster rotate-ca",
        "user create ann --output new",
        "cluster backup new",
        "host add --register extra",
        "host drain n1 --undo",
        &add(&spare),
        "volume create w --size 1M",
        "volume clone v w",
        "volume rollback v@s",
        "volume resize v --size +1M",
        "volume rename v w",
        "volume delete v --with-snapshots",
        "snapshot create v@a v@b",
        "snapshot delete v@s",
        "snapshot export v@s new",
        "snapshot import stream w",
        "plan delete p",
        "restore v @s",
        "restore v @s --as w",
        &format!("load {} --log new", cluster.uri("n1", "v")),
    ] {
        assert!(cluster.ctl(&format!("--dry-run {command}"))?.starts_with("Would "), "{command}");
    }
    assert_eq!(state()?, before);
    assert!(!cluster.path("new").exists());
    cluster.refused("--dry-run snapshot create v@a v@a", "E1008")?;

    cluster.kill("m1 m3")?;
    let error = cluster.refused("volume list", "E1984")?;
    let reachable = format!(
        "cause: reachable: metadata server 2 on m2 at {}; unreachable: metadata server 1",
        address(&cluster, "m2")?
    );
    error.mentions(&["1 of 3 reachable", &reachable, "refused"])?;
    cluster.destroy()
}

#[test]
fn bash_completes_the_names_of_the_cluster_and_a_number_finds_a_guest() -> Result<()> {
    const COMPLETE: &str = r#"PATH=$0:$PATH
        source <(blockctl completion bash)
        COMP_WORDS=(blockctl "$@") COMP_CWORD=$# COMP_TYPE=9
        $(complete -p blockctl | sed 's/.*-F //; s/ .*//') blockctl "${COMP_WORDS[-1]}" 2> /dev/null
        echo "${COMPREPLY[@]}""#;

    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.create_volume("vm-100-disk-0", "1MiB")?;
    for (typed, expected) in [
        ("volume show vm", "vm-100-disk-0"),
        ("restore vm", "vm-100"),
        ("timeline 1", "100"),
        ("host show n", "n1"),
    ] {
        // The completion gives up on a cluster that takes a second to respond.
        eventually(60, || {
            let mut bash = cluster.program("bash");
            bash.args(["-c", COMPLETE]).arg(cluster.host().bin_dir()).arg("--dir").arg(cluster.dir());
            let completed = bash.words(typed).run()?;
            ensure!(completed.trim() == expected, "`{typed}` gives `{completed}`");
            Ok(())
        })?;
    }
    assert!(cluster.ctl("timeline 100")?.starts_with("vm-100: "));
    cluster.destroy()
}
