//! Moves a cluster from local LVM-thin or ZFS to blockd without a spare drive, and back.
//!
//! A run observes the cluster, decides one step with the pure function in `decide`, carries it out, and repeats. The
//! printed plan comes from the same function. `docs/decisions/0076-adoption-in-place.md` gives the reasons and risks.

mod decide;
mod execute;
mod observe;
mod plan;
mod site;
mod storages;
#[cfg(test)]
mod tests;

pub use decide::{Choices, Goal};
pub use plan::{Plan, PlannedStep};

use crate::Result;
use crate::nodes::{self, Node};
use decide::{Next, Step};
use errors::{ErrorCode, Failure};
use serde_json::Value;
use site::Site;
use std::thread::sleep;
use std::time::{Duration, Instant};
use storages::{Storages, field, unsuitable};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a shortage must last without any space being freed. blockd discards freed space after ten seconds.
const SETTLE_TIME: Duration = Duration::from_secs(45);
/// How often a step or an observation is tried. An election can fail one, and metad's figures lag by a heartbeat.
const ATTEMPTS: usize = 4;

/// A request to move the disks between a local storage and a blockd storage.
#[derive(Debug)]
pub struct Adoption {
    /// The name of the local storage. It may be omitted if there is only one.
    pub local: Option<String>,
    /// The name of the blockd storage. It may be omitted if there is only one.
    pub storage: Option<String>,
    /// The goal and its limits.
    pub choices: Choices,
}

fn local_node(nodes: &[Node]) -> &Node {
    nodes.iter().find(|node| node.is_local).expect("one host is local")
}

fn halted(message: String) -> Failure {
    Failure::new(ErrorCode::ADOPTION_SWITCH_INTERRUPTED, message)
        .cause("the copy may have newer data than the disk in the guest's configuration")
        .fix("do not unlock the guest yet; blockctl explain E3022 gives the steps")
}

impl Plan {
    /// Checks that the disks fit.
    ///
    /// # Errors
    ///
    /// Fails if the plan has a [`Plan::shortage`].
    pub fn check(&self) -> Result<()> {
        let Some(shortage) = &self.shortage else { return Ok(()) };
        let fix = "see --headroom and --guest in the help, run fstrim in the guests, or add a drive; \
                   with fewer hosts than copies, run pvesm set STORAGE --blockd-copies N";
        Err(Failure::new(ErrorCode::ADOPTION_NO_SPACE, "the guests' disks will not fit")
            .cause(shortage)
            .fix(fix))
    }
}

impl Adoption {
    fn observe(&self, nodes: &[Node]) -> Result<(Storages, Site)> {
        let all: Vec<Value> = local_node(nodes).get("/storage")?;
        let storages = Storages::choose(&all, self.local.as_deref(), self.storage.as_deref())?;
        if storages.is_zfs() && self.choices.goal == Goal::RemovePools {
            return Err(unsuitable(format!("{} is not a thin pool", storages.local), "omit --remove-pools"));
        }
        let mut site = observe::site(nodes, local_node(nodes), &storages);
        for _ in 1..ATTEMPTS {
            if site.is_err() {
                sleep(POLL_INTERVAL);
                site = observe::site(nodes, local_node(nodes), &storages);
            }
        }
        Ok((storages, site?))
    }

    /// Predicts the run, and changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if a node is unreachable, a storage is unsuitable, or an earlier move needs the administrator.
    pub fn plan(&self) -> Result<Plan> {
        let nodes = nodes::list()?;
        let (_, site) = self.observe(&nodes)?;
        if let Next::Halt(message) = decide::next(&site, &self.choices) {
            return Err(halted(message));
        }
        let guest = |id: u32| site.hosts.values().find_map(|host| host.guests.get(&id));
        if let Some(id) = self.choices.guests.iter().find(|id| guest(**id).is_none()) {
            return Err(Failure::usage(format!("guest {id} does not exist"), "check the IDs after --guest"));
        }
        let mut plan = plan::predict(&site, &self.choices);
        let unprotected: Vec<Value> = local_node(&nodes).get("/cluster/backup-info/not-backed-up")?;
        for id in unprotected.iter().filter_map(|row| field(row, "vmid").parse::<u32>().ok()) {
            if guest(id).is_some_and(|guest| !guest.disks.is_empty()) {
                plan.warnings.push(format!("guest {id} is in no backup job"));
            }
        }
        Ok(plan)
    }

    /// Carries out all possible steps, and reports each to `progress`. Returns the disks and pools that stay, with the
    /// reasons. It waits for as long as blockd is degraded, and may be killed at any time.
    ///
    /// # Errors
    ///
    /// Fails as [`Adoption::plan`] does, or if a step fails.
    pub fn run(&self, progress: impl Fn(&str)) -> Result<Vec<String>> {
        let nodes = nodes::list()?;
        let mut started: Vec<(String, Step)> = Vec::new();
        let mut last_line = String::new();
        let mut say = |line: String| {
            if line != last_line {
                progress(&line);
            }
            last_line = line;
        };
        let mut lowest_usage = u64::MAX;
        let mut freed_at = Instant::now();
        loop {
            let (storages, site) = self.observe(&nodes)?;
            match decide::next(&site, &self.choices) {
                Next::Do(name, step) => {
                    let node =
                        nodes.iter().find(|node| node.name == name).expect("steps run on Proxmox's hosts");
                    let is_last_attempt = check_repetition(node, &step, &started)?;
                    say(format!("{name}: {step}"));
                    lowest_usage = u64::MAX;
                    match execute::run(&nodes, node, &storages, &site, &step) {
                        Ok(false) => continue,
                        Ok(true) => {}
                        Err(error) if is_last_attempt => return Err(error),
                        Err(error) => say(format!("Trying again, because this failed: {}", error.cause)),
                    }
                    started.push((name, step));
                }
                Next::Wait(reason) => say(format!("Waiting: {reason}")),
                Next::Halt(message) => return Err(halted(message)),
                Next::End(remainders) => {
                    let pools = site.hosts.values().filter_map(|host| host.pool.as_ref());
                    let usage = site.stored() + pools.map(|pool| pool.used).sum::<u64>();
                    if usage < lowest_usage {
                        lowest_usage = usage;
                        freed_at = Instant::now();
                    }
                    if freed_at.elapsed() > SETTLE_TIME || remainders.iter().all(|it| !it.lacks_space) {
                        return Ok(remainders.into_iter().map(|remainder| remainder.text).collect());
                    }
                    say("Waiting for space to be freed".into());
                }
            }
            sleep(POLL_INTERVAL);
        }
    }
}

/// Fails if `step` must not be tried again, and otherwise returns whether this is its last attempt.
fn check_repetition(node: &Node, step: &Step, started: &[(String, Step)]) -> Result<bool> {
    let is_same = |earlier: &(String, Step)| earlier.0 == node.name && earlier.1 == *step;
    let failure = || {
        Failure::new(ErrorCode::PROXMOX_COMMAND_FAILED, format!("could not {step} on {}", node.name))
            .fix("correct the cause, and run the command again")
    };
    match step {
        // The administrator may have stopped the task on purpose.
        Step::Move { .. } if started.iter().any(is_same) => {
            Err(failure().cause(node.run(&["tail", "-n", "5", execute::MOVE_LOG])?.trim()))
        }
        Step::Move { .. } | Step::CancelMove => Ok(true),
        _ => match started.iter().rev().take_while(|earlier| is_same(earlier)).count() {
            ATTEMPTS.. => Err(failure().cause("the step has no effect")),
            count => Ok(count + 1 == ATTEMPTS),
        },
    }
}
