//! `cluster init`, `cluster join`, `host remove` and `host reset`, as the installation guide describes them.
//!
//! Each host is a directory with its own loopback address. A script stands in for systemctl.

use anyhow::{Result, ensure};
use e2e::{Host, Json, Outcome, Run, eventually, prerequisites};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

const SYSTEMCTL: &str = r#"#!/bin/sh
verb=$1; shift
for unit; do
    name=${unit%.service}; pid=$ROOT/$name.pid
    [ "$name" = "$unit" ] && continue
    case $verb in stop|restart|kill)
        [ -e "$pid" ] && kill -"$([ $verb = kill ] && echo KILL || echo TERM)" "$(cat "$pid")" && flock "$ROOT/var/lib/$name/lock" true
        rm -f "$pid"
    esac
    case $verb in start|restart)
        [ -e "$ROOT/refuse-$name" ] && echo "Job for $unit failed" >&2 && exit 1
        [ -e "$pid" ] || { $name --config "$ROOT/etc/blockd/$name.toml" >>"$ROOT/$name.log" 2>&1 & echo $! >"$pid"; }
    esac
    case $verb in enable) touch "$ROOT/$name.enabled"; esac
done
"#;

/// Hosts that are numbered from 1 and named `h1`, `h2` and so on. Their daemons are killed on drop.
struct Hosts {
    machine: Host,
    dir: tempfile::TempDir,
    /// The first three parts of the hosts' IP addresses.
    network: String,
    /// Kills the daemons when its standard input is closed, even if this process is killed.
    reaper: Child,
}

impl Hosts {
    /// Each test needs its own `number`, because all hosts use the default ports.
    fn new(number: u8) -> Result<Hosts> {
        let machine = Host::shared()?;
        let dir = tempfile::Builder::new().prefix("blockd-").tempdir()?;
        let systemctl = dir.path().join("systemctl");
        // A file that this process has open for writing could be inherited by another test's child and be busy.
        Command::new("sh").args(["-c", r#"printf %s "$1" >"$0""#]).arg(&systemctl).arg(SYSTEMCTL).run()?;
        std::fs::set_permissions(systemctl, std::fs::Permissions::from_mode(0o755))?;
        let mut reaper = Command::new("sh");
        reaper.args(["-c", r#"read -r line; kill -KILL $(cat "$0"/*/*.pid)"#]).arg(dir.path());
        let reaper = reaper.process_group(0).stdin(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let network = format!("127.{}.{}", 100 + number, std::process::id() % 256);
        Ok(Hosts { machine, dir, network, reaper })
    }

    fn ip(&self, host: u32) -> String {
        format!("{}.{host}", self.network)
    }

    fn path(&self, host: u32, name: &str) -> PathBuf {
        self.dir.path().join(format!("h{host}/{name}"))
    }

    /// Returns a command that runs on `host`. It sees the file `hosts` as /etc/hosts, if there is one.
    fn command(&self, host: u32, line: &str) -> Command {
        let mut command = Command::new("env");
        if self.dir.path().join("hosts").exists() {
            command
                .words("unshare --mount sh -ec")
                .args([r#"mount --bind hosts /etc/hosts; exec "$@""#, "sh"]);
        }
        let inherited = std::env::var("PATH").unwrap_or_default();
        let path = format!("{}:{}:{inherited}", self.dir.path().display(), self.machine.bin_dir().display());
        command
            .env("PATH", path)
            .env("ROOT", self.path(host, ""))
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        command.words(line);
        command
    }

    /// Runs a command of blockctl that changes the host itself.
    fn install(&self, host: u32, args: &str) -> Result<Outcome> {
        self.command(host, &format!("blockctl --format json --yes {args} --root h{host}")).outcome()
    }

    /// Runs blockctl with the host's local socket.
    fn ctl(&self, host: u32, args: &str) -> Result<Value> {
        let mut blockctl = self.command(host, "blockctl --format json --yes --endpoint");
        blockctl.arg(self.path(host, "run/metad/admin.sock")).words(args).outcome()?.success()?.json()
    }

    fn init(&self, options: &str) -> Result<Value> {
        self.install(1, &format!("cluster init --host-name h1 {options}"))?.success()?.json()
    }

    fn token(&self, through: u32, options: &str) -> Result<String> {
        Ok(self.ctl(through, &format!("host add {options}"))?.string("token")?.into())
    }

    fn join_with(&self, host: u32, token: &str, options: &str) -> Result<Outcome> {
        let address = if options.contains("--address") {
            String::new()
        } else {
            format!("--address {}", self.ip(host))
        };
        self.install(host, &format!("cluster join {token} --host-name h{host} {address} {options}"))
    }

    fn join(&self, host: u32, options: &str) -> Result<Value> {
        self.join_with(host, &self.token(1, "")?, options)?.success()?.json()
    }

    fn add_drive(&self, host: u32) -> Result<()> {
        let drive = format!("h{host}/var/lib/blockd/drive");
        std::fs::File::create(self.dir.path().join(&drive))?.set_len(512 << 20)?;
        self.ctl(host, &format!("drive add {drive} --socket h{host}/run/blockd/admin.sock")).map(drop)
    }

    fn systemctl(&self, host: u32, args: &str) -> Result<()> {
        self.command(host, &format!("systemctl {args}")).run().map(drop)
    }

    fn uri(&self, host: u32) -> String {
        format!("nbd+unix:///v?socket={}", self.path(host, "run/blockd/nbd.sock").display())
    }

    /// Writes to volume `v` through `host`.
    fn write(&self, host: u32) -> Result<()> {
        let report = self.ctl(host, &format!("load {} --log v.log --secs 1 --depth 2", self.uri(host)))?;
        ensure!(report.uint("writes")? > 0, "{report}");
        self.ctl(host, "volume wait v --state detached").map(drop)
    }

    /// Reads all earlier writes through `host`.
    fn check(&self, host: u32) -> Result<()> {
        self.command(host, &format!("blockctl load check {} v.log", self.uri(host))).run().map(drop)
    }

    /// Waits until the cluster reports exactly these health codes, and these hosts as voters.
    fn wait_for(&self, through: u32, codes: &[&str], voters: &str) -> Result<()> {
        eventually(90, || {
            let status = self.ctl(through, "status")?;
            let found = metads(&status, true)?.join(" ");
            ensure!(status.strings("checks", "code")? == codes && found == voters, "{status}");
            Ok(())
        })
    }

    fn wait_for_copies(&self, copies: u64) -> Result<()> {
        eventually(60, || {
            let shown = self.ctl(1, "volume show v")?;
            ensure!(shown.uint("copies")? == copies && shown["state"] == "healthy", "{shown}");
            Ok(())
        })
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        // This closes the shell's standard input first.
        let _ = self.reaper.wait();
        self.dir.disable_cleanup(std::env::var_os("BLOCKD_KEEP").is_some());
    }
}

#[test]
fn one_host_works_with_a_warning_and_grows_to_three_copies() -> Result<()> {
    let hosts = Hosts::new(1)?;
    let created = hosts.init(&format!("--address {}", hosts.ip(1)))?;
    ensure!(hosts.path(1, "metad.enabled").exists() && hosts.path(1, "blockd.enabled").exists());
    hosts.add_drive(1)?;
    assert_eq!(hosts.ctl(1, "volume create v --size 8MiB")?.uint("copies")?, 1);
    hosts.write(1)?;
    hosts.wait_for(1, &["METADATA_FEW_SERVERS", "VOLUME_NOT_REPLICATED"], "h1")?;

    hosts.join_with(2, created.string("token")?, "")?.success()?;
    hosts.check(2)?;
    hosts.add_drive(2)?;
    hosts.wait_for_copies(2)?;
    assert_eq!(hosts.join(3, "")?.string("role")?, "active");
    hosts.add_drive(3)?;
    hosts.wait_for_copies(3)?;
    hosts.wait_for(3, &[], "h1 h2 h3")?;

    hosts.join_with(4, &hosts.token(2, "--storage-only")?, "")?.success()?;
    ensure!(!hosts.path(4, "etc/blockd/metad.toml").exists());
    hosts.systemctl(1, "kill blockd.service metad.service")?;
    hosts.check(4)
}

#[test]
fn mistakes_are_refused_before_any_change_and_commands_can_be_repeated() -> Result<()> {
    let hosts = Hosts::new(2)?;
    hosts
        .install(1, "cluster init --address 192.0.2.1")?
        .error_code("E2301")?
        .mentions(&["not an address of this host"])?;
    let address = format!("--address {}", hosts.ip(1));
    hosts.install(1, &format!("cluster init {address} --dry-run"))?.success()?;
    ensure!(!hosts.path(1, "").exists());

    std::fs::create_dir(hosts.path(1, ""))?;
    std::fs::write(hosts.path(1, "refuse-blockd"), "")?;
    hosts.install(1, &format!("cluster init --host-name h1 {address}"))?.error_code("E2305")?;
    std::fs::remove_file(hosts.path(1, "refuse-blockd"))?;
    assert_eq!(hosts.init(&address)?["changed"], true);
    assert_eq!(hosts.init(&address)?["changed"], false);
    hosts.install(1, &format!("cluster init --address {}", hosts.ip(9)))?.error_code("E2300")?;

    let token = hosts.token(1, "")?;
    hosts.join_with(2, &token[..token.len() - 3], "")?.error_code("E1003")?;
    hosts.join_with(2, &token, &address)?.error_code("E2301")?;
    hosts.systemctl(1, "stop metad.service")?;
    hosts.join_with(2, &token, "")?.error_code("E2302")?.mentions(&["Connection refused"])?;
    ensure!(!hosts.path(2, "").exists());
    hosts.systemctl(1, "start metad.service")?;
    hosts.wait_for(1, &["CLUSTER_NO_DRIVES", "METADATA_FEW_SERVERS"], "h1")?;
    for changed in [true, false] {
        assert_eq!(hosts.join_with(2, &token, "")?.success()?.json()?["changed"], changed);
    }

    hosts.join_with(4, &token, "")?.error_code("E1003")?;
    ensure!(!hosts.path(4, "metad.pid").exists() && !hosts.path(4, "etc/blockd/metad.toml").exists());

    // Without systemd, the command waits for the user to start each daemon.
    let mut init =
        hosts.command(3, &format!("blockctl cluster init --address {} --no-systemd --root h3", hosts.ip(3)));
    let init = init.start()?;
    for daemon in ["metad", "blockd"] {
        e2e::wait_until("the configuration", 60, || {
            Ok(hosts.path(3, &format!("etc/blockd/{daemon}.toml")).exists())
        })?;
        hosts.systemctl(3, &format!("start {daemon}.service"))?;
    }
    init.wait()?.success()?.mentions(&["metad --config"])?;
    hosts.join_with(2, &hosts.token(3, "")?, "")?.error_code("E2300")?;

    // Host 1 needs host 2 for its quorum until that has left.
    hosts.install(2, "host reset --abandon")?.success()?;
    assert_eq!(hosts.ctl(1, "host list --metadata")?.strings("metads", "name")?, ["h1"]);
    Ok(())
}

#[test]
fn two_hosts_and_a_witness_survive_the_loss_of_any_one() -> Result<()> {
    let hosts = Hosts::new(3)?;
    // IPv6 has one loopback address, so the hosts of the storage network differ by port.
    let storage = || Ok::<_, anyhow::Error>(std::net::TcpListener::bind("[::1]:0")?.local_addr()?);
    hosts.init(&format!("--address {} --storage-address {}", hosts.ip(1), storage()?))?;
    hosts.join(2, &format!("--storage-address {}", storage()?))?;
    hosts.join(3, "--witness")?;
    (1..=2).try_for_each(|host| hosts.add_drive(host))?;
    assert_eq!(hosts.ctl(3, "volume create v --size 8MiB")?.uint("copies")?, 2);

    for (lost, survivor) in [(1, 2), (2, 1), (3, 1)] {
        hosts.wait_for(survivor, &[], "h1 h2 h3")?;
        eventually(60, || hosts.ctl(survivor, "host ok-to-stop h3"))?;
        hosts.systemctl(lost, "kill blockd.service metad.service")?;
        eventually(60, || hosts.write(survivor))?;
        ensure!(
            hosts.ctl(survivor, "host ok-to-stop h3").is_ok() == (lost == 3),
            "wrong answer for the witness"
        );
        hosts.systemctl(
            lost,
            if lost == 3 { "start metad.service" } else { "start metad.service blockd.service" },
        )?;
    }
    hosts.check(2)
}

#[test]
fn voters_follow_the_hosts_and_a_removed_host_can_join_again() -> Result<()> {
    let hosts = Hosts::new(4)?;
    let no_drives = ["CLUSTER_NO_DRIVES"];
    hosts.init(&format!("--address {} --zone a", hosts.ip(1)))?;
    hosts.join(2, "--zone a")?;
    hosts.join(3, "--zone b")?;
    hosts.wait_for(1, &no_drives, "h1 h2 h3")?;
    hosts.join(4, "--zone c")?;
    hosts.wait_for(2, &no_drives, "h1 h3 h4")?;
    assert_eq!(metads(&hosts.ctl(2, "status")?, false)?, ["h2"]);
    hosts.join(5, "--zone c")?;
    hosts.wait_for(5, &no_drives, "h1 h2 h3 h4 h5")?;

    // Host 1 is the leader.
    hosts.add_drive(1)?;
    hosts.install(1, "host reset")?.error_code("E2303")?;
    hosts.systemctl(1, "stop blockd.service")?;
    eventually(60, || hosts.ctl(3, "host remove h1"))?;
    eventually(60, || {
        let status = hosts.ctl(3, "status")?;
        ensure!(metads(&status, true)?.len() == 3 && metads(&status, false)?.len() == 1, "{status}");
        Ok(())
    })?;

    let drive = || hosts.command(1, "cksum h1/var/lib/blockd/drive").run();
    let before = drive()?;
    hosts.install(1, "host reset")?.success()?;
    ensure!(drive()? == before && !hosts.path(1, "etc/blockd/metad.toml").exists());
    hosts.join_with(1, &hosts.token(2, "")?, "")?.success()?;
    hosts.wait_for(1, &no_drives, "h2 h3 h4 h5 h1")
}

#[test]
fn a_running_host_is_locked_out_and_returns_only_after_it_is_readmitted() -> Result<()> {
    let hosts = Hosts::new(6)?;
    hosts.init(&format!("--address {}", hosts.ip(1)))?;
    (2..=3).try_for_each(|host| hosts.join(host, "").map(drop))?;
    (1..=3).try_for_each(|host| hosts.add_drive(host))?;
    hosts.ctl(1, "volume create v --size 8MiB")?;
    hosts.write(3)?;
    let hoarded = hosts.token(3, "")?;

    hosts.ctl(1, "host revoke h3")?;
    ensure!(hosts.ctl(3, "host add").is_err(), "the revoked host can still administer");
    hosts.join_with(4, &hoarded, "")?.error_code("E1003")?;
    e2e::wait_until("h3 to be down", 60, || Ok(hosts.ctl(1, "host show h3")?["up"] == false))?;
    eventually(60, || hosts.write(1))?;
    ensure!(hosts.check(3).is_err(), "the revoked host can still read");

    hosts.install(3, "host reset")?.success()?;
    hosts.ctl(1, "host readmit h3")?;
    hosts.join(3, "")?;
    hosts.check(3)
}

#[test]
#[ignore = "waits for several timeouts"]
fn a_clone_of_a_host_never_takes_its_place_and_joins_after_a_reset() -> Result<()> {
    let hosts = Hosts::new(7)?;
    let both = "metad.service blockd.service";
    hosts.init(&format!("--address {}", hosts.ip(1)))?;
    (2..=3).try_for_each(|host| hosts.join(host, "").map(drop))?;
    (1..=3).try_for_each(|host| hosts.add_drive(host))?;
    hosts.ctl(1, "volume create v --size 8MiB")?;
    hosts.wait_for(1, &[], "h1 h2 h3")?;
    hosts.systemctl(3, "stop blockd.service metad.service")?;
    hosts.command(4, "cp -a --sparse=always h3 h4").run()?;
    hosts.systemctl(3, &format!("start {both}"))?;
    hosts.wait_for(1, &[], "h1 h2 h3")?;

    for file in ["etc/blockd/metad.toml", "etc/blockd/blockd.toml", "var/lib/blockd/drives"] {
        let text = std::fs::read_to_string(hosts.path(4, file))?;
        let text =
            text.replace(&hosts.ip(3), &hosts.ip(4)).replace("/h3/", "/h4/").replace("\"h3\"", "\"h4\"");
        std::fs::write(hosts.path(4, file), text)?;
    }
    // Each start that has failed because of the old address has raised this counter.
    std::fs::write(hosts.path(4, "var/lib/blockd/process"), "100\n")?;
    hosts.systemctl(4, &format!("start {both}"))?;
    e2e::wait_until("the refusal of both daemons", 60, || {
        hosts.write(3)?;
        Ok(["metad", "blockd"]
            .iter()
            .all(|daemon| hosts.path(4, &format!("var/lib/{daemon}/clone")).exists()))
    })?;
    hosts.systemctl(4, &format!("restart {both}"))?;
    hosts.wait_for(1, &["HOST_CLONE_REFUSED"], "h1 h2 h3")?;

    // Neither an election nor an outage of the original lets the clone in.
    hosts.systemctl(1, "restart metad.service")?;
    hosts.systemctl(3, "kill blockd.service")?;
    e2e::wait_until("h3 to be down", 60, || Ok(hosts.ctl(2, "host show h3")?["up"] == false))?;
    hosts.systemctl(3, "start blockd.service")?;
    hosts.wait_for(2, &["HOST_CLONE_REFUSED"], "h1 h2 h3")?;
    assert_eq!(hosts.ctl(2, "host show h3")?.string("data_address")?, format!("{}:7420", hosts.ip(3)));
    hosts.check(3)?;

    hosts.install(4, "host reset")?.success()?;
    hosts.join(4, "")?;
    hosts.wait_for(4, &[], "h1 h2 h3")
}

#[test]
#[ignore = "waits for several timeouts"]
fn a_clone_is_refused_without_a_usable_address_or_while_only_the_originals_metad_runs() -> Result<()> {
    let hosts = Hosts::new(31)?;
    hosts.init(&format!("--address {}", hosts.ip(1)))?;
    (2..=3).try_for_each(|host| hosts.join(host, "").map(drop))?;
    (1..=3).try_for_each(|host| hosts.add_drive(host))?;
    hosts.wait_for(1, &[], "h1 h2 h3")?;
    hosts.systemctl(3, "stop blockd.service")?;

    for (clone, ip) in [(4, "203.0.113.77".to_owned()), (5, hosts.ip(5))] {
        hosts.command(clone, &format!("cp -a --sparse=always h3 h{clone}")).run()?;
        std::fs::remove_file(hosts.path(clone, "metad.pid"))?;
        for file in ["etc/blockd/metad.toml", "etc/blockd/blockd.toml", "var/lib/blockd/drives"] {
            let text = std::fs::read_to_string(hosts.path(clone, file))?;
            let text = text.replace(&hosts.ip(3), &ip).replace("/h3/", &format!("/h{clone}/"));
            std::fs::write(hosts.path(clone, file), text)?;
        }
        let mut start = hosts.command(clone, "systemctl start metad.service blockd.service");
        start.env("BLOCKD_TEST_BOOT_ID", "ab".repeat(16)).run()?;
        let is_marked = |daemon: &str| hosts.path(clone, &format!("var/lib/{daemon}/clone")).exists();
        e2e::wait_until("the refusal of both daemons", 60, || Ok(is_marked("metad") && is_marked("blockd")))?;
        hosts.install(clone, "host reset")?.success()?;
    }
    hosts.systemctl(3, "start blockd.service")?;
    hosts.wait_for(1, &[], "h1 h2 h3")
}

#[test]
#[ignore = "replaces three hosts"]
fn clients_follow_the_replacement_of_all_hosts_or_are_named_in_time() -> Result<()> {
    let hosts = Hosts::new(8)?;
    hosts.init(&format!("--address {}", hosts.ip(1)))?;
    (2..=3).try_for_each(|host| hosts.join(host, "").map(drop))?;
    (1..=3).try_for_each(|host| hosts.add_drive(host))?;
    hosts.wait_for(1, &[], "h1 h2 h3")?;
    hosts.ctl(1, "volume create v --size 8MiB")?;
    hosts.write(1)?;
    for (user, role) in [("ann", "admin"), ("idle", "viewer"), ("k8s", "provisioner")] {
        hosts.ctl(1, &format!("user create {user} --role {role} --output {user}"))?;
    }
    let list_as = |user: &str, options: &str| {
        hosts.command(9, &format!("blockctl --config {user}/blockctl.toml volume list {options}")).outcome()
    };
    (4..=6).try_for_each(|host| hosts.join(host, "").and_then(|_| hosts.add_drive(host)))?;

    for old in 1..=3 {
        list_as("ann", "")?.success()?;
        let status = hosts.ctl(4, "status")?;
        ensure!(status.to_string().contains("CLIENT_ADDRESSES_STALE") == (old == 3), "{status}");
        hosts.ctl(4, &format!("host drain h{old} --wait"))?;
        hosts.systemctl(old, "stop blockd.service")?;
        let removed = hosts.ctl(4, &format!("host remove h{old}"))?;
        ensure!(removed.string("message")?.contains("user idle"), "{removed}");
        hosts.systemctl(old, "stop metad.service")?;
    }
    hosts.wait_for(4, &["CLIENT_ADDRESSES_STALE"], "h4 h5 h6")?;
    hosts.ctl(4, "user create k8s --replace --output k8s")?;

    // The new hosts' own configuration names the old ones too.
    (4..=6).try_for_each(|host| hosts.systemctl(host, "stop blockd.service metad.service"))?;
    (4..=6).try_for_each(|host| hosts.systemctl(host, "start metad.service blockd.service"))?;
    hosts.wait_for(4, &[], "h4 h5 h6")?;
    hosts.check(4)?;
    list_as("ann", "")?.success()?;
    list_as("idle", "")?.error_code("E1900")?.mentions(&["--endpoint"])?;
    list_as("idle", &format!("--endpoint {}:7400", hosts.ip(5)))?.success()?;
    list_as("idle", "")?.success().map(drop)
}

#[test]
fn hosts_follow_a_name_to_its_new_address() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return prerequisites::skip("needs root for a private /etc/hosts");
    }
    let hosts = Hosts::new(5)?;
    let publish = |first: u32| {
        let lines =
            [(first, 1), (2, 2), (3, 3)].map(|(ip, host)| format!("{} h{host}.localhost\n", hosts.ip(ip)));
        std::fs::write(hosts.dir.path().join("hosts"), lines.concat() + "127.0.1.1 debian\n")
    };
    publish(1)?;
    hosts.install(1, "cluster init --address debian")?.error_code("E2301")?.mentions(&["/etc/hosts"])?;
    hosts.init("--address h1.localhost")?;
    (2..=3).try_for_each(|host| hosts.join(host, &format!("--address h{host}.localhost")).map(drop))?;
    (1..=3).try_for_each(|host| hosts.add_drive(host))?;
    hosts.ctl(1, "volume create v --size 8MiB")?;
    assert_eq!(hosts.ctl(2, "host show h1")?.string("data_address")?, "h1.localhost:7420");

    hosts.systemctl(1, "stop blockd.service metad.service")?;
    publish(9)?;
    eventually(60, || hosts.write(2))?;
    hosts.systemctl(1, "start metad.service blockd.service")?;
    hosts.wait_for(2, &[], "h1 h2 h3")?;
    std::net::TcpStream::connect((hosts.ip(9), 7420))?;
    hosts.check(1)
}

/// Returns the hosts of the voters, or those of the standbys.
fn metads(status: &Value, are_voters: bool) -> Result<Vec<&str>> {
    status
        .list("metads")?
        .iter()
        .filter(|metad| metad["voter"] == are_voters)
        .map(|metad| metad.string("name"))
        .collect()
}
