//! The tables of the metadata: ordered maps of protobuf messages that notice which of their rows change.
//!
//! A command changes rows through the methods of a [`Table`], and metad then stores exactly the rows that differ. No
//! handler can forget to have a row stored. [`tables!`](crate::tables) declares a group of tables, and names each
//! after its field.

mod key;

pub use key::Key;

use crate::strict::{Decoder, Unreadable};
use proto::work::{CountedMap, Entries};
use std::borrow::{Borrow, BorrowMut};
use std::collections::{BTreeMap, btree_map};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// The value of a row. Every message is one.
pub trait Value: Clone + PartialEq {
    /// Returns the stored form.
    fn to_stored(&self) -> Vec<u8>;

    /// Reads the stored form.
    ///
    /// # Errors
    ///
    /// Fails like [`Decoder::decode`].
    fn from_stored(bytes: &[u8], decoder: &Decoder) -> Result<Self, Unreadable>;
}

impl<M: prost::Name + Default + Clone + PartialEq> Value for M {
    fn to_stored(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    fn from_stored(bytes: &[u8], decoder: &Decoder) -> Result<M, Unreadable> {
        decoder.decode(bytes)
    }
}

/// One stored row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// The name of its table, such as `core.nodes`.
    pub table: &'static str,
    /// The encoded key.
    pub key: Vec<u8>,
    /// The encoded value.
    pub value: Arc<[u8]>,
}

/// A row that a command wrote or removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyChange {
    /// The name of its table.
    pub table: &'static str,
    /// The encoded key.
    pub key: Vec<u8>,
    /// The new value, or `None` if the row was removed.
    pub value: Option<Arc<[u8]>>,
}

/// A table, or a group of tables. A table has the `name` that its group passes to it, and a group ignores that argument.
pub trait Persistent {
    /// Appends the names of the tables.
    fn names(&self, name: &'static str, names: &mut Vec<&'static str>) {
        names.push(name);
    }

    /// Appends all rows.
    fn dump(&self, name: &'static str, rows: &mut Vec<Row>);

    /// Appends the rows that have changed since the previous call.
    fn drain_changes(&mut self, name: &'static str, changes: &mut Vec<KeyChange>);

    /// Adds a stored row without counting that as a change. Returns false if the row belongs to another table.
    ///
    /// # Errors
    ///
    /// Fails if the key or the value cannot be decoded.
    fn load_row(&mut self, name: &'static str, row: &Row, decoder: &Decoder) -> Result<bool, Unreadable>;
}

/// Declares a struct of tables, and implements [`Persistent`] for it. The field `nodes` in `"core"` is stored as the table
/// `core.nodes`, so both names are part of the format. The fields of the optional second block are not stored.
#[macro_export]
macro_rules! tables {
    (
        $(#[$doc:meta])* $vis:vis struct $group:ident in $prefix:literal {
            $($(#[$table_doc:meta])* $table_vis:vis $table:ident: $table_type:ty,)*
        }
        $(and { $($(#[$other_doc:meta])* $other_vis:vis $other:ident: $other_type:ty,)+ })?
    ) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Debug, Default)]
        $vis struct $group {
            $($(#[$table_doc])* $table_vis $table: $table_type,)*
            $($($(#[$other_doc])* $other_vis $other: $other_type,)+)?
        }

        #[allow(unused_variables, reason = "a group may have no tables")]
        impl $crate::table::Persistent for $group {
            fn names(&self, _: &'static str, names: &mut Vec<&'static str>) {
                $(self.$table.names(concat!($prefix, ".", stringify!($table)), names);)*
            }

            fn dump(&self, _: &'static str, rows: &mut Vec<$crate::table::Row>) {
                $(self.$table.dump(concat!($prefix, ".", stringify!($table)), rows);)*
            }

            fn drain_changes(&mut self, _: &'static str, changes: &mut Vec<$crate::table::KeyChange>) {
                $(self.$table.drain_changes(concat!($prefix, ".", stringify!($table)), changes);)*
            }

            fn load_row(
                &mut self,
                _: &'static str,
                row: &$crate::table::Row,
                decoder: &$crate::strict::Decoder,
            ) -> std::result::Result<bool, $crate::strict::Unreadable> {
                $(if self.$table.load_row(concat!($prefix, ".", stringify!($table)), row, decoder)? {
                    return Ok(true);
                })*
                Ok(false)
            }
        }
    };
}

/// Rows by key. It is read like its map `M`, which may be a [`CountedMap`].
///
/// A clone shares the rows until either side changes one, so a dry run copies only the tables that it writes.
#[derive(Clone, Debug)]
pub struct Table<K, V, M = BTreeMap<K, V>> {
    rows: Arc<M>,
    /// The stored value of each row that may have changed.
    before: BTreeMap<K, Option<V>>,
}

impl<K: Key, V: Value, M: BorrowMut<BTreeMap<K, V>> + Clone> Table<K, V, M> {
    /// Adds or replaces a row, and returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.touch(key.clone()).insert(key, value)
    }

    /// Removes a row, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let owned = self.map().get_key_value(key)?.0.clone();
        self.touch(owned).remove(key)
    }

    /// Returns a row for changing it.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let owned = self.map().get_key_value(key)?.0.clone();
        self.touch(owned).get_mut(key)
    }

    /// Returns the place of a row, which need not exist.
    pub fn entry(&mut self, key: K) -> btree_map::Entry<'_, K, V> {
        self.touch(key.clone()).entry(key)
    }

    /// Removes the row with the lowest key, and returns it.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let first = self.map().keys().next()?.clone();
        self.touch(first).pop_first()
    }

    fn map(&self) -> &BTreeMap<K, V> {
        (*self.rows).borrow()
    }

    fn map_mut(&mut self) -> &mut BTreeMap<K, V> {
        M::borrow_mut(Arc::make_mut(&mut self.rows))
    }

    /// Remembers the stored value of a row that the caller is about to change.
    fn touch(&mut self, key: K) -> &mut BTreeMap<K, V> {
        if !self.before.contains_key(&key) {
            let stored = self.map().get(&key).cloned();
            self.before.insert(key, stored);
        }
        self.map_mut()
    }
}

// A table that counts its work lacks these methods, because they would visit its rows without counting them.
impl<K: Key, V: Value> Table<K, V> {
    /// Removes the rows for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        let unwanted = self.iter().filter(|(key, value)| !keep(key, value));
        for key in Vec::from_iter(unwanted.map(|(key, _)| key.clone())) {
            self.remove(&key);
        }
    }

    /// Returns all rows for changing them.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        for key in Vec::from_iter(self.keys().cloned()) {
            self.touch(key);
        }
        self.map_mut().values_mut()
    }
}

impl<K: Key, V: Value, M: BorrowMut<BTreeMap<K, V>> + Clone> Persistent for Table<K, V, M> {
    fn dump(&self, table: &'static str, rows: &mut Vec<Row>) {
        for (key, value) in self.map() {
            rows.push(Row { table, key: key.to_key(), value: value.to_stored().into() });
        }
    }

    fn drain_changes(&mut self, table: &'static str, changes: &mut Vec<KeyChange>) {
        while let Some((key, before)) = self.before.pop_first() {
            let now = self.map().get(&key);
            if now != before.as_ref() {
                changes.push(KeyChange {
                    table,
                    key: key.to_key(),
                    value: now.map(|now| now.to_stored().into()),
                });
            }
        }
    }

    fn load_row(&mut self, table: &'static str, row: &Row, decoder: &Decoder) -> Result<bool, Unreadable> {
        if row.table != table {
            return Ok(false);
        }
        let key = K::from_key(&row.key).ok_or_else(|| Unreadable("the key is malformed".into()))?;
        self.map_mut().insert(key, V::from_stored(&row.value, decoder)?);
        Ok(true)
    }
}

impl<K, V, M: Default> Default for Table<K, V, M> {
    fn default() -> Self {
        Table { rows: Arc::default(), before: BTreeMap::new() }
    }
}

impl<K, V, M: PartialEq> PartialEq for Table<K, V, M> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl<K, V, M> Deref for Table<K, V, M> {
    type Target = M;
    fn deref(&self) -> &M {
        &self.rows
    }
}

impl<'a, K, V> IntoIterator for &'a Table<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = btree_map::Iter<'a, K, V>;
    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K: Ord, V, const UNIT: usize> IntoIterator for &'a Table<K, V, CountedMap<K, V, UNIT>> {
    type Item = (&'a K, &'a V);
    type IntoIter = Entries<'a, K, V>;
    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// A table with exactly one row, which is used like its value. It has the default value until that is first changed, so
/// the default is part of the format.
#[derive(Clone, PartialEq, Debug)]
pub struct Single<V>(Table<(), V>);

impl<V: Default> Default for Single<V> {
    fn default() -> Self {
        Single(Table { rows: Arc::new([((), V::default())].into()), before: BTreeMap::new() })
    }
}

impl<V> Deref for Single<V> {
    type Target = V;
    fn deref(&self) -> &V {
        &self.0[&()]
    }
}

impl<V: Value> DerefMut for Single<V> {
    fn deref_mut(&mut self) -> &mut V {
        self.0.get_mut(&()).expect("the row is never removed")
    }
}

impl<V: Value> Persistent for Single<V> {
    fn dump(&self, table: &'static str, rows: &mut Vec<Row>) {
        self.0.dump(table, rows);
    }

    fn drain_changes(&mut self, table: &'static str, changes: &mut Vec<KeyChange>) {
        self.0.drain_changes(table, changes);
    }

    fn load_row(&mut self, table: &'static str, row: &Row, decoder: &Decoder) -> Result<bool, Unreadable> {
        self.0.load_row(table, row, decoder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::Period;

    tables! {
        struct Group in "test" {
            periods: Table<(u32, String), Period>,
            current: Single<Period>,
        }
    }

    fn changes(group: &mut Group) -> Vec<(&'static str, bool)> {
        let mut changes = Vec::new();
        group.drain_changes("", &mut changes);
        changes.iter().map(|change| (change.table, change.value.is_some())).collect()
    }

    #[test]
    fn only_the_rows_that_differ_are_changes() {
        let mut group = Group::default();
        let key = (1, "a".to_owned());
        group.periods.insert(key.clone(), Period::default());
        group.current.end_ms = 5;
        assert_eq!(changes(&mut group), [("test.periods", true), ("test.current", true)]);

        group.periods.get_mut(&key).unwrap().end_ms = 0;
        group.current.end_ms = 5;
        assert_eq!(changes(&mut group), []);

        let copy = group.clone();
        group.periods.retain(|_, _| false);
        assert_eq!(changes(&mut group), [("test.periods", false)]);
        assert_eq!(copy.periods.len(), 1);
    }

    #[test]
    fn the_stored_rows_rebuild_the_tables() {
        let mut group = Group::default();
        group.periods.entry((7, "b".into())).or_default().start_ms = 3;
        group.current.end_ms = 5;
        let mut rows = Vec::new();
        group.dump("", &mut rows);

        let decoder = Decoder::new(&[]);
        let mut loaded = Group::default();
        for row in &rows {
            assert_eq!(loaded.load_row("", row, &decoder), Ok(true));
        }
        assert_eq!(loaded, group);
        assert_eq!(changes(&mut loaded), []);
        assert!(loaded.load_row("", &Row { key: vec![7], ..rows[0].clone() }, &decoder).is_err());
    }
}
