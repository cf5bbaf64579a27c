//! Decides when a shard lends a session to an idle sibling, and when it takes the session back.
//!
//! Each shard decides for the branches that it owns, once per [`LOAD_INTERVAL`]. A move pauses a guest briefly, so its
//! reason must persist for several samples, and further moves wait until the loads show its effect.

use proto::{BranchId, ShardId, Span};
use std::collections::BTreeMap;

/// The interval between a shard's [`Event::Load`](crate::Event::Load) samples.
pub const LOAD_INTERVAL: Span = Span::secs(1);
/// The consecutive samples for which a shard must be saturated while a sibling is idle.
const LEND_AFTER: u32 = 5;
/// The consecutive samples for which a loan must be useless.
const RECALL_AFTER: u32 = 30;
/// The samples without a move that follow each attempt.
const SETTLE_FOR: u32 = 10;
/// The samples for which a session stays with its owner after a loan, or after an attempt that failed.
const STAY_AFTER_LOAN: u32 = 300;
const STAY_AFTER_FAILURE: u32 = 60;
const SETBACKS_MAX: u32 = 6;
/// A session with less work per sample is not worth a move.
const WORK_MIN: u64 = 100;

/// One sample of a guest session that the shard owns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SessionLoad {
    pub branch: BranchId,
    /// The shard that runs the session.
    pub shard: u8,
    /// The requests since the previous sample. Large ones count several times.
    pub work: u64,
    pub is_healthy: bool,
}

#[derive(Default)]
struct History {
    work_before_loan: u64,
    /// The consecutive samples for which the loan has been useless.
    useless_for: u32,
    /// The remaining samples before the session may be lent again.
    stay_for: u32,
    /// The attempts that have failed, and the loans that have slowed the session down. Each doubles the next stay.
    setbacks: u32,
}

#[derive(Clone, Copy)]
struct Sibling {
    load: u8,
    /// The consecutive samples for which the sibling was idle while this shard was saturated.
    idle_for: u32,
}

pub(crate) struct Balancer {
    me: u8,
    /// The load in percent above which the shard is saturated.
    threshold: u8,
    /// By index. A shard that has not reported its load counts as busy, and so does this one.
    siblings: Vec<Sibling>,
    sessions: BTreeMap<BranchId, History>,
    settle_for: u32,
}

impl Balancer {
    pub fn new(shard: ShardId, threshold: u8) -> Balancer {
        let siblings = vec![Sibling { load: 100, idle_for: 0 }; usize::from(shard.count)];
        Balancer { me: shard.index, threshold, siblings, sessions: BTreeMap::new(), settle_for: 0 }
    }

    pub fn on_sibling_load(&mut self, shard: u8, load: u8) {
        self.siblings[usize::from(shard)].load = load;
    }

    /// Takes a sample of this shard's `load` in percent. Returns a session to move, and its destination.
    pub fn on_sample(&mut self, load: u8, sessions: &[SessionLoad]) -> Option<(BranchId, u8)> {
        self.observe(load, sessions);
        self.settle_for = self.settle_for.saturating_sub(1);
        if self.settle_for > 0 {
            return None;
        }
        let chosen = self.choose_recall(sessions).or_else(|| self.choose_loan(sessions))?;
        self.settle_for = SETTLE_FOR;
        Some(chosen)
    }

    fn observe(&mut self, load: u8, sessions: &[SessionLoad]) {
        for sibling in &mut self.siblings {
            let could_help = load > self.threshold && sibling.load <= load / 3;
            sibling.idle_for = if could_help { sibling.idle_for + 1 } else { 0 };
        }
        let mut previous = std::mem::take(&mut self.sessions);
        for session in sessions {
            let mut history = previous.remove(&session.branch).unwrap_or_default();
            if session.shard == self.me {
                history.stay_for = history.stay_for.saturating_sub(1);
                history.useless_for = 0;
            } else {
                let total = u32::from(load) + u32::from(self.siblings[usize::from(session.shard)].load);
                let fits_one_shard = total * 3 < u32::from(self.threshold) * 2;
                // Either the guest needs less now, or the move has hurt it, as when it reads from the owner's drive.
                let is_slower = session.work * 10 < history.work_before_loan * 9;
                history.useless_for = if fits_one_shard || is_slower { history.useless_for + 1 } else { 0 };
                if fits_one_shard {
                    history.setbacks = 0;
                }
                history.stay_for = STAY_AFTER_LOAN << history.setbacks;
            }
            self.sessions.insert(session.branch, history);
        }
    }

    fn choose_recall(&mut self, sessions: &[SessionLoad]) -> Option<(BranchId, u8)> {
        let mut healthy = sessions.iter().filter(|session| session.is_healthy);
        let branch =
            healthy.find(|session| self.sessions[&session.branch].useless_for >= RECALL_AFTER)?.branch;
        self.sessions.get_mut(&branch)?.useless_for = 0;
        Some((branch, self.me))
    }

    fn choose_loan(&mut self, sessions: &[SessionLoad]) -> Option<(BranchId, u8)> {
        // Ties go to the next index, so that two saturated shards tend to choose different siblings.
        let (to, _) = (0_u8..)
            .zip(&self.siblings)
            .filter(|(_, sibling)| sibling.idle_for >= LEND_AFTER)
            .min_by_key(|(index, sibling)| (sibling.load, index.wrapping_sub(self.me)))?;
        let busiest = sessions
            .iter()
            .filter(|session| session.is_healthy && session.work >= WORK_MIN)
            .filter(|session| self.sessions[&session.branch].stay_for == 0)
            .max_by_key(|session| session.work)?;
        let previous = &self.sessions[&busiest.branch];
        let setbacks = (previous.setbacks + u32::from(previous.work_before_loan > 0)).min(SETBACKS_MAX);
        let history = History {
            work_before_loan: busiest.work,
            useless_for: 0,
            stay_for: STAY_AFTER_FAILURE << setbacks,
            setbacks,
        };
        self.sessions.insert(busiest.branch, history);
        Some((busiest.branch, to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY: SessionLoad = SessionLoad { branch: BranchId(1), shard: 0, work: 9000, is_healthy: true };
    const LENT: SessionLoad = SessionLoad { shard: 1, ..BUSY };

    fn balancer() -> Balancer {
        Balancer::new(ShardId { index: 0, count: 2 }, 85)
    }

    /// Repeats a sample until the busy session moves. Returns the number of samples and the destination.
    fn next_move(balancer: &mut Balancer, loads: [u8; 2], sessions: &[SessionLoad]) -> Option<(u32, u8)> {
        balancer.on_sibling_load(1, loads[1]);
        let (samples, (branch, to)) =
            (1..1000).find_map(|n| Some((n, balancer.on_sample(loads[0], sessions)?)))?;
        assert_eq!(branch, BUSY.branch);
        Some((samples, to))
    }

    #[test]
    fn the_busiest_healthy_session_moves_from_a_saturated_shard_to_an_idle_one() {
        let light = SessionLoad { branch: BranchId(2), work: 500, ..BUSY };
        let degraded = SessionLoad { branch: BranchId(3), work: 20_000, is_healthy: false, ..BUSY };
        assert_eq!(next_move(&mut balancer(), [95, 5], &[light, BUSY, degraded]), Some((LEND_AFTER, 1)));
        assert_eq!(next_move(&mut balancer(), [85, 5], &[BUSY]), None);
        assert_eq!(next_move(&mut balancer(), [95, 40], &[BUSY]), None);
        assert_eq!(next_move(&mut balancer(), [95, 5], &[SessionLoad { work: 10, ..BUSY }]), None);
    }

    #[test]
    fn bursts_move_nothing() {
        let mut balancer = balancer();
        balancer.on_sibling_load(1, 0);
        for load in [100, 100, 100, 100, 50].repeat(20) {
            assert_eq!(balancer.on_sample(load, &[BUSY]), None);
        }
    }

    #[test]
    fn a_failed_attempt_is_repeated_only_after_a_while() {
        let mut balancer = balancer();
        next_move(&mut balancer, [95, 5], &[BUSY]);
        assert_eq!(next_move(&mut balancer, [95, 5], &[BUSY]), Some((STAY_AFTER_FAILURE, 1)));
        assert_eq!(next_move(&mut balancer, [95, 5], &[BUSY]), Some((2 * STAY_AFTER_FAILURE, 1)));
    }

    #[test]
    fn a_session_returns_only_when_its_loan_is_useless_and_then_stays() {
        for (loads, work) in [([20, 20], 9000), ([95, 60], 7000)] {
            let mut balancer = balancer();
            next_move(&mut balancer, [95, 5], &[BUSY]);
            assert_eq!(next_move(&mut balancer, [20, 95], &[LENT]), None);
            assert_eq!(
                next_move(&mut balancer, loads, &[SessionLoad { work, ..LENT }]),
                Some((RECALL_AFTER, 0))
            );
            assert_eq!(next_move(&mut balancer, [95, 5], &[BUSY]), Some((STAY_AFTER_LOAN, 1)));
        }
    }
}
