//! Separates lasting conditions from single events, over the node's latest reports.
//!
//! A mean over a minute cannot do that: one pause raises it, and it stays high after a repair. The node keeps this
//! history, so that a new leader knows at once what the previous one knew.

use event_loop::net::PeerTraffic;
use event_loop::sys::TcpInfo;
use grpc::v1::{LastingLatencies, LinkActivity, NodeReport, OperationTotals};
use proto::{NodeId, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// The number of reports from which a trend follows.
const REPORTS: usize = 5;
/// Measurements are forgotten if no further one follows within this time.
const LIFETIME: Span = Span::secs(30);
/// The same for writes. It outlasts the time for which a session avoids a slow drive.
const WRITE_LIFETIME: Span = Span::secs(900);
/// An operation may include this many mean waits for a CPU. The number is generous, because the waits vary widely.
const WAITS_PER_OPERATION: f64 = 10.0;
/// The loss of a link is measured over this many packets, unless they take more than [`LOSS_REPORTS_MAX`] reports.
const LOSS_PACKETS: u64 = 600;
const LOSS_REPORTS_MAX: usize = 30;
/// A corrupt message counts for this many reports.
const CORRUPTION_REPORTS: usize = 60;

/// The latest measurements of one duration, in seconds.
#[derive(Default)]
struct Trend {
    /// Newest first.
    values: [f64; REPORTS],
    measured_at: Time,
}

impl Trend {
    /// Adds a measurement, if there is one. Returns the value that most measurements and one of the last two reach.
    fn advance(&mut self, now: Time, lifetime: Span, measured: Option<f64>) -> f64 {
        if now.since(self.measured_at) > lifetime {
            self.values = [0.0; REPORTS];
        }
        if let Some(value) = measured {
            self.values.rotate_right(1);
            self.values[0] = value;
            self.measured_at = now;
        }
        let mut sorted = self.values;
        sorted.sort_by(f64::total_cmp);
        sorted[REPORTS / 2].min(self.values[0].max(self.values[1]))
    }
}

/// The packets to one peer.
#[derive(Default)]
struct Losses {
    counted: PeerTraffic,
    /// The sent and the lost packets of each report, newest first.
    reports: VecDeque<(u64, u64)>,
    /// The corrupt messages from the peer in each report, newest first.
    corrupt: VecDeque<u64>,
}

impl Losses {
    fn advance(&mut self, traffic: PeerTraffic, link: &mut LinkActivity) {
        let before = std::mem::replace(&mut self.counted, traffic);
        self.corrupt.push_front(traffic.corrupt.saturating_sub(before.corrupt));
        self.corrupt.truncate(CORRUPTION_REPORTS);
        link.corrupt_messages = self.corrupt.iter().sum();

        let packets = traffic.packets.saturating_sub(before.packets);
        let retransmitted = traffic.retransmitted.saturating_sub(before.retransmitted);
        // TCP also retransmits if a busy peer acknowledges late.
        let necessary = retransmitted.saturating_sub(traffic.duplicates.saturating_sub(before.duplicates));
        // The packets to a host that is off must not count against its link once it has returned.
        self.reports.push_front(if link.connected { (packets, necessary) } else { (0, 0) });

        let mut sent = 0_u64;
        let mut lost = 0_u64;
        let mut used = 0;
        for (packets, necessary) in self.reports.iter().take(LOSS_REPORTS_MAX) {
            if used >= REPORTS && sent >= LOSS_PACKETS {
                break;
            }
            used += 1;
            sent += packets;
            lost += necessary;
            link.lossy_reports += u32::from(*necessary > 0);
        }
        // An old loss must not come back into view when the traffic falls.
        self.reports.truncate(used);
        link.loss_ratio = (lost as f64 / sent.max(1) as f64).min(1.0);
    }
}

/// The history of the host, its drives and its links.
#[derive(Default)]
pub struct Trends {
    cpu_wait: Trend,
    /// The reads, writes and flushes of each drive.
    drives: BTreeMap<u64, [Trend; 3]>,
    links: BTreeMap<u32, Losses>,
    /// The address of the metad leader, and the packets to it.
    leader: Option<(String, Losses)>,
}

impl Trends {
    /// Returns the loss on the way to the leader. Another leader or an outage starts the history over.
    pub fn advance_leader_link(&mut self, connection: Option<(String, TcpInfo)>) -> Option<LinkActivity> {
        let previous = self.leader.take();
        let (address, info) = connection?;
        let traffic = PeerTraffic {
            packets: info.sent.into(),
            retransmitted: info.retransmitted.into(),
            duplicates: info.duplicates.into(),
            ..PeerTraffic::default()
        };
        let mut losses = match previous {
            Some((known, losses)) if known == address => losses,
            _ => Losses { counted: traffic, ..Losses::default() },
        };
        let mut link = LinkActivity { connected: true, ..LinkActivity::default() };
        losses.advance(traffic, &mut link);
        self.leader = Some((address, losses));
        Some(link)
    }

    /// Adds the lasting values to a report. `cpu_wait` is the mean wait for a CPU since the previous one.
    pub fn advance(
        &mut self,
        now: Time,
        cpu_wait: Span,
        peers: &BTreeMap<NodeId, PeerTraffic>,
        report: &mut NodeReport,
    ) {
        let wait = cpu_wait.0 as f64 / 1e9;
        report.cpu_wait_seconds = self.cpu_wait.advance(now, LIFETIME, Some(wait));

        let own_time = |totals: Option<&OperationTotals>| {
            totals.map(|totals| (totals.mean_seconds() - WAITS_PER_OPERATION * wait).max(0.0))
        };
        self.drives.retain(|id, _| report.drives.iter().any(|drive| drive.drive == *id));
        for drive in &mut report.drives {
            let Some(io) = &drive.io else { continue };
            let [read, write, flush] = self.drives.entry(drive.drive).or_default();
            drive.lasting = Some(LastingLatencies {
                read_seconds: read.advance(now, LIFETIME, own_time(io.read.as_ref())),
                write_seconds: write.advance(now, WRITE_LIFETIME, own_time(io.write.as_ref())),
                flush_seconds: flush.advance(now, LIFETIME, own_time(io.flush.as_ref())),
                writes_have_stopped: now.since(write.measured_at) > LIFETIME,
            });
        }

        self.links.retain(|peer, _| peers.contains_key(&NodeId(*peer)));
        for link in &mut report.links {
            if let Some(traffic) = peers.get(&NodeId(link.peer)) {
                self.links.entry(link.peer).or_default().advance(*traffic, link);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use grpc::v1::{DriveActivity, IoTotals};

    /// Returns the result of reports that each have one write of so many milliseconds, or none for 0.
    fn after_writes(latencies: &[u64], cpu_wait_ms: u64) -> LastingLatencies {
        let mut trends = Trends::default();
        let mut now = Time::ZERO;
        let mut report = NodeReport::default();
        for ms in latencies {
            let write = OperationTotals { count: 1, latency_ns: ms * 1_000_000, ..Default::default() };
            let io = Some(IoTotals { write: (*ms > 0).then_some(write), ..Default::default() });
            report.drives = vec![DriveActivity { io, ..Default::default() }];
            now = now + Span::secs(2);
            trends.advance(now, Span::millis(cpu_wait_ms), &BTreeMap::new(), &mut report);
        }
        report.drives[0].lasting.unwrap()
    }

    #[test]
    fn a_latency_counts_while_it_lasts_unless_the_cpu_explains_it() {
        assert_eq!(after_writes(&[1, 1, 1, 9000, 9000], 0).write_seconds, 0.001);
        assert_eq!(after_writes(&[1, 1, 500, 500, 500], 0).write_seconds, 0.5);
        assert_eq!(after_writes(&[500, 500, 500, 1, 1], 0).write_seconds, 0.001);
        assert_eq!(after_writes(&[500; 900], 60).write_seconds, 0.0);
    }

    #[test]
    fn slow_writes_stay_known_after_the_drive_was_dropped() {
        let lasting = after_writes(&[vec![500; 3], vec![0; 300]].concat(), 0);
        assert_eq!((lasting.write_seconds, lasting.writes_have_stopped), (0.5, true));
    }

    #[test]
    fn loss_excludes_duplicates_and_outages_and_ends_with_the_repair() {
        let mut losses = Losses::default();
        let mut traffic = PeerTraffic::default();
        let mut run = |connected: bool, retransmitted: u64, duplicates: u64| {
            let mut link = LinkActivity::default();
            for _ in 0..REPORTS {
                traffic.packets += 200;
                traffic.retransmitted += retransmitted;
                traffic.duplicates += duplicates;
                link = LinkActivity { connected, ..LinkActivity::default() };
                losses.advance(traffic, &mut link);
            }
            (link.loss_ratio, link.lossy_reports)
        };
        assert_eq!(run(true, 10, 10), (0.0, 0));
        assert_eq!(run(true, 10, 0), (0.05, 5));
        assert_eq!(run(true, 0, 0), (0.0, 0));
        assert_eq!(run(false, 200, 0), (0.0, 0));
    }

    #[test]
    fn corruption_counts_for_a_while_even_without_a_connection() {
        let mut losses = Losses::default();
        let mut link = LinkActivity::default();
        for report in 0..=CORRUPTION_REPORTS {
            losses.advance(PeerTraffic { corrupt: 3, ..PeerTraffic::default() }, &mut link);
            assert_eq!(link.corrupt_messages, if report < CORRUPTION_REPORTS { 3 } else { 0 });
        }
    }

    #[test]
    fn loss_to_the_leader_is_forgotten_after_an_election_or_an_outage() {
        let mut trends = Trends::default();
        let mut info = TcpInfo::default();
        let lossy_reports = [Some("a"), Some("a"), Some("b"), Some("b"), None, Some("b")].map(|leader| {
            info.sent += 10;
            info.retransmitted += 1;
            let link = trends.advance_leader_link(leader.map(|address| (address.to_owned(), info)));
            link.map(|link| link.lossy_reports)
        });
        assert_eq!(lossy_reports, [Some(0), Some(1), Some(0), Some(1), None, Some(0)]);
    }
}
