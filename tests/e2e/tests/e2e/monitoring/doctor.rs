//! `blockctl doctor` names the cause of real faults, and finds nothing once its remedy has been applied.

use super::status;
use crate::MIB;
use crate::faults::power_loss::{mount, powercut_fs::NEEDS};
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Process, Run, eventually, namespaces, prerequisites, qemu};
use serde_json::Value;
use std::process::Command;

/// Longer than the minute over which nodes average their drives' latencies.
const TIMEOUT_SECS: u64 = 120;

/// Runs `doctor` until its verdict has `code` and contains all `phrases`. Returns the whole report.
fn expect(cluster: &Cluster, args: &str, code: &str, phrases: &[&str]) -> Result<Value> {
    eventually(TIMEOUT_SECS, || {
        let report = cluster.command("--format json doctor").words(args).outcome()?.exit_code(1)?.json()?;
        let verdict = &report["verdict"];
        let matches =
            verdict["code"] == code && phrases.iter().all(|phrase| verdict.to_string().contains(phrase));
        ensure!(matches, "expected {code} with {phrases:?}: {report:#}");
        ensure!(!verdict.string("cause")?.is_empty() && !verdict.string("remedy")?.is_empty(), "{verdict:#}");
        println!("{verdict:#}");
        Ok(report)
    })
}

/// Runs `doctor` until it succeeds without having left out a check.
fn expect_healthy(cluster: &Cluster) -> Result<()> {
    eventually(TIMEOUT_SECS, || {
        let report = cluster.json("doctor")?;
        let all_ok = report.strings("checks", "result")?.iter().all(|result| result == "ok");
        ensure!(all_ok && report.list("not_checked")?.is_empty(), "{report:#}");
        Ok(())
    })?;
    status::expect_healthy(cluster)
}

/// Runs the `blockctl` command that the verdict recommends.
fn follow_advice(cluster: &Cluster, report: &Value, options: &str) -> Result<()> {
    let command = report.string("verdict/next_command")?;
    let args =
        command.strip_prefix("blockctl ").with_context(|| format!("not a blockctl command: {command}"))?;
    cluster.command(args).words(options).run().map(drop)
}

#[test]
fn doctor_names_a_dead_node_a_lost_quorum_and_an_expiring_certificate() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    cluster.create_volume("single", "16MiB --copies 1 --near n1")?;
    expect_healthy(&cluster)?;
    cluster.refused("doctor nope", "E1007")?;
    check_volume_path(&cluster)?;
    check_bundle(&cluster)?;

    cluster.ctl("user create ann --output old --ttl 3d")?;
    let report = expect(&cluster, "", "CERTIFICATE_EXPIRING", &["user ann expires in 2d 23h"])?;
    follow_advice(&cluster, &report, "")?;

    cluster.kill("n2")?;
    let report = expect(&cluster, "", "HOST_DOWN", &["Host n2", "blockd is not running"])?;
    ensure!(report.strings("findings", "area")?.iter().all(|area| area != "links"), "{report:#}");
    eventually(TIMEOUT_SECS, || {
        let unaffected = cluster.json("doctor single")?;
        ensure!(unaffected.strings("elsewhere", "code")?.contains(&"HOST_DOWN".into()), "{unaffected:#}");
        Ok(())
    })?;
    follow_advice(&cluster, &report, "")?;

    cluster.kill("m1 m3")?;
    let report = expect(
        &cluster,
        "",
        "METADATA_NO_QUORUM",
        &["1 of 3 reachable", "metadata server 1 on m1 at", "metadata server 3 on m3 at"],
    )?;
    eventually(TIMEOUT_SECS, || check_bundle_without_quorum(&cluster))?;
    follow_advice(&cluster, &report, "")?;

    // An administrator outside the cluster reaches each metad directly, with the renewed certificate.
    eventually(TIMEOUT_SECS, || {
        let mut remote = cluster.host().command("blockctl");
        let text = remote.arg("--config").arg(cluster.path("ann/blockctl.toml")).arg("doctor").run()?;
        ensure!(
            text.contains("3 of 3 metadata servers") && text.ends_with("Verdict: No problem was found.\n"),
            "{text}"
        );
        Ok(())
    })?;
    cluster.destroy()
}

fn check_volume_path(cluster: &Cluster) -> Result<()> {
    let guest = cluster.start_load("n1", "v", "v.log", "--depth 1")?;
    eventually(TIMEOUT_SECS, || {
        // On a busy machine the volume may really be slow, so the exit code is not checked.
        let report = cluster.command("--format json doctor v").outcome()?.json()?;
        ensure!(
            report["volume"]["attached_on"] == "n1" && report.list("volume/replicas")?.len() == 3,
            "{report:#}"
        );
        let stages = report.strings("volume/latency/stages", "stage")?;
        ensure!(stages == ["event-loop", "network", "drive", "queueing"], "{report:#}");
        Ok(())
    })?;
    guest.stop().map(drop)
}

/// Returns the text of a file in a bundle, or of all files if `name` is empty.
fn unpack(cluster: &Cluster, bundle: &str, name: &str) -> Result<String> {
    cluster.program("tar").args(["-xzOf", bundle, &format!("blockd-bundle/{name}")]).run()
}

fn check_bundle(cluster: &Cluster) -> Result<()> {
    let api_token = cluster.json("token create prometheus")?.string("token")?.to_owned();
    let join_token = cluster.json("host add")?.string("token")?.to_owned();
    cluster.ctl("alert set webhook webhook http://127.0.0.1:9/hooks/T0P-SECRET")?;
    // These reach the bundle, and only the redaction removes them.
    cluster.edit_config("n1", "", &format!("# joined with {join_token}\n"))?;
    cluster.ctl(&format!("snapshot create v@s --label pasted={api_token}"))?;

    let report = eventually(TIMEOUT_SECS, || {
        let _ = std::fs::remove_file(cluster.path("b.tar.gz"));
        let report = cluster.command("--format json doctor v --bundle b.tar.gz").outcome()?.json()?;
        ensure!(report.list("bundle/missing")?.is_empty(), "{report:#}");
        Ok(report)
    })?;
    let file = |name| unpack(cluster, "b.tar.gz", name);
    let json = |name| Ok::<Value, anyhow::Error>(serde_json::from_str(&file(name)?)?);
    assert_eq!(json("report.json")?["checks"], report["checks"]);
    assert_eq!(json("state/nodes.json")?.strings("nodes", "name")?, cluster.nodes());
    assert_eq!(json("state/volume.json")?["name"], "v");
    ensure!(json("state/snapshots.json")?.to_string().contains("[redacted]"));
    ensure!(file("nodes/n3.log")?.contains("level=info") && file("metads/3.log")?.contains("level=info"));
    ensure!(file("nodes/n3.metrics")?.contains("# TYPE blockd_"));
    ensure!(file("host/n1.toml")?.starts_with("# joined with [redacted]\n"));
    let all = file("")?;
    for secret in [&*api_token, &join_token, "blockd-api-", "T0P-SECRET", "PRIVATE KEY"] {
        ensure!(!all.contains(secret), "the bundle contains {secret}");
    }
    cluster.refused("doctor --bundle b.tar.gz", "E2640")?;
    cluster.ctl("alert remove webhook --yes").map(drop)
}

fn check_bundle_without_quorum(cluster: &Cluster) -> Result<()> {
    std::fs::remove_file(cluster.path("b.tar.gz"))?;
    cluster.command("doctor --bundle b.tar.gz").outcome()?.exit_code(1)?;
    let file = |name| unpack(cluster, "b.tar.gz", name);
    ensure!(file("missing.txt")?.contains("state/ and nodes/: the metadata servers have lost their quorum"));
    ensure!(file("metads/2.log")?.contains("level=info"));
    ensure!(file("host/blockd-1.metrics")?.contains("# TYPE blockd_"));
    Ok(())
}

#[test]
#[ignore = "writes 1.3 GiB"]
fn doctor_names_a_nearly_full_drive() -> Result<()> {
    prerequisites::require(&["qemu-io"])?;
    let cluster = Host::shared()?.cluster(3).start()?;
    let mib = cluster.json("drive list")?.uint("drives/0/capacity_bytes")? * 92 / 100 / MIB;
    cluster.create_volume("v", &format!("{mib}MiB"))?;
    let writes = Vec::from_iter((0..mib).map(|offset| format!("write -q -P 1 {offset}M 1M")));
    qemu::io(&cluster.uri("n1", "v"), &writes)?;
    expect(
        &cluster,
        "",
        "DRIVE_NEARLY_FULL",
        &["% full", "drive0 holds", "free space", "blockctl drive add"],
    )?;

    cluster.wait("v", "detached")?;
    cluster.ctl("volume delete v --now --yes")?;
    expect_healthy(&cluster)?;
    cluster.destroy()
}

#[test]
#[ignore = "needs root and /dev/fuse"]
fn doctor_names_a_slow_drive() -> Result<()> {
    let host = Host::exclusive()?;
    let mut disk = mount(&host)?.context(NEEDS)?;
    let cluster = host.cluster(3).start()?;
    cluster.signal("n2", "TERM")?;
    let moved = disk.folder.join("beneath/drive0");
    cluster.program("mv").arg(cluster.drive_path("n2")).arg(moved).run()?;
    std::os::unix::fs::symlink(disk.at().join("drive0"), cluster.drive_path("n2"))?;
    cluster.start("n2")?;
    cluster.create_volume("v", "16MiB")?;
    expect_healthy(&cluster)?;

    // Test reads do not reveal slow writes, but the guest's requests do.
    disk.slow_down()?;
    let guest = cluster.start_load("n1", "v", "v.log", "--depth 4")?;
    expect(
        &cluster,
        "v",
        "DRIVE_SLOW",
        &["on host n2 is slow", "recent writes take", "blockctl drive replace"],
    )?;
    let advice = status::expect(&cluster, "on host n2 is slow", &["replace it"])?;
    guest.stop()?;
    disk.slow_down_reads()?;
    expect(&cluster, "", "DRIVE_SLOW", &["on host n2 is slow", "test reads take"])?;
    let spare = status::spare_device(&cluster, "spare")?;
    status::follow_advice(&cluster, &advice.replace("DEVICE", &spare), "--yes")?;
    // An idle drive would not count as slow either, so the guest must be writing.
    let guest = cluster.start_load("n1", "v", "v.log", "--depth 4")?;
    status::expect_healthy(&cluster)?;
    guest.stop()?;
    cluster.kill("n2")?;
    cluster.destroy()
}

#[test]
#[ignore = "needs faketime"]
fn doctor_names_the_host_with_the_wrong_clock() -> Result<()> {
    prerequisites::require(&["faketime"])?;
    let cluster = Host::shared()?.cluster(3).start()?;
    // The program itself would wait for the daemons to exit, so only its library is used.
    let library = Command::new("faketime").words("-m -f +0 printenv LD_PRELOAD").run()?;
    for (daemon, offset, description) in [("n2", "+10m", "ahead of"), ("m3", "-10m", "behind")] {
        cluster.signal(daemon, "TERM")?;
        let mut start = cluster.command(&format!("dev start {daemon}"));
        start
            .env("LD_PRELOAD", library.trim())
            .env("FAKETIME", offset)
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            .run()?;
        let phrases = [&*format!("The clock of {daemon}"), &format!("is 10m {description}"), "set-ntp"];
        let report = expect(&cluster, "", "CLOCK_SKEW", &phrases)?;
        assert_eq!(report["verdict"]["next_host"], daemon);
        // The leader learns the time of each host from its node.
        if daemon == "n2" {
            status::expect(&cluster, "The clock of n2", &["set-ntp true   # on n2"])?;
        }
        cluster.signal(daemon, "TERM")?;
        cluster.start(daemon)?;
        expect_healthy(&cluster)?;
    }
    cluster.destroy()
}

#[test]
#[ignore = "restarts the metadata servers twice"]
fn doctor_names_a_node_that_cannot_renew_its_certificate() -> Result<()> {
    const ONE_DAY: &str = "certificate_lifetime_secs = 86400\n";
    let cluster = Host::shared()?.cluster(3).start()?;
    let reconfigure = |from, to| {
        cluster.signal("m1 m2 m3", "TERM")?;
        ["m1", "m2", "m3"].iter().try_for_each(|metad| cluster.edit_config(metad, from, to))?;
        cluster.start("m1 m2 m3")
    };
    let credential = cluster.dir().join("n2/state/credential.pem");
    let first = std::fs::read(&credential)?;
    reconfigure("", ONE_DAY)?;
    e2e::wait_until("n2 to renew", TIMEOUT_SECS, || Ok(std::fs::read(&credential)? != first))?;
    expect_healthy(&cluster)?;

    // With the default lifetime, n2 needs a new certificate again, but now cannot store it.
    std::fs::remove_file(&credential)?;
    std::fs::create_dir(&credential)?;
    reconfigure(ONE_DAY, "")?;
    expect(&cluster, "", "CERTIFICATE_EXPIRING", &["host n2", "unable to renew"])?;
    status::expect(&cluster, "The certificate of host n2", &["unable to renew"])?;
    std::fs::remove_dir(&credential)?;
    expect_healthy(&cluster)?;
    cluster.destroy()
}

/// A second network namespace, for `n3`. A bridge is the switch of its storage network, with an MTU of 9000.
/// Another link leads to the metads.
struct RemoteHost {
    /// Keeps the namespace alive.
    _holder: Process,
    pid: String,
}

impl RemoteHost {
    fn create(cluster: &Cluster) -> Result<RemoteHost> {
        let holder = cluster
            .program("unshare")
            .args(["--net", "sh", "-c", "echo $$ > pid; exec sleep 3600"])
            .start()?;
        let pid = eventually(TIMEOUT_SECS, || {
            Ok(std::fs::read_to_string(cluster.path("pid"))?.trim().parse::<u32>()?)
        })?;
        let remote = RemoteHost { _holder: holder, pid: pid.to_string() };
        let local = [
            "link add name storage up type bridge",
            &format!(
                "link add name port3 mtu 9000 master storage up type veth peer name data mtu 9000 netns {pid}"
            ),
            // A bridge follows the MTU of its ports until its own has been changed.
            "link set storage mtu 8000",
            "link set storage mtu 9000",
            "address add 10.9.0.1/24 dev storage",
            &format!("link add name control up type veth peer name control netns {pid}"),
            "address add 10.9.1.1/24 dev control",
        ];
        local.iter().try_for_each(|args| Command::new("ip").words(args).run().map(drop))?;
        for (device, address) in [("data", "10.9.0.3/24"), ("control", "10.9.1.3/24")] {
            remote.run(&format!("ip address add {address} dev {device}"))?;
            remote.run(&format!("ip link set {device} up"))?;
        }
        remote.run("ip link set lo up")?;
        Ok(remote)
    }

    fn command(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &self.pid]);
        command
    }

    fn run(&self, line: &str) -> Result<()> {
        self.command().words(line).run().map(drop)
    }

    /// Moves the cluster from the loopback interface to the two networks, and `n3` to this host.
    fn adopt(&self, cluster: &Cluster) -> Result<()> {
        let set_ip =
            |daemon, ip| cluster.edit_config(daemon, "address = \"127.0.0.1", &format!("address = \"{ip}"));
        cluster.ctl("dev down")?;
        let mut addresses = Vec::new();
        for metad in ["m1", "m2", "m3"] {
            set_ip(metad, "10.9.1.1")?;
            cluster.start(metad)?;
            addresses.push(cluster.address(metad, "metad")?);
        }
        cluster
            .ctl(&format!("cluster set-address 1={} 2={} 3={}", addresses[0], addresses[1], addresses[2]))?;
        std::fs::write(
            cluster.dir().join("metad.addrs"),
            addresses.iter().map(|a| format!("{a}\n")).collect::<String>(),
        )?;
        for (node, ip) in [("n1", "10.9.0.1"), ("n2", "10.9.0.1"), ("n3", "10.9.0.3")] {
            set_ip(node, ip)?;
        }
        cluster.start("n1 n2")?;
        let start = cluster.command("dev start n3");
        self.command().arg(start.get_program()).args(start.get_args()).run().map(drop)
    }
}

#[test]
#[ignore = "needs root and network namespaces"]
fn doctor_names_an_mtu_mismatch_and_a_one_way_partition() -> Result<()> {
    let host = Host::shared()?;
    prerequisites::require(&["ip", "nft", "ping"])?;
    if !namespaces::is_inside() {
        return namespaces::rerun_test(&host, Command::new("unshare").arg("--net"));
    }
    let run = |line: &str| Command::new("sh").args(["-c", line]).run();
    run("ip link set lo up")?;
    let cluster = host.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    let remote = RemoteHost::create(&cluster)?;
    remote.adopt(&cluster)?;
    expect_healthy(&cluster)?;

    run("ip link set port3 mtu 1500")?;
    let report =
        expect(&cluster, "v", "LINK_MTU_MISMATCH", &["between n3 and n1, n2", "full-size packets are lost"])?;
    let ping = report.string("verdict/next_command")?;
    assert_eq!(ping, "ping -c 3 -M do -s 8972 10.9.0.3");
    ensure!(run(&format!("{ping} -W 1 -i 0.1")).is_err(), "the recommended test does not show the fault");
    run("ip link set port3 mtu 9000")?;
    run(&format!("{ping} -i 0.1"))?;
    remote.run("ip link set data mtu 1500")?;
    expect(&cluster, "", "LINK_MTU_MISMATCH", &["the MTU is 9000 on n1 and 1500 on n3"])?;
    remote.run("ip link set data mtu 9000")?;
    expect_healthy(&cluster)?;

    for (hook, rule, problem) in [
        ("input", "iifname data", "packets from n1, n2 do not reach n3"),
        ("output", "oifname data", "packets from n3 do not reach n1, n2"),
        ("input", "iifname data tcp flags == syn", "n1, n2 cannot connect to n3"),
    ] {
        let table =
            format!("table ip t {{ chain c {{ type filter hook {hook} priority 0; {rule} drop; }}; }}");
        remote.command().args(["nft", &table]).run()?;
        expect(&cluster, "", "LINK_ONE_WAY", &[problem])?;
        // The rule against new connections leaves the existing ones intact, so only the leader's rare routine test finds it.
        if !rule.contains("syn") {
            status::expect(&cluster, problem, &["check the firewall"])?;
        }
        remote.run("nft flush ruleset")?;
        expect_healthy(&cluster)?;
    }
    cluster.destroy()
}
