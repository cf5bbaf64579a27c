//! What rots: our drives tell which blocks they found to be bad and which were mended, our sessions which are bad on every
//! replica. Counted here, and told to metad for its log of events, each count once.

use crate::metad::{ASK_AGAIN, Use};
use crate::node::Node;
use proto::control::{MetaAnswer, MetaRequest, Rot};
use proto::{BranchId, ChunkIndex, DriveId, RequestId, Span, Time};
use std::collections::BTreeMap;

/// What comes within so long is told together.
const COLLECT: Span = Span::secs(2);
/// Blocks without a good copy that are remembered, so that not every read of one is an event; and for how long.
const LOST_KNOWN: usize = 4096;
const LOST_FOR: Span = Span::secs(3600);

#[derive(Default)]
pub(crate) struct Rots {
    /// Found and mended since it was told.
    drives: BTreeMap<(BranchId, DriveId), (u64, u64)>,
    /// Bad everywhere: how many, and the first one's byte.
    lost: BTreeMap<BranchId, (u64, u64)>,
    known: BTreeMap<(BranchId, ChunkIndex, u32), Time>,
    /// Under way.
    saying: Option<(RequestId, BranchId, Rot)>,
    /// When something is to be said, if there is anything.
    at: Time,
}

impl Rots {
    fn is_idle(&self) -> bool {
        self.drives.is_empty() && self.lost.is_empty() && self.saying.is_none()
    }
    pub fn next_wake(&self) -> Time {
        if self.is_idle() { Time::FAR } else { self.at }
    }
    fn begin(&mut self, now: Time) {
        if self.is_idle() {
            self.at = now + COLLECT;
        }
    }
    pub fn on_drive(&mut self, now: Time, branch: BranchId, drive: DriveId, mended: bool) {
        self.begin(now);
        let (found, good) = self.drives.entry((branch, drive)).or_default();
        *(if mended { good } else { found }) += 1;
    }
    /// `offset`: bytes from the volume's beginning.
    pub fn everywhere(
        &mut self,
        now: Time,
        (branch, chunk, block): (BranchId, ChunkIndex, u32),
        offset: u64,
    ) {
        self.known.retain(|_, since| now.since(*since) < LOST_FOR);
        if self.known.len() >= LOST_KNOWN || self.known.contains_key(&(branch, chunk, block)) {
            return;
        }
        self.begin(now);
        self.known.insert((branch, chunk, block), now);
        let (blocks, first) = self.lost.entry(branch).or_insert((0, offset));
        (*blocks, *first) = (*blocks + 1, offset.min(*first));
    }
    fn next(&mut self) -> Option<(BranchId, Rot)> {
        if let Some((branch, (blocks, first))) = self.lost.pop_first() {
            return Some((branch, Rot::Everywhere { blocks, first }));
        }
        let ((branch, drive), (found, mended)) = self.drives.pop_first()?;
        Some((branch, Rot::Drive { drive, found, mended }))
    }
}

impl Node {
    pub(crate) fn tend_rot(&mut self, now: Time) {
        if self.rots.next_wake() > now {
            return;
        }
        if self.rots.saying.is_none() {
            let next = self.rots.next();
            let id = self.desk.request_id();
            self.rots.saying = next.map(|(branch, rot)| (id, branch, rot));
        }
        // Again under the same id, until somebody has heard it.
        let Some((request, branch, rot)) = self.rots.saying else { return };
        self.rots.at = now + ASK_AGAIN;
        self.ask_metad(Use::Rot(request), MetaRequest::Rot { request, branch, rot });
    }
    pub(crate) fn rot_heard(&mut self, now: Time, request: RequestId, answer: &MetaAnswer) {
        let heard = *answer != MetaAnswer::Unavailable;
        if heard && self.rots.saying.is_some_and(|s| s.0 == request) {
            self.rots.saying = None;
            self.rots.at = now;
        }
    }
}
