//! Sets up a project with a class and a quota, watches its volume and the cluster's events, and removes everything.
//!
//! To run it against a development cluster:
//!
//!     blockctl --dir /tmp/dev dev up
//!     cargo run -p client --example projects -- /tmp/dev/m1/admin.sock

use client::{Class, Cluster, GIB, MB, Project, Volume};
use std::error::Error;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().nth(1).ok_or("usage: projects METAD_SOCKET")?).await
}

pub async fn run(metad_socket: &str) -> Result<(), Box<dyn Error>> {
    let cluster = Cluster::connect_to(&[metad_socket]).await?;
    let mut events = cluster.watch_events().await?;

    cluster.create_class(Class::new("analysis").with_iops(2000).with_throughput(200 * MB)).await?;
    cluster.create_project(Project::new("genomics").with_quota(3 * GIB).with_class("analysis")).await?;
    cluster.create_volume(Volume::new("genomics/reads").with_size(GIB).with_label("stage", "raw")).await?;

    // The volume follows its class.
    cluster.update_class(Class::new("analysis").with_iops(4000)).await?;
    let iops = &cluster.volume_properties("genomics/reads").await?["iops"];
    assert_eq!((iops.value.as_str(), iops.source.as_str()), ("4000", "class analysis"));

    // A refusal has a stable code, a cause and a remedy.
    let error = cluster.resize_volume("genomics/reads", 4 * GIB).await.expect_err("the quota is 3 GiB");
    let refusal = error.refusal().ok_or("the cluster did not respond")?;
    println!("E{}: {} ({})", refusal.code, refusal.message, refusal.fix);
    cluster.resize_volume("genomics/reads", 2 * GIB).await?;

    for volume in cluster.list_volumes(Some("stage=raw")).await? {
        if let Some(io) = cluster.watch_volume_metrics(&volume.name).recv().await?.io {
            println!("{}: {:.0} reads and {:.0} writes per second", volume.name, io.read_iops, io.write_iops);
        }
        cluster.delete_volume(&volume.name).await?;
    }
    // A development cluster has no trash. Elsewhere, the project could go only after its deleted volume.
    cluster.delete_project("genomics").await?;
    cluster.delete_class("analysis").await?;

    for _ in 0..3 {
        let event = events.recv().await?;
        println!("Event {}: {}", event.number, event.text);
    }
    Ok(())
}
