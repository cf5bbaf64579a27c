//! Runs the Perl tests of the Proxmox VE storage plugin, which are in `crates/addons/proxmox/plugin/t`.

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

/// These tests stop daemons, so each has a cluster of its own.
mod outages {
    use super::{Host, Result, Run, prerequisites};

    fn prove(name: &str) -> Result<()> {
        if !prerequisites::available(&["prove", "qemu-io", "qemu-storage-daemon"])? {
            return Ok(());
        }
        let cluster = Host::shared()?.cluster(3).start()?;
        let file = format!("t/outages/{name}.t");
        cluster.with_proxmox_plugin("prove").words("--verbose --merge").arg(file).run()?;
        cluster.destroy()
    }

    #[test]
    #[ignore = "waits for timeouts"]
    fn a_starting_guest_waits_for_its_storage() -> Result<()> {
        prove("boot")
    }

    #[test]
    #[ignore = "waits for timeouts"]
    fn a_host_shuts_down_in_maintenance_after_the_guests_that_need_it() -> Result<()> {
        prove("shutdown")
    }

    #[test]
    #[ignore = "waits for timeouts"]
    fn health_changes_are_notified_once_per_cluster() -> Result<()> {
        prove("notifications")
    }

    #[test]
    #[ignore = "runs six migrations"]
    fn a_tpm_works_after_failed_and_successful_migrations() -> Result<()> {
        if !rustix::process::geteuid().is_root() {
            return prerequisites::skip("the plugin's kernel devices need root");
        }
        prerequisites::require(&["qemu-img", "swtpm"])?;
        prove("tpm")
    }
}
