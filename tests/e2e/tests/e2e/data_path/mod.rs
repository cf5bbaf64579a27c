//! The security of the data path: links between nodes, NBD over TLS, and hostile connections.

mod capture;
mod floods;
mod forgery;
mod purposes;
mod remote_nbd;
mod roles;

use anyhow::Result;
use client::nbd_client::{Client, Settings};
use e2e::Cluster;

/// Returns the URI of `export` on n1 for the user whose certificates are in the directory `user`.
fn tls_uri(cluster: &Cluster, user: &str, export: &str) -> Result<String> {
    let address = cluster.address("n1", "nbd")?;
    let certificates = cluster.path(user);
    Ok(format!("nbds://{address}/{export}?tls-certificates={}", certificates.display()))
}

fn open(uri: &str) -> Result<Client> {
    Ok(Client::connect(&uri.parse()?, Settings::default())?)
}

/// Writes `data` at the start of a volume through a new connection.
fn write(uri: &str, data: &[u8]) -> Result<()> {
    let mut client = open(uri)?;
    client.write(0, data)?;
    client.flush()?;
    client.disconnect();
    Ok(())
}
