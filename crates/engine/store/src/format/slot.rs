//! The encoding of *record slots*, the 384-byte records that describe branches and replicas. Journal entries
//! and the table log store them.
//!
//! | Content | Describes |
//! | --- | --- |
//! | [`BranchRecord`] | A *branch*, the history of one volume: its newest session, its size, and metad's newest *retention list* of its snapshots |
//! | [`ReplicaRecord`] | This drive's replica of one chunk of a branch |
//! | [`RetentionWindow`] | Which *generations* (the writes between two snapshots) are *retained*, because their snapshot exists |
//! | [`ZeroWindow`] | Which extents a generation has discarded entirely (its *zero markers*) |
//!
//! A generation is *sealed* once a snapshot has ended it, and the *head* is the one being written. Each
//! public type has a `Raw` counterpart with the exact bytes.

use proto::limits::NAME_MAX;
use proto::{
    BranchId, ChunkIndex, CommitIndex, ConfigNumber, Configuration, DriveId, Epoch, Generation, Generations,
    Geometry, Incarnation, Level, Member, MemberState, NodeId, Relink, ReplicaLocation, Version,
    VolumeCondition, VolumeLabel, Watermarks,
};
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Size of a record slot in bytes.
pub const RECORD_SLOT: usize = 384;

/// The persistent state of a branch that has replicas on this drive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BranchRecord {
    /// The branch's id.
    pub branch: BranchId,
    /// The newest session epoch seen. Requests from older epochs are refused.
    pub epoch: Epoch,
    /// The node that fenced with this epoch, or 0 if unknown.
    pub holder: NodeId,
    /// The highest watermarks that a session has reported.
    pub watermarks: Watermarks,
    /// The journal sequence number at which the record was created or its in-doubt state was last cleared.
    pub clear_seq: u64,
    /// The journal sequence number at which the record was created or its replicas were last compared with
    /// their peers.
    pub compared_seq: u64,
    /// The first unsealed generation of the last retention list from before the branch became uncompared, or 0 if no
    /// later list has sealed more. The drive may have lost writes of the snapshots that only later lists name.
    pub unsealed_at_crash: Generation,
    /// The highest generation named by a `Create` request. Informational only.
    pub generation: Generation,
    /// For a clone, the branch and generation that it was created from.
    pub parent: Option<(BranchId, Generation)>,
    /// The link that has replaced the one to `parent`, after a flatten or a consolidation.
    pub relink: Option<Relink>,
    /// The volume's size and chunk size.
    pub geometry: Geometry,
    /// The volume's newest label, for metadata recovery and salvage. At most [`NAME_MAX`] bytes of the name
    /// are stored.
    pub label: VolumeLabel,
    /// The newest retention list applied.
    pub retention: RetentionRecord,
}

/// The scalar fields of the newest retention list applied to a branch. The retained generations are stored
/// separately, in [`RetentionWindow`]s.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RetentionRecord {
    /// The list's index, or 0 if no list was ever applied.
    pub index: CommitIndex,
    /// All generations below this one are sealed. Never decreases.
    pub first_unsealed: Generation,
    /// The head's generation when the list was issued. Never decreases.
    pub head: Generation,
    /// The list does not apply to replicas with a higher incarnation, which were placed later.
    pub last_incarnation: Incarnation,
    /// True if a volume points at the branch, so that its head is a readable view.
    pub has_volume: bool,
}

impl RetentionRecord {
    /// Returns true if there is no list, or if the list's generations are in order.
    fn is_possible(&self) -> bool {
        self.index.0 == 0 || (Generation::FIRST <= self.first_unsealed && self.first_unsealed <= self.head)
    }
}

/// The persistent state of this drive's replica of one chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaRecord {
    /// The replica's branch.
    pub branch: BranchId,
    /// The replica's chunk.
    pub chunk: ChunkIndex,
    /// Distinguishes this placement of the replica from earlier and later ones.
    pub incarnation: Incarnation,
    /// The newest chunk configuration that a session has sent.
    pub configuration: Configuration,
    /// The replica holds every retained generation up to this one (0 for none). Ignored while `is_complete`
    /// is set.
    pub complete_through: Generation,
    /// True if the newest retention list counts the replica as in-sync. It then holds every retained
    /// generation that is sealed.
    pub is_complete: bool,
}

/// Generations covered by one [`RetentionWindow`].
pub const GENERATIONS_PER_WINDOW: u32 = 1536;

/// The retained generations of a branch within one range of [`GENERATIONS_PER_WINDOW`] generations.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RetentionWindow {
    /// The branch.
    pub branch: BranchId,
    /// The window starts at generation `window * GENERATIONS_PER_WINDOW`.
    pub window: u32,
    /// The retention list that last changed the window. Informational only.
    pub index: CommitIndex,
    /// The generations in the window that a list has retained and no later list has withdrawn.
    pub retained: Generations,
}

/// Extents covered by one [`ZeroWindow`].
pub const EXTENTS_PER_WINDOW: u32 = 1024;
/// One bit for each extent of a [`ZeroWindow`].
pub type ZeroBits = [u64; EXTENTS_PER_WINDOW as usize / 64];

/// The zero markers of one generation of a replica, within one range of [`EXTENTS_PER_WINDOW`] extents. A
/// marked extent reads as zeroes wherever the generation holds no other block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ZeroWindow {
    /// The replica's branch.
    pub branch: BranchId,
    /// The replica's chunk.
    pub chunk: ChunkIndex,
    /// The replica's incarnation.
    pub incarnation: Incarnation,
    /// The generation that the markers belong to.
    pub generation: Generation,
    /// The window starts at extent `window * EXTENTS_PER_WINDOW`.
    pub window: u32,
    /// An upper bound for the versions of all markers in the window.
    pub version: Version,
    /// The marked extents.
    pub bits: ZeroBits,
}

/// The content of a record slot.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Slot {
    /// The slot is unused.
    #[default]
    Empty,
    /// A branch.
    Branch(BranchRecord),
    /// A replica.
    Replica(ReplicaRecord),
    /// A window of a branch's retained generations.
    Retention(RetentionWindow),
    /// A window of a replica's zero markers.
    Zeroes(ZeroWindow),
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawBranch {
    kind: u8,
    chunk_shift: u8,
    name_length: u8,
    /// [`FLAG_IN_TRASH`], [`FLAG_HAS_VOLUME`], [`FLAG_COMPRESSION`] and [`FLAG_RESTORING`].
    flags: u8,
    epoch: U32,
    branch: U64,
    holder: U32,
    generation: U32,
    committed_epoch: U32,
    durable_epoch: U32,
    committed_seq: U64,
    durable_seq: U64,
    clear_seq: U64,
    size: U64,
    parent: U64,
    parent_generation: U32,
    relink_from: U32,
    name: [u8; NAME_MAX],
    label_index: U64,
    list_index: U64,
    list_first_unsealed: U32,
    list_head: U32,
    list_last_incarnation: U64,
    relink_parent: U64,
    relink_size: U64,
    relink_generation: U32,
    reserved: U32,
    compared_seq: U64,
    /// The ID of the data key, or 0 if the branch is not encrypted.
    key: U64,
    unsealed_at_crash: U32,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawMember {
    drive: U64,
    incarnation: U64,
    node: U32,
    state: u8,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawReplica {
    kind: u8,
    members: u8,
    reserved: U16,
    chunk: U32,
    branch: U64,
    incarnation: U64,
    number: U64,
    member: [RawMember; proto::limits::MEMBERS_MAX],
    complete: U32,
    is_complete: u8,
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawWindow {
    kind: u8,
    reserved: [u8; 3],
    window: U32,
    branch: U64,
    index: U64,
    reserved2: U64,
    bits: [u8; GENERATIONS_PER_WINDOW as usize / 8],
}

#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawZeroes {
    kind: u8,
    reserved: [u8; 3],
    window: U32,
    branch: U64,
    incarnation: U64,
    chunk: U32,
    generation: U32,
    epoch: U32,
    reserved2: U32,
    seq: U64,
    bits: [U64; EXTENTS_PER_WINDOW as usize / 64],
}
const _: () = assert!(size_of::<RawZeroes>() <= RECORD_SLOT);
const _: () = assert!(size_of::<RawBranch>() <= RECORD_SLOT && size_of::<RawReplica>() <= RECORD_SLOT);
const _: () = assert!(size_of::<RawWindow>() <= RECORD_SLOT);

const KIND_BRANCH: u8 = 1;
const KIND_REPLICA: u8 = 2;
const KIND_RETENTION: u8 = 3;
const KIND_ZEROES: u8 = 4;

const FLAG_IN_TRASH: u8 = 1;
const FLAG_HAS_VOLUME: u8 = 2;
const FLAG_COMPRESSION: u8 = 4;
const FLAG_RESTORING: u8 = 8;

impl Slot {
    /// Encodes the slot. Unused bytes are zero.
    pub fn encode(&self) -> [u8; RECORD_SLOT] {
        let mut out = [0; RECORD_SLOT];
        let mut put = |raw: &[u8]| out[..raw.len()].copy_from_slice(raw);
        match self {
            Slot::Empty => {}
            Slot::Branch(branch) => put(RawBranch::of(branch).as_bytes()),
            Slot::Replica(replica) => put(RawReplica::of(replica).as_bytes()),
            Slot::Retention(window) => put(RawWindow::of(window).as_bytes()),
            Slot::Zeroes(window) => put(RawZeroes::of(window).as_bytes()),
        }
        out
    }

    /// Raises the watermarks in an encoded slot to those of `branch`, if the slot holds that branch.
    pub(crate) fn raise_watermarks(image: &mut [u8; RECORD_SLOT], branch: &BranchRecord) {
        if let Ok((raw, _)) = RawBranch::mut_from_prefix(image)
            && (raw.kind, raw.branch.get()) == (KIND_BRANCH, branch.branch.0)
        {
            let mut watermarks = raw.watermarks();
            watermarks.raise(branch.watermarks);
            raw.set_watermarks(watermarks);
        }
    }

    /// Decodes a slot, or returns `None` if its kind is unknown or its fields are invalid.
    pub fn decode(bytes: &[u8]) -> Option<Slot> {
        match bytes.first()? {
            0 => Some(Slot::Empty),
            &KIND_BRANCH => RawBranch::read_from_prefix(bytes).ok()?.0.record().map(Slot::Branch),
            &KIND_REPLICA => RawReplica::read_from_prefix(bytes).ok()?.0.record().map(Slot::Replica),
            &KIND_RETENTION => RawWindow::read_from_prefix(bytes).ok()?.0.window().map(Slot::Retention),
            &KIND_ZEROES => RawZeroes::read_from_prefix(bytes).ok()?.0.window().map(Slot::Zeroes),
            _ => None,
        }
    }
}

impl RawBranch {
    fn watermarks(&self) -> Watermarks {
        Watermarks {
            committed: Version::new(Epoch(self.committed_epoch.get()), self.committed_seq.get()),
            durable: Version::new(Epoch(self.durable_epoch.get()), self.durable_seq.get()),
        }
    }

    fn set_watermarks(&mut self, watermarks: Watermarks) {
        self.committed_epoch = watermarks.committed.epoch.0.into();
        self.committed_seq = watermarks.committed.seq.into();
        self.durable_epoch = watermarks.durable.epoch.0.into();
        self.durable_seq = watermarks.durable.seq.into();
    }

    fn of(branch: &BranchRecord) -> RawBranch {
        let mut raw = RawBranch::new_zeroed();
        let name = branch.label.name.as_bytes();
        let length = name.len().min(NAME_MAX);

        raw.kind = KIND_BRANCH;
        raw.chunk_shift = branch.geometry.chunk_shift;
        raw.name_length = u8::try_from(length).expect("at most NAME_MAX");
        let condition = match branch.label.condition {
            VolumeCondition::Live => 0,
            VolumeCondition::InTrash => FLAG_IN_TRASH,
            VolumeCondition::Restoring => FLAG_RESTORING,
        };
        raw.flags = condition
            | (u8::from(branch.retention.has_volume) * FLAG_HAS_VOLUME)
            | (u8::from(branch.label.compression) * FLAG_COMPRESSION);
        raw.label_index = branch.label.as_of.0.into();
        raw.key = branch.label.key.map_or(0, |key| key.0).into();
        raw.name[..length].copy_from_slice(&name[..length]);

        raw.epoch = branch.epoch.0.into();
        raw.branch = branch.branch.0.into();
        raw.holder = branch.holder.0.into();
        raw.generation = branch.generation.0.into();
        raw.set_watermarks(branch.watermarks);
        raw.clear_seq = branch.clear_seq.into();
        raw.compared_seq = branch.compared_seq.into();
        raw.unsealed_at_crash = branch.unsealed_at_crash.0.into();
        raw.size = branch.geometry.size.into();

        if let Some((parent, generation)) = branch.parent {
            raw.parent = parent.0.into();
            raw.parent_generation = generation.0.into();
        }
        if let Some(Relink { from, parent }) = branch.relink {
            raw.relink_from = from.0.into();
            if let Some(level) = parent {
                raw.relink_parent = level.branch.0.into();
                raw.relink_generation = level.generation.0.into();
                raw.relink_size = level.size.into();
            }
        }

        raw.list_index = branch.retention.index.0.into();
        raw.list_first_unsealed = branch.retention.first_unsealed.0.into();
        raw.list_head = branch.retention.head.0.into();
        raw.list_last_incarnation = branch.retention.last_incarnation.0.into();
        raw
    }

    fn record(&self) -> Option<BranchRecord> {
        let name = self.name.get(..usize::from(self.name_length))?;

        // Generations start at 1, so 0 stands for a missing parent or link.
        let parent = (self.parent_generation.get() != 0)
            .then(|| (BranchId(self.parent.get()), Generation(self.parent_generation.get())));
        let level = (self.relink_generation.get() != 0).then(|| Level {
            branch: BranchId(self.relink_parent.get()),
            generation: Generation(self.relink_generation.get()),
            size: self.relink_size.get(),
        });
        let from = Generation(self.relink_from.get());

        let record = BranchRecord {
            branch: BranchId(self.branch.get()),
            epoch: Epoch(self.epoch.get()),
            holder: NodeId(self.holder.get()),
            watermarks: self.watermarks(),
            clear_seq: self.clear_seq.get(),
            compared_seq: self.compared_seq.get(),
            unsealed_at_crash: Generation(self.unsealed_at_crash.get()),
            generation: Generation(self.generation.get()),
            parent,
            relink: (from.0 != 0).then_some(Relink { from, parent: level }),
            geometry: Geometry { size: self.size.get(), chunk_shift: self.chunk_shift },
            label: VolumeLabel {
                name: std::str::from_utf8(name).ok()?.to_owned(),
                condition: match self.flags & (FLAG_IN_TRASH | FLAG_RESTORING) {
                    0 => VolumeCondition::Live,
                    FLAG_RESTORING => VolumeCondition::Restoring,
                    _ => VolumeCondition::InTrash,
                },
                as_of: CommitIndex(self.label_index.get()),
                key: (self.key.get() != 0).then(|| proto::keys::DataKeyId(self.key.get())),
                compression: self.flags & FLAG_COMPRESSION != 0,
            },
            retention: RetentionRecord {
                index: CommitIndex(self.list_index.get()),
                first_unsealed: Generation(self.list_first_unsealed.get()),
                head: Generation(self.list_head.get()),
                last_incarnation: Incarnation(self.list_last_incarnation.get()),
                has_volume: self.flags & FLAG_HAS_VOLUME != 0,
            },
        };
        (record.geometry.is_valid() && record.retention.is_possible()).then_some(record)
    }
}

impl RawReplica {
    fn of(replica: &ReplicaRecord) -> RawReplica {
        let mut raw = RawReplica::new_zeroed();
        raw.kind = KIND_REPLICA;
        raw.members = u8::try_from(replica.configuration.members.len()).expect("at most MEMBERS_MAX");
        raw.chunk = replica.chunk.0.into();
        raw.branch = replica.branch.0.into();
        raw.incarnation = replica.incarnation.0.into();
        raw.number = replica.configuration.number.0.into();
        raw.complete = replica.complete_through.0.into();
        raw.is_complete = u8::from(replica.is_complete);
        for (raw, member) in raw.member.iter_mut().zip(&replica.configuration.members) {
            raw.drive = member.location.drive.0.into();
            raw.incarnation = member.location.incarnation.0.into();
            raw.node = member.location.node.0.into();
            raw.state = match member.state {
                MemberState::InSync => 1,
                MemberState::Stale => 2,
                MemberState::Leaving => 3,
            };
        }
        raw
    }

    fn record(&self) -> Option<ReplicaRecord> {
        let mut configuration =
            Configuration { number: ConfigNumber(self.number.get()), ..Default::default() };
        for member in self.member.get(..usize::from(self.members))? {
            let location = ReplicaLocation {
                node: NodeId(member.node.get()),
                drive: DriveId(member.drive.get()),
                incarnation: Incarnation(member.incarnation.get()),
            };
            let state = match member.state {
                1 => MemberState::InSync,
                2 => MemberState::Stale,
                3 => MemberState::Leaving,
                _ => return None,
            };
            configuration.members.push(Member { location, state });
        }
        Some(ReplicaRecord {
            branch: BranchId(self.branch.get()),
            chunk: ChunkIndex(self.chunk.get()),
            incarnation: Incarnation(self.incarnation.get()),
            configuration,
            complete_through: Generation(self.complete.get()),
            is_complete: self.is_complete != 0,
        })
    }
}

impl RawWindow {
    fn of(window: &RetentionWindow) -> RawWindow {
        let mut raw = RawWindow::new_zeroed();
        raw.kind = KIND_RETENTION;
        raw.window = window.window.into();
        raw.branch = window.branch.0.into();
        raw.index = window.index.0.into();
        for Generation(generation) in window.retained.iter() {
            assert_eq!(
                generation / GENERATIONS_PER_WINDOW,
                window.window,
                "a generation lies outside its window"
            );
            let at = (generation % GENERATIONS_PER_WINDOW) as usize;
            raw.bits[at / 8] |= 1 << (at % 8);
        }
        raw
    }

    fn window(&self) -> Option<RetentionWindow> {
        let window = self.window.get();
        let first = window
            .checked_mul(GENERATIONS_PER_WINDOW)
            .filter(|first| first.checked_add(GENERATIONS_PER_WINDOW).is_some())?;
        let set = |at: &u32| self.bits[(at / 8) as usize] >> (at % 8) & 1 == 1;
        let retained: Generations = (0..GENERATIONS_PER_WINDOW)
            .filter(set)
            .filter(|at| first + at > 0)
            .map(|at| Generation(first + at))
            .collect();
        let index = CommitIndex(self.index.get());
        Some(RetentionWindow { branch: BranchId(self.branch.get()), window, index, retained })
    }
}

impl RawZeroes {
    fn of(window: &ZeroWindow) -> RawZeroes {
        RawZeroes {
            kind: KIND_ZEROES,
            reserved: [0; 3],
            window: window.window.into(),
            branch: window.branch.0.into(),
            incarnation: window.incarnation.0.into(),
            chunk: window.chunk.0.into(),
            generation: window.generation.0.into(),
            epoch: window.version.epoch.0.into(),
            reserved2: U32::ZERO,
            seq: window.version.seq.into(),
            bits: window.bits.map(U64::new),
        }
    }

    fn window(&self) -> Option<ZeroWindow> {
        let window = self.window.get();
        let generation = Generation(self.generation.get());
        // A chunk has at most 65,536 extents.
        let possible = window < 65_536 / EXTENTS_PER_WINDOW && generation >= Generation::FIRST;
        possible.then(|| ZeroWindow {
            branch: BranchId(self.branch.get()),
            chunk: ChunkIndex(self.chunk.get()),
            incarnation: Incarnation(self.incarnation.get()),
            generation,
            window,
            version: Version::new(Epoch(self.epoch.get()), self.seq.get()),
            bits: self.bits.map(U64::get),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto::limits::VOLUME_SIZE_MAX;

    proptest! {
        #[test]
        fn slots_survive_an_encoding_round_trip(
            numbers: [u64; 8], small: [u32; 6], has_volume: bool, is_complete: bool, window in 0u32..2_000_000,
            bits in prop::collection::btree_set(0u32..GENERATIONS_PER_WINDOW, 0..200), parent: bool, members in 0usize..8,
        ) {
            let retention = RetentionRecord {
                index: CommitIndex(numbers[0]), first_unsealed: Generation(small[0].min(small[1]).max(1)),
                head: Generation(small[0].max(small[1]).max(1)),
                last_incarnation: Incarnation(numbers[1]), has_volume,
            };
            let branch = Slot::Branch(BranchRecord {
                branch: BranchId(numbers[2]), epoch: Epoch(small[2]), holder: NodeId(small[3]),
                watermarks: Watermarks { committed: Version::new(Epoch(1), numbers[3]), durable: Version::new(Epoch(1), numbers[4]) },
                clear_seq: numbers[5], compared_seq: numbers[6], generation: Generation(small[4]),
                unsealed_at_crash: Generation(small[5]),
                parent: parent.then(|| (BranchId(numbers[6]), Generation(small[5].max(1)))),
                relink: is_complete.then(|| Relink { from: Generation(small[3].max(1)), parent: has_volume.then(|| Level {
                    branch: BranchId(numbers[1]), generation: Generation(small[2].max(1)), size: if parent { VOLUME_SIZE_MAX } else { (numbers[4] % VOLUME_SIZE_MAX) & !511 },
                }) }),
                geometry: Geometry { size: numbers[7] % VOLUME_SIZE_MAX, chunk_shift: 24 }, retention,
                label: VolumeLabel { name: "v".repeat(NAME_MAX), as_of: CommitIndex(numbers[5]),
                    condition: [VolumeCondition::Live, VolumeCondition::InTrash, VolumeCondition::Restoring][small[1] as usize % 3],
                    key: has_volume.then(|| proto::keys::DataKeyId(numbers[2].max(1))), compression: numbers[5] % 2 == 0 },
            });
            let location = ReplicaLocation { node: NodeId(small[3]), drive: DriveId(numbers[3]), incarnation: Incarnation(numbers[4]) };
            let member = Member { location, state: MemberState::Stale };
            let replica = Slot::Replica(ReplicaRecord {
                branch: BranchId(numbers[0]), chunk: ChunkIndex(small[0]), incarnation: Incarnation(numbers[1]),
                configuration: Configuration { number: ConfigNumber(numbers[2]), members: std::iter::repeat_n(member, members).collect() },
                complete_through: Generation(small[1]), is_complete,
            });
            let retained = bits.into_iter().map(|bit| window * GENERATIONS_PER_WINDOW + bit).filter(|g| *g > 0).map(Generation).collect();
            let keep = Slot::Retention(RetentionWindow { branch: BranchId(numbers[3]), window, index: CommitIndex(numbers[4]), retained });
            let zeroes = Slot::Zeroes(ZeroWindow {
                branch: BranchId(numbers[3]), chunk: ChunkIndex(small[0]), incarnation: Incarnation(numbers[1]),
                generation: Generation(small[4].max(1)), window: window % 64, version: Version::new(Epoch(small[2]), numbers[5]),
                bits: std::array::from_fn(|i| numbers[i % 8].rotate_left(u32::try_from(i).unwrap())),
            });
            for slot in [branch, replica, keep, zeroes, Slot::Empty] {
                prop_assert_eq!(Slot::decode(&slot.encode()), Some(slot));
            }
        }

        #[test]
        fn decoding_random_bytes_never_panics(kind in 0u8..6, rest in prop::collection::vec(any::<u8>(), RECORD_SLOT - 1)) {
            let bytes: Vec<u8> = std::iter::once(kind).chain(rest).collect();
            let _ = Slot::decode(&bytes);
        }
    }
}
