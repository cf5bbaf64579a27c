//! Garbage lists and batches, and how they are written to storage that is full.
//!
//! A list is normally one sealed object. In its *empty form*, which takes no bytes, each entry is the name of an
//! empty object. Where even those are refused, a part of the *reserve* is deleted to make room.

use std::collections::HashSet;

use bytes::Bytes;

use super::index::{Counted, Ref, decode_counted, encode_counted};
use super::pack::Place;
use super::{BATCHES, GARBAGE, RESERVE, is_hex, path, unique};
use crate::error::split_damage;
use crate::{Error, Repository, Result, to_usize};

/// The most entries of a list in the empty form.
const EMPTY_FORM_LENGTH: usize = 3;
/// Enough for a garbage list and a batch in the empty form, and for their folders.
const RESERVE_OBJECTS: usize = 12;
const RESERVE_OBJECT_SIZE: u64 = 16 << 10;
/// A repository of this many full packs also reserves the space for rewriting one.
const LARGE_PACKS: u64 = 8;

/// A list that exists in the repository.
pub struct List {
    pub name: String,
    pub entries: Vec<Counted>,
    pub has_empty_form: bool,
}

fn entry_name(list: &str, entry: &Counted) -> String {
    format!("{list}.{}.{}", entry.object.file_name(), entry.count)
}

/// The objects that a prune may delete without waiting for the process that has read this set.
#[derive(Default)]
pub struct Condemned {
    fingerprints: HashSet<u64>,
}

impl Condemned {
    pub fn contains(&self, object: Ref) -> bool {
        self.fingerprints.contains(&object.fingerprint())
    }

    /// Whether a backup may rely on this copy of a chunk: its pack has its full length, and is not condemned.
    pub fn spares(&self, place: &Place) -> bool {
        !place.is_truncated && !self.contains(place.pack)
    }

    pub fn extend(&mut self, entries: &[Counted]) {
        self.fingerprints.extend(entries.iter().map(|entry| entry.object.fingerprint()));
    }
}

impl Repository {
    /// Publishes a list of `entries`. If the storage is full, the list has only the first few.
    pub(crate) async fn put_list(&self, folder: &str, entries: &[Counted]) -> Result<List> {
        let name = path(folder, &unique());
        match self.put_sealed(&name, encode_counted(entries)).await {
            Err(error) if error.is_full() => {}
            result => return result.map(|()| List { name, entries: entries.into(), has_empty_form: false }),
        }
        let entries = entries[..entries.len().min(EMPTY_FORM_LENGTH)].into();
        let list = List { name: path(folder, &unique()), entries, has_empty_form: true };
        // The list's own object is written last and deleted first, so all entries exist while it does.
        let mut names = Vec::from_iter(list.entries.iter().map(|entry| entry_name(&list.name, entry)));
        names.push(list.name.clone());
        for name in names {
            if let Err(error) = self.put_from_reserve(&name, Bytes::new()).await {
                self.delete_list(&list).await?;
                return Err(error);
            }
        }
        Ok(list)
    }

    pub(crate) async fn delete_list(&self, list: &List) -> Result<()> {
        self.storage.delete(&list.name).await?;
        if list.has_empty_form {
            let names = list.entries.iter().map(|entry| entry_name(&list.name, entry)).collect();
            self.storage.delete_all(names).await?;
        }
        Ok(())
    }

    /// The nonce names of the lists in a folder.
    pub(crate) async fn list_names(&self, folder: &str) -> Result<Vec<String>> {
        let mut names = self.storage.names(folder, "").await?;
        names.retain(|name| is_hex(name, 32));
        Ok(names)
    }

    /// Reads a garbage list or a batch. A corrupt garbage list is deleted, and a prune lists its objects again.
    pub(crate) async fn load_list(&self, folder: &str, nonce: &str) -> Result<Option<List>> {
        let name = path(folder, nonce);
        let Some(sealed) = self.storage.get(&name).await? else { return Ok(None) };
        let has_empty_form = sealed.is_empty();
        let entries = if has_empty_form {
            let names = self.storage.names(folder, &format!("{nonce}.")).await?;
            if !self.storage.exists(&name).await? {
                return Ok(None);
            }
            let parse = |name: &String| {
                let (object, count) = name.split_once('.')?.1.split_once('.')?;
                Some(Counted { object: Ref::parse(object)?, count: count.parse().ok()? })
            };
            names.iter().map(parse).collect::<Option<Vec<_>>>().filter(|entries| !entries.is_empty())
        } else {
            split_damage(self.unseal(&name, sealed).await)?.ok().and_then(|bytes| decode_counted(&bytes))
        };
        match entries {
            Some(entries) => Ok(Some(List { name, entries, has_empty_form })),
            None if folder == GARBAGE => self.storage.delete(&name).await.map(|()| None),
            None => {
                Err(Error::DamagedBatch(crate::Damage { object: name, problem: crate::Problem::Corrupt }))
            }
        }
    }

    pub(crate) async fn condemned(&self) -> Result<Condemned> {
        let mut condemned = Condemned::default();
        // Garbage lists come first: once a list is gone, no further batch is taken from it.
        for folder in [GARBAGE, BATCHES] {
            for nonce in self.list_names(folder).await? {
                if let Some(list) = self.load_list(folder, &nonce).await? {
                    condemned.extend(&list.entries);
                }
            }
        }
        Ok(condemned)
    }

    /// Writes an object that is needed to free space. While the storage is full, it deletes parts of the reserve.
    pub(crate) async fn put_from_reserve(&self, name: &str, content: Bytes) -> Result<()> {
        loop {
            let error = match self.storage.put(name, content.clone()).await {
                Err(error) if error.is_full() => error,
                result => return result,
            };
            let parts = self.storage.list(RESERVE).await?;
            let part = parts.into_iter().find(|part| part.size >= content.len() as u64).ok_or(error)?;
            self.storage.delete(&path(RESERVE, &part.name)).await?;
        }
    }

    /// Whether packs of this total size justify a reserve for rewriting one.
    pub(crate) fn is_large(&self, packed: u64) -> bool {
        packed >= LARGE_PACKS * self.geometry.pack_size()
    }

    /// Writes the missing parts of the reserve, as far as there is room. `packed` is the size of all packs.
    pub(crate) async fn fill_reserve(&self, packed: u64) -> Result<()> {
        let mut parts =
            Vec::from_iter((0..RESERVE_OBJECTS).map(|part| (format!("{part:x}"), RESERVE_OBJECT_SIZE)));
        if self.is_large(packed) && !self.is_link_weak() {
            parts.push(("pack".into(), self.geometry.pack_capacity()));
        }
        let present = self.storage.names(RESERVE, "").await?;
        parts.retain(|(name, _)| !present.contains(name));
        for (name, size) in parts {
            // Zeros would reserve nothing on storage that compresses.
            let mut content = vec![0; to_usize(size)];
            aws_lc_rs::rand::fill(&mut content).expect("the operating system provides random numbers");
            match self.storage.put(&path(RESERVE, &name), content.into()).await {
                Err(error) if error.is_full() => break,
                // A link that cannot carry the large part must not fail the backup or the prune.
                Err(error) if self.storage.is_s3() && size > RESERVE_OBJECT_SIZE => {
                    self.link.note_failure(&error, size, std::time::Duration::ZERO);
                }
                result => result?,
            }
        }
        Ok(())
    }
}
