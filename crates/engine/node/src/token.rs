//! The layout of the 64-bit tokens that match replies to data-plane requests.
//!
//! A request to another node carries a token, and its reply repeats it. The senders are *sessions* (the writers of the
//! attached volumes), snapshot readers, *resyncs* (which fill stale replicas), *read-backs* (which check a replica
//! before another is erased), the read cache and the node itself.
//!
//! They all share one link to each peer. The high bits of a token identify the sender, so that its reply can be routed:
//!
//! | bit 63 | bits 62 to 48 | sender |
//! | --- | --- | --- |
//! | 0 | instance tag, not 0 | a session or snapshot reader; bits 47 to 0 are its own token |
//! | 1 | bits 62 and 61 clear | a resync |
//! | 1 | bit 62 clear, bit 61 set | a read-back or, with bit 60, an examination or appraisal that metad has ordered |
//! | 1 | bit 62 set, bit 61 clear | the node: lease requests and remote attachments |
//! | 1 | bits 62 and 61 set | the read cache |
//!
//! Token 0 marks a request that expects no reply, or a reply that was not requested.

/// The first token of the resync range.
pub(crate) const RESYNC_BASE: u64 = 1 << 63;
/// The first token of the read-backs.
pub(crate) const READ_BACK_BASE: u64 = RESYNC_BASE | 1 << 61;
/// The first token of the examinations.
pub(crate) const EXAMINATION_BASE: u64 = READ_BACK_BASE | 1 << 60;
/// The first token of the appraisals for a rescue.
pub(crate) const APPRAISAL_BASE: u64 = EXAMINATION_BASE | 1 << 59;
/// The first token of the node's own range.
pub(crate) const NODE_BASE: u64 = RESYNC_BASE | 1 << 62;
/// The first token of the read cache.
pub(crate) const CACHE_BASE: u64 = NODE_BASE | 1 << 61;
/// The number of low bits available to a session or snapshot reader.
pub(crate) const INSTANCE_SHIFT: u32 = 48;
/// The largest instance tag.
pub(crate) const INSTANCE_TAG_MAX: u64 = 0x7fff;
