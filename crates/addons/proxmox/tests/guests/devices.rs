//! The Proxmox VE plugin on a real kernel. The steps are in `crates/addons/proxmox/plugin/t/kernel/devices.t`.

use anyhow::{Result, ensure};
use e2e::{Run, wait_until};
use guests::{Init, Machine};
use std::process::Command;

/// The limit for all steps together, in seconds. It exceeds that for one command in a guest.
const TIMEOUT_SECS: u64 = 1200;
const PROVE: &str = "BLOCKD_TEST_BLOCKCTL=blockctl BLOCKD_TEST_CLUSTER=/root \
    prove --verbose -Ilib -It/lib t/kernel/devices.t";

#[test]
#[ignore = "boots a guest"]
fn containers_and_tpms_work_on_kernel_devices() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let archive = scratch.path().join("plugin.tar");
    let source = e2e::binaries::workspace_root().join("crates/addons/proxmox/plugin");
    Command::new("tar").current_dir(source).arg("-cf").arg(&archive).words("lib t").run()?;

    let machine = Machine::new(Init::Systemd)?.scratch_disk("drive", 3 << 30)?;
    let mut vm = machine.boot(&[])?;
    let package = vm.upload(&hosts::package()?)?;
    let plugin = vm.upload(&archive)?;
    let drive = vm.disk("drive")?;
    vm.sh(&format!("dpkg -i {package}; tar -xf {plugin}"))?;
    vm.sh(&format!("blockctl cluster init --address 127.0.0.1; blockctl drive add {drive} --yes"))?;

    vm.sh(&format!("(set +e; {PROVE} > prove.log 2>&1; echo $? > status) &"))?;
    let ended =
        wait_until("the plugin's tests", TIMEOUT_SECS, || Ok(vm.run("sleep 4; [ -s status ]")?.status == 0));
    let logs = vm.sh("cat prove.log; journalctl --no-pager --lines=80")?;
    ensure!(ended.is_ok() && vm.sh("cat status")? == "0", "{logs}");
    vm.quit()
}
