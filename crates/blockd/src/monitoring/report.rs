//! The node's periodic report to the metad leader.
//!
//! A report describes only its own interval, so a lost one is not repeated. The exception is the space per branch,
//! which the leader keeps until it changes.

use super::trends::Trends;
use super::window::Windows;
use crate::control::member::{ClusterSnapshot, Member};
use crate::control::nbd_port::NbdPort;
use crate::control::{cache, health, pools};
use event_loop::cpu_waits::CpuWaits;
use event_loop::net::PeerTraffic;
use event_loop::status::{ShardStatus, Status};
use event_loop::to_shard::ToShard;
use grpc::telemetry::REPORT_INTERVAL;
use grpc::v1::{LinkActivity, NodeProblemKind, NodeReport, ShardActivity, SpaceReport};
use node::RetryStatus;
use os::locked;
use proto::{DriveId, NodeId, Span, Time};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};

/// The space is counted at least this often, because equal usage can be divided differently among the branches.
const SPACE_INTERVAL_MAX: Span = Span::secs(60);
/// Counting delays guest I/O for a time that grows with the replicas, so each replica postpones the next count by this.
const SPACE_INTERVAL_PER_REPLICA: Span = Span::millis(1);
/// The most volumes that a report names for one shard.
const SHARD_VOLUMES_MAX: usize = 32;
/// How often the results of `blockd smart` are read.
const DRIVE_HEALTH_INTERVAL: Duration = Duration::from_secs(20);

/// Sends reports. Never returns.
pub async fn run(
    member: Arc<Member>,
    windows: Arc<Mutex<Windows>>,
    metrics_address: String,
    nbd_port: Arc<NbdPort>,
) {
    member.wait_until_registered().await;
    // The first tick is in the past, so that the first report is sent at once.
    let first_tick = Instant::now() + os::until_tick(REPORT_INTERVAL) - REPORT_INTERVAL;
    let mut ticks = tokio::time::interval_at(first_tick, REPORT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut previous = None;
    let mut trends = Trends::default();
    let mut space = Space::default();
    let mut cache_settings = None;
    loop {
        ticks.tick().await;
        let Some(status) = member.shard_status().await else { continue };
        let snapshot = member.snapshot();
        let mut report = measure(&member, &windows, &status, &snapshot, &mut previous, &mut trends);
        report.metrics_address.clone_from(&metrics_address);
        report.space = space.unsent(&member, &snapshot, status.now).await;
        report.nbd_address = nbd_port.address();
        report.wall_ms = os::wall_ms();
        if let Some(response) = member.metad.report(report).await {
            space.is_delivered = !response.needs_space;
            nbd_port.follow(response.remote_nbd);
            if let Some(settings) = response.cache.filter(|new| cache_settings.as_ref() != Some(new)) {
                cache::apply(member.shards(), cache_settings.insert(settings));
            }
            pools::reconcile(&member, response.drives).await;
        }
    }
}

/// The counters at the previous report, except those of the volumes and drives.
#[derive(Clone)]
struct Previous {
    at: Time,
    cpu: Duration,
    shard_cpu: Vec<Duration>,
    cpu_waits: Vec<CpuWaits>,
    peers: BTreeMap<NodeId, PeerTraffic>,
}

fn measure(
    member: &Member,
    windows: &Mutex<Windows>,
    status: &Status,
    snapshot: &ClusterSnapshot,
    previous: &mut Option<Previous>,
    trends: &mut Trends,
) -> NodeReport {
    let cpu = os::process::cpu_time();
    let shard_cpu = status.shards.iter().map(|shard| shard.cpu).collect();
    let cpu_waits = status.shards.iter().map(|shard| shard.cpu_waits).collect();
    let current = Previous { at: status.now, cpu, shard_cpu, cpu_waits, peers: status.peers.clone() };
    // The first report has no period, and therefore no rates.
    let previous = previous.replace(current.clone()).unwrap_or(current);
    let period = status.now.since(previous.at);
    let per_second = |amount: f64| if period.0 == 0 { 0.0 } else { amount * 1e9 / period.0 as f64 };
    let link = |peer: NodeId| {
        let [now, before] =
            [&status.peers, &previous.peers].map(|all| all.get(&peer).copied().unwrap_or_default());
        LinkActivity {
            peer: peer.0,
            connected: snapshot.reaches.contains(&peer),
            round_trip_seconds: now.round_trip.map(|time| time.as_secs_f64()),
            sent_bytes_per_second: per_second(now.sent.saturating_sub(before.sent) as f64),
            received_bytes_per_second: per_second(now.received.saturating_sub(before.received) as f64),
            smoothed_round_trip_seconds: now.smoothed_round_trip.unwrap_or_default().as_secs_f64(),
            ..LinkActivity::default()
        }
    };
    let shard = |(shard, cpu_before): (&ShardStatus, &Duration)| ShardActivity {
        cpu_cores: per_second(shard.cpu.saturating_sub(*cpu_before).as_secs_f64()),
        drives: shard.drives.clone(),
        volume_count: u32::try_from(shard.volumes.len()).unwrap_or(u32::MAX),
        volumes: shard.volumes.iter().take(SHARD_VOLUMES_MAX).cloned().collect(),
    };
    let mut windows = locked(windows);
    let mut drives = windows.advance_drives(status, period);
    for drive in &mut drives {
        let id = DriveId(drive.drive);
        drive.health = snapshot.health.get(&id).cloned();
        drive.is_in_memory = member.mounts.is_in_memory(id);
        if let Some(RetryStatus::Retried(count)) = member.mounts.retries.status(id) {
            drive.retries = count.into();
        }
    }
    let mut report = NodeReport {
        volumes: windows.advance_volumes(status, period),
        drives,
        links: snapshot.nodes.iter().map(|n| n.node).filter(|node| *node != member.node).map(link).collect(),
        certificate_expires_ms: member.metad.tls().credential().certificate().expires_ms(),
        cpu_cores: per_second(cpu.saturating_sub(previous.cpu).as_secs_f64()),
        memory_bytes: os::process::Usage::now().map_or(0, |usage| usage.resident_bytes),
        cache: Some(status.cache),
        shards: status.shards.iter().zip(&previous.shard_cpu).map(shard).collect(),
        shards_after_restart: snapshot.shards_after_restart.into(),
        leader_link: trends.advance_leader_link(member.metad.leader_connection()),
        fenced_volumes: status.fenced_volumes.iter().cloned().collect(),
        has_problems: health::problems(member, status).iter().any(|one| one.kind() != NodeProblemKind::Drive),
        ..NodeReport::default()
    };
    let shards = status.shards.iter().zip(&previous.cpu_waits);
    let cpu_wait =
        shards.map(|(shard, before)| shard.cpu_waits.mean_since(*before)).max().unwrap_or_default();
    trends.advance(status.now, cpu_wait, &status.peers, &mut report);
    report
}

/// The latest count of the space per branch.
#[derive(Default)]
struct Space {
    report: Option<SpaceReport>,
    /// Whether the leader has `report`.
    is_delivered: bool,
    /// The serving drives and their used bytes before the count.
    usage: Vec<(DriveId, u64)>,
    counted_at: Time,
    /// The number of replicas that were counted.
    replicas: u64,
}

impl Space {
    /// Counts again if that is due, and returns the result unless the leader has it.
    async fn unsent(
        &mut self,
        member: &Member,
        snapshot: &ClusterSnapshot,
        now: Time,
    ) -> Option<SpaceReport> {
        let serving = snapshot.drives.iter().filter(|drive| drive.serving);
        let usage: Vec<_> = serving.map(|drive| (drive.drive, drive.used)).collect();
        let age = now.since(self.counted_at);
        let has_changed = usage != self.usage && age.0 >= SPACE_INTERVAL_PER_REPLICA.0 * self.replicas;
        if has_changed || age >= SPACE_INTERVAL_MAX || self.report.is_none() {
            let mut report = SpaceReport::default();
            let mut replicas = 0;
            // One drive at a time, so that the shard serves guests in between.
            for &(drive, _) in &usage {
                let sizes = member
                    .ask_shard(member.shard_of_drive(drive)?, |reply| ToShard::ReplicaSizes(drive, reply))
                    .await?;
                report.drives.extend(sizes.is_some().then_some(drive.0));
                for proto::control::ReplicaSpace { branch, bytes, saved } in sizes.into_iter().flatten() {
                    *report.branches.entry(branch.0).or_default() += bytes;
                    if saved > 0 {
                        *report.saved.entry(branch.0).or_default() += saved;
                    }
                    replicas += 1;
                }
            }
            let is_delivered = self.is_delivered && self.report.as_ref() == Some(&report);
            *self = Space { report: Some(report), is_delivered, usage, counted_at: now, replicas };
        }
        self.report.as_ref().filter(|_| !self.is_delivered).cloned()
    }
}

/// Keeps the member's copy of the drives' health data current. Never returns.
pub async fn follow_drive_health(member: Arc<Member>, file: PathBuf) {
    let mut logged = String::new();
    loop {
        let path = file.clone();
        let read = move || crate::smart::current_health(&path, os::wall_ms());
        let health = tokio::task::spawn_blocking(read).await.unwrap_or_else(|error| Err(error.into()));
        let problem = health.as_ref().err().map(ToString::to_string).unwrap_or_default();
        if !problem.is_empty() && problem != logged {
            tracing::warn!(path = %file.display(), error = problem, "cannot read the drives' SMART data");
        }
        logged = problem;
        member.set_drive_health(health.unwrap_or_default());
        tokio::time::sleep(os::until_tick(DRIVE_HEALTH_INTERVAL)).await;
    }
}
