//! The methods for the keys of encrypted volumes. `docs/guides/encryption.md` explains the two kinds of keys.

use super::{Cluster, Result};
use crate::control::{Control, Rpc};
use crate::v1;
use std::time::Duration;

/// The time that metad may take to pass all data keys through a key service.
const KEY_SERVICE_TIMEOUT: Duration = Duration::from_secs(120);

impl Cluster {
    /// Lists the data keys without their secrets, and checks whether each metad can unwrap them.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> client::Result<()> {
    /// for key in cluster.list_keys().await?.keys {
    ///     println!("{} is needed by {}", key.id, key.needed_by.join(", "));
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn list_keys(&self) -> Result<v1::Keys> {
        Ok(self.key_control().call(v1::ListKeysRequest {}, Rpc::list_keys).await?)
    }

    /// Wraps all data keys with the last key of the key file. No data is rewritten, and volumes may be in use.
    ///
    /// If that key is in Vault, Vault first creates a new version of it, and a retry may create a further one.
    /// Otherwise, append a new key to the file on all metads before this call.
    ///
    /// ```no_run
    /// # async fn example(cluster: client::Cluster) -> Result<(), Box<dyn std::error::Error>> {
    /// let rotated = cluster.rotate_keys().await?;
    /// println!("Wrapped {} keys with {}", rotated.rewrapped, rotated.wrapping_key);
    /// // Older exports need the previous wrapping key.
    /// std::fs::write("blockd-keys.json", cluster.export_keys().await?)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the old or the new wrapping key is unavailable, or if a metad lacks the new one.
    pub async fn rotate_keys(&self) -> Result<v1::KeysRotated> {
        let request = v1::RotateKeysRequest { rewrap_only: false };
        Ok(self.key_control().call(request, Rpc::rotate_keys).await?)
    }

    /// Returns the wrapped data keys as the text of the file that `blockctl key export` writes. It is of no use without
    /// the wrapping key, and lacks the keys of volumes that are created later.
    ///
    /// # Errors
    ///
    /// Fails only for the reasons that [all methods](Cluster#errors) share.
    pub async fn export_keys(&self) -> Result<String> {
        Ok(self.control.call(v1::ExportKeysRequest {}, Rpc::export_keys).await?.text)
    }

    /// Adds the data keys of an [export](Cluster::export_keys), for example after the loss of all metadata.
    ///
    /// # Errors
    ///
    /// Fails if the text is not an intact export, or if the key that has wrapped it is unavailable.
    pub async fn import_keys(&self, export: &str) -> Result<v1::KeysImported> {
        let request = v1::KeyExport { text: export.into(), ..Default::default() };
        Ok(self.key_control().call(request, Rpc::import_keys).await?)
    }

    fn key_control(&self) -> Control {
        self.control.patient(KEY_SERVICE_TIMEOUT)
    }
}
