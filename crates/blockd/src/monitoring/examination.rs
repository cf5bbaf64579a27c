//! Executes the examinations that the metad leader orders for its status and for `blockctl doctor`.
//!
//! All tests of an examination run concurrently and have their own timeouts, so that it ends within five seconds even
//! if a drive, a peer or the shard hangs.
//!
//! The orders of `blockctl drive grow` arrive on the same stream, and are passed on to [`growth`].
//! Orders about the host go to [`Orders`].

use super::datagrams::Datagrams;
use super::drive_probe::DriveProber;
use super::metrics;
use super::window::Windows;
use crate::control::member::Member;
use crate::control::{growth, health};
use crate::orders::Orders;
use event_loop::net::probe;
use grpc::v1::{ExaminationOrder, LinkProbe, NodeExamination, NodeProblem, NodeProblemKind};
use os::locked;
use proto::control::NodeSummary;
use proto::limits::{BLOCK, EXTENT};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// The time limit of each test.
const TEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before the stream of orders is opened again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The memory for each stored extent, in bytes. It amounts to 0.6 GiB per TiB.
const TABLE_BYTES_PER_EXTENT: u64 = 40;
/// A generous bound on the memory for each loose block, in bytes. A small drive cannot fill a large map.
const MAP_BYTES_PER_BLOCK: u64 = 64;

/// The state that concurrent examinations share.
pub struct Examiner {
    member: Arc<Member>,
    windows: Arc<Mutex<Windows>>,
    datagrams: Datagrams,
    drives: DriveProber,
    orders: Arc<Orders>,
}

impl Examiner {
    pub fn new(
        member: Arc<Member>,
        windows: Arc<Mutex<Windows>>,
        data_address: SocketAddr,
        orders: Arc<Orders>,
    ) -> Examiner {
        let datagrams = Datagrams::new(member.node, data_address);
        Examiner { member, windows, datagrams, drives: DriveProber::default(), orders }
    }

    /// Receives the leader's orders, executes them on `worker` and delivers the results. Never returns.
    pub async fn follow_orders(self: Arc<Self>, worker: Handle) {
        self.member.wait_until_registered().await;
        loop {
            if let Some(mut orders) = self.member.metad.examinations().await {
                while let Ok(Some(order)) = orders.message().await {
                    let result = worker.spawn(self.clone().examine(order));
                    let member = self.member.clone();
                    tokio::spawn(async move { member.metad.examined(result.await.ok()?).await });
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn examine(self: Arc<Self>, order: ExaminationOrder) -> NodeExamination {
        if let Some(wanted) = order.host {
            let host = Some(self.orders.clone().execute(wanted).await);
            return NodeExamination { order: order.id, host, ..NodeExamination::default() };
        }
        if let Some(wanted) = order.growth {
            let mut result = NodeExamination { order: order.id, ..NodeExamination::default() };
            match growth::grow(&self.member, wanted).await {
                Ok(grown) => result.growth = Some(grown),
                Err(failure) => result.growth_failure = Some(failure.into()),
            }
            return result;
        }
        let request = order.request.unwrap_or_default();
        let start = Instant::now();
        let deadline = start + TEST_TIMEOUT;
        let mut snapshot = self.member.snapshot();
        snapshot.nodes.retain(|node| request.links && node.node != self.member.node);
        snapshot.drives = snapshot.whole_drives();
        snapshot.drives.retain(|drive| request.drives && drive.serving);
        // The shard measures its own delay, because the tests keep this thread busy.
        let asked = event_loop::sys::now();
        let (status, links, drives) = tokio::join!(
            self.member.shard_status(),
            self.probe_links(order.id, snapshot.nodes, deadline),
            self.drives.probe(snapshot.drives, deadline),
        );
        let mut result = NodeExamination { order: order.id, links, drives, ..NodeExamination::default() };
        if request.logs {
            result.log = os::logging::recent();
        }
        let Some(status) = status else {
            result.problems.push(NodeProblem::new(NodeProblemKind::EventLoop, health::SHARD_UNRESPONSIVE));
            result.event_loop_delay_seconds = crate::control::member::SHARD_TIMEOUT.as_secs_f64();
            return result;
        };
        result.event_loop_delay_seconds = Duration::from_nanos(status.now.since(asked).0).as_secs_f64();
        result.problems = health::problems(&self.member, &status);
        result.memory_needed_bytes =
            status.drives.iter().map(|drive| memory_when_full(drive.capacity, &drive.map)).sum();
        result.host_memory_bytes = os::process::memory_limit().unwrap_or(0);
        (result.volume, result.volume_recent) =
            locked(&self.windows).volume(&status, &request.volume).unzip();
        if request.logs {
            result.metrics = metrics::page(&self.member, &status);
        }
        result
    }

    async fn probe_links(&self, order: u64, peers: Vec<NodeSummary>, deadline: Instant) -> Vec<LinkProbe> {
        if peers.is_empty() {
            return Vec::new();
        }
        let exchange = self.datagrams.begin(order, peers.iter().map(|peer| peer.node));
        let mut tasks = JoinSet::new();
        for NodeSummary { node, address, .. } in peers {
            let tls = self.member.metad.tls().clone();
            let exchange = exchange.clone();
            tasks.spawn(async move {
                let result = match resolve(&address, deadline).await {
                    Ok(resolved) => {
                        exchange.send_to(resolved);
                        probe::probe(&tls, node, resolved, deadline).await
                    }
                    Err(error) => {
                        LinkProbe { small_error: error.clone(), large_error: error, ..Default::default() }
                    }
                };
                LinkProbe { peer: node.0, address, ..result }
            });
        }
        let mut links = exchange.run_during(tasks.join_all(), deadline).await;
        links.sort_by_key(|link| link.peer);
        links
    }
}

/// Estimates the bytes of memory that a store of `size` bytes needs when it is full.
fn memory_when_full(size: u64, usage: &node::MapUsage) -> u64 {
    let table = usage.table_bytes.max(size / EXTENT as u64 * TABLE_BYTES_PER_EXTENT);
    // The indexes of scattered history take up to half as much again.
    let history = usage.history_limit_bytes / 2 * 3;
    let checksums = usage.checksum_cache_limit_bytes.min(size / BLOCK as u64 * size_of::<u32>() as u64);
    table + checksums + (usage.limit_bytes + history).min(size / BLOCK as u64 * MAP_BYTES_PER_BLOCK)
}

async fn resolve(address: &str, deadline: Instant) -> Result<SocketAddr, String> {
    let name: os::Address = address.parse()?;
    match timeout_at(deadline, tokio::task::spawn_blocking(move || name.resolve())).await {
        Ok(Ok(result)) => result.map_err(|error| error.to_string()),
        _ => Err(format!("cannot resolve {address}: the name server does not respond")),
    }
}
