//! Encryption at rest. See `docs/guides/encryption.md`.

mod recovery;
mod search;
mod vault;
mod volumes;

use anyhow::{Context, Result, ensure};
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use e2e::{Cluster, Json, Run, eventually};
use std::path::PathBuf;

/// The text that is written only to encrypted volumes.
const MARKER: &[u8; 32] = b"confidential marker, number 4711";
/// The text that is written to an unencrypted volume.
const PLAIN: &[u8; 32] = b"anybody may read this plain text";
/// The size of every volume, in bytes.
const SIZE: usize = 2 << 20;

fn key_file(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("keys.toml")
}

fn key_of(cluster: &Cluster, volume: &str) -> Result<String> {
    Ok(cluster.show(volume)?.string("key")?.to_owned())
}

fn connect(cluster: &Cluster, node: &str, export: &str) -> Result<Client> {
    Client::connect(&Uri::unix(cluster.nbd_socket(node), export), Settings::default())
        .with_context(|| format!("cannot open {export} on {node}"))
}

/// Fails unless a new client of `export` is refused with a message that contains `reason`.
fn ensure_locked(cluster: &Cluster, node: &str, export: &str, reason: &str) -> Result<()> {
    let error = format!("{:#}", connect(cluster, node, export).err().context("opened without the key")?);
    ensure!(error.contains("its key is unavailable") && error.contains(reason), "{error}");
    Ok(())
}

/// Waits for a health check, and returns its text.
fn wait_for_check(cluster: &Cluster, code: &str) -> Result<String> {
    eventually(60, || {
        let status = cluster.command("--format json status").outcome()?.json()?;
        let check = status.list("checks")?.iter().find(|check| check["code"] == code);
        Ok(check.with_context(|| format!("expected {code}: {status}"))?.string("text")?.to_owned())
    })
}

/// The contents that a volume or snapshot must have.
#[derive(Clone)]
struct Contents(Vec<u8>);

impl Contents {
    fn new() -> Contents {
        Contents(vec![0; SIZE])
    }

    /// Fills 64 KiB at `offset` with `text`, and 9 sectors that begin and end inside blocks after that.
    fn write(&mut self, client: &mut Client, text: &[u8; 32], offset: usize) -> Result<()> {
        for (start, len) in [(offset, 64 << 10), (offset + (128 << 10) + 512, 9 * 512)] {
            let data = text.repeat(len / text.len());
            client.write(start as u64, &data)?;
            self.0[start..start + len].copy_from_slice(&data);
        }
        Ok(client.flush()?)
    }

    /// Like [`Contents::write`] with the marker, through a connection of its own to `n1`.
    fn write_marker(&mut self, cluster: &Cluster, volume: &str, offset: usize) -> Result<()> {
        let mut client = connect(cluster, "n1", volume)?;
        self.write(&mut client, MARKER, offset)?;
        client.disconnect();
        Ok(())
    }

    /// Compares everything, and a range that is not aligned to blocks.
    fn compare(&self, client: &mut Client) -> Result<()> {
        for (start, len) in [(0, SIZE), (3 * 512, 130 << 10)] {
            let data = client.read(start as u64, len)?;
            ensure!(data == self.0[start..start + len], "wrong data in {len} bytes at {start}");
        }
        Ok(())
    }

    fn check(&self, cluster: &Cluster, node: &str, export: &str) -> Result<()> {
        let mut client = connect(cluster, node, export)?;
        self.compare(&mut client).with_context(|| format!("in {export} on {node}"))?;
        client.disconnect();
        Ok(())
    }
}
