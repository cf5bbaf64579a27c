//! References to data objects, and the two-level index that maps an image to its chunks.

use bytes::Bytes;

use super::patch::{PageEntry, Patch};
use super::seal::{Domain, TRAILER};
use super::{DATA, PACKS, is_hex};
use crate::error::split_damage;
use crate::{Control, Error, Manifest, Repository, Result, blocking, to_usize};

const REF_SIZE: usize = 36;
const COUNTED_SIZE: usize = REF_SIZE + 4;
/// The size of a reference together with the description of its patch.
const PATCHED_ENTRY_SIZE: u64 = REF_SIZE as u64 + 68;
/// A root of this size covers 400 TiB by default.
const ROOT_SIZE_MAX: u64 = 16 << 20;

/// The generation of a chunk that is stored in packs.
const PACKED: u32 = u32::MAX;
/// The generation of a pack.
const PACK: u32 = u32::MAX - 1;

/// Names a data object, or a chunk in a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ref {
    /// The keyed hash of the content.
    pub id: [u8; 32],
    /// Zero, unless a prune might have been deleting the lower generations when the object was written.
    pub generation: u32,
}

impl Ref {
    /// Stands for a chunk or a page that holds only zeros. No such object is stored.
    pub const ZERO: Self = Self { id: [0; 32], generation: 0 };

    pub fn packed(id: [u8; 32]) -> Self {
        Self { id, generation: PACKED }
    }

    pub fn pack(id: [u8; 32]) -> Self {
        Self { id, generation: PACK }
    }

    pub fn is_packed(self) -> bool {
        self.generation == PACKED
    }

    pub fn is_pack(self) -> bool {
        self.generation == PACK
    }

    /// Half of the ID, which saves memory and is still too long to collide.
    pub fn short_name(self) -> u128 {
        let half = self.id.first_chunk().expect("an ID has 32 bytes");
        u128::from_le_bytes(*half).wrapping_add(self.generation.into())
    }

    pub fn is_zero(self) -> bool {
        self.id == Self::ZERO.id
    }

    /// The last component of the object's name.
    pub fn file_name(self) -> String {
        let id = hex::encode(self.id);
        match self.generation {
            PACKED => format!("{id}-packed"),
            PACK => format!("{id}-pack"),
            generation => format!("{id}-{generation}"),
        }
    }

    pub fn parse(file_name: &str) -> Option<Self> {
        let (digits, number) = file_name.split_once('-').filter(|(digits, _)| is_hex(digits, 64))?;
        let generation = match number {
            "packed" => PACKED,
            "pack" => PACK,
            _ => number.parse().ok().filter(|parsed: &u32| *parsed < PACK && parsed.to_string() == number)?,
        };
        let mut id = [0; 32];
        hex::decode_to_slice(digits, &mut id).ok()?;
        Some(Self { id, generation })
    }

    pub fn folder(self) -> String {
        match self.generation {
            PACKED => "chunks".into(),
            PACK => PACKS.into(),
            _ => format!("{DATA}/{:02x}", self.id[0]),
        }
    }

    pub fn name(self) -> String {
        format!("{}/{}", self.folder(), self.file_name())
    }

    /// A short form for large sets. Use it only where a collision wastes space and does no other harm.
    pub fn fingerprint(self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = self.id;
        u64::from_le_bytes([a, b, c, d, e, f, g, h]).wrapping_add(self.generation.into())
    }

    fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id);
        out.extend_from_slice(&self.generation.to_le_bytes());
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (id, rest) = bytes.split_first_chunk()?;
        Some(Self { id: *id, generation: u32::from_le_bytes(*rest.first_chunk()?) })
    }
}

/// A reference with a number: in a root, the page's stored chunks; in a garbage list, the object's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counted {
    pub object: Ref,
    pub count: u32,
}

impl Counted {
    pub const ZERO: Self = Self { object: Ref::ZERO, count: 0 };
}

pub fn encode_page(entries: &[PageEntry]) -> Bytes {
    let mut out = Vec::with_capacity(entries.len() * REF_SIZE);
    for entry in entries {
        entry.chunk.encode(&mut out);
    }
    for (slot, entry) in (0..=u16::MAX).zip(entries) {
        if let Some(patch) = &entry.patch {
            out.extend_from_slice(&slot.to_le_bytes());
            patch.encode(&mut out);
        }
    }
    out.into()
}

/// Decodes a page of `length` entries.
pub fn decode_page(bytes: &[u8], length: usize) -> Option<Vec<PageEntry>> {
    let (chunks, mut patches) = bytes.split_at_checked(length * REF_SIZE)?;
    let whole = |bytes| Ref::decode(bytes).map(PageEntry::whole);
    let mut entries: Vec<PageEntry> = chunks.chunks(REF_SIZE).map(whole).collect::<Option<_>>()?;
    let mut lowest_slot = 0;
    while !patches.is_empty() {
        let (slot, rest) = patches.split_first_chunk()?;
        let slot = usize::from(u16::from_le_bytes(*slot));
        let (patch, rest) = Patch::decode(rest)?;
        if slot < lowest_slot || entries.get(slot)?.is_zero() {
            return None;
        }
        entries[slot].patch = Some(patch.into());
        lowest_slot = slot + 1;
        patches = rest;
    }
    Some(entries)
}

pub fn encode_counted(entries: &[Counted]) -> Bytes {
    let mut out = Vec::with_capacity(entries.len() * COUNTED_SIZE);
    for entry in entries {
        entry.object.encode(&mut out);
        out.extend_from_slice(&entry.count.to_le_bytes());
    }
    out.into()
}

pub fn decode_counted(bytes: &[u8]) -> Option<Vec<Counted>> {
    let decode = |entry: &[u8]| {
        let count = u32::from_le_bytes(entry.get(REF_SIZE..)?.try_into().ok()?);
        Some(Counted { object: Ref::decode(entry)?, count })
    };
    bytes.chunks(COUNTED_SIZE).map(decode).collect()
}

/// The entry of a root for a page. An image reads as zeros beyond its end.
pub fn page_at(root: &[Counted], page: u64) -> Counted {
    usize::try_from(page).ok().and_then(|page| root.get(page)).copied().unwrap_or(Counted::ZERO)
}

impl Repository {
    /// The most bytes that a data object can hold. A patch is smaller than its chunk.
    pub(crate) fn content_max(&self, domain: Domain) -> u64 {
        match domain {
            Domain::Page => self.geometry.page_entries * PATCHED_ENTRY_SIZE,
            Domain::Root => ROOT_SIZE_MAX,
            _ => self.geometry.chunk_size,
        }
    }

    /// Downloads the first intact version of a data object, or else its spare, and returns it sealed and unsealed.
    pub(crate) async fn download(
        &self,
        object: Ref,
        domain: Domain,
        control: &Control,
    ) -> Result<(Bytes, Bytes)> {
        let name = object.name();
        let max = self.content_max(domain) + TRAILER as u64;
        let mut error = Error::missing(&name);
        for version in self.storage.versions(&name) {
            let Some(sealed) = self.storage.get_at_most(&name, version, max).await? else { continue };
            control.transfer(sealed.len()).await;
            match split_damage(self.unseal_data(object, domain, sealed.clone()).await)? {
                Ok(content) => return Ok((sealed, content)),
                Err(damage) => error = Error::Damaged(damage),
            }
        }

        if domain != Domain::Chunk
            && let Some((sealed, content)) = self.load_spare(object, self.content_max(domain)).await?
        {
            control.transfer(sealed.len()).await;
            self.replace_from_spare(object, sealed.clone(), &error).await;
            return Ok((sealed, content));
        }
        Err(error)
    }

    async fn unseal_data(&self, object: Ref, domain: Domain, sealed: Bytes) -> Result<Bytes> {
        let name = object.name();
        let content = self.unseal_at_most(&name, sealed, self.content_max(domain)).await?;
        // An attacker with the key can seal any content, but cannot give it the same hash.
        if self.storage.is_past() {
            let keys = self.keys.clone();
            let content = content.clone();
            if blocking(move || Ok(keys.hash(domain, &content))).await? != object.id {
                return Err(Error::corrupt(&name));
            }
        }
        Ok(content)
    }

    pub(crate) async fn unseal_chunk(&self, chunk: Ref, sealed: Bytes) -> Result<Bytes> {
        self.unseal_data(chunk, Domain::Chunk, sealed).await
    }

    pub(crate) async fn load_page(&self, page: Ref, control: &Control) -> Result<Vec<PageEntry>> {
        let length = to_usize(self.geometry.page_entries);
        if page.is_zero() {
            return Ok(vec![PageEntry::ZERO; length]);
        }
        let (_, content) = self.download(page, Domain::Page, control).await?;
        decode_page(&content, length).ok_or_else(|| Error::corrupt(&page.name()))
    }

    pub(crate) async fn load_root(&self, manifest: &Manifest, control: &Control) -> Result<Vec<Counted>> {
        let root = manifest.root_ref()?;
        decode_counted(&self.download(root, Domain::Root, control).await?.1)
            .filter(|pages| pages.len() as u64 == self.geometry.pages(manifest.size))
            .ok_or_else(|| Error::corrupt(&root.name()))
    }
}
