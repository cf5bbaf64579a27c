//! `cargo xtask backups`: runs the tests of backups that need an S3 server or optimized binaries.

use crate::vault::path_with;
use anyhow::Result;
use e2e::Run;
use e2e::binaries::cargo;

pub fn run() -> Result<()> {
    let path = path_with("garage")?;
    cargo("test --workspace --lib -- --ignored tests::garage").env("PATH", &path).run_attached()?;
    cargo("test --workspace --test e2e -- --ignored --nocapture backups::").env("PATH", path).run_attached()
}
