//! Builds the node's `/metrics` page from a status snapshot. `docs/reference/metrics.md` lists the metrics.

use crate::control::health::{self, DriveReport, SHARD_UNRESPONSIVE};
use crate::control::member::{ClusterSnapshot, Member};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use event_loop::counters::{IoCounters, Kind, Totals};
use event_loop::export::statistics::Series;
use event_loop::status::{ShardStatus, Status};
use grpc::telemetry::LATENCY_BOUNDS_US;
use grpc::v1::CacheStats;
use os::metrics::Value::{self, Counter, FloatCounter, FloatGauge, Gauge};
use os::metrics::{Labels, Page};
use proto::control::SessionStatus;
use proto::{DriveId, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Responds with the page, or with status 503 if the shard does not respond.
pub async fn respond(member: &Arc<Member>) -> Response {
    let Some(status) = member.shard_status().await else {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{SHARD_UNRESPONSIVE}\n")).into_response();
    };
    // With many volumes the page has megabytes, and the control thread's heartbeats must not wait for it.
    let member = member.clone();
    match tokio::task::spawn_blocking(move || page(&member, &status)).await {
        Ok(page) => (os::metrics::CONTENT_TYPE, page).into_response(),
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

/// Returns the text of the page.
pub(super) fn page(member: &Member, status: &Status) -> String {
    let expires_ms = member.metad.tls().credential().certificate().expires_ms();
    render(member.node, expires_ms, status, &health::drives(member, status), &member.snapshot())
}

fn render(
    node: NodeId,
    certificate_expires_ms: u64,
    status: &Status,
    drives: &[DriveReport],
    snapshot: &ClusterSnapshot,
) -> String {
    let mut page = Page::default();
    page.add_process("blockd", crate::VERSION);
    let expires = Gauge(certificate_expires_ms / 1000);
    page.add("blockd_certificate_expiry_timestamp_seconds", "When the daemon's certificate expires", expires);
    let mut gauge = |name, help, value: usize| page.add(name, help, Gauge(value as u64));
    gauge("blockd_guest_connections", "Connected NBD clients", status.clients);
    gauge("blockd_guest_requests_in_flight", "Guest requests that have not completed", status.in_flight);
    gauge("blockd_peer_connections", "Connections to other hosts", status.links);
    gauge(
        "blockd_peer_connections_unencrypted",
        "Peer connections without encryption",
        status.unencrypted_links,
    );
    gauge("blockd_sessions", "Sessions on this host, including maintenance", snapshot.sessions.len());
    let mut counter = |name, help, total| page.add(name, help, Counter(total));
    counter("blockd_guest_requests", "Guest requests received", status.requests);
    counter("blockd_guest_connections_rejected", "NBD clients dropped because of a limit", status.rejected);
    counter("blockd_handshakes_failed", "Connections that were not authenticated", status.failed_handshakes);
    counter("blockd_peer_received_bytes", "Bytes received from other hosts", status.link_bytes_in);
    counter("blockd_peer_sent_bytes", "Bytes sent to other hosts", status.link_bytes_out);
    counter("blockd_event_loop_iterations", "Iterations of the event loop", status.iterations);
    counter("blockd_io_uring_enter_calls", "Calls of io_uring_enter", status.enter_calls);
    let latencies = Kind::ALL
        .map(|kind| (vec![("kind", kind.name().into())], histogram(&status.completed[kind as usize])));
    page.add_family("blockd_guest_request_duration_seconds", "Latency of guest requests", latencies);
    add_shards(&mut page, &status.shards);
    add_volumes(&mut page, &status.volumes);
    add_limits(&mut page, &status.volumes);
    add_drives(&mut page, drives, snapshot);
    add_block_maps(&mut page, drives);
    add_device_health(&mut page, drives, snapshot);
    add_links(&mut page, node, status, snapshot);
    add_sessions(&mut page, status, &snapshot.sessions);
    add_cache(&mut page, &status.cache);
    page.render()
}

fn add_shards(page: &mut Page, shards: &[ShardStatus]) {
    let mut each = page.group(shards.iter().enumerate().map(|(i, s)| (vec![("shard", i.to_string())], s)));
    each.add("blockd_shard_cpu_seconds", "CPU time of the shard's thread", |s| {
        FloatCounter(s.cpu.as_secs_f64())
    });
    each.add("blockd_shard_cpu_wait_seconds", "Time for which the thread has waited for a CPU", |s| {
        FloatCounter(s.cpu_waits.total.0 as f64 / 1e9)
    });
    each.counter("blockd_shard_guest_requests", "Guest requests received", |s| s.requests);
    each.counter("blockd_shard_iterations", "Iterations of the event loop", |s| s.iterations);
    each.gauge("blockd_shard_drives", "Drives and slices", |s| s.drives.len() as u64);
    each.gauge("blockd_shard_volumes", "Open volumes and snapshots", |s| s.volumes.len() as u64);
}

fn add_cache(page: &mut Page, cache: &CacheStats) {
    page.add("blockd_cache_bytes", "Memory that the read cache uses", Gauge(cache.bytes));
    page.add("blockd_cache_entries", "Entries in the read cache", Gauge(cache.entries));
    let mut counter = |name, help, total| page.add(name, help, Counter(total));
    counter("blockd_cache_hit_bytes", "Bytes served without a fetch of their own", cache.hit_bytes);
    counter("blockd_cache_fetched_bytes", "Bytes fetched from other hosts", cache.fetched_bytes);
    counter("blockd_cache_evictions", "Entries dropped because of a limit", cache.evictions);
    counter("blockd_cache_redis_hit_bytes", "Bytes that Redis has supplied", cache.redis_hit_bytes);
    counter("blockd_cache_redis_errors", "Failed or unauthentic exchanges with Redis", cache.redis_errors);
}

fn seconds(nanos: u64) -> f64 {
    Duration::from_nanos(nanos).as_secs_f64()
}

fn histogram(totals: &Totals) -> Value {
    let bounds = LATENCY_BOUNDS_US.iter().map(|micros| *micros as f64 / 1e6).chain([f64::INFINITY]);
    Value::Histogram { sum: seconds(totals.latency_ns), buckets: bounds.zip(totals.buckets).collect() }
}

/// Returns the totals of each kind of operation, with the kind added to `labels`.
fn by_kind(labels: Labels, io: &IoCounters) -> impl Iterator<Item = (Labels, (Kind, &Totals))> {
    let labels =
        move |kind: Kind| Labels::from_iter(labels.iter().cloned().chain([("kind", kind.name().into())]));
    io.by_kind().map(move |(kind, totals)| (labels(kind), (kind, totals)))
}

fn add_volumes(page: &mut Page, volumes: &[Series]) {
    let labels = |series: &Series| vec![("volume", series.volume.clone())];
    let mut each = page.group(volumes.iter().flat_map(|series| by_kind(labels(series), &series.io)));
    each.counter("blockd_volume_requests", "Completed requests", |(_, totals)| totals.count());
    each.add("blockd_volume_bytes", "Bytes read or written", |(kind, totals)| {
        (kind != Kind::Flush).then_some(Counter(totals.bytes))
    });
    each.counter("blockd_volume_errors", "Failed requests", |(_, totals)| totals.errors);
    each.add("blockd_volume_request_duration_seconds", "Latency of requests", |(_, totals)| {
        histogram(totals)
    });
    let mut each = page.group(volumes.iter().map(|series| (labels(series), series)));
    each.gauge("blockd_volume_requests_in_flight", "Requests that have not completed", |s| {
        u64::from(s.in_flight)
    });
    each.add("blockd_volume_oldest_request_age_seconds", "Age of the oldest request in flight", |series| {
        FloatGauge(seconds(series.oldest_request.0))
    });
}

fn add_limits(page: &mut Page, volumes: &[Series]) {
    let limited = volumes.iter().filter(|s| s.limits.is_limited() || s.throttled_requests > 0);
    let mut each = page.group(limited.map(|s| (vec![("volume", s.volume.clone())], s)));
    each.add("blockd_volume_limit_iops", "Limit on requests per second", |s| {
        (s.limits.iops > 0).then_some(Gauge(s.limits.iops))
    });
    each.add("blockd_volume_limit_bytes_per_second", "Limit on throughput", |s| {
        (s.limits.bytes_per_second > 0).then_some(Gauge(s.limits.bytes_per_second))
    });
    each.counter("blockd_volume_throttled_requests", "Requests that waited for a limit", |s| {
        s.throttled_requests
    });
    each.add("blockd_volume_throttled_seconds", "Sum of the waits for a limit", |s| {
        FloatCounter(s.throttled_seconds)
    });
}

fn drive_labels(path: &str, id: u64) -> Labels {
    vec![("path", path.to_owned()), ("drive", DriveId(id).to_string())]
}

fn add_drives(page: &mut Page, drives: &[DriveReport], snapshot: &ClusterSnapshot) {
    let mut each = page.group(drives.iter().map(|d| (drive_labels(&d.path, d.drive), d)));
    each.gauge("blockd_drive_capacity_bytes", "Size of the drive", |d| d.capacity);
    each.gauge("blockd_drive_serving", "1 if the drive is serving", |d| u64::from(d.is_serving()));
    each.counter("blockd_drive_reads", "Read operations", |d| d.counts.reads);
    each.counter("blockd_drive_writes", "Write operations", |d| d.counts.writes);
    each.counter("blockd_drive_flushes", "Flush operations", |d| d.counts.flushes);
    each.counter("blockd_drive_read_bytes", "Bytes read", |d| d.counts.bytes_read);
    each.counter("blockd_drive_written_bytes", "Bytes written", |d| d.counts.bytes_written);
    each.counter("blockd_drive_data_written_bytes", "Bytes of copy data written", |d| d.journal.data_bytes);
    each.gauge("blockd_drive_write_through", "1 if guests' flushes need not wait for the drive", |d| {
        u64::from(d.journal.write_through)
    });
    each.gauge("blockd_drive_journal_bytes", "Size of the journal", |d| d.journal.size_bytes);
    each.gauge("blockd_drive_journal_used_bytes", "Journal space in use", |d| d.journal.used_bytes);
    each.gauge("blockd_drive_bad_blocks", "Bad blocks that are not repaired yet", |d| {
        d.corruption.bad_blocks
    });
    each.counter("blockd_drive_bad_blocks_found", "Bad blocks detected", |d| d.corruption.found_blocks);
    each.counter("blockd_drive_bad_blocks_repaired", "Bad blocks repaired", |d| d.corruption.repaired_blocks);
    each.counter("blockd_drive_scrubbed_bytes", "Bytes verified by the scrub", |d| {
        d.corruption.scrubbed_bytes
    });
    let reported = snapshot.whole_drives();
    let used = reported.iter().map(|d| (drive_labels(&d.path, d.drive.0), Gauge(d.used)));
    page.add_family("blockd_drive_used_bytes", "Space that data occupies", used);
    let saved = reported.iter().map(|d| (drive_labels(&d.path, d.drive.0), Gauge(d.saved)));
    page.add_family("blockd_drive_saved_bytes", "Space that compression saves", saved);
    let scrubs = reported.iter().filter(|d| d.serving);
    let scrubs =
        scrubs.map(|d| (drive_labels(&d.path, d.drive.0), FloatGauge(f64::from(d.scrub_percent) / 100.0)));
    page.add_family("blockd_drive_scrub_progress_ratio", "Progress of the current scrub pass", scrubs);
    let mut each =
        page.group(drives.iter().flat_map(|d| by_kind(drive_labels(&d.path, d.drive), &d.completed)));
    let help = "Latency of the drive's operations";
    each.add("blockd_drive_operation_duration_seconds", help, |(_, totals)| histogram(totals));
}

fn add_block_maps(page: &mut Page, drives: &[DriveReport]) {
    let mut each = page.group(drives.iter().map(|d| (drive_labels(&d.path, d.drive), d)));
    each.gauge("blockd_drive_loose_blocks", "Blocks in the block map", |d| d.map.loose_blocks);
    each.gauge("blockd_drive_map_bytes", "Memory of the block map", |d| d.map.map_bytes);
    each.gauge("blockd_drive_map_limit_bytes", "Limit on the block map", |d| d.map.limit_bytes);
    each.gauge("blockd_drive_history_memory_bytes", "History memory in use", |d| d.map.history_bytes);
    each.gauge("blockd_drive_history_memory_limit_bytes", "Limit on the history memory", |d| {
        d.map.history_limit_bytes
    });
    each.counter("blockd_drive_padded_layers", "Layers padded for lack of history memory", |d| {
        d.map.padded_layers
    });
    each.gauge("blockd_drive_table_bytes", "Memory of the extent table", |d| d.map.table_bytes);
    each.counter("blockd_drive_cleaned_bytes", "Bytes moved by the cleaner", |d| d.map.cleaned_bytes);
    each.counter("blockd_drive_rewritten_bytes", "Bytes written by packing and unpacking", |d| {
        d.map.rewritten_bytes
    });
    each.counter("blockd_drive_checksum_reads", "Reads of checksum pages", |d| d.map.checksum_reads);
    each.gauge("blockd_drive_mount_read_bytes", "Bytes read by the mount", |d| d.map.mount_read_bytes);
    each.gauge("blockd_drive_background_busy", "1 while background work remains", |d| u64::from(d.map.busy));
}

fn add_device_health(page: &mut Page, drives: &[DriveReport], snapshot: &ClusterSnapshot) {
    let known = drives.iter().filter_map(|d| Some((d, snapshot.health.get(&DriveId(d.drive))?)));
    let mut each = page.group(known.map(|(d, health)| (drive_labels(&d.path, d.drive), health)));
    each.add("blockd_drive_smart_passed", "0 if the device predicts its failure", |h| {
        Some(Gauge(h.passed?.into()))
    });
    each.add("blockd_drive_wear_ratio", "Used part of the rated endurance", |h| h.wear_ratio.map(FloatGauge));
    each.add("blockd_drive_media_errors", "Unrecoverable media errors", |h| h.media_errors.map(Counter));
    each.add("blockd_drive_temperature_celsius", "Device temperature", |h| {
        h.temperature_celsius.map(FloatGauge)
    });
}

fn add_links(page: &mut Page, node: NodeId, status: &Status, snapshot: &ClusterSnapshot) {
    let peers = snapshot.nodes.iter().filter(|peer| peer.node != node).map(|peer| {
        let traffic = status.peers.get(&peer.node).copied().unwrap_or_default();
        (vec![("peer", peer.name.clone())], (snapshot.reaches.contains(&peer.node), traffic))
    });
    let mut each = page.group(peers);
    each.gauge("blockd_link_up", "1 if the connection to the peer works", |(is_up, _)| u64::from(is_up));
    each.add("blockd_link_round_trip_seconds", "Shortest recent round trip to the peer", |(_, traffic)| {
        Some(FloatGauge(traffic.round_trip?.as_secs_f64()))
    });
    each.counter("blockd_link_sent_bytes", "Bytes sent to the peer", |(_, traffic)| traffic.sent);
    each.counter("blockd_link_received_bytes", "Bytes received from the peer", |(_, t)| t.received);
    each.counter("blockd_link_sent_packets", "Packets with data sent to the peer", |(_, t)| t.packets);
    each.counter("blockd_link_retransmitted_packets", "Packets sent again", |(_, t)| t.retransmitted);
}

fn add_sessions(page: &mut Page, status: &Status, sessions: &[SessionStatus]) {
    let clients =
        status.exports.iter().map(|e| (vec![("volume", e.volume.clone())], Gauge(e.clients as u64)));
    page.add_family("blockd_export_connections", "Clients that have a volume open", clients);

    let labels = |session: &SessionStatus| {
        let volume = status.session_names.get(&session.branch).cloned().unwrap_or_default();
        vec![("branch", session.branch.0.to_string()), ("volume", volume)]
    };
    let mut each = page.group(sessions.iter().map(|session| (labels(session), session)));
    each.gauge("blockd_session_degraded_chunks", "Chunks with a copy out of sync", |s| {
        u64::from(s.degraded_chunks)
    });
    each.gauge("blockd_session_resync_remaining_bytes", "Bytes still to compare or transfer", |s| {
        s.resync_left
    });

    let waiting = |mut labels: Labels, reason: &str| {
        labels.push(("reason", reason.into()));
        (labels, Gauge(1))
    };
    let blocked =
        sessions.iter().filter_map(|session| Some(waiting(labels(session), session.waiting.as_ref()?)));
    // Several attachments can wait for the same name, and a time series must not be repeated.
    let attaching: BTreeSet<&String> = status.attaching.iter().map(|pending| &pending.volume).collect();
    let attaching = attaching
        .into_iter()
        .map(|volume| waiting(vec![("branch", String::new()), ("volume", volume.clone())], "attaching"));
    page.add_family("blockd_session_waiting", "1 while I/O is blocked, by reason", blocked.chain(attaching));
}

#[cfg(test)]
mod tests {
    use super::*;
    use event_loop::net::PeerTraffic;
    use grpc::v1::DeviceHealth;
    use proto::Span;
    use proto::qos::Limits;

    const LIMITS: Limits = Limits { iops: 3000, bytes_per_second: 125_000_000, burst_ms: 0 };

    fn drive(path: &str, state: grpc::v1::MountState) -> DriveReport {
        DriveReport {
            drive: 7,
            path: path.into(),
            capacity: 10,
            state,
            reason: String::new(),
            state_age: std::time::Duration::ZERO,
            counts: event_loop::status::DriveCounts::default(),
            completed: IoCounters::default(),
            journal: node::JournalUsage { used_bytes: 3, size_bytes: 9, ..Default::default() },
            map: node::MapUsage { cleaned_bytes: 8, busy: true, ..Default::default() },
            corruption: node::CorruptionCounters {
                bad_blocks: 4,
                found_blocks: 6,
                repaired_blocks: 2,
                scrubbed_bytes: 0,
            },
        }
    }

    fn waiting() -> proto::control::SessionStatus {
        proto::control::SessionStatus {
            branch: proto::BranchId(3),
            epoch: proto::Epoch(1),
            kind: proto::control::SessionKind::Guest,
            state: proto::control::SessionState::Serving,
            generation: proto::Generation::FIRST,
            resync_left: 0,
            resync_moved: 0,
            resync_rate: 0,
            degraded_chunks: 0,
            waiting: Some("lease".into()),
            job: None,
            size: 0,
            settings_revision: 0,
        }
    }

    fn snapshot() -> ClusterSnapshot {
        let node = |id| proto::control::NodeSummary {
            node: NodeId(id),
            name: format!("host{id}"),
            address: String::new(),
            up: true,
        };
        let health = DeviceHealth {
            passed: Some(true),
            wear_ratio: Some(0.25),
            media_errors: Some(3),
            temperature_celsius: Some(40.0),
            ..DeviceHealth::default()
        };
        let heartbeat = proto::control::DriveStatus {
            drive: DriveId(7),
            failed: false,
            serving: true,
            capacity: 10,
            used: 5,
            saved: 0,
            expanding: 0,
            grown_by: 0,
            history: Default::default(),
            free_replica_slots: 1,
            path: "/dev/c".into(),
            in_doubt: Vec::new(),
            uncompared: Vec::new(),
            bad_blocks: Vec::new(),
            damage: Default::default(),
            scrub_percent: 50,
            health: Default::default(),
            largest: Vec::new(),
        };
        ClusterSnapshot {
            sessions: vec![waiting()],
            drives: vec![heartbeat],
            nodes: [1, 2, 3].map(node).into(),
            reaches: vec![NodeId(2)],
            health: [(DriveId(7), health)].into(),
            ..Default::default()
        }
    }

    /// Renders a page on which every metric has at least one time series.
    fn full_page() -> String {
        let mut status = Status {
            exports: vec![event_loop::status::ExportStatus {
                volume: "v1".into(),
                branch: Some(proto::BranchId(3)),
                clients: 2,
                in_flight: 0,
            }],
            attaching: vec![node::PendingAttachment {
                volume: "v2".into(),
                kind: proto::control::SessionKind::Guest,
                since: proto::Time(1),
                reason: String::new(),
                exports: 1,
                queued_requests: 4,
            }],
            ..Status::default()
        };
        status.shards = vec![ShardStatus::default(), ShardStatus { requests: 7, ..ShardStatus::default() }];
        status.completed[0].record(Span::micros(70), Some(0));
        status.completed[0].record(Span::secs(40), Some(0));
        status.session_names.insert(proto::BranchId(3), "v1".into());
        let mut series = Series::default();
        series.volume = "v1".into();
        series.oldest_request = Span::millis(1500);
        series.limits = LIMITS;
        series.io.record(Kind::Write, Span::micros(70), Some(4096));
        series.io.record(Kind::Write, Span::micros(70), None);
        status.volumes.push(series);
        let round_trip = Some(Duration::from_micros(250));
        status
            .peers
            .insert(NodeId(2), PeerTraffic { sent: 8, received: 9, round_trip, ..PeerTraffic::default() });
        let snapshot = snapshot();
        render(
            NodeId(1),
            5000,
            &status,
            &[
                drive("/dev/a\"b", grpc::v1::MountState::Serving),
                drive("/dev/c", grpc::v1::MountState::RolledBack),
            ],
            &snapshot,
        )
    }

    #[test]
    fn the_page_and_the_reference_have_the_same_metrics() {
        let reference = include_str!("../../../../docs/reference/metrics.md");
        let page = full_page();
        assert_eq!(os::metrics::undocumented(&page, reference), [""; 0]);
        let is_ours =
            |section: &&str| section.starts_with("blockd\n") || section.starts_with("Every daemon\n");
        let rows = reference.split("\n## ").filter(is_ours).flat_map(str::lines);
        let names = rows.filter_map(|row| row.strip_prefix("| `")?.split('`').next());
        for name in names.filter(|name| name.contains('_')) {
            assert!(page.contains(&format!("# TYPE {name} ")), "{name}");
        }
    }

    #[test]
    fn every_sample_has_a_type_and_labels_are_escaped() {
        let page = full_page();
        for want in [
            "blockd_drive_cleaned_bytes_total{path=\"/dev/c\",drive=\"0000000000000007\"} 8\n",
            "blockd_drive_background_busy{path=\"/dev/c\",drive=\"0000000000000007\"} 1\n",
            "blockd_drive_serving{path=\"/dev/a\\\"b\",drive=\"0000000000000007\"} 1\n",
            "blockd_drive_serving{path=\"/dev/c\",drive=\"0000000000000007\"} 0\n",
            "blockd_drive_journal_bytes{path=\"/dev/c\",drive=\"0000000000000007\"} 9\n",
            "blockd_drive_journal_used_bytes{path=\"/dev/c\",drive=\"0000000000000007\"} 3\n",
            "blockd_drive_bad_blocks{path=\"/dev/c\",drive=\"0000000000000007\"} 4\n",
            "blockd_drive_bad_blocks_repaired_total{path=\"/dev/c\",drive=\"0000000000000007\"} 2\n",
            "blockd_drive_scrub_progress_ratio{path=\"/dev/c\",drive=\"0000000000000007\"} 0.5\n",
            "blockd_drive_wear_ratio{path=\"/dev/c\",drive=\"0000000000000007\"} 0.25\n",
            "blockd_volume_requests_total{volume=\"v1\",kind=\"write\"} 2\n",
            "blockd_volume_bytes_total{volume=\"v1\",kind=\"write\"} 4096\n",
            "blockd_volume_errors_total{volume=\"v1\",kind=\"write\"} 1\n",
            "blockd_volume_oldest_request_age_seconds{volume=\"v1\"} 1.5\n",
            "blockd_link_up{peer=\"host2\"} 1\nblockd_link_up{peer=\"host3\"} 0\n",
            "blockd_link_round_trip_seconds{peer=\"host2\"} 0.00025\n",
            "blockd_session_degraded_chunks{branch=\"3\",volume=\"v1\"} 0\n",
            "blockd_shard_guest_requests_total{shard=\"1\"} 7\n",
            "blockd_export_connections{volume=\"v1\"} 2\n",
            "blockd_session_waiting{branch=\"3\",volume=\"v1\",reason=\"lease\"} 1\n",
            "blockd_session_waiting{branch=\"\",volume=\"v2\",reason=\"attaching\"} 1\n",
            "blockd_guest_request_duration_seconds_bucket{le=\"0.00005\",kind=\"read\"} 0\n",
            "blockd_guest_request_duration_seconds_bucket{le=\"0.0001\",kind=\"read\"} 1\n",
            "blockd_guest_request_duration_seconds_bucket{le=\"30.0\",kind=\"read\"} 1\n",
            "blockd_guest_request_duration_seconds_bucket{le=\"+Inf\",kind=\"read\"} 2\n",
            "blockd_guest_request_duration_seconds_sum{kind=\"read\"} 40.00007\n",
            "blockd_guest_request_duration_seconds_count{kind=\"read\"} 2\n",
            "blockd_guest_request_duration_seconds_count{kind=\"flush\"} 0\n",
        ] {
            assert!(page.contains(want), "{want}{page}");
        }
        for line in page.lines().filter(|l| !l.starts_with('#')) {
            let name = line.split(['{', ' ']).next().unwrap();
            let family = ["_bucket", "_sum", "_count"].iter().find_map(|end| name.strip_suffix(end));
            let histogram = family.is_some_and(|n| page.contains(&format!("# TYPE {n} histogram")));
            assert!(histogram || page.contains(&format!("# TYPE {name} ")), "{line}");
        }
    }
}
