//! The keys of rows. Numbers are big-endian, so the order of the bytes equals that of the keys.

use proto::keys::DataKeyId;
use proto::{BranchId, DriveId, Generation, JobId, NodeId, RequestId, ScheduleId, VolumeId};

/// The key of a table. A text or a byte string has no length, so it can only be the last part of a tuple.
pub trait Key: Ord + Clone {
    /// Appends the encoded key.
    fn append_to(&self, bytes: &mut Vec<u8>);

    /// Removes an encoded key from the start of `bytes`.
    fn take_from(bytes: &mut &[u8]) -> Option<Self>;

    /// Returns the encoded key.
    fn to_key(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.append_to(&mut bytes);
        bytes
    }

    /// Decodes a key that fills all of `bytes`.
    fn from_key(mut bytes: &[u8]) -> Option<Self> {
        Self::take_from(&mut bytes).filter(|_| bytes.is_empty())
    }
}

macro_rules! keys {
    (numbers: $($number:ident)+; ids: $($id:ident)+; tuples: $(($($part:ident $index:tt),+))+) => {
        $(impl Key for $number {
            fn append_to(&self, bytes: &mut Vec<u8>) {
                bytes.extend(self.to_be_bytes());
            }
            fn take_from(bytes: &mut &[u8]) -> Option<Self> {
                Some(Self::from_be_bytes(bytes.split_off(..size_of::<Self>())?.try_into().ok()?))
            }
        })+
        $(impl Key for $id {
            fn append_to(&self, bytes: &mut Vec<u8>) {
                self.0.append_to(bytes);
            }
            fn take_from(bytes: &mut &[u8]) -> Option<Self> {
                Key::take_from(bytes).map($id)
            }
        })+
        $(impl<$($part: Key),+> Key for ($($part),+) {
            fn append_to(&self, bytes: &mut Vec<u8>) {
                $(self.$index.append_to(bytes);)+
            }
            fn take_from(bytes: &mut &[u8]) -> Option<Self> {
                Some(($($part::take_from(bytes)?),+))
            }
        })+
    };
}

keys! {
    numbers: u32 u64 u128;
    ids: BranchId DataKeyId DriveId Generation JobId NodeId RequestId ScheduleId VolumeId;
    tuples: (A 0, B 1) (A 0, B 1, C 2)
}

/// The key of a table that has at most one row.
impl Key for () {
    fn append_to(&self, _: &mut Vec<u8>) {}
    fn take_from(_: &mut &[u8]) -> Option<()> {
        Some(())
    }
}

impl Key for Vec<u8> {
    fn append_to(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self);
    }
    fn take_from(bytes: &mut &[u8]) -> Option<Self> {
        Some(std::mem::take(bytes).to_vec())
    }
}

impl Key for String {
    fn append_to(&self, bytes: &mut Vec<u8>) {
        bytes.extend(self.as_bytes());
    }
    fn take_from(bytes: &mut &[u8]) -> Option<Self> {
        String::from_utf8(Key::take_from(bytes)?).ok()
    }
}
