//! Builds the node's `/metrics` page from a status snapshot. `docs/reference/metrics.md` lists the metrics.

use super::Status;
use super::health::DriveReport;
use super::member::ClusterSnapshot;
use crate::export::latency::{BOUNDS, Kind, Latencies};
use daemon::metrics::Value::{Counter, Gauge};
use daemon::metrics::{Labels, Page, Value};
use proto::DriveId;
use proto::control::SessionStatus;
use std::time::Duration;

/// Returns the text of the page.
#[must_use]
pub fn render(status: &Status, drives: &[DriveReport], snapshot: &ClusterSnapshot) -> String {
    let mut page = Page::default();
    let mut gauge = |name, help, value: usize| page.add(name, help, Gauge(value as u64));
    gauge("blockd_guest_connections", "Connected NBD clients", status.clients);
    gauge("blockd_guest_requests_in_flight", "Guest requests that have not completed", status.in_flight);
    gauge("blockd_peer_connections", "Connections to other nodes", status.links);
    gauge(
        "blockd_peer_connections_unencrypted",
        "Peer connections without encryption",
        status.unencrypted_links,
    );
    gauge("blockd_sessions", "Sessions on this node, including maintenance", snapshot.sessions.len());
    let mut counter = |name, help, total| page.add(name, help, Counter(total));
    counter("blockd_guest_requests", "Guest requests received", status.requests);
    counter("blockd_guest_connections_rejected", "NBD clients dropped because of a limit", status.rejected);
    counter("blockd_handshakes_failed", "Connections that were not authenticated", status.failed_handshakes);
    counter("blockd_peer_received_bytes", "Bytes received from other nodes", status.link_bytes_in);
    counter("blockd_peer_sent_bytes", "Bytes sent to other nodes", status.link_bytes_out);
    counter("blockd_event_loop_iterations", "Iterations of the event loop", status.iterations);
    counter("blockd_io_uring_enter_calls", "Calls of io_uring_enter", status.enter_calls);
    add_latencies(&mut page, &status.latencies);
    add_drives(&mut page, drives, snapshot);
    add_sessions(&mut page, status, &snapshot.sessions);
    page.render()
}

fn add_latencies(page: &mut Page, latencies: &Latencies) {
    let series = Kind::ALL.map(|kind| {
        let bounds = BOUNDS.iter().map(|micros| *micros as f64 / 1e6).chain([f64::MAX]);
        let buckets = bounds.zip(latencies.buckets(kind)).collect();
        let sum = Duration::from_nanos(latencies.total(kind).0).as_secs_f64();
        (vec![("kind", kind.name().into())], Value::Histogram { sum, buckets })
    });
    page.add_family("blockd_guest_request_duration_seconds", "Latency of guest requests", series);
}

fn add_drives(page: &mut Page, drives: &[DriveReport], snapshot: &ClusterSnapshot) {
    let labels = |path: &str, id: u64| vec![("path", path.to_owned()), ("drive", DriveId(id).to_string())];
    let mut add = |name, help, value: fn(&DriveReport) -> Value| {
        page.add_family(name, help, drives.iter().map(|d| (labels(&d.path, d.drive), value(d))));
    };
    add("blockd_drive_capacity_bytes", "Size of the drive", |d| Gauge(d.capacity));
    add("blockd_drive_serving", "1 if the drive is serving", |d| Gauge(d.is_serving().into()));
    add("blockd_drive_reads", "Read operations", |d| Counter(d.counts.reads));
    add("blockd_drive_writes", "Write operations", |d| Counter(d.counts.writes));
    add("blockd_drive_flushes", "Flush operations", |d| Counter(d.counts.flushes));
    add("blockd_drive_read_bytes", "Bytes read", |d| Counter(d.counts.bytes_read));
    add("blockd_drive_written_bytes", "Bytes written", |d| Counter(d.counts.bytes_written));
    add("blockd_drive_journal_bytes", "Size of the journal", |d| Gauge(d.journal.size_bytes));
    add("blockd_drive_journal_used_bytes", "Journal space in use", |d| Gauge(d.journal.used_bytes));
    add("blockd_drive_bad_blocks", "Bad blocks that are not repaired yet", |d| {
        Gauge(d.corruption.bad_blocks)
    });
    add("blockd_drive_bad_blocks_found", "Bad blocks detected", |d| Counter(d.corruption.found_blocks));
    add("blockd_drive_bad_blocks_repaired", "Bad blocks repaired", |d| Counter(d.corruption.repaired_blocks));
    add("blockd_drive_scrubbed_bytes", "Bytes verified by the scrub", |d| {
        Counter(d.corruption.scrubbed_bytes)
    });
    let used = snapshot.drives.iter().map(|d| (labels(&d.path, d.drive.0), Gauge(d.used)));
    page.add_family("blockd_drive_used_bytes", "Space allocated to extents", used);
}

fn add_sessions(page: &mut Page, status: &Status, sessions: &[SessionStatus]) {
    let clients =
        status.exports.iter().map(|e| (vec![("volume", e.volume.clone())], Gauge(e.clients as u64)));
    page.add_family("blockd_export_connections", "Clients that have a volume open", clients);

    let mut add = |name, help, value: fn(&SessionStatus) -> u64| {
        let series = sessions.iter().map(|s| (vec![("branch", s.branch.0.to_string())], Gauge(value(s))));
        page.add_family(name, help, series);
    };
    add("blockd_session_degraded_chunks", "Chunks with a replica out of sync", |s| s.degraded_chunks.into());
    add("blockd_session_resync_remaining_bytes", "Bytes still to compare or transfer", |s| s.resync_left);

    let waiting = |branch: String, volume: &str, reason: &str| -> (Labels, Value) {
        (vec![("branch", branch), ("volume", volume.into()), ("reason", reason.into())], Gauge(1))
    };
    let blocked = sessions.iter().filter_map(|session| {
        let export = status.exports.iter().find(|export| export.branch == Some(session.branch));
        let volume = export.map_or("", |export| &export.volume);
        Some(waiting(session.branch.0.to_string(), volume, session.waiting.as_ref()?))
    });
    let attaching =
        status.attaching.iter().map(|pending| waiting(String::new(), &pending.volume, "attaching"));
    page.add_family("blockd_session_waiting", "1 while I/O is blocked, by reason", blocked.chain(attaching));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drive(path: &str, state: &'static str) -> DriveReport {
        DriveReport {
            drive: 7,
            path: path.into(),
            capacity: 10,
            state,
            reason: String::new(),
            state_age: std::time::Duration::ZERO,
            counts: crate::shard::drives::DriveCounts::default(),
            journal: node::JournalUsage { used_bytes: 3, size_bytes: 9 },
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

    /// Renders a page on which every metric has at least one time series.
    fn full_page() -> String {
        let mut status = Status {
            exports: vec![crate::control::ExportStatus {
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
        status.latencies.record(Kind::Read, proto::Span::micros(70));
        status.latencies.record(Kind::Read, proto::Span::secs(40));
        let heartbeat = proto::control::DriveStatus {
            drive: DriveId(7),
            failed: false,
            serving: true,
            capacity: 10,
            used: 5,
            grown_by: 0,
            free_replica_slots: 1,
            path: "/dev/c".into(),
            in_doubt: Vec::new(),
            uncompared: Vec::new(),
            bad_blocks: Vec::new(),
            scrub_percent: 0,
            largest: Vec::new(),
        };
        let snapshot =
            ClusterSnapshot { sessions: vec![waiting()], drives: vec![heartbeat], ..Default::default() };
        render(&status, &[drive("/dev/a\"b", "serving"), drive("/dev/c", "rolled-back")], &snapshot)
    }

    #[test]
    fn every_metric_is_in_the_reference() {
        let reference = include_str!("../../../../docs/reference/metrics.md");
        assert_eq!(daemon::metrics::undocumented(&full_page(), reference), [""; 0]);
    }

    #[test]
    fn every_sample_has_a_type_and_labels_are_escaped() {
        let page = full_page();
        for want in [
            "blockd_drive_serving{path=\"/dev/a\\\"b\",drive=\"0000000000000007\"} 1\n",
            "blockd_drive_serving{path=\"/dev/c\",drive=\"0000000000000007\"} 0\n",
            "blockd_drive_journal_bytes{path=\"/dev/c\",drive=\"0000000000000007\"} 9\n",
            "blockd_drive_journal_used_bytes{path=\"/dev/c\",drive=\"0000000000000007\"} 3\n",
            "blockd_drive_bad_blocks{path=\"/dev/c\",drive=\"0000000000000007\"} 4\n",
            "blockd_drive_bad_blocks_repaired_total{path=\"/dev/c\",drive=\"0000000000000007\"} 2\n",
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
            let counter =
                name.strip_suffix("_total").is_some_and(|n| page.contains(&format!("# TYPE {n} counter")));
            assert!(histogram || counter || page.contains(&format!("# TYPE {name} ")), "{line}");
        }
    }
}
