//! `cluster status`: the verdict, its reasons, and whether the loss of one node would be survived.
//! (Of metad's own members the edge knows; `metad` adds its lines.)

use crate::model::Fill;
use crate::planner::Outlook;
use crate::refusal::AdminRefusal;
use crate::room::Room;
use crate::service::Service;
use crate::state::MetaState;
use crate::view::{ClusterView, Health, HealthCheck, total};
use proto::{BranchId, DriveId};
use std::collections::BTreeSet;

/// What all surveys come to.
#[derive(Default)]
struct Totals {
    degraded: u32,
    waiting: u32,
    unavailable: u32,
    fragile: bool,
    since: Option<u64>,
    left: u64,
    rate: u64,
    /// For what is missing on drives that are down.
    room: Room,
}

impl Service {
    pub(crate) fn cluster_view(&self, state: &MetaState) -> Result<ClusterView, AdminRefusal> {
        let cluster = state.head().cluster.as_ref().ok_or(AdminRefusal::NoCluster)?;
        let outlook = self.outlook(state);
        let totals = self.totals(state, &outlook);
        let mut checks = Vec::new();
        frozen_checks(state, &mut checks);
        self.volume_checks(&totals, &mut checks);
        self.node_checks(state, &outlook, &mut checks);
        self.drive_checks(state, &outlook, &mut checks);
        self.clock_check(&mut checks);
        self.run_checks(state, &mut checks);
        let space: Vec<(u64, u64)> = state.drives().keys().map(|d| self.space(state, *d)).collect();
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        Ok(ClusterView {
            id: cluster.id,
            name: cluster.name.clone(),
            health: checks.iter().map(|c| c.health).max().unwrap_or(Health::Ok),
            survives_one_node: !totals.fragile,
            checks,
            nodes: count(state.nodes().len()),
            nodes_up: count(state.nodes().values().filter(|n| n.down.is_none()).count()),
            drives: count(state.drives().len()),
            drives_up: count(state.drives().keys().filter(|d| !state.drive_down(**d)).count()),
            volumes: count(state.volumes().len()),
            volumes_unwell: totals.degraded,
            capacity: total(space.iter().map(|s| s.0)),
            used: total(space.iter().map(|s| s.1)),
            provisioned: total(state.branches().values().map(|b| b.geometry.size)),
            resync_left: totals.left,
            resync_rate: totals.rate,
        })
    }

    fn totals(&self, state: &MetaState, outlook: &Outlook) -> Totals {
        let mut t =
            Totals { fragile: state.branches().values().any(|b| b.class.copies == 1), ..Totals::default() };
        let suspects = state.suspects();
        let down: BTreeSet<DriveId> =
            state.drives().keys().filter(|d| state.drive_down(**d)).copied().collect();
        t.room = self.room_without(state, outlook, &down, &suspects);
        for branch in suspects {
            let survey = state.survey(branch);
            t.degraded += u32::from(survey.degraded > 0);
            t.unavailable += u32::from(survey.unavailable > 0);
            t.waiting += u32::from(survey.below_min > 0 && survey.unavailable == 0);
            t.fragile |= survey.fragile > 0;
            t.since = earlier(t.since, self.unwell_since(state, branch));
            let row = &state.branches()[&branch];
            if let Some(status) = self.session_status(branch, row) {
                t.left += status.resync_left;
                t.rate += status.resync_rate;
            }
        }
        t
    }

    #[expect(clippy::unused_self, reason = "a step of the view")]
    fn unwell_since(&self, state: &MetaState, branch: BranchId) -> Option<u64> {
        state.branches().get(&branch)?.unwell_since
    }

    #[expect(clippy::unused_self, reason = "a step of the view")]
    fn volume_checks(&self, t: &Totals, checks: &mut Vec<HealthCheck>) {
        let mut add = |n: u32, health, code: &str, text: String, action: &str| {
            if n > 0 {
                let (code, action) = (code.to_owned(), action.to_owned());
                checks.push(HealthCheck { health, code, text, since_ms: t.since, action });
            }
        };
        add(
            t.unavailable,
            Health::Err,
            "VOLUME_UNAVAILABLE",
            format!("{} volumes have data that no node that is up holds", t.unavailable),
            "start the nodes that are down",
        );
        add(
            t.waiting,
            Health::Err,
            "VOLUME_BELOW_MIN",
            format!("{} volumes have fewer replicas than min_in_sync: writes wait", t.waiting),
            "start the nodes that are down, or wait for resync",
        );
        let action = match (t.left, t.rate) {
            (0, _) => {
                t.room.promise("resync, or new replicas after down_out".to_owned(), "start what is down")
            }
            (left, 0) => format!("resync: {left} bytes left"),
            (left, rate) => format!("resync: {left} bytes left, {} s", left.div_ceil(rate)),
        };
        add(
            t.degraded,
            Health::Warn,
            "VOLUME_DEGRADED",
            format!("{} volumes have fewer replicas than they should", t.degraded),
            &action,
        );
    }

    fn node_checks(&self, state: &MetaState, outlook: &Outlook, checks: &mut Vec<HealthCheck>) {
        for (id, node) in state.nodes() {
            let Some((since, _)) = node.down else { continue };
            if let Some(left) = self.held_out(state, *id) {
                checks.push(HealthCheck {
                    health: Health::Warn,
                    code: "NODE_FLAPPING".into(),
                    text: format!("node {} has gone down {} times in a row", node.name, state.falls(*id)),
                    since_ms: Some(since),
                    action: format!(
                        "it counts as up again in {} s if it stays: see its log, and its network",
                        left.as_millis().div_ceil(1000)
                    ),
                });
                continue;
            }
            let left = self.seconds_until_out(state, since);
            let drives = state.drives().iter().filter(|(_, d)| d.node == *id).map(|(d, _)| *d).collect();
            let room = self.room_for_all_on(state, outlook, &drives);
            let promise = match left {
                0 => "its replicas are placed anew".to_owned(),
                s => format!("its replicas are placed anew in {s} s unless it returns"),
            };
            let action = match (outlook.mass_failure, room.chunks) {
                (true, _) => "healing rests: more than a third of the nodes are down".to_owned(),
                (false, 0) => "nothing on it is missing elsewhere: start it, or remove it".to_owned(),
                _ => room.promise(promise, &format!("start {}", node.name)),
            };
            checks.push(HealthCheck {
                health: Health::Warn,
                code: "NODE_DOWN".into(),
                text: format!("node {} is down", node.name),
                since_ms: Some(since),
                action,
            });
        }
    }

    fn drive_checks(&self, state: &MetaState, outlook: &Outlook, checks: &mut Vec<HealthCheck>) {
        for (id, drive) in state.drives() {
            let name = format!("drive {id} on {}", state.node_name(drive.node));
            let mut since_ms = drive.down;
            let found = if drive.stranger {
                Some((
                    Health::Err,
                    "DRIVE_STRANGER",
                    "was rolled back or copied".to_owned(),
                    format!(
                        "it serves nobody: blockctl drive drain {id}, drive remove {id}, then drive add --force"
                    ),
                ))
            } else if drive.down.is_some() {
                let when = if outlook.out.contains(id) { "" } else { " after down_out" };
                Some((
                    Health::Warn,
                    "DRIVE_DOWN",
                    "has failed".to_owned(),
                    self.room_for_all_on(state, outlook, &BTreeSet::from([*id]))
                        .promise(format!("its replicas are placed anew{when}"), "mend it"),
                ))
            } else if let Some((fill, since)) = drive.fill {
                since_ms = Some(since);
                let (capacity, used) = self.space(state, *id);
                let percent = used.saturating_mul(100).div_ceil(capacity.max(1));
                Some(fill_check(fill, percent, state.settings().full_percent))
            } else if !self.damage_on(state, *id).is_empty() {
                let action =
                    "they are mended from other replicas; which have no good copy blockctl events says";
                Some((Health::Warn, "DRIVE_BAD_BLOCKS", "has bad blocks".to_owned(), action.to_owned()))
            } else {
                None
            };
            if let Some((health, code, what, action)) = found {
                checks.push(HealthCheck {
                    health,
                    code: code.into(),
                    text: format!("{name} {what}"),
                    since_ms,
                    action,
                });
            }
        }
    }
}

fn fill_check(fill: Fill, percent: u64, full: u64) -> (Health, &'static str, String, String) {
    let (health, code) = match fill {
        Fill::Warn => (Health::Warn, "DRIVE_FILLING"),
        Fill::Critical => (Health::Err, "DRIVE_NEARLY_FULL"),
        Fill::Full => (Health::Err, "DRIVE_FULL"),
    };
    let action = match fill {
        Fill::Full => "writes that need new space there fail (ENOSPC), all others go on".to_owned(),
        _ => format!("from {full} % on it gives no new space"),
    };
    (health, code, format!("is {percent} % full"), format!("{action}: free some, or add drives"))
}

/// After a restore: what waits for drives, and what they have that is not known.
fn frozen_checks(state: &MetaState, checks: &mut Vec<HealthCheck>) {
    let Some(r) = state.recovery() else { return };
    let mut add = |health, code: &str, text, action| {
        let (code, since_ms) = (code.to_owned(), Some(r.restored_ms));
        checks.push(HealthCheck { health, code, text, since_ms, action });
    };
    if !state.frozen.is_empty() {
        let untold = state.untold().len();
        let text = format!("{} volumes are frozen since metad was restored", state.frozen.len());
        let action = match untold {
            0 => "blockctl volume list says which, volume show why".to_owned(),
            n => format!("{n} drives have not told what they have: start their nodes"),
        };
        add(Health::Err, "VOLUME_FROZEN", text, action);
    }
    let unknown: BTreeSet<BranchId> =
        state.found.keys().map(|(b, _)| *b).filter(|b| !state.branches().contains_key(b)).collect();
    if !unknown.is_empty() {
        let text = format!("drives have {} volumes that metad does not know", unknown.len());
        add(Health::Warn, "VOLUME_FOUND", text, "blockctl cluster orphans lists them".to_owned());
    }
}

fn earlier(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}
