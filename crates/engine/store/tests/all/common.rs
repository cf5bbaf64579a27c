//! Builders for drives and requests, shared by the tests and the example.
//!
//! The values describe one replica in its first session. Callers override fields with struct update syntax.
#![allow(dead_code, reason = "the example and the fuzzer use only some of the builders")]

use fake_drive::Medium;
use proto::message::{BranchInfo, ChunkRecord, ManifestQuery, Request, ResyncAttempt, Run, Scope, View};
use proto::record::Checksum;
use proto::*;
use store::event::FetchedExtent;
use store::{FormatParams, MountParams, Source};

pub const CLUSTER: ClusterId = ClusterId(1);
const NODE: NodeId = NodeId(2);
pub const DRIVE: DriveId = DriveId(3);
pub const BRANCH: BranchId = BranchId(5);
pub const CHUNK: ChunkIndex = ChunkIndex(0);
pub const INCARNATION: Incarnation = Incarnation(7);
/// The connection on which the session's requests arrive.
pub const SESSION: Source = Source(1);

/// Returns a formatted drive. `size` and `journal` are in bytes.
pub fn formatted(size: u64, journal: Option<u64>, volatile: bool) -> Medium {
    let mut medium = Medium::new(size, volatile);
    let params = FormatParams { size, cluster: CLUSTER, node: NODE, drive: DRIVE, journal };
    medium.format(&params).expect("the drive is large enough");
    medium
}

/// Returns the parameters for mount number `mount` during boot number `boot`.
pub fn mount_params(size: u64, boot: u8, mount: u64) -> MountParams {
    MountParams {
        size,
        boot_id: [boot; 16],
        has_failed: false,
        cluster: CLUSTER,
        node: NODE,
        mount_id: MountId(mount),
        volatile_cache: true,
        now: Time(1),
    }
}

pub fn scope() -> Scope {
    Scope { drive: DRIVE, branch: BRANCH, epoch: Epoch(1), incarnation: INCARNATION, ..Scope::default() }
}

/// Returns a block that begins with `value`. Of successive values, some shrink to almost nothing, some to a quarter or
/// a half, and some not at all.
pub fn page(value: u64) -> Vec<u8> {
    noisy_page(value, [0, 1000, 2000, 0, limits::BLOCK][(value % 5) as usize])
}

/// Returns a block that is filled with `value`, except that `noise` bytes after the first eight cannot be compressed.
pub fn noisy_page(value: u64, noise: usize) -> Vec<u8> {
    let mut page = value.to_le_bytes().repeat(limits::BLOCK / 8);
    let mut state = value;
    for word in page.as_chunks_mut::<8>().0.iter_mut().skip(1).take(noise / 8) {
        state = proto::checksum::xxh3(value, &state.to_le_bytes());
        word.copy_from_slice(&state.to_le_bytes());
    }
    page
}

/// Returns the label that a volume has from commit `as_of` on.
pub fn label(compression: bool, as_of: u64) -> VolumeLabel {
    VolumeLabel { name: "vol1".into(), compression, as_of: CommitIndex(as_of), ..Default::default() }
}

/// Returns one block for each of `values`.
pub fn pages(values: &[u64]) -> Payload {
    Payload::copy_of(&values.iter().flat_map(|value| page(*value)).collect::<Vec<_>>())
}

/// Returns a request that creates the replicas of chunks 0, 1, ... with the given incarnations.
pub fn create(
    geometry: Geometry,
    parent: Option<(BranchId, Generation)>,
    generation: u32,
    incarnations: &[u64],
) -> Request {
    let generation = Generation(generation);
    let label = proto::VolumeLabel { name: "vol1".into(), ..Default::default() };
    let info = BranchInfo { branch: BRANCH, label, geometry, parent, relink: None, generation };
    let chunks = (0..).zip(incarnations).map(|(chunk, incarnation)| ChunkRecord {
        chunk: ChunkIndex(chunk),
        incarnation: Incarnation(*incarnation),
        configuration: Configuration::default(),
    });
    Request::Create { info, chunks: chunks.collect() }
}

pub fn read(view: View, first: u32, count: u32) -> Request {
    Request::Read { view, range: BlockRange::new(first, count), bypass_cache: false, source_process: None }
}

pub fn record(kind: RecordKind, generation: u32, seq: u64, range: BlockRange, payload: &Payload) -> Record {
    Record {
        kind,
        branch: BRANCH,
        chunk: CHUNK,
        range,
        version: Version::new(Epoch(1), seq),
        generation: Generation(generation),
        incarnation: INCARNATION,
        key: KeyId(0),
        checksums: Record::checksums_of(CLUSTER, payload),
    }
}

/// Returns a resync attempt whose target is the replica in `scope`.
pub fn attempt(scope: Scope, number: u64, generation: u32, views: Generations) -> ResyncAttempt {
    ResyncAttempt {
        number,
        epoch: scope.epoch,
        chunk: scope.chunk,
        configuration: scope.configuration,
        generation: Generation(generation),
        views,
        include_head: true,
        source: ReplicaLocation { node: NodeId(1), drive: DriveId(1), incarnation: Incarnation(1) },
        source_process: ProcessNumber(1),
        target: ReplicaLocation { node: NODE, drive: scope.drive, incarnation: scope.incarnation },
        target_process: ProcessNumber(1),
        accept_bad_blocks: false,
        compare_all: false,
        size: 64 << 20,
    }
}

/// Returns a resync fetch of `extent` into the first generation.
pub fn fetched(token: u64, attempt: u64, extent: u32, runs: Vec<Run>, payload: Payload) -> FetchedExtent {
    FetchedExtent {
        token,
        attempt,
        epoch: Epoch(1),
        source: SESSION,
        branch: BRANCH,
        chunk: CHUNK,
        extent,
        generation: Generation(1),
        previous_view: Generation(0),
        version: runs.iter().map(|run| run.version).max().expect("an extent has a run"),
        blocks: u16::MAX,
        runs,
        checksums: (0..payload.blocks()).map(|block| Checksum::of(CLUSTER, payload.block(block))).collect(),
        payload,
    }
}

/// Requests the manifest of the head and of those `views` that are above `base`.
pub fn manifest(base: u32, views: &Generations) -> Request {
    let base = Generation(base);
    let query = ManifestQuery {
        base,
        views: views.above(base),
        include_head: true,
        extents: 0..1 << 16,
        ..ManifestQuery::default()
    };
    Request::Manifest(query.into())
}
