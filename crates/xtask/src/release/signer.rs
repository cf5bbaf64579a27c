//! Signs files with GnuPG.

use anyhow::{Context, Result};
use e2e::Run;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const THROWAWAY_NAME: &str = "blockd draft (throwaway key)";

/// A secret OpenPGP key.
pub struct Signer {
    /// The key's fingerprint or name.
    key: String,
    /// The keyring of a throwaway key. GnuPG's agent exits when this directory is deleted.
    home: Option<TempDir>,
}

impl Signer {
    /// Uses a key in the user's keyring. Fails if the keyring lacks its secret part.
    pub fn from_keyring(fingerprint: &str) -> Result<Signer> {
        let signer = Signer { key: fingerprint.into(), home: None };
        let listed = signer.gpg().args(["--list-secret-keys", fingerprint]).run();
        listed.with_context(|| {
            format!("the signing key {fingerprint} is missing; add it with `gpg --import`")
        })?;
        Ok(signer)
    }

    /// Generates a key that is deleted when the signer is dropped.
    pub fn throwaway() -> Result<Signer> {
        let home = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir()?;
        let signer = Signer { key: THROWAWAY_NAME.into(), home: Some(home) };
        signer
            .gpg()
            .args(["--passphrase", "", "--quick-generate-key", THROWAWAY_NAME])
            .words("ed25519 sign never")
            .run()?;
        Ok(signer)
    }

    fn gpg(&self) -> Command {
        let mut gpg = Command::new("gpg");
        gpg.words("--batch --armor").envs(self.home.as_ref().map(|home| ("GNUPGHOME", home.path())));
        gpg
    }

    /// Writes the public key to the new file `output`.
    pub fn export(&self, output: &Path) -> Result<()> {
        self.gpg().arg("--output").arg(output).args(["--export", &self.key]).run().map(drop)
    }

    /// Signs `file` into the new file `output`. `mode` is `--clearsign` or `--detach-sign`.
    pub fn sign(&self, mode: &str, file: &Path, output: &Path) -> Result<()> {
        let mut gpg = self.gpg();
        gpg.words("--digest-algo SHA512 --local-user").arg(&self.key).arg("--output").arg(output);
        gpg.arg(mode).arg(file).run().map(drop)
    }
}
