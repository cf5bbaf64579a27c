//! The encodings of this crate's types.

use crate::compat::{self, Build, FeatureLevel};
use crate::control::clients::ClientReport;
use crate::control::damage::BadRun;
use crate::control::examination::{ChunkBaseline, ExaminationResult};
use crate::control::{ChunkChange, Corruption, MetaResponse, SessionKind, StoredReplica, VolumeRef};
use crate::ids::*;
use crate::inventory::{BranchInventory, ReplicaInventory};
use crate::keys::{DataKeyId, WrappedKey};
use crate::{CommitIndex, Geometry, Level, impl_message};

macro_rules! numbers {
    ($encoding:ident, $wire:ty: $($type:ty),+) => {
        $(impl_message!(id: $type { 1: $encoding = id.0, |number: $wire| id.0 = number; });)+
    };
}

numbers!(uint32, u32: ChunkIndex, Epoch, Generation, NodeId);
numbers!(uint64, u64: BranchId, CommitIndex, ConfigNumber, Incarnation, JobId, LogIndex);
numbers!(uint64, u64: ProcessNumber, ScheduleId, VolumeId);
numbers!(fixed64, u64: DataKeyId, DriveId, MountId);

#[expect(clippy::cast_possible_truncation, reason = "the upper half is a field of its own")]
fn lower_half(number: u128) -> u64 {
    number as u64
}

fn join(high: u64, low: u64) -> u128 {
    (u128::from(high) << 64) | u128::from(low)
}

macro_rules! wide_numbers {
    ($($type:ty),+) => {
        $(impl_message!(id: $type {
            1: fixed64 = lower_half(id.0 >> 64), |high: u64| id.0 = join(high, lower_half(id.0));
            2: fixed64 = lower_half(id.0), |low: u64| id.0 = join(lower_half(id.0 >> 64), low);
        });)+
    };
}

wide_numbers!(ClusterId, PublicKeyId, RequestId, SnapshotId);

impl_message!(level: FeatureLevel {
    1: uint32 = u32::from(level.0), |number: u32| level.0 = number.try_into().ok()?;
});

impl_message!(kind: SessionKind {
    1: bool = *kind == SessionKind::Guest,
        |is_guest: bool| *kind = if is_guest { SessionKind::Guest } else { SessionKind::Maintenance };
});

impl_message!(geometry: Geometry {
    1: uint64 = geometry.size, |size: u64| geometry.size = size;
    2: uint32 = u32::from(geometry.chunk_shift), |shift: u32| geometry.chunk_shift = shift.try_into().ok()?;
});

impl_message!(level: Level {
    1: message = level.branch, |branch: BranchId| level.branch = branch;
    2: message = level.generation, |generation: Generation| level.generation = generation;
    3: uint64 = level.size, |size: u64| level.size = size;
});

impl_message!(key: WrappedKey {
    1: message = key.id, |id: DataKeyId| key.id = id;
    2: string = key.wrapping_key, |name: String| key.wrapping_key = name;
    3: string = key.ciphertext, |text: String| key.ciphertext = text;
});

/// Wraps the encoding that the nodes' protocol has for a value.
macro_rules! control_values {
    ($($type:ty),+) => {$(
        impl_message!(value: $type {
            1: bytes = postcard::to_vec(value).expect("writing to a vector does not fail"),
                |bytes: Vec<u8>| *value = compat::decode(&bytes).ok()?;
        });

        /// The value from which prost begins to decode. It has no meaning.
        impl Default for $type {
            fn default() -> Self {
                postcard::from_bytes(&[0; 256]).expect("zeroes are the first variant with empty fields")
            }
        }
    )+};
}

control_values!(BadRun, BranchInventory, Build, ChunkChange, ClientReport);
control_values!(Corruption, MetaResponse, ReplicaInventory, StoredReplica, VolumeRef);
control_values!(ChunkBaseline, ExaminationResult);

/// Names the values that are rows by themselves.
macro_rules! names {
    ($($type:ident),+) => {
        $(impl prost::Name for $type {
            const NAME: &'static str = stringify!($type);
            const PACKAGE: &'static str = "blockd.values";
        })+
    };
}

names!(BranchInventory, ClientReport, CommitIndex, DataKeyId, WrappedKey);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SortedMap, SortedSet};
    use prost::Message;

    fn survives<M: Message + Default + PartialEq + std::fmt::Debug>(value: M) {
        let bytes = value.encode_to_vec();
        assert_eq!(bytes.len(), value.encoded_len());
        assert_eq!(M::decode(bytes.as_slice()), Ok(value));
    }

    #[test]
    fn values_survive_their_encoding() {
        survives(RequestId(u128::MAX - (5 << 64) - 7));
        survives(SessionKind::Maintenance);
        survives(Level { branch: BranchId(1), generation: Generation(2), size: 3 });
        survives(VolumeRef::Branch(BranchId(9)));
        survives(SortedSet::from([String::new(), "a".into()]));
        survives(SortedMap::from([(NodeId(0), Epoch(0)), (NodeId(2), Epoch(300))]));
        survives(BadRun::default());
        survives(BranchInventory::default());
        survives(Build::default());
        survives(ChunkChange::default());
        survives(ClientReport::default());
        survives(Corruption::default());
        survives(MetaResponse::default());
        survives(StoredReplica::default());
    }

    #[test]
    fn a_number_that_does_not_fit_is_refused() {
        assert!(FeatureLevel::decode(NodeId(1 << 16).encode_to_vec().as_slice()).is_err());
    }
}
