//! Sizes, limits and timeouts that several crates share.
//!
//! Compile-time assertions check the relations between them. `docs/reference/limits.md` lists those that
//! concern operators.

use crate::time::Span;

/// The size of a block in bytes. A block is the unit of checksums and of atomic writes.
pub const BLOCK: usize = 4096;
/// The size of an extent in bytes. An extent is the unit of space allocation and of resync.
pub const EXTENT: usize = 65536;
/// The number of blocks in an extent.
pub const BLOCKS_PER_EXTENT: u32 = 16;
/// The size in bytes of the sectors that guests address. The session handles writes smaller than a block by
/// read-modify-write.
pub const SECTOR: usize = 512;

/// The base-2 logarithm of the smallest chunk size, 16 MiB.
pub const CHUNK_SHIFT_MIN: u8 = 24;
/// The base-2 logarithm of the default chunk size, 256 MiB.
pub const CHUNK_SHIFT_DEFAULT: u8 = 28;
/// The base-2 logarithm of the largest chunk size, 4 GiB.
pub const CHUNK_SHIFT_MAX: u8 = 32;
/// The number of blocks in the largest chunk.
pub const CHUNK_BLOCKS_MAX: u32 = 1 << (CHUNK_SHIFT_MAX - 12);

/// The smallest volume size in bytes.
pub const VOLUME_SIZE_MIN: u64 = BLOCK as u64;
/// The largest volume size in bytes.
pub const VOLUME_SIZE_MAX: u64 = 16 << 40;
/// Volume sizes are multiples of this many bytes.
pub const VOLUME_SIZE_STEP: u64 = SECTOR as u64;
/// The maximum length of a name in bytes. CSI allows volume and snapshot names of this length.
pub const NAME_MAX: usize = 128;

/// The most chunks that a session creates before it has metad commit them. This bounds the size of each message and
/// Raft command of a creation, and the work that a new session repeats.
pub const CREATION_WINDOW: u32 = 1024;

/// The default number of replicas per chunk.
pub const COPIES_DEFAULT: u8 = 3;
/// The maximum number of replicas per chunk that a class may specify.
pub const COPIES_MAX: u8 = 5;
/// The maximum number of members in a chunk configuration, including replicas that are replacing others.
pub const MEMBERS_MAX: usize = 8;
/// Returns the default number of in-sync replicas that a write needs: two, unless the loss of one node would
/// then block the volume.
pub const fn min_in_sync_default(copies: u8) -> u8 {
    if copies > 2 { 2 } else { 1 }
}

/// The maximum length of a guest request that NBD advertises, in bytes.
pub const REQUEST_ADVERTISED: u32 = 32 << 20;
/// The maximum length of a guest read or write that is actually accepted, in bytes.
pub const REQUEST_MAX: u32 = 64 << 20;

/// The number of high bits of an epoch that hold the lineage. The remaining bits count sessions.
pub const LINEAGE_BITS: u32 = 6;
/// The largest session counter within one lineage.
pub const EPOCH_COUNTER_MAX: u32 = (1 << (32 - LINEAGE_BITS)) - 1;
/// The epoch used by snapshot readers, which have no session. Replicas serve it only views that are sealed,
/// retained and complete. No session has this epoch, because a branch's first epoch is 1.
pub const READER_EPOCH: crate::ids::Epoch = crate::ids::Epoch(0);

/// The size of a frame header in bytes.
pub const FRAME_HEADER: usize = 128;
/// The maximum size of a frame body in bytes.
pub const FRAME_BODY_MAX: usize = 16 << 20;
/// The maximum size of a frame payload in bytes, and therefore of the data in one read reply.
pub const FRAME_PAYLOAD_MAX: usize = 1 << 20;

/// The most shards in one blockd process. Two nodes have one link in each direction for each pair of their shards.
pub const SHARDS_MAX: u8 = 16;
/// The nominal duration of a lease (`docs/internals/consistency.md#reads-and-leases`).
pub const LEASE_DURATION: Span = Span::secs(3);
/// The interval at which the holder renews its lease.
pub const LEASE_RENEW_INTERVAL: Span = Span::secs(1);
/// How long the holder relies on a lease, counted from before its request. The margin allows for clock drift.
pub const LEASE_HOLDER_VALIDITY: Span = Span::millis(2700);
/// How long a replica waits after its last grant before it considers the lease expired.
pub const LEASE_EXPIRY_WAIT: Span = Span::millis(3030);

/// How long a session waits for a lost connection to come back before it suspects the replica
/// (`docs/internals/consistency.md#membership`).
pub const RECONNECT_GRACE: Span = Span::millis(300);
/// How long a session waits for a connected replica to respond before it suspects the replica.
pub const RESPONSE_TIMEOUT: Span = Span::secs(2);
/// How long a replica must be silent before a session breaks a tie against it without metad's evidence. By
/// then metad has usually marked an isolated node down, and the session's dead connections have timed out.
pub const TIE_BREAK_AFTER: Span = Span::secs(5);
/// How long opening an export waits while the current session holder is closing or may be dead.
pub const EXPORT_OPEN_TIMEOUT: Span = Span::secs(6);
/// The delay between the last client's disconnect and the end of the session. It is long enough for
/// consecutive clients to share a session, and short enough for a guest that continues on another node.
pub const IDLE_CLOSE_DELAY: Span = Span::millis(50);
/// The longer delay before an idle session ends. It applies if the client left writes unfinished, which the
/// next session otherwise has to reconcile. It also applies if a returning client could not get the session
/// back, because a handover is pending or metad has no leader.
pub const IDLE_CLOSE_DELAY_MAX: Span = Span::secs(2);

/// The interval between a node's heartbeats to metad.
pub const HEARTBEAT_INTERVAL: Span = Span::millis(500);
/// How long after a guest or node has stopped a heartbeat may still arrive that shows it running. Only a later one
/// proves that a request is blocked for good.
pub const DISCONNECT_NOTICE_DELAY: Span = Span::millis(300);
/// metad considers a node dead after this long without a heartbeat.
pub const NODE_DEAD_TIMEOUT: Span = Span::secs(2);
/// The default of the cluster setting `down_out`: how long a node is dead before its replicas are rebuilt
/// elsewhere.
pub const DOWN_OUT_DEFAULT: Span = Span::secs(600);
/// The default duration of one scrub pass over a drive: two weeks.
pub const SCRUB_DEFAULT: Span = Span::secs(14 * 86_400);

/// The default of the cluster setting `full_percent`: the usage at which a drive stops allocating space for
/// guests. The rest is reserved for resyncs and repairs.
pub const FULL_PERCENT_DEFAULT: u8 = 95;

/// A drive flushes without being asked when a write has been unflushed for this long.
pub const SELF_FLUSH_AFTER: Span = Span::secs(1);
/// A drive flushes without being asked when this many bytes are unflushed.
pub const SELF_FLUSH_BYTES: u64 = 64 << 20;

/// The journal's size is the drive's size divided by this number, clamped to [`JOURNAL_MIN`] and
/// [`JOURNAL_MAX`].
pub const JOURNAL_DIVISOR: u64 = 64;
/// The smallest journal size in bytes.
pub const JOURNAL_MIN: u64 = 4 << 20;
/// The largest journal size in bytes.
pub const JOURNAL_MAX: u64 = 128 << 20;
/// The default for the memory of a drive's block map and checksum cache, in bytes.
pub const MAP_BYTES_DEFAULT: u64 = 512 << 20;
/// While the block map has its default size, a host's drives share its memory divided by this number as their checksum
/// cache. The checksums of 1 TiB take 1 GiB.
pub const CHECKSUM_CACHE_DIVISOR: u64 = 64;
/// The history memory of a store that has not been given a limit, and the least default for a host, in bytes.
pub const HISTORY_BYTES_DEFAULT: u64 = 512 << 20;
/// By default, a host's drives share its memory divided by this number as their history memory.
pub const HISTORY_MEMORY_DIVISOR: u64 = 16;
/// Above this percentage of a drive's history memory, metad shortens the rewind history of the largest user.
pub const HISTORY_SHORTEN_PERCENT: u64 = 80;
/// The default for how long data must go without a write before a drive packs it.
pub const SETTLE_TIME_DEFAULT: Span = Span::secs(3600);
/// The size in bytes of the smallest drive that can be formatted.
pub const DRIVE_MIN: u64 = 256 << 20;
/// The maximum number of slices of a drive. Each needs [`DRIVE_MIN`] bytes.
pub const SLICES_MAX: u8 = 8;

/// While the watermarks advance, they are sent to replicas and stored at least this often
/// (`docs/internals/consistency.md#writes`).
pub const WATERMARK_INTERVAL: Span = Span::secs(1);

// The holder stops using a lease before the replica admits another session, and it has two chances to renew.
const _: () = assert!(LEASE_HOLDER_VALIDITY.0 < LEASE_DURATION.0 && LEASE_DURATION.0 < LEASE_EXPIRY_WAIT.0);
const _: () = assert!(2 * LEASE_RENEW_INTERVAL.0 < LEASE_HOLDER_VALIDITY.0);
// After a node dies, detection (2 s) and lease expiry (3.03 s) both fit in the 6 s that a connecting client
// waits.
const _: () = assert!(NODE_DEAD_TIMEOUT.0 + LEASE_EXPIRY_WAIT.0 < EXPORT_OPEN_TIMEOUT.0);
const _: () = assert!(EXTENT == BLOCK * BLOCKS_PER_EXTENT as usize);
const _: () = assert!(REQUEST_ADVERTISED <= REQUEST_MAX);
const _: () = assert!(COPIES_MAX as usize + 2 <= MEMBERS_MAX);

/// The maximum number of bytes in flight on one export connection: write payloads, read buffers and unsent
/// replies. Beyond it the server stops reading, so it is exceeded by at most one request.
pub const EXPORT_CREDIT_BYTES: usize = 32 << 20;
/// The maximum number of requests in flight on one export connection.
pub const EXPORT_CREDIT_REQUESTS: usize = 1024;
/// Bulk data makes way for a while after a read or write of at most this many blocks. That covers the pages of common
/// databases.
pub const SMALL_BLOCKS_MAX: u32 = 4;
/// How long a node holds [staged](crate::message::Request::Stage) data for which no record arrives.
pub const STAGING_LIFETIME: Span = Span::secs(10);

/// After a jump, plans delete no snapshots for this long, so that a wrong clock can be corrected first.
pub const JUMP_HOLD_MS: u64 = 60 * 60_000;

/// The size of a fire drill's scratch volume in bytes.
pub const DRILL_VOLUME_SIZE: u64 = 64 << 20;
/// A node refuses an order to reboot, shut down or crash if the checks for it began longer ago, in milliseconds.
pub const STOP_ORDER_LIFETIME_MS: u64 = 10_000;
