//! The playbooks of `deploy/ansible`.

mod upgrade;

use crate::{boot, read, serial, wait_for_cluster, with_logs, write};
use anyhow::{Result, ensure};
use e2e::binaries::workspace_root;
use e2e::{Json, Outcome, Run, eventually};
use hosts::{Ansible, Host, Lab, ansible_program};
use serde_json::{Map, Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

fn inventory(hosts: &[Host]) -> Result<Value> {
    let entry = |host: &Host| {
        (host.name(), json!({"ansible_host": host.address(), "blockd_node_drives": host.drives()}))
    };
    let hosts: Map<String, Value> = hosts.iter().map(entry).collect();
    Ok(json!({"blockd": {"hosts": hosts, "vars": {"blockd_package_file": hosts::package()?}}}))
}

fn names(hosts: &[Host]) -> Vec<String> {
    hosts.iter().map(Host::name).collect()
}

#[test]
#[ignore = "downloads Ansible"]
fn ansible_lint_reports_nothing() -> Result<()> {
    // ansible-lint writes into the directory that it checks.
    let scratch = tempfile::tempdir()?;
    Command::new("cp").arg("-r").arg(workspace_root().join("deploy/ansible/.")).arg(scratch.path()).run()?;
    let lint = ansible_program("ansible-lint")?;
    let path = format!("{}:{}", lint.with_file_name("").display(), std::env::var("PATH")?);
    let mut lint = Command::new(lint);
    lint.env("PATH", path).env("ANSIBLE_HOME", scratch.path().join(".ansible")).env("LC_ALL", "C.UTF-8");
    lint.current_dir(&scratch).stdin(std::process::Stdio::null()).arg("--strict").run().map(drop)
}

#[test]
#[ignore = "downloads Ansible"]
fn keys_are_installed_secretly_and_never_taken_away() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let path = |name: &str| scratch.path().join(name);
    fs::create_dir_all(path("ansible_collections/blockd"))?;
    std::os::unix::fs::symlink(
        workspace_root().join("deploy/ansible"),
        path("ansible_collections/blockd/cluster"),
    )?;
    let variables = json!({
        "blockd_node_key_file": path("new.toml"), "blockd_node_vault_token": "hvs.c0ffee",
        "blockd_node_config_dir": path("etc"),
    });
    fs::write(path("variables.json"), variables.to_string())?;
    let install = |text: &str, options: &str| -> Result<Outcome> {
        fs::write(path("new.toml"), text)?;
        let mut ansible = Command::new(ansible_program("ansible")?);
        ansible.env("ANSIBLE_HOME", scratch.path()).env("ANSIBLE_COLLECTIONS_PATH", scratch.path());
        ansible.current_dir(&scratch).env("LC_ALL", "C.UTF-8").stdin(std::process::Stdio::null());
        ansible.words("localhost -vvv --diff -e @variables.json -m import_role").words(options);
        let outcome = ansible.args(["-a", "name=blockd.cluster.blockd_node tasks_from=keys"]).outcome()?;
        ensure!(!(outcome.text() + &outcome.stderr).contains("c0ffee"), "a secret was printed: {outcome}");
        Ok(outcome)
    };
    let changes = |text: &str, options: &str| {
        anyhow::Ok(install(text, options)?.success()?.text().contains("| CHANGED"))
    };

    let local = format!("[[key]]\nsecret = '{}'\n", "c0ffee00".repeat(8));
    let vault = "[[key]]\nvault = 'https://vault:8200'\nname = 'blockd'\ntoken_file = 'vault-token'\n";
    let both = format!("{local}{vault}");
    ensure!(changes(&local, "--check")? && !path("etc").exists());
    ensure!(changes(&local, "")? && changes(&both, "")? && !changes(&both, "")?);
    for (text, reason) in [
        (vault, "lacks key number 1"),
        (&both.replace("vault:8200", "other:8200"), "lacks key number 2"),
        (&format!("{both}c0ffee"), "is not a valid key file"),
    ] {
        let outcome = install(text, "")?;
        ensure!(!outcome.status.success() && outcome.text().contains(reason), "{outcome}");
    }
    for (name, text) in [("etc/keys.toml", &*both), ("etc/vault-token", "hvs.c0ffee")] {
        assert_eq!(fs::read_to_string(path(name))?, text);
        assert_eq!(fs::metadata(path(name))?.permissions().mode() & 0o777, 0o600);
    }
    Ok(())
}

#[test]
#[ignore = "boots hosts"]
fn seven_hosts_are_deployed_and_a_node_is_removed_and_added() -> Result<()> {
    let lab = Lab::new()?;
    let ansible = Ansible::new(&lab)?;
    with_logs(boot(&lab, 7)?, |hosts| {
        let mut inventory = inventory(hosts)?;
        ensure!(ansible.play("deploy", &inventory, "--check")?.changed_hosts()? == names(hosts));
        hosts.iter().try_for_each(|host| host.sh("[ ! -e /usr/bin/blockd ]").map(drop))?;

        let first = ansible.play("deploy", &inventory, "-vvv")?;
        ensure!(first.changed_hosts()? == names(hosts));
        ensure!(!first.0.to_string().contains("blockd1-"), "the output contains a token");
        for host in hosts.iter() {
            ensure!(
                !host.sh("journalctl --output cat")?.contains("blockd1-"),
                "the journal contains a token"
            );
        }
        wait_for_cluster(&hosts[6], 7, 7, 5)?;
        for options in ["", "--check"] {
            let again = ansible.play("deploy", &inventory, options)?;
            ensure!(again.changed_hosts()?.is_empty(), "{}", again.0);
        }

        // Eight chunks put replicas on every node.
        hosts[0].sh("blockctl volume create data --size 2GiB")?;
        write(&hosts[0], "data", 1)?;
        read(&hosts[6], "data", 1)?;
        hosts[1].kill()?;
        eventually(60, || write(&hosts[6], "data", 2))?;
        hosts[1].boot()?;
        wait_for_cluster(&hosts[1], 7, 7, 5)?;

        // The first host created the cluster, and is a voter.
        ensure!(hosts[0].blockctl("host show node01")?.uint("replicas")? > 0);
        ansible.play("remove_node", &inventory, "-e blockd_host=node01 --check")?.changed_hosts()?;
        wait_for_cluster(&hosts[0], 7, 7, 5)?;
        ansible.play("remove_node", &inventory, "-e blockd_host=node01")?.changed_hosts()?;
        wait_for_cluster(&hosts[1], 6, 6, 5)?;
        read(&hosts[1], "data", 2)?;
        ensure!(
            ansible.play("remove_node", &inventory, "-e blockd_host=node01")?.changed_hosts()?.is_empty()
        );

        // Its drive now has a signature.
        let checksum = || hosts[0].sh(&format!("cksum {}", hosts[0].drives()[0]));
        let before = checksum()?;
        inventory["blockd"]["vars"]["blockd_node_overwrite_serials"] = json!([serial(&hosts[1])]);
        let refused = ansible.play("add_node", &inventory, "-e blockd_host=node01")?;
        refused.failed_with("add SERIAL-node01 to blockd_node_overwrite_serials")?;
        ensure!(checksum()? == before, "the refused drive was changed");
        inventory["blockd"]["vars"]["blockd_node_overwrite_serials"] = json!([serial(&hosts[0])]);
        ensure!(
            ansible.play("add_node", &inventory, "-e blockd_host=node01")?.changed_hosts()? == ["node01"]
        );
        wait_for_cluster(&hosts[0], 7, 7, 5)?;
        read(&hosts[0], "data", 2)
    })
}

#[test]
#[ignore = "boots hosts"]
fn a_witness_is_deployed_and_no_second_cluster_is_created() -> Result<()> {
    let lab = Lab::new()?;
    let ansible = Ansible::new(&lab)?;
    with_logs(boot(&lab, 3)?, |hosts| {
        let mut inventory = inventory(hosts)?;
        inventory["blockd"]["hosts"]["node03"]["blockd_node_witness"] = true.into();
        inventory["blockd"]["hosts"]["node03"]["blockd_node_drives"] = json!([]);
        ansible.play("deploy", &inventory, "--limit node01")?.failed_with("Found no member of a cluster")?;
        ansible.play("deploy", &inventory, "")?.changed_hosts()?;
        wait_for_cluster(&hosts[2], 2, 2, 3)?;
        ensure!(ansible.play("deploy", &inventory, "")?.changed_hosts()?.is_empty());
        ansible.play("remove_node", &inventory, "-e blockd_host=node03")?.changed_hosts()?;
        ensure!(
            hosts[0].blockctl("host list --metadata")?.strings("metads", "name")? == ["node01", "node02"]
        );
        Ok(())
    })
}
