//! `drive list --available` and `host preflight`, on loop devices and in network namespaces.

use anyhow::{Context, Result, ensure};
use e2e::{Host, Json, Run, prerequisites};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

fn is_possible(programs: &[&str]) -> Result<bool> {
    if !rustix::process::geteuid().is_root() {
        return prerequisites::skip("needs root").map(|()| false);
    }
    prerequisites::available(programs)
}

/// A loop device that is detached on drop.
struct Loop(String);

impl Loop {
    fn attach(file: &Path) -> Result<Loop> {
        std::fs::File::create(file)?.set_len(256 << 20)?;
        Ok(Loop(Command::new("losetup").words("--find --show").arg(file).run()?.trim().into()))
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).run();
    }
}

#[test]
fn an_empty_device_is_offered_and_measured_and_a_file_system_is_only_read() -> Result<()> {
    if !is_possible(&["losetup", "mke2fs"])? {
        return Ok(());
    }
    let host = Host::shared()?;
    let dir = tempfile::tempdir()?;
    let empty = Loop::attach(&dir.path().join("empty"))?;
    let used = Loop::attach(&dir.path().join("used"))?;
    Command::new("mke2fs").args(["-q", &used.0]).run()?;
    let content = || Command::new("cksum").args([&empty.0, &used.0]).run();
    let before = content()?;
    let blockctl = |args: &str| host.command("blockctl").words("--format json").words(args).outcome();

    let listed = blockctl("drive list --available")?.success()?.json()?;
    let find =
        |device: &Loop| listed.list("devices")?.iter().find(|d| d["path"] == device.0).context("not listed");
    assert_eq!((&find(&empty)?["available"], find(&empty)?.string("serial")?), (&true.into(), "empty"));
    assert_eq!((&find(&used)?["available"], find(&used)?.uint("size_bytes")?), (&false.into(), 256 << 20));
    ensure!(find(&used)?.string("signature")?.contains("ext4"), "{listed}");
    ensure!(
        find(&used)?["is_only_occupied"] == true && find(&used)?["has_blockd_drive"] == false,
        "{listed}"
    );

    let preflight = format!("host preflight {} {} --peer 127.0.0.1 --strict", empty.0, used.0);
    let report = blockctl(&preflight)?.exit_code(1)?.json()?;
    assert_eq!(report.strings("drives", "test")?, ["write", "read"]);
    ensure!(report.string("skipped/0")?.contains("ext4"), "{report}");
    ensure!(report.string("warnings/0")?.contains("less than 100 GB"), "{report}");
    assert_eq!(content()?, before);
    Ok(())
}

/// Runs a preflight over a link whose near end has an MTU of 9000.
fn preflight_towards_mtu(host: &Host, far_mtu: u32) -> Result<Value> {
    let script = format!(
        r#"mount -t tmpfs none /run && ip netns add far
        ip link add name v0 mtu 9000 type veth peer name v1 mtu {far_mtu} netns far
        ip address add 10.0.0.1/24 dev v0 && ip address add fd00::1/64 dev v0 nodad && ip link set v0 up
        ip -n far address add 10.0.0.2/24 dev v1 && ip -n far address add fd00::2/64 dev v1 nodad && ip -n far link set v1 up
        truncate -s 3M /run/small
        exec "$0" host preflight /run/small --peer 10.0.0.2 --peer fd00::2 --format json"#
    );
    let mut unshare = Command::new("unshare");
    unshare.words("--net --mount sh -ec").arg(script).arg(host.bin_dir().join("blockctl"));
    unshare.outcome()?.success()?.json()
}

#[test]
fn a_path_that_drops_jumbo_frames_is_found() -> Result<()> {
    if !is_possible(&["ip", "unshare"])? {
        return Ok(());
    }
    let host = Host::shared()?;
    for (far_mtu, works) in [(9000, true), (1500, false)] {
        let report = preflight_towards_mtu(&host, far_mtu)?;
        let as_expected = |peer: &&Value| peer["mtu"] == 9000 && peer["mtu_works"] == works;
        ensure!(report.list("peers")?.iter().filter(as_expected).count() == 2, "{report}");
    }
    Ok(())
}
