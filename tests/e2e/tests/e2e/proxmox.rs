//! Runs the Perl tests of the Proxmox VE storage plugin, which are in `deploy/proxmox/t`.

mod capacity;

use anyhow::Result;
use e2e::{Host, Run, prerequisites};

#[test]
fn storage_plugin_passes_its_tests() -> Result<()> {
    if !prerequisites::available(&["prove", "qemu-img", "qemu-io", "qemu-storage-daemon"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).set("trash=1h").start()?;
    if !rustix::process::geteuid().is_root() {
        prerequisites::skip("the plugin's kernel devices need root")?;
    }
    cluster.ctl("key generate")?;
    cluster.with_proxmox_plugin("prove").words("--verbose --merge t").run()?;
    cluster.destroy()
}
