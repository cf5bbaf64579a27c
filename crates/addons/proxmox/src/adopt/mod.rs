//! Moves a cluster from local LVM-thin or ZFS to blockd without a spare drive, and back.
//!
//! A run observes the cluster, decides one step with the pure function in `decide`, carries it out, and repeats. The
//! printed plan comes from the same function. See `docs/design/proxmox.md#adoption-in-place`.

mod decide;
mod execute;
mod observe;
mod prediction;
mod site;
mod space;
mod storages;
#[cfg(test)]
mod tests;
mod zfs;

pub use decide::{Choices, Goal};
pub use prediction::{Plan, PlannedStep};

use crate::Result;
use crate::nodes::{self, Node};
use decide::{Next, Step};
use errors::{ErrorCode, Failure};
use serde_json::Value;
use site::{Disk, Site};
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};
use storages::{Storages, field, unsuitable};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a shortage must last without any space being freed. blockd discards freed space after ten seconds.
const SETTLE_TIME: Duration = Duration::from_secs(45);
/// How often a step or an observation is tried. An election can fail one, and metad's figures lag by a heartbeat.
const ATTEMPTS: usize = 4;

/// A request to move the disks between the local storages and a blockd storage.
#[derive(Debug)]
pub struct Adoption {
    /// The name of the blockd storage. It may be omitted if there is only one.
    pub storage: Option<String>,
    /// The goal and its limits.
    pub choices: Choices,
    /// Whether to turn compression on in the blockd storage first. It then applies to all new disks there.
    pub compresses: bool,
}

fn halted(message: String) -> Failure {
    Failure::new(ErrorCode::ADOPTION_SWITCH_INTERRUPTED, message)
        .cause("the copy may have newer data than the disk in the guest's configuration")
        .fix("do not unlock or start the guest yet; blockctl explain E3022 gives the steps")
}

fn mismatched(message: String) -> Failure {
    Failure::new(ErrorCode::ADOPTION_COPY_DIFFERS, message)
        .cause(format!("{} on that host names the first difference", execute::MOVE_LOG))
        .fix("both volumes are kept; blockctl explain E3023 gives the steps")
}

/// Tells a lasting shortage from one that ends when deleted data has been freed, or the drives have been balanced.
struct Settling {
    most_free: u64,
    least_stored: u64,
    least_fill: u64,
    improved_at: Instant,
}

impl Settling {
    fn new() -> Settling {
        Settling { most_free: 0, least_stored: u64::MAX, least_fill: u64::MAX, improved_at: Instant::now() }
    }

    fn is_over(&mut self, site: &Site) -> bool {
        let free: u64 =
            site.hosts.values().flat_map(|host| host.pools.values()).map(|pool| pool.free()).sum();
        let fill =
            site.drives().map(|drive| drive.used / (drive.capacity / 10_000).max(1)).max().unwrap_or(0);
        if free > self.most_free || site.stored() < self.least_stored || fill < self.least_fill {
            self.improved_at = Instant::now();
        }
        self.most_free = self.most_free.max(free);
        self.least_stored = self.least_stored.min(site.stored());
        self.least_fill = self.least_fill.min(fill);
        self.improved_at.elapsed() > SETTLE_TIME
    }
}

impl Plan {
    /// Checks that the disks fit.
    ///
    /// # Errors
    ///
    /// Fails if the plan has a [`Plan::shortage`].
    pub fn check(&self) -> Result<()> {
        let Some(shortage) = &self.shortage else { return Ok(()) };
        let general = "choose fewer guests with --guest, run fstrim in the guests, or purge the trash";
        let fix = match self.remedies.is_empty() {
            true => format!("{general}; each copy also needs a host of its own"),
            false => {
                format!("each of these makes them fit: {}. Otherwise {general}", self.remedies.join("; "))
            }
        };
        Err(Failure::new(ErrorCode::ADOPTION_NO_SPACE, "the guests' disks will not fit")
            .cause(shortage)
            .fix(fix))
    }
}

impl Adoption {
    fn observe(&self, nodes: &[Node]) -> Result<(Storages, Site)> {
        let all: Vec<Value> = nodes::local(nodes).get("/storage")?;
        let storages = Storages::choose(&all, self.storage.as_deref())?;
        if let Some(name) = self.choices.locals.iter().find(|name| storages.local(name).is_none()) {
            let message = format!("{name} is not an LVM-thin or ZFS storage");
            return Err(unsuitable(message, "compare --local with pvesm status"));
        }
        if storages.locals.is_empty() {
            return Err(unsuitable(
                "there is no LVM-thin or ZFS storage",
                "move the disks with qm disk move",
            ));
        }
        let mut chosen = storages.locals.iter().filter(|local| self.choices.includes(&local.name));
        if self.choices.goal == Goal::RemovePools && chosen.all(|local| local.is_zfs()) {
            return Err(unsuitable("a ZFS storage has no thin pool to remove", "omit --remove-pools"));
        }
        let mut site = observe::site(nodes, nodes::local(nodes), &storages);
        for _ in 1..ATTEMPTS {
            if site.is_err() {
                sleep(POLL_INTERVAL);
                site = observe::site(nodes, nodes::local(nodes), &storages);
            }
        }
        Ok((storages, site?))
    }

    fn turn_compression_on(&self, node: &Node) -> Result<()> {
        let storages = Storages::choose(&node.get::<Vec<Value>>("/storage")?, self.storage.as_deref())?;
        if !storages.compresses() {
            node.run(&[
                "pvesm",
                "set",
                &storages.blockd,
                "--blockd-properties",
                &storages.with_compression()?,
            ])?;
        }
        Ok(())
    }

    /// Predicts the run, and changes nothing.
    ///
    /// # Errors
    ///
    /// Fails if a node is unreachable, a storage is unsuitable, or an earlier move needs the administrator.
    pub fn plan(&self) -> Result<Plan> {
        let nodes = nodes::list()?;
        let (storages, site) = self.observe(&nodes)?;
        if self.compresses {
            storages.with_compression()?;
        }
        match decide::next(&site, &self.choices) {
            Next::Halt(message) => return Err(halted(message)),
            Next::Mismatch(message) => return Err(mismatched(message)),
            _ => {}
        }
        if let Some(id) = self.choices.guests.iter().find(|id| site.guest(**id).is_none()) {
            let message = format!("no host with blockd has a guest {id}");
            return Err(Failure::usage(message, "check the IDs after --guest"));
        }
        let mut plan = prediction::predict(&site, &self.choices);
        plan.compression =
            storages.compression_note(self.compresses).filter(|_| self.choices.goal == Goal::Adopt);
        for node in nodes.iter().filter(|node| !site.hosts.contains_key(&node.name)) {
            plan.warnings
                .push(format!("{} has no blockd, so its guests and pools stay as they are", node.name));
        }
        let unprotected: Vec<Value> = nodes::local(&nodes).get("/cluster/backup-info/not-backed-up")?;
        plan.warnings.extend(backup_warnings(&site, &self.choices, &unprotected));
        Ok(plan)
    }

    /// Carries out all possible steps, and reports each to `progress`. Returns the disks and pools that stay, with the
    /// reasons. It waits for as long as blockd is degraded, and may be killed at any time.
    ///
    /// # Errors
    ///
    /// Fails as [`Adoption::plan`] does, or if a step fails. A move that fails only leaves its disk where it was.
    pub fn run(&self, progress: impl Fn(&str)) -> Result<Vec<String>> {
        let nodes = nodes::list()?;
        if self.compresses {
            self.turn_compression_on(nodes::local(&nodes))?;
        }
        let mut started: Vec<(String, Step)> = Vec::new();
        let mut last_line = String::new();
        let mut say = |line: String| {
            if line != last_line {
                progress(&line);
            }
            last_line = line;
        };
        let mut settling = Settling::new();
        let mut attempted = BTreeMap::new();
        let mut moving: Option<(&Node, Disk)> = None;
        let mut remaining = Vec::new();
        loop {
            let (storages, mut site) = self.observe(&nodes)?;
            // No disk is tried twice, because the administrator may have stopped its task on purpose.
            if site.hosts.values().all(|host| !host.is_busy)
                && let Some((node, disk)) = moving.take()
            {
                let note = site.hosts.get(&node.name).and_then(|host| host.note.as_ref());
                let mut reason = "it has changed since its move".to_owned();
                if !note.is_some_and(|note| note.is_complete) {
                    reason = format!("the move has failed: {}", end_of_log(node)?);
                    say(format!("{}: {reason}", node.name));
                }
                attempted.insert((node.name.clone(), disk), reason);
            }
            site.attempted = attempted.clone();
            match decide::next(&site, &self.choices) {
                Next::Do(name, step) => {
                    let node =
                        nodes.iter().find(|node| node.name == name).expect("steps run on Proxmox's hosts");
                    let is_last_attempt = check_repetition(node, &step, &started)?;
                    say(format!("{name}: {step}"));
                    settling = Settling::new();
                    match (execute::run(&nodes, node, &storages, &site, &self.choices, &step), &step) {
                        (Ok(false), _) => continue,
                        (Ok(true), Step::Move { disk, .. }) => moving = Some((node, disk.clone())),
                        (Ok(true), Step::KeepSource { disk, is_compared: false }) => remaining.push(format!(
                            "the source {disk} on {name}: its copy could not be compared ({}); check the guest, and \
                             remove its unused disk",
                            end_of_log(node)?
                        )),
                        (Ok(true), _) => {}
                        (Err(error), Step::DeletePartialCopy { disk, .. }) if is_last_attempt => {
                            remaining.push(format!(
                                "the partial copy {disk} on {name}: {}; delete it by hand",
                                error.cause
                            ));
                            attempted.insert((name.clone(), disk.clone()), error.cause);
                        }
                        (Err(error), _) if is_last_attempt => return Err(error),
                        (Err(error), _) => say(format!("Trying again, because this failed: {}", error.cause)),
                    }
                    started.push((name, step));
                }
                Next::Wait(reason) => say(format!("Waiting: {reason}")),
                Next::Halt(message) => return Err(halted(message)),
                Next::Mismatch(message) => return Err(mismatched(message)),
                Next::End(remainders) => {
                    if remainders.iter().all(|it| !it.lacks_space) || settling.is_over(&site) {
                        remaining.extend(remainders.into_iter().map(|remainder| remainder.text));
                        return Ok(remaining);
                    }
                    say("Waiting for space to be freed".into());
                }
            }
            sleep(POLL_INTERVAL);
        }
    }
}

/// Warns of the chosen guests in `unprotected`, which is Proxmox's list of the guests without a backup job.
fn backup_warnings(site: &Site, choices: &Choices, unprotected: &[Value]) -> Vec<String> {
    let ids = unprotected.iter().filter_map(|row| field(row, "vmid").parse::<u32>().ok());
    ids.filter(|id| choices.guests.is_empty() || choices.guests.contains(id))
        .filter(|id| site.guest(*id).is_some_and(|guest| !guest.disks.is_empty()))
        .map(|id| format!("guest {id} is in no backup job"))
        .collect()
}

fn end_of_log(node: &Node) -> Result<String> {
    let text = node.run(&["sh", "-c", &format!("tail -n 3 {}", execute::MOVE_LOG)])?;
    Ok(text.trim().replace('\n', "; "))
}

/// Fails if `step` must not be tried again, and otherwise returns whether this is its last attempt.
fn check_repetition(node: &Node, step: &Step, started: &[(String, Step)]) -> Result<bool> {
    if matches!(step, Step::Move { .. } | Step::CancelMove) {
        return Ok(true);
    }
    let count =
        started.iter().rev().take_while(|(name, earlier)| *name == node.name && earlier == step).count();
    if count < ATTEMPTS {
        return Ok(count + 1 == ATTEMPTS);
    }
    let cause =
        if *step == Step::FinishComparison { end_of_log(node)? } else { "the step has no effect".into() };
    Err(Failure::new(ErrorCode::PROXMOX_COMMAND_FAILED, format!("could not {step} on {}", node.name))
        .cause(cause)
        .fix("correct the cause, and run the command again"))
}
