//! Credits: what lets a session write where a new extent may be needed.
//!
//! It owns what was asked for and waits. A write in a new generation needs an extent also where the one of an older
//! generation goes as soon as it is joined (`join`): on a full drive such a write gets one of those that are kept back, or
//! waits for one to come free. So a snapshot that was deleted leaves a full drive as it found it. Other writes wait for
//! what was lent that way. A drive that is still freeing extents when the wait is over says so, and the session asks again.

use crate::event::{Notice, Source};
use crate::replica::records::Branch;
use crate::space::table::{NONE, is_bit};
use crate::store::Store;
use proto::message::{Probe, Reply, Scope};
use proto::{Generation, Refusal, Span, Time, Version};

/// Credits of a session that has asked for none for so long are given to others, where space is short: it may have ended. If it has not,
/// its writes are admitted as long as anything is left; where nothing is, that replica is behind.
const UNUSED: Span = Span::secs(10);
/// A question waits so long for an extent that is on its way back: less than a session takes for silence.
const WAIT: Span = Span::millis(500);

/// A question that waits.
pub(crate) struct Asked {
    pub source: Source,
    token: u64,
    scope: Scope,
    want: u32,
    probe: Option<Probe>,
    until: Time,
}

impl Store {
    /// Credits for new extents, and whether a range could be written without any.
    pub(crate) fn credit(
        &mut self,
        source: Source,
        token: u64,
        scope: &Scope,
        want: u32,
        probe: Option<Probe>,
    ) -> Result<(), Refusal> {
        let until = self.now + WAIT;
        self.credit_until(source, token, scope, (want, probe), until)
    }

    fn credit_until(
        &mut self,
        source: Source,
        token: u64,
        scope: &Scope,
        (want, probe): (u32, Option<Probe>),
        until: Time,
    ) -> Result<(), Refusal> {
        self.check_epoch(scope)?;
        let (mut allocated, mut returns) = (false, false);
        if let Some(p) = probe {
            let replica = self.check_replica(scope)?;
            if p.range.end() > self.chunk_blocks(replica) {
                return Err(Refusal::Invalid);
            }
            let mut extents = p.range.extent()..p.range.end().div_ceil(16);
            allocated = match p.zero {
                true => self.promise(source, replica, p.generation, p.range),
                false => extents.clone().all(|e| self.disk().find(replica, e, p.generation).is_some()),
            };
            returns = !p.zero && !allocated && extents.all(|e| self.gives_back(replica, e, p.generation));
        }
        self.void_credits(|b| b.record.branch == scope.branch && b.creditor != (source, scope.epoch));
        let free = u64::from(self.disk().table.free_count());
        let mut spare = self.spare_for_guests();
        if spare < u64::from(want) * 4 {
            let now = self.now;
            self.void_credits(|b| b.record.branch != scope.branch && now.since(b.credited) > UNUSED);
            spare = self.spare_for_guests();
        }
        let granted = if allocated {
            // An overwrite needs none, but with one its session need not ask for the next. Half is left to those who do need one.
            u32::from(want > 0 && spare > 0 && self.credits < free / 2)
        } else if probe.is_some() {
            // For a write that is there already: it is refused only if the drive is full, not because others hold a stock.
            let (promised, reserve) = (self.promised(), self.reserve());
            let full = promised + if returns { 0 } else { self.kept_back() };
            let taken = self.credits + promised + reserve;
            let enough = |free: u64| want > 0 && free > full && free > taken;
            let soon = u64::from(self.disk().table.free_soon());
            let lent = self.now < self.lent_until;
            let freeing = self.sweeper.frees() || enough(soon);
            if want > 0 && !enough(free) && !self.bugs().refuse_freed {
                if (returns || lent || freeing) && self.now < until {
                    self.asked.push(Asked { source, token, scope: *scope, want, probe, until });
                    return Ok(());
                } else if lent || freeing {
                    return Err(Refusal::SpacePending);
                }
            }
            if returns && enough(free) {
                self.lent_until = self.now + WAIT;
            }
            u32::from(enough(free))
        } else {
            // Never all that is left: other sessions ask too, and what a resync pulls takes no credit. All stocks together are
            // at most a quarter of what is free: those that nobody spends would starve the others.
            let most = spare.div_ceil(4).min((free / 4).saturating_sub(self.credits));
            u32::try_from(most).unwrap_or(u32::MAX).min(want)
        };
        self.credits += u64::from(granted);
        let now = self.now;
        let b = self.disk_mut().records.branch_mut(scope.branch).ok_or(Refusal::UnknownReplica)?;
        b.credits += u64::from(granted);
        (b.creditor, b.credited) = ((source, scope.epoch), now);
        if granted < want && !allocated && !std::mem::replace(&mut self.space_low, true) {
            self.notice(Notice::SpaceLow { free_extents: free });
        } else if spare > 2 * self.kept_back() {
            // Said again when it comes again.
            self.space_low = false;
        }
        self.reply(source, token, scope.branch, Reply::Credit { granted, allocated });
        Ok(())
    }

    fn spare_for_guests(&self) -> u64 {
        let free = u64::from(self.disk().table.free_count());
        free.saturating_sub(self.credits + self.promised() + self.kept_back())
    }

    /// What an extent has in an older generation goes once this generation has a home: no kept view tells them apart. (A list
    /// that does not know the generation may not know a snapshot before it.)
    fn gives_back(&self, replica: u32, extent: u32, generation: Generation) -> bool {
        let disk = self.disk();
        let b = disk.records.branch_of(replica);
        let list = b.record.list;
        let newest = disk.records.replica(replica).index.get(extent);
        if newest == NONE || is_bit(newest) || !list.named || generation > list.head {
            return false;
        }
        let old = disk.table.get(newest).generation;
        let apart = b.kept.at_or_above(old).is_some_and(|view| view < generation);
        old < list.open && !apart && disk.records.replica(replica).attempt.is_none()
    }

    pub(crate) fn credit_deadline(&self) -> Time {
        self.asked.iter().map(|a| a.until).min().unwrap_or(Time::FAR)
    }
    /// Asks again for those that wait: extents may have come free, or it is time to say no.
    pub(crate) fn push_credits(&mut self) {
        if self.asked.is_empty() {
            return;
        }
        // What was freed can be taken once that is flushed.
        let journal = &self.disk().journal;
        self.flusher.wanted |= journal.applied > journal.flushed;
        for a in std::mem::take(&mut self.asked) {
            if let Err(refusal) = self.credit_until(a.source, a.token, &a.scope, (a.want, a.probe), a.until) {
                let version = Version::ZERO;
                self.reply(a.source, a.token, a.scope.branch, Reply::Refused { refusal, version });
            }
        }
    }

    /// What was granted on a connection that is gone is nobody's: its session asks anew.
    pub(crate) fn void_credits(&mut self, whose: impl Fn(&Branch) -> bool) {
        let mut void = 0;
        for (_, b) in self.disk_mut().records.branches.iter_mut().filter(|(_, b)| whose(b)) {
            void += std::mem::take(&mut b.credits);
        }
        self.credits -= void;
    }
}
