//! The memory of metad stops growing once its logs are full. The long run ends long before they are.

use anyhow::{Result, ensure};
use client::control::{Control, Rpc, request_id};
use client::v1::SetConfigRequest;
use e2e::{Cluster, Host, Json, Run, eventually, process_memory};
use std::time::Duration;

/// The longest log is the audit log, with 50,000 records.
const FILLING_CHANGES: u32 = 60_000;
const ROUNDS: u32 = 10;
const CHANGES_PER_ROUND: u32 = 4_000;
const CLIENTS: u32 = 16;
/// This is about 100 bytes for each change.
const GROWTH_MAX: u64 = 4 << 20;

/// Changes a setting `count` times. Each change leaves an event, an audit record and a cached response.
fn change_setting(cluster: &Cluster, count: u32) -> Result<()> {
    let config = cluster.path("operator/blockctl.toml");
    let run_client = |client: u32| -> Result<()> {
        let (config, tls) = client::discovery::load(&config)?;
        let control = Control::with_tls(config.endpoints, tls, Duration::from_secs(60))?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        for number in (client..count).step_by(CLIENTS as usize) {
            let value = format!("{}s", 600 + number);
            let request = SetConfigRequest { key: "down_out".into(), value, request_id: request_id() };
            runtime.block_on(control.call(request, Rpc::set_config))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..CLIENTS).map(|client| scope.spawn(move || run_client(client))));
        threads.into_iter().try_for_each(|thread| thread.join().expect("no client panics"))
    })
}

/// Pauses the leader until another metad leads. A restart would hide a leak.
fn replace_leader(cluster: &Cluster) -> Result<()> {
    let leader = || cluster.json("status")?.uint("metad/leader");
    let old = eventually(60, leader)?;
    cluster.signal(&format!("m{old}"), "STOP")?;
    eventually(60, || {
        ensure!(leader()? != old, "metadata server {old} still leads");
        Ok(())
    })?;
    cluster.start(&format!("m{old}"))
}

/// Returns the mean private memory of the metads in bytes, which does not depend on which of them leads.
fn mean_memory(cluster: &Cluster) -> Result<u64> {
    let pids = cluster.pids(Some("metad"))?;
    ensure!(pids.len() == 3, "a metadata server has exited");
    Ok(pids.iter().map(|pid| process_memory(*pid, "RssAnon")).sum::<Result<u64>>()? / 3)
}

#[test]
#[ignore = "makes 100,000 changes"]
fn changes_and_elections_take_no_more_memory_once_the_logs_are_full() -> Result<()> {
    let cluster = Host::optimized()?.cluster(3).start()?;
    cluster.ctl("user create operator --role admin --output operator")?;
    // At their real-time priority, three busy metads would starve the tests that run beside this one.
    for pid in cluster.pids(Some("metad"))? {
        // The command fails if a thread ends meanwhile.
        eventually(30, || {
            cluster.program("chrt").words(&format!("--all-tasks --other --pid 0 {pid}")).run()
        })?;
    }
    let empty = mean_memory(&cluster)?;
    change_setting(&cluster, FILLING_CHANGES)?;
    let full = mean_memory(&cluster)?;
    println!("{empty} bytes at the start, {full} with full logs");
    for round in 1..=ROUNDS {
        replace_leader(&cluster)?;
        change_setting(&cluster, CHANGES_PER_ROUND)?;
        println!("{} bytes after round {round}", mean_memory(&cluster)?);
    }
    eventually(60, || {
        let now = mean_memory(&cluster)?;
        ensure!(now <= full + GROWTH_MAX, "the metadata servers have grown from {full} to {now} bytes");
        Ok(())
    })?;
    cluster.destroy()
}
