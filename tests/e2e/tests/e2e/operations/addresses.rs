//! Changes of the metads' and the nodes' IP addresses.

use anyhow::{Result, ensure};
use e2e::{Cluster, Host, Json, eventually, prerequisites, qemu};

const OLD_IP: &str = "address = \"127.0.0.1:0\"";
const NEW_IP: &str = "address = \"127.0.1.1:0\"";

/// Starts a stopped metad on another IP address, and returns `ID=HOST:PORT`.
fn start_moved(cluster: &Cluster, id: u32) -> Result<String> {
    cluster.edit_config(&format!("m{id}"), OLD_IP, NEW_IP)?;
    cluster.start(&format!("m{id}"))?;
    let address = std::fs::read_to_string(cluster.dir().join(format!("m{id}/state/metad.addr")))?;
    Ok(format!("{id}={}", address.trim()))
}

fn wait_until_healthy(cluster: &Cluster) -> Result<()> {
    eventually(60, || {
        let status = cluster.ctl("status")?;
        ensure!(status.starts_with("HEALTH_OK"), "{status}");
        Ok(())
    })
}

/// The nodes' configuration keeps naming the old addresses.
#[test]
fn nodes_follow_metads_that_move_one_at_a_time() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    for id in 1..=3 {
        cluster.kill(&format!("m{id}"))?;
        let moved = start_moved(&cluster, id)?;
        cluster.ctl(&format!("cluster set-address {moved}"))?;
        eventually(60, || {
            let known = std::fs::read_to_string(cluster.dir().join("n1/state/metads"))?;
            ensure!(known.contains(&moved[2..]), "n1 knows only {known}");
            Ok(())
        })?;
    }
    cluster.kill("n1")?;
    cluster.start("n1")?;
    wait_until_healthy(&cluster)?;
    cluster.destroy()
}

#[test]
fn whole_cluster_moves_to_another_subnet() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "16MiB")?;
    qemu::io(&cluster.uri("n1", "v"), &["write -P 1 0 1M", "flush"])?;
    cluster.ctl("dev down")?;

    let moved = (1..=3).map(|id| start_moved(&cluster, id)).collect::<Result<Vec<_>>>()?;
    cluster.ctl(&format!("cluster set-address {}", moved.join(" ")))?;
    let addresses: Vec<&str> = moved.iter().map(|member| &member[2..]).collect();
    for node in cluster.nodes() {
        cluster.edit_config(&node, OLD_IP, NEW_IP)?;
        cluster.edit_config(&node, "metad_file = \"../metad.addrs\"", &format!("metad = {addresses:?}"))?;
    }
    cluster.start("n1 n2 n3")?;
    // The leader accepts the new addresses once the old processes have timed out.
    wait_until_healthy(&cluster)?;

    qemu::io(&cluster.uri("n2", "v"), &["read -P 1 0 1M", "write -P 2 1M 1M", "flush"])?;
    wait_until_healthy(&cluster)?;
    let listed = cluster.json("host list")?.strings("nodes", "data_address")?;
    ensure!(listed.iter().all(|address| address.starts_with("127.0.1.1:")), "{listed:?}");
    cluster.destroy()
}
