//! The faults, and the return of the hosts that they have struck.

use crate::bounds::{Bounds, Fault};
use crate::drive::Presence;
use crate::values::{BLOCKS, DRIVES, Set};
use crate::world::{Step, World};

/// The writes and faults that the bounds still allow.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Budget {
    pub writes: u8,
    pub has_move: bool,
    power_losses: u8,
    remounts: u8,
    crashes: u8,
    outages: u8,
    bad_blocks: u8,
    read_errors: u8,
}

impl Budget {
    pub fn new(bounds: &Bounds) -> Budget {
        Budget {
            writes: bounds.writes,
            has_move: bounds.has_move,
            power_losses: bounds.count(Fault::PowerLoss),
            remounts: bounds.count(Fault::Remount),
            crashes: bounds.count(Fault::Crash),
            outages: bounds.count(Fault::Outage),
            bad_blocks: bounds.count(Fault::BadBlock),
            read_errors: bounds.count(Fault::ReadError),
        }
    }

    pub fn can_lose_caches(&self) -> bool {
        self.power_losses + self.remounts > 0
    }

    pub fn can_damage_blocks(&self) -> bool {
        self.bad_blocks + self.read_errors > 0
    }

    /// Whether a fault is left that can interrupt the session or one of its drives.
    pub fn can_interrupt(&self) -> bool {
        self.can_lose_caches() || self.crashes + self.outages > 0
    }
}

impl World {
    pub fn fault_steps(&self, steps: &mut Vec<Step>) {
        let budget = self.budget;
        let used = self.metad.members | self.metad.removed;
        let running = used & self.up();
        steps.extend((Set::below(DRIVES) - self.up()).iter().map(Step::Return));

        if budget.power_losses > 0 {
            let powered = used.filter(|host| self.drives[host].presence != Presence::PoweredOff);
            for hosts in powered.subsets().filter(|hosts| !hosts.is_empty()) {
                for lost in self.possible_losses(hosts) {
                    steps.extend([false, true].map(|ends_session| Step::PowerLoss {
                        hosts,
                        lost,
                        ends_session,
                    }));
                }
            }
        }
        if budget.crashes > 0 {
            for hosts in running.subsets() {
                steps.push(Step::Crash { hosts, ends_session: true });
                if !hosts.is_empty() {
                    steps.push(Step::Crash { hosts, ends_session: false });
                }
            }
        }

        for replica in running.iter() {
            let drive = &self.drives[replica];
            if budget.remounts > 0 {
                steps.extend((0..=drive.earlier.len()).map(|lost| Step::Remount { replica, lost }));
            }
            if budget.outages > 0 {
                steps.push(Step::Outage(replica));
            }
            for block in
                (0..BLOCKS).filter(|&block| drive.now.values[block].is_data() && drive.can_read(block))
            {
                if budget.bad_blocks > 0 {
                    steps.push(Step::BadBlock { replica, block });
                }
                if budget.read_errors > 0 {
                    steps.push(Step::ReadError { replica, block });
                }
            }
        }
    }

    /// Returns every combination of the numbers of journal entries that the drives of `hosts` can lose.
    fn possible_losses(&self, hosts: Set) -> Vec<[usize; DRIVES]> {
        let mut combinations = vec![[0; DRIVES]];
        for host in hosts.iter() {
            for mut combination in combinations.clone() {
                for lost in 1..=self.drives[host].earlier.len() {
                    combination[host] = lost;
                    combinations.push(combination);
                }
            }
        }
        combinations
    }

    pub fn lose_power(&mut self, hosts: Set, lost: [usize; DRIVES], ends_session: bool) {
        self.budget.power_losses -= 1;
        for host in hosts.iter() {
            self.drives[host].lose(lost[host]);
        }
        self.take_down(hosts, Presence::PoweredOff, ends_session);
    }

    pub fn remount(&mut self, replica: usize, lost: usize) {
        self.budget.remounts -= 1;
        self.drives[replica].lose(lost);
        self.take_down(Set::of(replica), Presence::PoweredOff, false);
        self.come_back(replica);
    }

    pub fn crash(&mut self, hosts: Set, ends_session: bool) {
        self.budget.crashes -= 1;
        self.take_down(hosts, Presence::Crashed, ends_session);
    }

    pub fn cut_off(&mut self, replica: usize) {
        self.budget.outages -= 1;
        self.take_down(Set::of(replica), Presence::Unreachable, false);
    }

    fn take_down(&mut self, hosts: Set, presence: Presence, ends_session: bool) {
        for host in hosts.iter() {
            self.drives[host].presence = presence;
        }

        self.session.has_objection = false;
        if ends_session {
            self.start_session(None);
        } else if let Some(attempt) = self.session.attempt
            && (hosts.contains(attempt.target) || hosts.contains(attempt.source))
        {
            self.abort_attempt();
        }
    }

    pub fn come_back(&mut self, replica: usize) {
        self.session.has_objection = false;
        let is_mounted = self.drives[replica].come_back();
        if !is_mounted {
            return;
        }

        self.session.withheld.insert(replica);
        if let Some(attempt) = &mut self.session.attempt
            && attempt.target == replica
        {
            attempt.is_remounted = true;
        }

        let has_outdated_report = self.session.in_sync.contains(replica) && self.reported().contains(replica);
        if !self.is_serving() && has_outdated_report {
            self.restart_recovery();
        }
    }

    /// Corrupts the block wherever the drive has stored its present data.
    pub fn corrupt(&mut self, replica: usize, block: usize) {
        self.budget.bad_blocks -= 1;
        let drive = &mut self.drives[replica];
        let value = drive.now.values[block];
        for image in drive.earlier.iter_mut().chain([&mut drive.now]) {
            if image.values[block] == value {
                image.corrupt.insert(block);
            }
        }
    }

    pub fn fail_reads(&mut self, replica: usize, block: usize) {
        self.budget.read_errors -= 1;
        self.drives[replica].unreadable.insert(block);
    }
}
