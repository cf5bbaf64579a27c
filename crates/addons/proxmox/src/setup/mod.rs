//! `blockctl proxmox setup`, which installs blockd on all nodes, forms its cluster and adds the storage.
//!
//! Each run surveys the nodes (`site`, `disks`), derives the missing steps (`plan`) and runs them (`step`). It stores no
//! progress, so the first run, a run after a failure and a run for a new node are the same operation.
//!
//! `blockctl proxmox add-share` works in the same way, with its own survey and plan (`share`, `mount`).

mod decide;
mod disks;
mod mount;
mod share;
mod site;
mod step;
#[cfg(test)]
mod tests;

use crate::Result;
use crate::nodes::{self, Node};
use errors::Failure;
use site::{Site, refusal};
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use step::Step;

pub use decide::{Options, Plan};
pub use share::ShareSetup;

/// The state of all nodes, and the exclusive right to set them up.
pub struct Setup {
    site: Site,
    lock: Lock,
}

impl Setup {
    /// Examines all nodes without changing them.
    ///
    /// # Errors
    ///
    /// Fails if a node or an existing blockd cluster does not respond, or if another setup is running.
    pub fn survey(options: &Options) -> Result<Setup> {
        let nodes = nodes::list()?;
        if let Some(node) = nodes.iter().find(|node| !node.online) {
            let cause =
                format!("host {} is offline, and may have a blockd cluster or share a disk", node.name);
            return Err(refusal(cause, "start the host, or remove it from Proxmox VE"));
        }
        let lock = Lock::take(&nodes[0])?;
        Ok(Setup { site: Site::survey(&nodes, &options.packages)?, lock })
    }

    /// Returns the steps that are missing.
    ///
    /// # Errors
    ///
    /// Fails if the options do not fit the nodes, or if the steps could create a second cluster.
    pub fn plan(&self, options: &Options) -> Result<Plan> {
        Plan::new(&self.site, options)
    }

    /// Runs the steps, and passes a line about each to `report`.
    ///
    /// # Errors
    ///
    /// Stops at the first failure. A new plan continues from there.
    pub fn run(mut self, plan: &Plan, report: impl Fn(&str)) -> Result<()> {
        self.lock.run(plan, report)
    }
}

/// A file lock on the first node, without which two administrators could each create a cluster. Its holder exits when
/// its standard input closes, so a killed command leaves no lock behind.
struct Lock(Child);

impl Lock {
    fn take(node: &Node) -> Result<Lock> {
        // This reports a failure of SSH with its own cause.
        node.run(&["true"])?;
        let mut command =
            node.command(&["flock", "--wait=5", "/run/blockd-proxmox-setup.lock", "-c", "echo locked; cat"]);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut lock = Lock(child.map_err(|error| Failure::io("flock", &error))?);
        let output = BufReader::new(lock.0.stdout.as_mut().expect("standard output is a pipe"));
        let is_locked = output.lines().map_while(std::io::Result::ok).any(|line| line == "locked");
        if is_locked {
            Ok(lock)
        } else {
            Err(refusal(
                "another `blockctl proxmox setup` or `add-share` is running",
                "wait until it has ended",
            ))
        }
    }

    /// Runs the steps for as long as the lock is held.
    fn run(&mut self, plan: &Plan, report: impl Fn(&str)) -> Result<()> {
        for (number, (node, step)) in (1..).zip(&plan.steps) {
            if !self.is_held() {
                return Err(refusal("the connection that holds the lock was lost", "run the command again"));
            }
            report(&format!("[{number}/{}] {}: {step}", plan.steps.len(), node.name));
            match step.run(node) {
                // A custom filter may need an edit by hand. No later step depends on it, and doctor keeps reporting it.
                Err(error) if *step == Step::FilterLvm => report(&format!("Warning: {}", error.cause)),
                result => result?,
            }
        }
        Ok(())
    }

    fn is_held(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // This closes the standard input first.
        let _ = self.0.wait();
    }
}
