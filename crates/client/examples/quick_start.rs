//! Creates a volume, writes and reads it over NBD, and takes a snapshot.
//!
//! To run it against a development cluster:
//!
//!     blockctl --dir /tmp/dev dev up
//!     cargo run -p client --example quick_start -- /tmp/dev/m1/admin.sock /tmp/dev/n1/nbd.sock

use client::control::{Control, DEFAULT_TIMEOUT, Rpc, request_id};
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use client::v1;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let (Some(metad), Some(socket)) = (args.next(), args.next()) else {
        return Err("usage: quick_start METAD_SOCKET NBD_SOCKET".into());
    };
    let control = Control::new(vec![metad], DEFAULT_TIMEOUT)?;

    // Fields that are left at zero take the cluster's defaults, such as three replicas.
    let create = v1::CreateVolumeRequest {
        name: "example".into(),
        size: 1 << 30,
        request_id: request_id(),
        ..Default::default()
    };
    control.call(create, Rpc::create_volume).await?;
    let ready = v1::WaitVolumeRequest { name: "example".into(), state: "ready".into(), timeout_ms: 1000 };
    while !control.call(ready.clone(), Rpc::wait_volume).await?.reached {}

    // The NBD client blocks. A program with other async tasks would use `tokio::task::spawn_blocking`.
    let mut disk = Client::connect(&Uri::unix(&socket, "example"), Settings::default())?;
    disk.write(0, &[1; 4096])?;
    disk.flush()?;
    assert_eq!(disk.read(0, 4096)?, [1; 4096]);

    let name = v1::SnapshotName { volume: "example".into(), snapshot: "first".into() };
    let create =
        v1::CreateSnapshotsRequest { names: vec![name], request_id: request_id(), ..Default::default() };
    control.call(create, Rpc::create_snapshots).await?;

    // The snapshot keeps the old data when the volume is overwritten.
    disk.write(0, &[2; 4096])?;
    disk.disconnect();
    let mut snapshot = Client::connect(&Uri::unix(&socket, "example@first"), Settings::default())?;
    assert_eq!(snapshot.read(0, 4096)?, [1; 4096]);
    snapshot.disconnect();
    println!("Created volume example and snapshot example@first");
    Ok(())
}
