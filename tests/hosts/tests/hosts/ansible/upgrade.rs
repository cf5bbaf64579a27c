//! The playbook `upgrade`, from the previous release to the current package.

use super::{inventory, names};
use crate::guest::Guest;
use crate::{boot, wait_for_cluster, with_logs};
use anyhow::{Result, ensure};
use e2e::{Json, eventually};
use hosts::{Ansible, Host, Lab};
use serde_json::json;

fn installed_packages(hosts: &[Host]) -> Result<Vec<String>> {
    hosts.iter().map(|host| host.sh("dpkg-query -W blockd")).collect()
}

#[test]
#[ignore = "boots hosts"]
fn a_cluster_is_upgraded_while_guests_write() -> Result<()> {
    let lab = Lab::new()?;
    let ansible = Ansible::new(&lab)?;
    with_logs(boot(&lab, 3)?, |hosts| {
        let inventory = inventory(hosts)?;
        let mut previous = inventory.clone();
        previous["blockd"]["vars"]["blockd_package_file"] = json!(hosts::previous_package()?);
        ansible.play("deploy", &previous, "")?.changed_hosts()?;
        wait_for_cluster(&hosts[0], 3, 3, 3)?;
        let old = installed_packages(hosts)?;

        ensure!(ansible.play("upgrade", &inventory, "--check")?.changed_hosts()? == names(hosts));
        hosts[2].sh("systemctl stop blockd.socket blockd")?;
        eventually(30, || hosts[0].sh("blockctl status | grep HOST_DOWN"))?;
        ansible.play("upgrade", &inventory, "-e blockd_upgrade_timeout=2")?.failed_with("HOST_DOWN")?;
        ensure!(installed_packages(hosts)? == old, "an unhealthy cluster was upgraded");
        hosts[2].sh("systemctl start blockd")?;
        wait_for_cluster(&hosts[0], 3, 3, 3)?;

        // Check mode installs nothing, so this refusal is the playbook's own.
        hosts[0].sh("mv /var/lib/metad/format /root/")?;
        ansible.play("upgrade", &inventory, "--check")?.failed_with("Move to a new cluster")?;
        hosts[0].sh("mv /root/format /var/lib/metad/")?;

        let guests = hosts.iter().map(Guest::start).collect::<Result<Vec<_>>>()?;
        ensure!(ansible.play("upgrade", &inventory, "")?.changed_hosts()? == names(hosts));
        hosts.iter().try_for_each(Host::check_upgraded)?;
        eventually(120, || {
            let versions = hosts[0].blockctl("host list --versions")?;
            let is_upgraded = |daemon: &serde_json::Value| {
                daemon["version"] == env!("CARGO_PKG_VERSION") && daemon["level_max"] == versions["level"]
            };
            let daemons = versions.list("daemons")?;
            ensure!(daemons.len() == 6 && daemons.iter().all(is_upgraded), "{versions}");
            Ok(())
        })?;
        for guest in guests {
            let progress = guest.finish()?;
            eprintln!(
                "{} writes without an error; longest pause: {:?}",
                progress.writes, progress.longest_gap
            );
        }
        ensure!(ansible.play("upgrade", &inventory, "")?.changed_hosts()?.is_empty());
        Ok(())
    })
}
