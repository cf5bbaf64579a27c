//! Encrypted volumes and clones, and a key service that is sometimes down.
//!
//! The simulator checks that each block meets the right key and position, not the cipher itself, so it uses a much
//! faster one. The properties derive each block's expected ciphertext from the key that the operator chose for the
//! volume, so a replica that holds plaintext violates ACKSET.

use crate::counts::{Fault, Operator};
use crate::workload::cipher::Pad;
use crate::world::{Phase, World};
use cluster::Request;
use cluster::exports::keys::wrapped_keys;
use proto::control::{MetaRefusal, MetaResponse};
use proto::keys::{Cipher, DataKey, DataKeyId, WrappedKey};
use schema::{rpc, v1};
use std::sync::Arc;

/// Creates the cipher of a simulated node. A simulated key begins with its ID.
pub fn new_cipher(key: &DataKey) -> Arc<dyn Cipher> {
    Arc::new(Pad(u64::from_le_bytes(*key.bytes().first_chunk().expect("a key has 64 bytes"))))
}

impl World {
    /// Returns the key of the volume `name`, or `None` if it is not encrypted. `source` is the volume that it clones.
    fn draw_key(&self, name: &str, source: Option<&str>) -> Option<DataKeyId> {
        let hash = proto::checksum::xxh3(self.scenario.seed, name.as_bytes());
        let inherits = source.is_some_and(|source| self.key_named(source).is_some());
        (hash % 1000 < self.scenario.encryption? || inherits).then_some(DataKeyId(hash.max(1)))
    }

    /// Returns the key that the operator chose for the volume `name`. A rollback keeps both.
    pub fn key_named(&self, name: &str) -> Option<DataKeyId> {
        self.keys.get(name).copied()
    }

    /// Returns the key of the volume that uses or used `branch`.
    pub fn key_of_branch(&self, branch: proto::BranchId) -> Option<DataKeyId> {
        self.key_named(&self.volumes[self.volume_of_branch(branch)?].name)
    }

    /// Decides whether the new volume `name` is encrypted or compressed, and returns the configuration for that.
    pub fn config_for(&mut self, name: &str, source: Option<&str>) -> Option<v1::VolumeConfig> {
        let config = |property: &str| {
            let properties = [(property.into(), "on".into())].into();
            v1::VolumeConfig { properties, ..Default::default() }
        };
        let Some(id) = self.draw_key(name, source) else {
            return self.draw_compression(name).then(|| config("compression"));
        };
        if self.keys.insert(name.into(), id).is_none() {
            self.counts.operator(if source.is_some() {
                Operator::EncryptedClone
            } else {
                Operator::Encrypted
            });
        }
        Some(config("encryption"))
    }

    /// Returns the key that metad's I/O layer would generate, if `request` creates an encrypted volume.
    pub fn new_key_for(&self, request: &Request) -> Option<WrappedKey> {
        let name = match (request.get(rpc::CreateVolume), request.get(rpc::RestoreGuest)) {
            (Some(creation), _) => creation.name,
            (_, Some(restore)) => restore.new_name,
            _ => request.get(rpc::CloneVolume)?.name,
        };
        Some(WrappedKey { id: self.key_named(&name)?, wrapping_key: "sim".into(), ciphertext: String::new() })
    }

    /// Does what metad's I/O layer does with a request for keys. It fails now and then during the faults.
    pub fn unlock(&mut self, ids: &[DataKeyId]) -> MetaResponse {
        let is_down = self.phase == Phase::Faults && self.rng.permille(200);
        if is_down {
            self.counts.fault(Fault::KeyServiceDown);
        }
        if is_down || ids.iter().any(|id| !wrapped_keys(&self.metad.state).contains_key(id)) {
            return MetaResponse::Refused(MetaRefusal::KeyUnavailable { reason: "simulated".into() });
        }
        let key = |id: &DataKeyId| DataKey::from_bytes(&[&id.0.to_le_bytes()[..], &[0; 56]].concat());
        MetaResponse::Keys(ids.iter().map(|id| (*id, key(id).expect("an ID is not 0"))).collect())
    }
}
