//! A set and a map of messages. Protobuf has no sets, and the keys of its maps cannot be messages.

use prost::bytes::{Buf, BufMut};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

/// A [`BTreeSet`] that is encoded as a message with one repeated field.
pub type SortedSet<T> = Sorted<BTreeSet<T>>;

/// A [`BTreeMap`] that is encoded as a message with one repeated field of entries.
pub type SortedMap<K, V> = Sorted<BTreeMap<K, V>>;

/// A collection that is also a message.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Sorted<C>(pub C);

impl<C: Default> Sorted<C> {
    /// Returns the empty collection.
    pub fn new() -> Self {
        Self::default()
    }
}

impl<C> Deref for Sorted<C> {
    type Target = C;
    fn deref(&self) -> &C {
        &self.0
    }
}

impl<C> DerefMut for Sorted<C> {
    fn deref_mut(&mut self) -> &mut C {
        &mut self.0
    }
}

impl<T, C: FromIterator<T>> FromIterator<T> for Sorted<C> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        Sorted(C::from_iter(items))
    }
}

impl<T, C: FromIterator<T>, const N: usize> From<[T; N]> for Sorted<C> {
    fn from(items: [T; N]) -> Self {
        Self::from_iter(items)
    }
}

impl<C: IntoIterator> IntoIterator for Sorted<C> {
    type Item = C::Item;
    type IntoIter = C::IntoIter;
    fn into_iter(self) -> C::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, T> IntoIterator for &'a SortedSet<T> {
    type Item = &'a T;
    type IntoIter = std::collections::btree_set::Iter<'a, T>;
    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = std::collections::btree_map::Iter<'a, K, V>;
    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl<T: Message + Default + Ord> Message for SortedSet<T> {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.iter().for_each(|element| encoding::message::encode(1, element, buffer));
    }

    fn merge_field(
        &mut self,
        number: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        if number != 1 {
            return encoding::skip_field(wire_type, number, buffer, context);
        }
        let mut element = T::default();
        encoding::message::merge(wire_type, &mut element, buffer, context)?;
        self.insert(element);
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.iter().map(|element| encoding::message::encoded_len(1, element)).sum()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

/// Unlike in protobuf's own maps, a default is written too, so that the format does not depend on `Default`.
#[derive(Message)]
#[prost(skip_debug)]
struct Entry<K: Message + Default, V: Message + Default> {
    #[prost(message, required, tag = "1")]
    key: K,
    #[prost(message, required, tag = "2")]
    value: V,
}

impl<K: Message + Default + Clone, V: Message + Default + Clone> Entry<K, V> {
    fn new((key, value): (&K, &V)) -> Self {
        Entry { key: key.clone(), value: value.clone() }
    }
}

impl<K: Message + Default + Clone + Ord, V: Message + Default + Clone> Message for SortedMap<K, V> {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.iter().for_each(|pair| encoding::message::encode(1, &Entry::new(pair), buffer));
    }

    fn merge_field(
        &mut self,
        number: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        if number != 1 {
            return encoding::skip_field(wire_type, number, buffer, context);
        }
        let mut entry = Entry::default();
        encoding::message::merge(wire_type, &mut entry, buffer, context)?;
        self.insert(entry.key, entry.value);
        Ok(())
    }

    fn encoded_len(&self) -> usize {
        self.iter().map(|pair| encoding::message::encoded_len(1, &Entry::new(pair))).sum()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}
