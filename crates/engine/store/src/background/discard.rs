//! Discards freed extents on the device (TRIM), so that an SSD or a thin volume can reclaim them. An *extent*
//! here is 64 KiB of the drive. A guest's discard is a different thing, and only makes its blocks read as
//! zeroes.
//!
//! The store calls [`Discarder::advance`] in each pass over its background work.
//!
//! An extent is discarded only after it has stayed free for the policy's delay. A busy drive reuses most
//! freed extents sooner, and discarding those would only slow it down. Adjacent extents share one operation,
//! and one batch of operations is in flight at a time.
//!
//! # Invariants
//!
//! - Only allocatable extents are discarded, so no checkpoint refers to them and no I/O on them is in
//!   flight.
//! - An extent is not allocatable while its discard is in flight.
//! - A batch takes only space that guests could allocate, and never space that was promised to a session
//!   for its next writes.

use crate::context::{Context, Job, Phase};
use crate::event::{DiscardPolicy, IoOp, IoResult, Notice};
use crate::format::layout::Page;
use crate::space::allocator::Allocator;
use proto::limits::{BLOCKS_PER_EXTENT, EXTENT};
use proto::{Span, Time};
use std::ops::Range;

/// The maximum number of extents in one batch (16 MiB).
const BATCH_EXTENTS: u32 = 256;
/// The maximum number of operations in one batch.
const BATCH_OPERATIONS: u32 = 16;
/// Each operation counts as at least this many extents (1 MiB) towards the rate limit, because a device's
/// cost depends on the number of operations too.
const OPERATION_EXTENTS_MIN: u32 = 16;
/// How long to wait before checking again whether a full drive can spare extents for a batch.
const FULL_RETRY_INTERVAL: Span = Span::secs(1);

/// The schedule of discards.
#[derive(Default)]
pub(crate) struct Discarder {
    /// `None` if discards are disabled, or if the device has refused one.
    policy: Option<DiscardPolicy>,
    /// The number of operations in flight.
    in_flight: u32,
    /// When the next batch may start.
    next_at: Time,
}

impl Discarder {
    pub fn set_policy(&mut self, policy: Option<DiscardPolicy>) {
        self.policy = policy;
    }

    pub fn deadline(&self, cx: &Context) -> Time {
        let idle = self.policy.is_some() && self.in_flight == 0 && cx.phase == Phase::Running;
        if idle && cx.disk().space.has_undiscarded() { self.next_at } else { Time::NEVER }
    }

    /// Starts the next batch if it is due. If no extent is old enough, starts the delay for the newer ones.
    pub fn advance(&mut self, cx: &mut Context, allocator: &Allocator) {
        let Some(policy) = self.policy else { return };
        if cx.now < self.deadline(cx) {
            return;
        }

        if cx.disk_mut().space.age_undiscarded() {
            self.next_at = cx.now + policy.delay;
            return;
        }

        // Writes cannot use an extent during its discard, so a batch takes at most a quarter of the available
        // ones.
        let available = allocator.available_to_guests(cx).min(cx.disk().space.free_pages() / 16);
        let mut left = u32::try_from(available / 4).unwrap_or(u32::MAX).min(BATCH_EXTENTS);

        // The bytes that count towards the rate limit.
        let mut charged = 0;
        while self.in_flight < BATCH_OPERATIONS
            && let disk = cx.disk_mut()
            && let Some(extents) = disk.space.begin_discard(&disk.layout, left)
        {
            let count = extents.end - extents.start;
            let offset = cx.disk().layout.data(Page { physical: extents.start, index: 0 });
            cx.submit(Job::Discard(extents), IoOp::Discard { offset, blocks: count * BLOCKS_PER_EXTENT });
            self.in_flight += 1;
            left -= count;
            charged += u64::from(count.max(OPERATION_EXTENTS_MIN)) * EXTENT as u64;
        }

        let pause = Span(Span::secs(charged).0 / policy.bytes_per_sec);
        self.next_at = cx.now + if charged == 0 { FULL_RETRY_INTERVAL } else { pause };
    }

    /// Makes the extents allocatable again. A failure only ends discarding, because no data depends on it.
    pub fn on_io(&mut self, cx: &mut Context, extents: Range<u32>, result: &IoResult) {
        self.in_flight -= 1;
        cx.disk_mut().space.end_discard(extents);

        // The other operations of the batch may fail too, but one notice is enough.
        if let IoResult::Failed(errno) = *result
            && self.policy.is_some()
        {
            self.policy = None;
            cx.notice(Notice::DiscardRefused { errno });
        }
    }
}
