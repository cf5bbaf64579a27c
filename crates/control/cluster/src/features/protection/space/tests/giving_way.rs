//! Rewind histories and the trash give way on a full drive, but only if that helps.

use crate::features::volumes;
use crate::testing::fleet::{Fleet, Purpose, drive};
use crate::testing::requests::{delete_request, delete_snapshot_request, snapshot_request};
use errors::ErrorCode;
use proto::control::{MetaRequest, MetaResponse};
use proto::limits::BLOCK;
use proto::message::{Usage, ViewUsage};
use proto::space::{MeasureRequest, MeasureResult, UsageTotals};
use proto::{BranchId, NodeId, Span};
use schema::rows::Owner;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The default thresholds of a fake drive, in bytes.
const FULL: u64 = (95 << 40) / 100;
const CRITICAL: u64 = (90 << 40) / 100;

/// The space of a volume on the first drive, in bytes.
#[derive(Clone, Copy)]
struct Shape {
    /// The data that only one rewind point references.
    per_point: u64,
    /// The data that only the head references.
    new_data: u64,
}

const IDLE: Shape = Shape { per_point: MIB, new_data: 0 };
const DATABASE: Shape = Shape { per_point: 2 * GIB, new_data: 0 };

/// A cluster whose first drive frees and reports space according to the shapes of its volumes.
struct Site {
    fleet: Fleet,
    volumes: Vec<(BranchId, Shape)>,
    /// The bytes that belong to none of the volumes.
    other: u64,
}

impl Site {
    /// Creates the volumes `v0`, `v1` and so on, with guests and four points each.
    fn new(shapes: &[Shape]) -> Site {
        let mut fleet = Fleet::new(3);
        fleet.set("auto_balance", "off");
        let mut volumes = Vec::new();
        for (number, shape) in shapes.iter().enumerate() {
            let branch = fleet.ready(&format!("v{number}"), 16);
            fleet.set_rewind(&format!("v{number}"), "24h");
            fleet.guest(1, branch);
            volumes.push((branch, *shape));
        }
        fleet.until("four points", 300, |fleet| {
            volumes.iter().all(|(branch, _)| fleet.state.points_of(*branch).count() == 4)
        });
        fleet.idle = volumes.iter().map(|(branch, _)| *branch).collect();
        Site { fleet, volumes, other: 0 }
    }

    /// Creates the projects `ci` and `prod` with quotas of two volumes, and the volume `writer` with this much data.
    fn with_projects(writer: &str, bytes: u64) -> Site {
        let mut fleet = Fleet::new(3);
        fleet.set("auto_balance", "off");
        for project in ["ci", "prod"] {
            fleet.define(Owner::Project, project, "quota=32MiB").expect("the quota is valid");
        }
        let branch = fleet.ready(writer, 16);
        fleet.guest(1, branch);
        Site { fleet, volumes: vec![(branch, Shape { per_point: 0, new_data: bytes })], other: 0 }
    }

    fn add_trash(&mut self, name: &str, bytes: u64) {
        let branch = self.fleet.ready(name, 16);
        self.fleet.admin(delete_request(name, false, false)).expect("the volume is unused");
        self.volumes.push((branch, Shape { per_point: 0, new_data: bytes }));
    }

    fn trash(&self) -> Vec<String> {
        volumes::trash_views(&self.fleet.state).into_iter().map(|view| view.name).collect()
    }

    /// Returns the generations of a volume's points.
    fn points(&self, volume: usize) -> Vec<u32> {
        self.fleet.state.points_of(self.volumes[volume].0).map(|((_, generation), _)| generation.0).collect()
    }

    fn stored(&self, (branch, shape): (BranchId, Shape)) -> u64 {
        let points = self.fleet.state.points_of(branch).count() as u64;
        if self.fleet.state.has_volume(branch) { points * shape.per_point + shape.new_data } else { 0 }
    }

    fn used(&self) -> u64 {
        self.other + self.volumes.iter().map(|volume| self.stored(*volume)).sum::<u64>()
    }

    fn fill_to(&mut self, bytes: u64) {
        self.other = self.other + bytes - self.used();
        self.run(2);
    }

    fn count(&self, request: &MeasureRequest) -> UsageTotals {
        let (branch, shape) = *self
            .volumes
            .iter()
            .find(|(branch, _)| *branch == request.branch)
            .expect("only known branches are counted");
        let pages = |bytes| bytes / BLOCK as u64;
        let mut usage = Usage { total: pages(self.stored((branch, shape))), ..Usage::default() };
        usage.head.referenced = pages(shape.per_point + shape.new_data);
        for ((_, generation), _) in self.fleet.state.points_of(branch) {
            let exclusive = pages(shape.per_point);
            if request.retained.contains(generation) {
                usage.views.push(ViewUsage { generation, referenced: exclusive, exclusive });
            } else {
                usage.unreferenced += exclusive;
            }
        }
        let mut totals = UsageTotals::default();
        totals.add_replica(&usage, request.replicas[0].count_views);
        totals
    }

    fn run(&mut self, secs: u64) {
        for _ in 0..secs {
            self.fleet.used.insert(NodeId(1), self.used());
            for (node, request) in std::mem::take(&mut self.fleet.measures) {
                let measured = MeasureResult { id: request.id, totals: self.count(&request) };
                self.fleet.send(node, Purpose::Other, MetaRequest::Measured { node, measured });
            }
            self.fleet.run(Span::secs(1));
        }
    }

    /// Acts as the session of the first volume, and returns whether its write succeeds.
    fn write(&mut self) -> bool {
        let branch = self.volumes[0].0;
        for _ in 0..100 {
            if self.used() < FULL {
                return true;
            }
            let epoch = self.fleet.state.branches()[&branch].epoch;
            let request = MetaRequest::NeedSpace { branch, epoch, drives: vec![drive(1)] };
            let token = self.fleet.send(NodeId(1), Purpose::Other, request);
            if self.fleet.responses[&token] != MetaResponse::Ok {
                return false;
            }
            self.run(1);
        }
        panic!("the write waits for ever");
    }
}

#[test]
fn histories_and_trash_that_free_too_little_are_kept() {
    // In the second case, the drive would stay above its threshold.
    for (shape, excess) in [(IDLE, 0), (DATABASE, 20 * GIB)] {
        let mut site = Site::new(&[IDLE, shape]);
        site.add_trash("small", MIB);
        site.fill_to(FULL + excess);
        assert!(!site.write());
        assert_eq!([site.points(0), site.points(1)], [[1, 2, 3, 4]; 2]);
        assert_eq!(site.trash(), ["small"]);
    }
}

#[test]
fn the_volume_that_has_filled_the_drive_gives_way_before_the_waiting_guest() {
    let scratch = Shape { per_point: GIB, new_data: 500 * GIB };
    let mut site = Site::new(&[DATABASE, scratch, IDLE]);
    site.fill_to(FULL + GIB);
    assert!(site.write());
    assert_eq!(site.points(1), [3, 4]);
    assert_eq!(site.points(0), [1, 2, 3, 4]);

    site.fill_to(FULL + 3 * GIB);
    assert!(site.write());
    assert!(site.points(1).is_empty());
    assert_eq!(site.points(0), [2, 3, 4]);
    assert_eq!(site.points(2), [1, 2, 3, 4]);
}

#[test]
fn small_histories_give_way_if_they_free_enough_together() {
    let small = Shape { per_point: 4 * MIB, new_data: 0 };
    let negligible = Shape { per_point: MIB / 16, new_data: GIB };
    let mut site = Site::new(&[negligible, small, small, small]);
    site.fill_to(FULL + MIB);
    assert!(site.write());
    assert_eq!(site.points(0), [1, 2, 3, 4]);
    assert_eq!((1..=3).map(|volume| site.points(volume).len()).sum::<usize>(), 11);
}

#[test]
fn useful_history_gives_way_before_the_trash() {
    let mut site = Site::new(&[DATABASE, IDLE]);
    site.add_trash("small", MIB);
    site.add_trash("large", 40 * GIB);
    site.fill_to(FULL + 20 * GIB);
    site.fleet.idle.clear();
    site.run(70);
    assert!(site.fleet.health_codes().contains(&"REWIND_AT_RISK".to_owned()));
    assert_eq!(site.points(0), [1, 2, 3, 4], "a full drive gets no new point, and alone costs no recent one");
    assert!(site.write());
    assert!(site.points(0).is_empty());
    assert_eq!(site.fleet.event_messages(&schema::v1::EventKind::HistoryShortened.to_string()).len(), 4);
    assert_eq!(site.points(1), [1, 2, 3, 4]);
    assert_eq!(site.trash(), ["small"]);
}

#[test]
fn a_critical_drive_drops_old_history_only_if_that_ends_the_condition() {
    let mut site = Site::new(&[DATABASE, IDLE]);
    site.run(3600);
    // The newest point has been extended, so it is spared.
    site.fill_to(CRITICAL + 7 * GIB);
    site.run(60);
    assert_eq!(site.points(0), [1, 2, 3, 4]);
    site.fill_to(CRITICAL + 3 * GIB);
    site.run(400);
    assert_eq!(site.points(0), [3, 4]);
    assert_eq!(site.points(1), [1, 2, 3, 4]);
}

#[test]
fn the_trash_of_the_writing_project_goes_before_older_trash_of_another() {
    let mut site = Site::with_projects("ci/build", 0);
    site.add_trash("prod/db", GIB);
    site.add_trash("ci/old", GIB);
    site.fill_to(FULL);
    assert!(site.write());
    assert_eq!(site.trash(), ["prod/db"]);
    site.fill_to(FULL);
    assert!(site.write(), "a guest within its quota still comes before any trash");
    assert!(site.trash().is_empty());
}

#[test]
fn trash_beyond_a_quota_goes_first_whichever_project_writes() {
    let mut site = Site::with_projects("prod/web", 0);
    for name in ["prod/db", "ci/a", "ci/b", "ci/c"] {
        site.add_trash(name, GIB);
    }
    // The write arrives before the check of critical drives has acted.
    site.other = FULL - site.used();
    assert!(site.write());
    assert_eq!(site.trash(), ["ci/c", "ci/b", "prod/db"]);
}

#[test]
fn a_critical_drive_erases_only_the_trash_beyond_a_quota() {
    let mut site = Site::with_projects("prod/web", 0);
    for name in ["prod/db", "ci/a", "ci/b", "ci/c", "ci/d"] {
        site.add_trash(name, GIB);
    }
    site.fill_to(CRITICAL - 20 * GIB);
    site.run(30);
    assert_eq!(site.trash().len(), 5);
    site.fill_to(CRITICAL + 20 * GIB);
    site.run(120);
    assert_eq!(site.trash(), ["ci/d", "ci/c", "prod/db"]);
}

#[test]
fn snapshots_beyond_a_quota_stop_their_project_and_cost_no_other_its_trash() {
    let mut site = Site::with_projects("ci/build", 64 * MIB);
    site.add_trash("prod/db", GIB);
    let snapshot = site.fleet.begin(1 << 64, snapshot_request("ci/build", "a"));
    site.fleet.response(snapshot, 10).unwrap();
    site.run(10);
    assert_eq!(site.fleet.code(snapshot_request("ci/build", "b")), Err(ErrorCode::PROJECT_QUOTA));
    assert_eq!(site.fleet.create_with("ci/more", 1, ""), Err(ErrorCode::PROJECT_QUOTA));
    site.fill_to(FULL);
    assert!(!site.write());
    assert_eq!(site.trash(), ["prod/db"]);

    site.other = 0;
    site.volumes[0].1.new_data = 16 * MIB;
    site.fleet.code(delete_snapshot_request("ci/build", "a")).unwrap();
    site.run(10);
    site.fleet.create_with("ci/more", 1, "").unwrap();
}

#[test]
fn trash_that_cannot_give_way_refuses_new_volumes_beyond_the_quota() {
    let mut site = Site::with_projects("prod/web", 0);
    site.fleet.set("trash_gives_way", "off");
    for name in ["ci/a", "ci/b", "ci/c"] {
        site.add_trash(name, MIB);
    }
    assert_eq!(site.fleet.create_with("ci/d", 1, ""), Err(ErrorCode::PROJECT_QUOTA));
    site.fleet.create_with("prod/d", 1, "").unwrap();
}
