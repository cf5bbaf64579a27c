//! The keys with which a session or a snapshot reader encrypts and decrypts blocks.
//!
//! A *branch* is the replicated object behind a volume's name, and each encrypted branch has a data key. The
//! node obtains the keys and passes them in. Until all have arrived, the keyring is *locked*.
//!
//! A block is encrypted with the key of the branch that stores it, so a clone reads inherited blocks with its
//! parents' keys and writes with its own. Checksums cover the ciphertext. Reconciliation, resync, repair and
//! verification therefore copy and compare blocks without any key. Absent and zeroed blocks have no
//! ciphertext.
//!
//! Invariant: no data of a guest or a job is read or written while the keyring is locked.

use crate::io::parts::Part;
use proto::keys::{BranchKeys, Cipher, DataKeyId};
use proto::limits::BLOCK;
use proto::{BranchId, ChunkIndex, Geometry, PageBuf, Payload};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The data keys of some branches. It is empty if none of them is encrypted.
#[derive(Clone, Default)]
pub struct Keyring {
    branches: BranchKeys,
    /// The keys of `branches` that have been received.
    ciphers: BTreeMap<DataKeyId, Arc<dyn Cipher>>,
    /// Caches whether any key is missing, because every request checks that.
    is_locked: bool,
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keyring({:?}, missing {:?})", self.branches, self.missing())
    }
}

impl Keyring {
    /// Returns a keyring for `branches` that has no keys yet.
    pub fn new(branches: Option<&BranchKeys>) -> Keyring {
        Keyring::default().for_branches(branches)
    }

    /// Returns a keyring for `branches`, with those of this one's keys that they need.
    #[must_use]
    pub fn for_branches(&self, branches: Option<&BranchKeys>) -> Keyring {
        let branches = branches.cloned().unwrap_or_default();
        let mut ciphers = self.ciphers.clone();
        ciphers.retain(|id, _| branches.values().any(|needed| needed == id));
        let is_locked = branches.values().any(|id| !ciphers.contains_key(id));
        Keyring { branches, ciphers, is_locked }
    }

    /// Adds a key, unless no branch needs it.
    pub fn insert(&mut self, id: DataKeyId, cipher: Arc<dyn Cipher>) {
        self.ciphers.insert(id, cipher);
        *self = self.for_branches(Some(&self.branches));
    }

    /// Returns whether any key is missing.
    pub fn is_locked(&self) -> bool {
        self.is_locked
    }

    /// Returns the keys that have been received.
    pub fn held(&self) -> Vec<DataKeyId> {
        self.ciphers.keys().copied().collect()
    }

    /// Returns the keys that have not been received, each once.
    pub fn missing(&self) -> Vec<DataKeyId> {
        let mut ids =
            Vec::from_iter(self.branches.values().copied().filter(|id| !self.ciphers.contains_key(id)));
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Returns the ID of the branch's key, or `None` if the branch is not encrypted.
    pub fn key_of(&self, branch: BranchId) -> Option<DataKeyId> {
        self.branches.get(&branch).copied()
    }

    fn cipher(&self, branch: BranchId) -> Option<&dyn Cipher> {
        let id = self.branches.get(&branch)?;
        let cipher = self.ciphers.get(id).expect("no I/O starts while a key is missing");
        Some(cipher.as_ref())
    }

    /// Returns the blocks that begin at the byte `offset` of the volume, as `branch` stores them.
    ///
    /// # Panics
    ///
    /// Panics if the branch's key is missing.
    pub fn encrypt(&self, branch: BranchId, offset: u64, plaintext: &Payload) -> Payload {
        let Some(cipher) = self.cipher(branch) else { return plaintext.clone() };
        // The plaintext must stay intact, because the next session resubmits the request if this one is
        // fenced.
        let mut ciphertext = PageBuf::for_overwrite(plaintext.blocks());
        cipher.encrypt(offset / BLOCK as u64, plaintext.bytes(), ciphertext.bytes_mut());
        ciphertext.freeze()
    }

    /// Reverses [`encrypt`](Self::encrypt).
    ///
    /// # Panics
    ///
    /// Panics if the branch's key is missing.
    pub fn decrypt(&self, branch: BranchId, offset: u64, ciphertext: &Payload) -> Payload {
        let Some(cipher) = self.cipher(branch) else { return ciphertext.clone() };
        let mut plaintext = PageBuf::for_overwrite(ciphertext.blocks());
        cipher.decrypt(offset / BLOCK as u64, ciphertext.bytes(), plaintext.bytes_mut());
        plaintext.freeze()
    }

    /// Decrypts the result of a read. A part that names no other branch comes from the branch `own`.
    pub(crate) fn decrypt_parts(
        &self,
        own: BranchId,
        geometry: Geometry,
        chunk: ChunkIndex,
        parts: &mut [Part],
    ) {
        if self.branches.is_empty() {
            return;
        }
        for Part { range, payload, level, .. } in parts {
            if let Some(payload) = payload {
                *payload = self.decrypt(level.unwrap_or(own), geometry.offset(chunk, range.first), payload);
            }
        }
    }
}
