//! References to data objects, and the two-level index that maps an image to its chunks.

use bytes::Bytes;

use super::{DATA, is_hex};
use crate::{Control, Error, Manifest, Repository, Result, to_usize};

const REF_SIZE: usize = 36;
const COUNTED_SIZE: usize = REF_SIZE + 4;

/// Names a data object.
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

    pub fn is_zero(self) -> bool {
        self.id == Self::ZERO.id
    }

    /// The last component of the object's name.
    pub fn file_name(self) -> String {
        format!("{}-{}", hex::encode(self.id), self.generation)
    }

    pub fn parse(file_name: &str) -> Option<Self> {
        let (digits, number) = file_name.split_once('-').filter(|(digits, _)| is_hex(digits, 64))?;
        let generation = number.parse().ok().filter(|parsed: &u32| parsed.to_string() == number)?;
        let mut id = [0; 32];
        hex::decode_to_slice(digits, &mut id).ok()?;
        Some(Self { id, generation })
    }

    pub fn folder(self) -> String {
        format!("{DATA}/{:02x}", self.id[0])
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

pub fn encode_page(entries: &[Ref]) -> Bytes {
    let mut out = Vec::with_capacity(entries.len() * REF_SIZE);
    for entry in entries {
        entry.encode(&mut out);
    }
    out.into()
}

pub fn encode_counted(entries: &[Counted]) -> Bytes {
    let mut out = Vec::with_capacity(entries.len() * COUNTED_SIZE);
    for entry in entries {
        entry.object.encode(&mut out);
        out.extend_from_slice(&entry.count.to_le_bytes());
    }
    out.into()
}

fn decode_counted(bytes: &[u8]) -> Option<Vec<Counted>> {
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
    /// Downloads a data object without decrypting it.
    pub(crate) async fn download(&self, object: Ref, control: &Control) -> Result<Bytes> {
        let name = object.name();
        let sealed = self.storage.get(&name).await?.ok_or_else(|| Error::missing(&name))?;
        control.transfer(sealed.len()).await;
        Ok(sealed)
    }

    async fn load(&self, object: Ref, control: &Control) -> Result<Bytes> {
        self.unseal(&object.name(), self.download(object, control).await?).await
    }

    pub(crate) async fn unseal_chunk(&self, chunk: Ref, sealed: Bytes) -> Result<Bytes> {
        let name = chunk.name();
        let data = self.unseal(&name, sealed).await?;
        if data.len() as u64 == self.geometry.chunk_size { Ok(data) } else { Err(Error::corrupt(&name)) }
    }

    pub(crate) async fn load_chunk(&self, chunk: Ref, control: &Control) -> Result<Bytes> {
        self.unseal_chunk(chunk, self.download(chunk, control).await?).await
    }

    pub(crate) async fn load_page(&self, page: Ref, control: &Control) -> Result<Vec<Ref>> {
        let length = to_usize(self.geometry.page_entries);
        if page.is_zero() {
            return Ok(vec![Ref::ZERO; length]);
        }
        let entries: Option<Vec<Ref>> =
            self.load(page, control).await?.chunks(REF_SIZE).map(Ref::decode).collect();
        entries.filter(|entries| entries.len() == length).ok_or_else(|| Error::corrupt(&page.name()))
    }

    pub(crate) async fn load_root(&self, manifest: &Manifest, control: &Control) -> Result<Vec<Counted>> {
        let root = manifest.root_ref()?;
        decode_counted(&self.load(root, control).await?)
            .filter(|pages| pages.len() as u64 == self.geometry.pages(manifest.size))
            .ok_or_else(|| Error::corrupt(&root.name()))
    }

    /// Reads a garbage list or a batch.
    pub(crate) async fn load_list(&self, name: &str) -> Result<Option<Vec<Counted>>> {
        let Some(bytes) = self.get_sealed(name).await? else { return Ok(None) };
        decode_counted(&bytes).map(Some).ok_or_else(|| Error::corrupt(name))
    }
}
