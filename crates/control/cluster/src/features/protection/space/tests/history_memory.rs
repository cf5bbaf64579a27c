//! The volume that uses the most history memory is named, and bears the shortage.

use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::requests::snapshot_request;
use proto::control::{HistoryMemory, MetaRequest, WatchUpdate};
use proto::space::{MeasureResult, UsageTotals};
use proto::{BranchId, NodeId, ProcessNumber, Span};
use schema::{rpc, v1};

const CODE: &str = "DRIVE_HISTORY_MEMORY_LOW";
const POINTS: u64 = 40;
const KIB: u64 = 1 << 10;
/// One percent of the limit is 10 KiB.
const LIMIT: u64 = 1000 * KIB;

/// A volume's history memory on each drive, in bytes.
#[derive(Clone, Copy)]
struct User {
    branch: BranchId,
    per_point: u64,
    /// The memory that its snapshots hold.
    fixed: u64,
}

/// Three drives that report the same history memory for the volumes `db` and `web`.
struct Site {
    fleet: Fleet,
    users: [User; 2],
    limit: u64,
    padded_layers: u64,
    /// While set, the drives keep this report and say that they are freeing layers.
    frozen: Option<HistoryMemory>,
}

impl Site {
    /// Gives each volume a snapshot and [`POINTS`] points, which take no memory yet.
    fn new() -> Site {
        let mut fleet = Fleet::new(3);
        let users = ["db", "web"].map(|name| {
            let branch = fleet.ready(name, 16);
            fleet.guest(1, branch);
            fleet.admin_delayed(snapshot_request(name, "s")).expect("the volume exists");
            User { branch, per_point: 0, fixed: 0 }
        });
        fleet.set_plan(crate::testing::plans::rewind_plan("p", "cluster", "24h"));
        fleet.until("the points", 60 * (POINTS + 2), |fleet| {
            users.iter().all(|user| fleet.state.points_of(user.branch).count() as u64 == POINTS)
        });
        fleet.idle = users.iter().map(|user| user.branch).collect();
        let mut site = Site { fleet, users, limit: LIMIT, padded_layers: 0, frozen: None };
        site.run(3);
        site
    }

    /// Sets the KiB per point and the fixed KiB of each volume.
    fn set(&mut self, kib: [(u64, u64); 2]) {
        for (user, (per_point, fixed)) in self.users.iter_mut().zip(kib) {
            user.per_point = per_point * KIB;
            user.fixed = fixed * KIB;
        }
    }

    fn points(&self) -> [u64; 2] {
        self.users.map(|user| self.fleet.state.points_of(user.branch).count() as u64)
    }

    fn report(&self) -> HistoryMemory {
        let share = |(user, points): (&User, u64)| (user.branch, user.fixed + points * user.per_point);
        let shares = Vec::from_iter(self.users.iter().zip(self.points()).map(share));
        HistoryMemory {
            bytes: shares.iter().map(|(_, bytes)| bytes).sum(),
            limit: self.limit,
            padded_layers: self.padded_layers,
            shares,
            is_freeing: false,
        }
    }

    fn run(&mut self, secs: u64) {
        for _ in 0..secs {
            let report = self.frozen.clone().unwrap_or_else(|| self.report());
            self.fleet.history = (1..=3).map(|node| (NodeId(node), report.clone())).collect();
            for (node, request) in std::mem::take(&mut self.fleet.measures) {
                let user = self.users.iter().find(|user| user.branch == request.branch).expect("it is known");
                let points = self.fleet.state.points_of(user.branch);
                let dropped = points.filter(|((_, generation), _)| !request.retained.contains(*generation));
                let mut totals = UsageTotals::default();
                totals.savings.memory = dropped.count() as u64 * user.per_point;
                let measured = MeasureResult { id: request.id, totals };
                self.fleet.send(node, Purpose::Other, MetaRequest::Measured { node, measured });
            }
            self.fleet.run(Span::secs(1));
        }
    }

    fn checks(&mut self) -> Vec<v1::HealthCheck> {
        self.fleet.status().checks.into_iter().filter(|check| check.code == CODE).collect()
    }
}

#[test]
fn the_warning_names_the_drive_and_the_volume_long_before_anything_gives_way() {
    let mut site = Site::new();
    site.set([(12, 0), (5, 0)]);
    site.run(30);
    assert_eq!(site.checks(), []);

    site.set([(13, 0), (5, 0)]);
    site.run(600);
    let checks = site.checks();
    assert_eq!(checks.len(), 3);
    let expected = "on host node-1 uses 72% of its history memory of 1000 KiB; volume db takes 520 KiB";
    assert_eq!(checks[0].text, format!("Drive {} {expected}", drive(1)));
    assert!(checks[0].action.contains("the oldest rewind history of db is dropped"), "{checks:?}");
    assert_eq!(site.points(), [POINTS; 2]);
    let memory = site.fleet.read(rpc::ListDrives).drives.remove(0).history_memory.unwrap();
    assert_eq!((memory.used, memory.volume.as_str(), memory.volume_bytes), (720 * KIB, "db", 520 * KIB));

    site.padded_layers = 5;
    site.run(3);
    assert!(site.checks()[0].text.ends_with("its small writes are being padded to 64 KiB"));

    // The warning does not come and go at its threshold.
    site.set([(12, 0), (5, 0)]);
    site.run(3);
    assert_eq!(site.checks().len(), 3);
    site.set([(10, 0), (5, 0)]);
    site.run(3);
    assert_eq!(site.checks(), []);
}

#[test]
fn only_the_oldest_points_of_the_largest_user_go_and_no_more_than_needed() {
    let mut site = Site::new();
    let newest = site.fleet.state.points_of(site.users[0].branch).next_back().unwrap().0;
    site.set([(16, 0), (6, 0)]);
    site.run(900);
    assert_eq!(site.points(), [POINTS - 5, POINTS]);
    let left = Vec::from_iter(site.fleet.state.points_of(site.users[0].branch).map(|(view, _)| view.1.0));
    assert_eq!(left, Vec::from_iter(newest.1.0 - 34..=newest.1.0));
    let events = site.fleet.event_messages(&v1::EventKind::HistoryShortened.to_string());
    assert!(
        events[0].contains("history of db") && events[0].ends_with("short of history memory"),
        "{events:?}"
    );

    // Even if that is not enough, the newest point and the snapshot stay, and the neighbour loses nothing.
    site.set([(100, 700), (6, 0)]);
    site.run(900);
    assert_eq!(site.points(), [1, POINTS]);
    assert_eq!(site.fleet.read(rpc::ListSnapshots).snapshots.len(), 2);
}

#[test]
fn a_history_stays_if_snapshots_hold_the_memory() {
    let mut site = Site::new();
    site.set([(0, 600), (7, 0)]);
    site.run(900);
    assert_eq!(site.points(), [POINTS; 2]);
    assert!(site.checks()[0].text.contains("volume db takes 600 KiB, and its small writes are being padded"));
}

#[test]
fn the_next_cut_waits_until_the_drives_have_freed_the_previous_one() {
    let mut site = Site::new();
    site.set([(20, 0), (5, 0)]);
    let before = site.report();
    while site.points()[0] == POINTS {
        site.run(1);
    }
    let after_one_cut = site.points();
    site.frozen = Some(HistoryMemory { is_freeing: true, ..before });
    site.run(120);
    site.fleet.change_leader();
    site.run(120);
    assert_eq!(site.points(), after_one_cut);

    // The new leader has found the drives short, and so waits for ten minutes.
    site.frozen = None;
    site.run(600);
    assert_eq!(site.points(), [30, POINTS]);
}

#[test]
fn equal_users_take_turns() {
    let mut site = Site::new();
    site.set([(20, 0); 2]);
    site.run(900);
    let [db, web] = site.points();
    assert!(db + web == POINTS && db.abs_diff(web) <= 4, "{db} and {web} points are left");
}

#[test]
fn a_lower_limit_costs_no_history_for_ten_minutes() {
    let mut site = Site::new();
    site.set([(10, 0), (2, 0)]);
    site.run(5);
    site.limit /= 2;
    site.run(590);
    assert_eq!((site.points(), site.checks().len()), ([POINTS; 2], 3));
    site.run(120);
    assert_eq!(site.points(), [32, POINTS]);
}

#[test]
fn a_node_learns_the_setting_and_the_capacities_of_its_drives() {
    let mut fleet = Fleet::new(2);
    let latest = |fleet: &Fleet| {
        fleet.nodes[&NodeId(1)].history_limit.clone().map(|update| match update {
            WatchUpdate::HistoryLimit { bytes, capacities } => (bytes, capacities.len()),
            other => panic!("{other:?}"),
        })
    };
    fleet.run(Span::secs(1));
    assert_eq!(latest(&fleet), Some((None, 1)));
    fleet.add_second_drive(1);
    fleet.run(Span::secs(1));
    assert_eq!(latest(&fleet), Some((None, 2)));
    fleet.set("history_memory", "2GiB");
    fleet.run(Span::secs(1));
    assert_eq!(latest(&fleet), Some((Some(2 << 30), 2)));

    fleet.set("history_memory", "auto");
    fleet.run(Span::secs(1));
    fleet.node_mut(1).history_limit = None;
    fleet.event(crate::ServiceEvent::WatchOpened { node: NodeId(1), process: ProcessNumber(1) });
    fleet.run(Span::secs(1));
    assert_eq!(latest(&fleet), Some((None, 2)));
}

#[test]
fn a_new_leader_does_not_cut_short_the_grace_after_a_lower_limit() {
    let mut site = Site::new();
    site.set([(10, 0), (5, 0)]);
    site.run(3);
    site.limit = LIMIT * 2 / 3;
    site.run(10);
    site.fleet.change_leader();
    site.run(500);
    assert_eq!(site.points(), [POINTS; 2]);
    site.run(200);
    assert!(site.points()[0] < POINTS);
}
