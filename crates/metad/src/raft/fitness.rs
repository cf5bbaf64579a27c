//! Decides whether this metad is fit to lead, and which voters are faulty. It performs no I/O, and reads no clock.
//!
//! Raft's heartbeats are small and need no disk, so they pass between members that cannot commit anything. The voters
//! therefore *check* each other with large messages, and report their [`MetadCondition`]. `peer_checks` does the I/O.
//! See `docs/design/metadata-servers.md#an-unfit-leader`.
//!
//! A decision can only withhold messages, or move the start of an election, so Raft's safety depends on none of them.

use super::types::MetadId;
use grpc::v1::MetadCondition;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The interval between calls of [`Fitness::tick`]. Waits are counted in ticks, so that a process which gets no CPU
/// time reaches no conclusion.
pub const TICK: Duration = Duration::from_millis(500);
/// A disk is slow from this delay on. A command takes two writes on the leader, and a node waits for one second.
pub const SLOW_MS: u64 = 400;
/// From this delay on, a disk no longer explains missing heartbeats, and its metad counts as absent.
const HUNG_MS: u64 = 30_000;
/// A disk is better than another only if it is this many times as fast.
const FASTER: u64 = 4;
/// Two dates agree if they differ by at most this. No delay of a message comes close to it.
pub const DATE_TOLERANCE_MS: u64 = 3_600_000;

/// The ticks between two checks of a sound peer.
const LEADER_CHECK_TICKS: u64 = 2;
const FOLLOWER_CHECK_TICKS: u64 = 4;
/// The shortest time for which a leader must have a better successor before it gives way.
const GRACE_PERIOD_MIN: Duration = Duration::from_secs(3);
/// The grace period doubles with each resignation, up to this many times.
const DOUBLINGS_MAX: u32 = 3;
/// Resignations are forgotten after this time without one.
const STABLE_AFTER: Duration = Duration::from_secs(600);
/// A symptom is a fault after this many ticks. By then, all voters have noticed a peer's exit or return.
const FAULT_TICKS: u32 = 12;
/// The same for a slow disk if no voter is much faster, which is usually a passing load.
const COMMON_FAULT_TICKS: u32 = 60;

/// This metad's state at one moment.
pub struct Situation<'a> {
    pub now: Instant,
    /// The date at `now`, in Unix milliseconds.
    pub wall_ms: u64,
    /// The set of voters, or the old and the new set during a membership change.
    pub configs: &'a [BTreeSet<MetadId>],
    /// The term and the candidate of its vote. Votes are ordered like these pairs.
    pub vote: (u64, MetadId),
    /// Whether Raft regards it as the leader, and `election` lets it send heartbeats.
    pub is_leader: bool,
    pub disk_delay_ms: u64,
}

impl Situation<'_> {
    fn voters(&self, is_wanted: impl Fn(MetadId) -> bool) -> BTreeSet<MetadId> {
        self.configs.iter().flatten().copied().filter(|id| is_wanted(*id)).collect()
    }
}

/// Returns whether `members` are a majority of each set of voters.
pub fn is_quorum(configs: &[BTreeSet<MetadId>], members: &BTreeSet<MetadId>) -> bool {
    configs.iter().all(|voters| voters.intersection(members).count() * 2 > voters.len())
}

/// A check that is due. `CheckPeerRequest` documents the flags.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    pub to: MetadId,
    pub keeps_leading: bool,
    pub test_disk: bool,
}

/// The reason why a running metad does not work.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    Disk {
        delay_ms: u64,
    },
    /// It cannot exchange log entries with these voters.
    Links(BTreeSet<MetadId>),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Symptom {
    Disk(MetadId),
    /// Each link is listed in both orders.
    Link(MetadId, MetadId),
}

/// One metad's evidence about the voters.
#[derive(Default)]
pub struct Fitness {
    me: MetadId,
    election_timeout: Duration,
    ticks: u64,
    /// The latest condition of each peer that still responds, and when it arrived.
    conditions: BTreeMap<MetadId, (Instant, MetadCondition)>,
    /// When each peer passed its latest check, or `None` if it failed.
    passed: BTreeMap<MetadId, Option<Instant>>,
    /// For how long each peer has left this leader's Raft messages unanswered.
    unanswered: BTreeMap<MetadId, Duration>,
    /// Rises while there is a better leader, and falls otherwise, so that one fast write does not restart the wait.
    doubt: Duration,
    doublings: u32,
    resigned_at: Option<Instant>,
    is_resigning: bool,
    /// The number of consecutive ticks with each symptom.
    symptoms: BTreeMap<Symptom, u32>,
}

impl Fitness {
    pub fn new(me: MetadId, election_timeout: Duration) -> Fitness {
        Fitness { me, election_timeout, ..Fitness::default() }
    }

    /// Records the condition in a peer's response to a check.
    pub fn on_condition(&mut self, now: Instant, peer: MetadId, condition: MetadCondition) {
        self.conditions.insert(peer, (now, condition));
    }

    /// Records a peer's response to a heartbeat or to log entries.
    pub fn on_acknowledgement(&mut self, now: Instant, peer: MetadId, condition: MetadCondition) {
        self.unanswered.remove(&peer);
        self.on_condition(now, peer, condition);
    }

    /// Records whether a large message has reached the peer and returned.
    pub fn on_check(&mut self, now: Instant, peer: MetadId, has_passed: bool) {
        self.passed.insert(peer, has_passed.then_some(now));
    }

    /// Records that a peer responds to no check of any size. Unless heartbeats still pass, it is simply down.
    pub fn on_silence(&mut self, now: Instant, peer: MetadId) {
        if !self.is_fresh(now, peer) {
            self.conditions.remove(&peer);
        }
    }

    /// Returns the peers that have passed their latest check, or those that have failed it.
    pub fn checked(&self, has_passed: bool) -> Vec<MetadId> {
        self.passed.iter().filter(|(_, at)| at.is_some() == has_passed).map(|(id, _)| *id).collect()
    }

    /// Returns whether this leader must withhold its heartbeats, so that another one can be elected.
    pub fn is_resigning(&self) -> bool {
        self.is_resigning
    }

    /// Advances the timers. Returns the successor if this leader has just decided to give way.
    pub fn tick(&mut self, own: &Situation, unanswered: BTreeMap<MetadId, Duration>) -> Option<MetadId> {
        self.ticks += 1;
        let voters = own.voters(|_| true);
        self.passed.retain(|id, _| voters.contains(id));
        let grace_period = GRACE_PERIOD_MIN.max(self.election_timeout * 5);
        let since_resignation = self.resigned_at.map_or(Duration::MAX, |at| own.now - at);
        // If the others cannot elect a leader after all, a poor one is better than none.
        self.is_resigning &= own.is_leader && since_resignation < grace_period * 3;
        if since_resignation >= STABLE_AFTER {
            self.doublings = 0;
        }
        let leads = self.leads(own);
        self.unanswered = if leads { unanswered } else { BTreeMap::new() };
        self.count_symptoms(own);
        if !leads {
            self.doubt = Duration::ZERO;
            return None;
        }
        let Some(successor) = voters.into_iter().find(|id| self.is_better(own, *id)) else {
            self.doubt = self.doubt.saturating_sub(TICK);
            return None;
        };
        // A leader that serves waits longer, because the successor may only be late to notice that a voter has died.
        self.doubt += if self.can_serve(own) { TICK / 2 } else { TICK };
        if self.doubt < grace_period * 2_u32.pow(self.doublings) {
            return None;
        }
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        self.resigned_at = Some(own.now);
        self.is_resigning = true;
        Some(successor)
    }

    /// Returns the checks to send at this tick. A peer about which there is any doubt is checked at every tick.
    pub fn due_checks(&self, own: &Situation) -> Vec<Check> {
        let mut peers = own.voters(|_| true);
        if !peers.remove(&self.me) {
            return Vec::new();
        }
        let leads = self.leads(own);
        let is_routine =
            self.ticks.is_multiple_of(if leads { LEADER_CHECK_TICKS } else { FOLLOWER_CHECK_TICKS });
        let test_disk = leads && (self.is_slow(own, self.me) || !self.doubt.is_zero());
        let check = |to: MetadId| {
            let keeps_leading = leads && self.waits_for_disk(own, to);
            let is_suspect = !self.reaches(self.me, to) || self.unanswered.contains_key(&to);
            (is_routine || is_suspect || keeps_leading || test_disk).then_some(Check {
                to,
                keeps_leading,
                test_disk,
            })
        };
        peers.into_iter().filter_map(check).collect()
    }

    /// Returns the winner of an election after this metad's vote. Raft learns of none while it waits for the disk. A
    /// mere candidate does not count, because it may be a faulty member that never wins.
    pub fn newer_leader(&self, own: &Situation) -> Option<MetadId> {
        let known = own.configs.iter().flatten().filter_map(|id| self.condition(*id));
        let newest = known.filter(|peer| peer.is_elected).map(|peer| (peer.term, peer.voted_for)).max();
        newest.filter(|vote| *vote > own.vote).map(|(_, leader)| leader)
    }

    /// Returns whether a quorum still follows this leader. If not, its clients must look for another.
    pub fn is_followed(&self, own: &Situation) -> bool {
        let leads = self.leads(own);
        let follows = |id| leads && self.is_fresh(own.now, id) && self.acknowledges(own, id);
        own.disk_delay_ms < HUNG_MS && is_quorum(own.configs, &own.voters(|id| id == self.me || follows(id)))
    }

    /// Returns the latest time since which a quorum has passed this metad's checks.
    pub fn connected_at(&self, own: &Situation) -> Option<Instant> {
        let passed_at =
            |id: MetadId| self.passed.get(&id).copied().flatten().filter(|_| !self.misses(id, self.me));
        let passed_since = |at: Instant| own.voters(|id| id == self.me || passed_at(id) >= Some(at));
        let times = self.passed.values().flatten().copied().chain([own.now]);
        times.filter(|at| is_quorum(own.configs, &passed_since(*at))).max()
    }

    /// Returns the fault of a voter. A slow disk is named at once if the voter would otherwise be reported as down.
    pub fn fault(&self, own: &Situation, id: MetadId, seems_down: bool) -> Option<Fault> {
        let ticks = |symptom: Symptom| self.symptoms.get(&symptom).copied().unwrap_or(0);
        if let Some(delay_ms) = self.delay_ms(own, id).filter(|ms| *ms >= SLOW_MS) {
            let faster =
                own.voters(|other| self.delay_ms(own, other).is_some_and(|ms| ms <= delay_ms / FASTER));
            let needed = if faster.is_empty() { COMMON_FAULT_TICKS } else { FAULT_TICKS };
            if seems_down || ticks(Symptom::Disk(id)) >= needed {
                return Some(Fault::Disk { delay_ms });
            }
        }
        // A link is attributed to the end that has more broken links. The other end may be sound.
        let blame = |end: MetadId| {
            (own.voters(|other| ticks(Symptom::Link(end, other)) > 0).len(), end != self.me, end)
        };
        let others =
            own.voters(|other| ticks(Symptom::Link(id, other)) >= FAULT_TICKS && blame(id) > blame(other));
        (!others.is_empty()).then_some(Fault::Links(others))
    }

    /// Returns how far a running voter's clock is ahead of this metad's, in milliseconds.
    pub fn clock_offset_ms(&self, own: &Situation, id: MetadId) -> Option<i64> {
        if id == self.me {
            return Some(0);
        }
        let (at, peer) = self.conditions.get(&id)?;
        let age_ms = u64::try_from(own.now.saturating_duration_since(*at).as_millis()).ok()?;
        Some(peer.wall_ms.wrapping_add(age_ms).wrapping_sub(own.wall_ms).cast_signed())
    }

    /// Returns whether a voter's date is far ahead of a quorum's. It may take valid certificates for expired and refuse
    /// all new connections, while its old ones still pass the checks.
    pub fn is_ahead(&self, own: &Situation, id: MetadId) -> bool {
        let Some(offset_ms) = self.clock_offset_ms(own, id) else { return false };
        let limit_ms = offset_ms.saturating_sub_unsigned(DATE_TOLERANCE_MS);
        let earlier = own.voters(|other| self.clock_offset_ms(own, other).is_some_and(|ms| ms < limit_ms));
        !earlier.is_empty() && is_quorum(own.configs, &earlier)
    }

    fn count_symptoms(&mut self, own: &Situation) {
        let running = own.voters(|id| id == self.me || self.conditions.contains_key(&id));
        // A voter whose date is far ahead may refuse its peers' certificates, which says nothing about its links.
        let ahead = own.voters(|id| self.is_ahead(own, id));
        let mut present = BTreeSet::new();
        for &from in &running {
            if self.is_slow(own, from) {
                present.insert(Symptom::Disk(from));
            }
            if ahead.contains(&from) {
                continue;
            }
            for &to in running.difference(&ahead) {
                let is_late = from == self.me && !self.acknowledges(own, to) && !self.is_slow(own, to);
                if is_late || self.misses(from, to) {
                    present.extend([Symptom::Link(from, to), Symptom::Link(to, from)]);
                }
            }
        }
        self.symptoms.retain(|symptom, _| present.contains(symptom));
        for symptom in present {
            let ticks = self.symptoms.entry(symptom).or_default();
            *ticks = ticks.saturating_add(1);
        }
    }

    /// Returns whether `candidate` would have a working quorum, and this leader has none or reaches fewer voters.
    fn is_better(&self, own: &Situation, candidate: MetadId) -> bool {
        let limit_ms = if self.is_slow(own, self.me) { own.disk_delay_ms / FASTER } else { SLOW_MS };
        let is_fast = |id| self.delay_ms(own, id).is_none_or(|ms| ms < limit_ms);
        let is_linked = |id: MetadId| {
            if id == self.me {
                self.replicates_to(own, candidate)
            } else {
                id == candidate || (self.reaches(candidate, id) && !self.misses(id, candidate))
            }
        };
        let theirs = own.voters(|id| is_fast(id) && is_linked(id));
        let ours = own.voters(|id| !self.is_cut_from(id));
        let works =
            self.is_fresh(own.now, candidate) && is_fast(candidate) && is_quorum(own.configs, &theirs);
        works && !self.is_ahead(own, candidate) && (!self.can_serve(own) || theirs.len() > ours.len())
    }

    fn can_serve(&self, own: &Situation) -> bool {
        !self.is_slow(own, self.me)
            && !self.is_ahead(own, self.me)
            && is_quorum(own.configs, &own.voters(|id| self.replicates_to(own, id)))
    }

    fn leads(&self, own: &Situation) -> bool {
        own.is_leader && !self.is_resigning && self.newer_leader(own).is_none()
    }

    fn replicates_to(&self, own: &Situation, id: MetadId) -> bool {
        !self.is_cut_from(id) && self.acknowledges(own, id)
    }

    /// Returns whether the voter answers Raft's messages, or would but for a slow disk.
    fn acknowledges(&self, own: &Situation, id: MetadId) -> bool {
        self.unanswered.get(&id).is_none_or(|age| *age < self.timeout()) || self.waits_for_disk(own, id)
    }

    /// Returns whether a slow disk on either side holds up the heartbeats to a voter.
    fn waits_for_disk(&self, own: &Situation, id: MetadId) -> bool {
        (SLOW_MS..HUNG_MS).contains(&own.disk_delay_ms.max(self.delay_ms(own, id).unwrap_or(0)))
    }

    fn is_cut_from(&self, id: MetadId) -> bool {
        self.misses(self.me, id) || self.misses(id, self.me)
    }

    /// Returns whether the latest check between two voters is known to have passed.
    fn reaches(&self, from: MetadId, to: MetadId) -> bool {
        if from == self.me {
            return self.passed.get(&to).is_some_and(Option::is_some);
        }
        self.condition(from).is_some_and(|peer| peer.reached.contains(&to))
    }

    /// Returns whether the latest check between two voters is known to have failed.
    fn misses(&self, from: MetadId, to: MetadId) -> bool {
        if from == self.me {
            return self.passed.get(&to).is_some_and(Option::is_none);
        }
        self.condition(from).is_some_and(|peer| peer.missed.contains(&to))
    }

    fn is_slow(&self, own: &Situation, id: MetadId) -> bool {
        self.delay_ms(own, id).is_some_and(|ms| ms >= SLOW_MS)
    }

    fn delay_ms(&self, own: &Situation, id: MetadId) -> Option<u64> {
        if id == self.me {
            Some(own.disk_delay_ms)
        } else {
            self.condition(id).map(|peer| peer.disk_delay_ms)
        }
    }

    fn condition(&self, peer: MetadId) -> Option<&MetadCondition> {
        self.conditions.get(&peer).map(|(_, condition)| condition)
    }

    fn is_fresh(&self, now: Instant, peer: MetadId) -> bool {
        self.conditions.get(&peer).is_some_and(|(at, _)| now.saturating_duration_since(*at) < self.timeout())
    }

    /// Returns how long a peer may be silent before it no longer counts toward a quorum.
    fn timeout(&self) -> Duration {
        self.election_timeout * 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A group as its leader, metad 1, sees it.
    struct Group {
        fitness: Fitness,
        now: Instant,
        configs: Vec<BTreeSet<MetadId>>,
        delays_ms: BTreeMap<MetadId, u64>,
        /// The senders and receivers of the checks that fail.
        cut: Vec<(MetadId, MetadId)>,
        /// The peers from which no response reaches the leader.
        silent: Vec<MetadId>,
        /// The peers whose responses are too late for Raft.
        late: Vec<MetadId>,
        /// The metads whose dates are years ahead.
        ahead: Vec<MetadId>,
    }

    impl Group {
        fn with_disks(delays_ms: &[u64]) -> Group {
            let delays_ms: BTreeMap<MetadId, u64> = (1..).zip(delays_ms.iter().copied()).collect();
            Group {
                fitness: Fitness::new(1, Duration::from_millis(600)),
                now: Instant::now(),
                configs: vec![delays_ms.keys().copied().collect()],
                delays_ms,
                cut: Vec::new(),
                silent: Vec::new(),
                late: Vec::new(),
                ahead: Vec::new(),
            }
        }

        fn with_cuts(cut: &[(MetadId, MetadId)]) -> Group {
            Group { cut: cut.to_vec(), ..Group::with_disks(&[5, 5, 5]) }
        }

        fn wall_ms(&self, id: MetadId) -> u64 {
            if self.ahead.contains(&id) { 1 << 36 } else { 0 }
        }

        fn ask<T>(&mut self, question: impl FnOnce(&mut Fitness, &Situation) -> T) -> T {
            let disk_delay_ms = self.delays_ms[&1];
            let own = Situation {
                now: self.now,
                wall_ms: self.wall_ms(1),
                configs: &self.configs,
                vote: (0, 1),
                is_leader: true,
                disk_delay_ms,
            };
            question(&mut self.fitness, &own)
        }

        fn tick(&mut self) -> Option<MetadId> {
            self.now += TICK;
            for (&peer, &disk_delay_ms) in self.delays_ms.range(2..) {
                self.fitness.on_check(self.now, peer, !self.cut.contains(&(1, peer)));
                let others = self.configs[0].iter().copied().filter(|id| *id != peer);
                let (missed, reached): (Vec<_>, Vec<_>) =
                    others.partition(|id| self.cut.contains(&(peer, *id)));
                if self.silent.contains(&peer) {
                    self.fitness.on_silence(self.now, peer);
                } else {
                    let condition = MetadCondition {
                        disk_delay_ms,
                        reached,
                        missed,
                        wall_ms: self.wall_ms(peer),
                        ..Default::default()
                    };
                    self.fitness.on_condition(self.now, peer, condition);
                }
            }
            let unanswered = self.late.iter().chain(&self.silent).map(|id| (*id, Duration::MAX)).collect();
            self.ask(|fitness, own| fitness.tick(own, unanswered))
        }

        /// Returns the tick at which the leader gives way, and its successor.
        fn run(&mut self, ticks: u32) -> Option<(u32, MetadId)> {
            (1..=ticks).find_map(|tick| Some((tick, self.tick()?)))
        }

        fn serves(&mut self) -> bool {
            self.ask(|fitness, own| fitness.is_followed(own))
        }

        fn postpones_elections(&mut self) -> bool {
            self.ask(|fitness, own| fitness.due_checks(own).iter().any(|check| check.keeps_leading))
        }

        fn faults(&mut self) -> Vec<(MetadId, Fault)> {
            self.ask(|fitness, own| {
                (1..=3).filter_map(|id| Some((id, fitness.fault(own, id, false)?))).collect()
            })
        }
    }

    #[test]
    fn a_slow_leader_gives_way_to_a_fast_member_of_a_fast_quorum() {
        let mut group = Group::with_disks(&[900, 900, 5, 5, 5]);
        assert_eq!(group.run(5), None);
        assert!(group.serves() && group.postpones_elections());
        assert_eq!(group.tick(), Some(3));
        assert!(!group.serves() && !group.postpones_elections());
        assert_eq!(Group::with_disks(&[9000, 900, 900]).run(99), Some((6, 2)), "slow is better than hanging");
    }

    #[test]
    fn a_leader_stays_if_no_quorum_is_much_faster() {
        for disks in [vec![9000], vec![9000, 5], vec![3000, 1000, 2000], vec![900, 5, 900], vec![300, 1, 1]] {
            let mut group = Group::with_disks(&disks);
            assert_eq!(group.run(999), None, "{disks:?}");
            assert!(group.serves(), "{disks:?}");
        }
    }

    #[test]
    fn slow_disks_explain_missing_heartbeats_for_a_limited_time() {
        for (delay_ms, is_explained) in [(3000, true), (HUNG_MS, false)] {
            let mut group = Group { late: vec![2, 3], ..Group::with_disks(&[delay_ms; 3]) };
            assert_eq!(group.run(99), None);
            assert_eq!([group.serves(), group.postpones_elections()], [is_explained; 2]);
        }
    }

    #[test]
    fn a_leader_that_is_not_replaced_resumes_and_waits_longer_each_time() {
        let mut group = Group::with_disks(&[900, 5, 5]);
        for grace_period in [6, 12, 24, 48, 48] {
            assert_eq!(group.run(99), Some((grace_period, 2)));
            assert_eq!(group.run(17), None);
            assert!(group.fitness.is_resigning());
        }
        group.now += STABLE_AFTER;
        assert_eq!(group.run(99), Some((6, 2)));
    }

    #[test]
    fn short_stalls_add_up_only_if_they_take_most_of_the_time() {
        for (fast_ticks, gives_way) in [(4, false), (1, true)] {
            let mut group = Group::with_disks(&[5, 5, 5]);
            let has_given_way = (0..99).any(|tick| {
                group.delays_ms.insert(1, if tick % (4 + fast_ticks) < 4 { 900 } else { 5 });
                group.tick().is_some()
            });
            assert_eq!(has_given_way, gives_way);
        }
    }

    #[test]
    fn a_leader_with_faulty_links_gives_way_unless_all_links_are_faulty() {
        for cut in [[(1, 2), (1, 3)], [(2, 1), (3, 1)]] {
            let mut group = Group::with_cuts(&cut);
            assert_eq!(group.run(99), Some((6, 2)));
            assert_eq!(group.ask(|fitness, own| fitness.connected_at(own)), None);
        }
        assert_eq!(Group { late: vec![2, 3], ..Group::with_cuts(&[]) }.run(99), Some((6, 2)));
        assert_eq!(Group::with_cuts(&[(1, 2), (1, 3), (2, 3)]).run(999), None);
    }

    #[test]
    fn one_broken_link_moves_the_leader_to_a_member_that_reaches_both_ends() {
        assert_eq!(Group::with_cuts(&[(2, 1)]).run(99), Some((12, 3)));
        assert_eq!(Group { silent: vec![2], ..Group::with_cuts(&[(1, 2), (2, 1)]) }.run(99), Some((12, 3)));
    }

    #[test]
    fn a_faulty_follower_is_named_and_does_not_move_the_leader() {
        let links =
            |id: MetadId, others: &[MetadId]| vec![(id, Fault::Links(others.iter().copied().collect()))];
        for (mut group, faults) in [
            (Group::with_disks(&[5, 900, 5]), vec![(2, Fault::Disk { delay_ms: 900 })]),
            (Group::with_cuts(&[(2, 1), (2, 3)]), links(2, &[1, 3])),
            (Group::with_cuts(&[(2, 3)]), links(3, &[2])),
            (Group { late: vec![2], ..Group::with_cuts(&[]) }, links(2, &[1])),
            // A dead metad has its own health check.
            (Group { silent: vec![2], ..Group::with_cuts(&[(1, 2), (3, 2)]) }, vec![]),
        ] {
            assert_eq!(group.run(FAULT_TICKS - 1), None);
            assert!(group.faults().is_empty());
            assert_eq!(group.run(99), None);
            assert_eq!(group.faults(), faults);
            assert_eq!(group.ask(|fitness, own| fitness.connected_at(own)), Some(group.now));
        }
    }

    #[test]
    fn a_leader_stops_serving_after_silence_or_an_election() {
        let mut group = Group::with_disks(&[900, 5, 5]);
        group.tick();
        group.now += Duration::from_secs(2);
        assert!(!group.serves());
        group.tick();
        assert!(group.serves());
        for is_elected in [false, true] {
            let condition = MetadCondition { term: 1, voted_for: 2, is_elected, ..Default::default() };
            group.fitness.on_condition(group.now, 3, condition);
            assert_eq!(group.serves(), !is_elected);
        }
    }

    #[test]
    fn checks_that_fail_under_a_wrong_date_blame_no_link() {
        let mut group = Group { ahead: vec![2], ..Group::with_cuts(&[(2, 3)]) };
        group.run(99);
        assert_eq!(group.faults(), []);
        group.ahead.clear();
        group.run(99);
        assert_eq!(group.faults().len(), 1);
    }

    #[test]
    fn a_leader_whose_date_is_ahead_of_a_quorum_gives_way_to_one_of_its_members() {
        let run = |voters: usize, ahead: &[MetadId]| {
            Group { ahead: ahead.to_vec(), ..Group::with_disks(&[5; 5][..voters]) }.run(99)
        };
        assert_eq!(run(3, &[1]), Some((6, 2)));
        assert_eq!(run(5, &[1, 2]), Some((6, 3)));
        assert_eq!([run(1, &[1]), run(2, &[1]), run(3, &[2]), run(3, &[1, 2, 3])], [None; 4]);
    }
}
