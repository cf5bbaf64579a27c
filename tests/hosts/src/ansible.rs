//! Runs the playbooks of `deploy/ansible` against the hosts of a lab, over SSH.

use crate::{Lab, ansible_program};
use anyhow::{Context, Result, ensure};
use e2e::binaries::workspace_root;
use e2e::{Outcome, Run};
use serde_json::Value;
use std::process::Command;
use std::time::Instant;

/// An Ansible controller with the collection installed.
pub struct Ansible<'lab> {
    lab: &'lab Lab,
}

impl<'lab> Ansible<'lab> {
    /// Installs the collection as its README says.
    pub fn new(lab: &'lab Lab) -> Result<Ansible<'lab>> {
        let ansible = Ansible { lab };
        let collection = workspace_root().join("deploy/ansible");
        ansible.command("ansible-galaxy")?.words("collection install").arg(collection).run()?;
        Ok(ansible)
    }

    fn command(&self, program: &str) -> Result<Command> {
        let mut command = self.lab.command(ansible_program(program)?);
        command.env("ANSIBLE_HOME", self.lab.path("ansible")).env("LC_ALL", "C.UTF-8");
        command.env("ANSIBLE_PRIVATE_KEY_FILE", self.lab.path("key")).env("ANSIBLE_REMOTE_USER", "root");
        command.env("ANSIBLE_SSH_COMMON_ARGS", "-o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no");
        // All labs have the same addresses, so a shared connection could lead to the host of another lab.
        command.env("ANSIBLE_SSH_CONTROL_PATH_DIR", self.lab.path("ssh"));
        command.env("ANSIBLE_PIPELINING", "true").env("ANSIBLE_TIMEOUT", "60");
        command.env("ANSIBLE_PYTHON_INTERPRETER", "/usr/bin/python3");
        Ok(command)
    }

    /// Runs a playbook of the collection, such as `deploy`, successfully or not. `inventory` has the structure of
    /// a YAML inventory.
    pub fn play(&self, playbook: &str, inventory: &Value, options: &str) -> Result<Play> {
        let path = self.lab.path("inventory.json");
        let start = Instant::now();
        std::fs::write(&path, inventory.to_string())?;
        let mut command = self.command("ansible-playbook")?;
        let outcome =
            command.arg("-i").arg(path).words(&format!("blockd.cluster.{playbook} {options}")).outcome()?;
        eprintln!("{playbook} {options}: {} after {} s", outcome.status, start.elapsed().as_secs());
        Ok(Play(outcome))
    }
}

/// The result of a playbook.
pub struct Play(pub Outcome);

impl Play {
    /// Returns the hosts that the playbook changed, or would change. Fails unless the playbook succeeded.
    pub fn changed_hosts(&self) -> Result<Vec<String>> {
        ensure!(self.0.status.success(), "{}", self.0);
        let text = self.0.text();
        let (_, recap) = text.split_once("PLAY RECAP").with_context(|| format!("no recap: {}", self.0))?;
        let hosts: Vec<&str> = recap.lines().filter(|line| line.contains(" changed=")).collect();
        ensure!(!hosts.is_empty(), "the playbook ran on no host: {}", self.0);
        let changed = hosts.iter().filter(|line| !line.contains(" changed=0 "));
        Ok(changed.filter_map(|line| line.split(' ').next()).map(String::from).collect())
    }

    /// Fails unless the playbook failed with a message that contains `phrase`.
    pub fn failed_with(&self, phrase: &str) -> Result<()> {
        let failed = !self.0.status.success() && self.0.text().contains(phrase);
        ensure!(failed, "expected a failure with {phrase:?}: {}", self.0);
        Ok(())
    }
}
