//! Creates a volume, writes to it over NBD, takes a snapshot, and restores that into a larger volume.
//!
//! To run it against a development cluster:
//!
//!     blockctl --dir /tmp/dev dev up
//!     cargo run -p client --example quick_start -- /tmp/dev/m1/admin.sock /tmp/dev/n1/nbd.sock

use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use client::{Cluster, GIB, MB, Volume};
use std::error::Error;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    match &Vec::from_iter(std::env::args())[..] {
        [_, metad_socket, nbd_socket] => run(metad_socket, nbd_socket).await,
        _ => Err("usage: quick_start METAD_SOCKET NBD_SOCKET".into()),
    }
}

pub async fn run(metad_socket: &str, nbd_socket: &str) -> Result<(), Box<dyn Error>> {
    // On a host of a real cluster, `Cluster::connect()` needs no arguments.
    let cluster = Cluster::connect_to(&[metad_socket]).await?;
    let volume = Volume::new("example").with_size(GIB).with_iops(3000).with_throughput(125 * MB);
    let volume = cluster.create_volume(volume).await?;

    // The NBD client blocks. A program with other async tasks would use `tokio::task::spawn_blocking`.
    let mut disk = Client::connect(&Uri::unix(nbd_socket, &volume.name), Settings::default())?;
    disk.write(0, &[1; 4096])?;
    disk.flush()?;
    let snapshot = cluster.create_snapshot(&volume.name, "first").await?;
    disk.write(0, &[2; 4096])?;
    disk.disconnect();

    // The restored volume has the old data, a larger size and a higher limit.
    let restored = Volume::new("restored").with_size(2 * GIB).with_iops(5000);
    let restored = cluster.restore_volume(&snapshot.full_name, restored).await?;
    let mut disk = Client::connect(&Uri::unix(nbd_socket, &restored.name), Settings::default())?;
    assert_eq!((disk.size(), disk.read(0, 4096)?), (2 * GIB, vec![1; 4096]));
    disk.disconnect();
    println!("Restored {} into volume {}", snapshot.full_name, restored.name);
    Ok(())
}
