//! Crashes during a walk, and the final phase in which the store must become idle.

use super::world::{BRANCH, World};
use proto::message::View;
use proto::{ChunkIndex, Span};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use store::Event;

impl World {
    /// Kills the process or cuts the power, and mounts the drive again.
    pub fn crash(&mut self) -> Result<(), String> {
        let power = self.random(2) == 0;
        self.crash_with(power)
    }
    pub fn crash_with(&mut self, power: bool) -> Result<(), String> {
        let existed = self.replicas.created && self.replicas.deleting.is_none();
        let mut lost_power = power;
        self.interrupt(power);
        // Sometimes crash again during the mount.
        while self.random(4) == 0 {
            for _ in 0..self.random(24) {
                if !self.mounted && !self.queue.is_empty() {
                    self.complete_some()?;
                }
            }
            let again = self.random(2) == 0;
            lost_power |= again;
            self.interrupt(again);
        }
        let mut steps_left = 10_000;
        while !self.mounted {
            self.complete_some()?;
            steps_left -= 1;
            if steps_left == 0 {
                return Err("the mount does not finish".into());
            }
        }
        self.configure()?;
        self.after_crash(existed, lost_power)
    }

    fn interrupt(&mut self, power: bool) {
        if self.trace {
            println!("{:4} CRASH power {power}", self.steps);
        }
        let mut rng = Xoshiro256PlusPlus::from_rng(&mut self.rng);
        let mut random = |bound: u64| rng.random_range(0..bound);
        if power {
            self.medium.power_loss(&mut random);
            self.boot = self.boot.wrapping_add(1);
        } else {
            self.medium.kill(&mut random);
        }

        self.new_source();
        self.remount();
        self.drain().expect("a mount starts with reads only");
    }

    /// Checks what survived, and updates the model. `existed` is true if both replicas had been created.
    fn after_crash(&mut self, existed: bool, power: bool) -> Result<(), String> {
        self.store.check();
        self.check_data_zone()?;
        if existed {
            let branch = self.store.branch(BRANCH).ok_or("the branch was lost")?;
            branch.uncompared.then_some(()).ok_or("the branch is not marked as uncompared after a crash")?;
            if self.session.fenced && branch.epoch < self.session.epoch {
                return Err(format!("stored epoch {} below {}", branch.epoch, self.session.epoch));
            }
            if branch.watermarks.durable > self.session.durable {
                return Err(format!(
                    "stored durable {} is above the real watermark {}",
                    branch.watermarks.durable, self.session.durable
                ));
            }
            self.session.doubt |= power;
            let may_have_ended = std::mem::take(&mut self.session.doubt_ending) && !power;
            if branch.in_doubt != self.session.doubt && !may_have_ended && (self.session.doubt || power) {
                return Err(format!("in doubt: {} instead of {}", branch.in_doubt, self.session.doubt));
            }
            self.session.doubt = branch.in_doubt;
        } else {
            self.session.doubt = self.store.branch(BRANCH).is_some_and(|branch| branch.in_doubt);
        }
        for chunk in 0..2 {
            let held = self.store.replica(BRANCH, ChunkIndex(chunk));
            let expected = self.incarnations[chunk as usize];
            if existed && held.map(|(incarnation, _)| incarnation.0) != Some(expected) {
                return Err(format!("replica of chunk {chunk}: {held:?}, should be {expected}"));
            }
            if !existed && held.is_none() {
                // The replica was deleted or never created, so it will be created again.
                if self.replicas.deleting == Some(chunk) {
                    self.replace_replica(chunk);
                }
                self.model.blocks.retain(|at, _| at.0 != chunk);
                self.pending.retain(|pending| pending.record.chunk.0 != chunk);
                self.replicas.created = false;
            }
        }
        self.replicas.deleting = None;
        self.replicas.creating = false;
        self.replicas.created &= existed || self.store.replica(BRANCH, ChunkIndex(1)).is_some();
        self.settle(power)?;
        self.settled = true;
        self.check_views(true)?;
        // If the session survives the crash, it resends its unacknowledged writes.
        let session_survives = self.random(3) > 0;
        if !session_survives {
            self.pending.clear();
        }
        for pending in self.pending.clone() {
            for block in pending.record.range.first..pending.record.range.end() {
                let at = (pending.record.chunk.0, block);
                let history = self.model.history(at);
                if history.last().is_none_or(|write| write.version != pending.record.version) {
                    let value = match pending.payload.is_empty() {
                        true => 0,
                        false => {
                            let i = (block - pending.record.range.first) as usize;
                            u64::from_le_bytes(pending.payload.block(i)[..8].try_into().expect("8 bytes"))
                        }
                    };
                    self.model.sent(at, value, pending.record.version, pending.record.generation.0);
                } else if let Some(write) = history.last_mut() {
                    write.acked = true;
                }
            }
        }
        if self.random(4) > 0 {
            self.confirm()?;
        }
        self.resend()
    }

    /// Checks each block against the model, and adopts the surviving value as the block's final state.
    fn settle(&mut self, power: bool) -> Result<(), String> {
        for (at, value) in self.content(View::Head)? {
            let label = if power { "after power loss" } else { "after a kill" };
            let place =
                self.model.allows(at, View::Head, value, power).map_err(|e| format!("{label}: {e}"))?;
            if self.model.blocks.contains_key(&at) {
                self.model.settle(at, place);
            }
        }
        Ok(())
    }

    /// Stops injecting faults. Every write must be acknowledged and checkpointed, and must survive one more
    /// power loss.
    pub fn run_until_idle(&mut self) -> Result<(), String> {
        if self.generation > 1 {
            self.issue_list();
        }
        for round in 0..400 {
            // Deliver the newest retention list. Older lists may still arrive after it.
            let expected =
                self.generation > 1 && self.snapshots.confirmed < self.snapshots.index && self.mounted;
            if expected && let Some(newest) = self.snapshots.lists.iter().max_by_key(|l| l.index).cloned() {
                self.event(Event::Retention(newest))?;
            }
            while !self.queue.is_empty() {
                self.complete(0)?;
            }
            self.confirm()?;
            if self.mounted && !self.replicas.created && self.replicas.deleting.is_none() {
                self.create()?;
            }
            if !self.session.fenced && round % 8 == 0 {
                self.fence()?;
            }
            self.resend()?;
            self.event(Event::IterationEnd)?;
            self.now = self.now + Span::millis(300);
            self.wake()?;
            self.check()?;
            if round > 20 && self.pending.is_empty() && self.store.is_idle() {
                break;
            }
        }
        if !self.pending.is_empty() {
            let unacknowledged: Vec<_> = self.pending.iter().map(|pending| pending.record.version).collect();
            return Err(format!("never acknowledged: {unacknowledged:?}"));
        }
        if !self.store.is_idle() {
            return Err(format!("never became idle: {:?}", self.store.usage()));
        }
        self.check_space()?;
        for write in self.model.blocks.values_mut().flatten() {
            write.flushed |= write.acked;
        }
        self.crash_with(true)
    }
}
