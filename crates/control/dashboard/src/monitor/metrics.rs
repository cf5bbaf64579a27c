//! The metrics of the cluster as a whole. `docs/reference/metrics.md` lists them.

use super::severity_name;
use client::control::{Control, ControlError, Rpc};
use grpc::v1::{self, ClusterSample, Health};
use os::metrics::Value::{FloatGauge, Gauge};
use os::metrics::{Labels, Page};
use proto::DriveId;
use std::collections::BTreeMap;

/// The state of the cluster at one scrape.
#[derive(Default)]
pub struct Cluster {
    sample: ClusterSample,
    volumes: Vec<v1::VolumeSummary>,
    plans: Vec<v1::ProtectionPlan>,
    users: Vec<v1::User>,
    tokens: Vec<v1::ApiToken>,
}

fn label(name: &'static str, value: &str) -> Labels {
    vec![(name, value.into())]
}

impl Cluster {
    /// Asks the leader for the current state.
    ///
    /// # Errors
    /// Fails if there is no leader.
    pub async fn fetch(control: &Control) -> Result<Cluster, ControlError> {
        Ok(Cluster {
            sample: control.call(v1::SampleRequest {}, Rpc::sample).await?,
            volumes: control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes,
            plans: control.call(v1::ListRequest::default(), Rpc::list_plans).await?.plans,
            users: control.call(v1::ListUsersRequest {}, Rpc::list_users).await?.users,
            tokens: control.call(v1::ListApiTokensRequest {}, Rpc::list_api_tokens).await?.tokens,
        })
    }

    /// Adds all metrics to `page`.
    pub fn add_to(&self, page: &mut Page) {
        self.sample.status.iter().for_each(|status| add_status(page, status));
        self.sample.capacity.iter().for_each(|capacity| add_capacity(page, capacity));
        self.add_pools(page);
        self.add_members(page);
        self.add_drives(page);
        self.add_volumes(page);
        self.add_work(page);
        crate::monitor::backups::add_to(page, &self.sample, &self.volumes);
        let users = self.users.iter().filter(|user| user.expires_ms != 0);
        let users = users.map(|user| (label("user", &user.name), Gauge(user.expires_ms / 1000)));
        page.add_family(
            "blockd_user_certificate_expiry_timestamp_seconds",
            "When the certificate expires",
            users,
        );
        let tokens =
            self.tokens.iter().filter_map(|t| Some((label("token", &t.name), Gauge(t.expires_ms? / 1000))));
        page.add_family("blockd_api_token_expiry_timestamp_seconds", "When the token expires", tokens);
    }

    fn nodes(&self) -> impl Iterator<Item = &v1::Node> {
        self.sample.nodes.iter().filter_map(|sample| sample.node.as_ref())
    }

    fn add_pools(&self, page: &mut Page) {
        let pools = self.sample.pools.iter();
        let mut each = page.group(pools.filter_map(|p| Some((label("pool", &p.name), p.capacity.as_ref()?))));
        each.gauge("blockd_pool_raw_bytes", "Capacity of the pool's drives", |pool| pool.raw);
        each.gauge("blockd_pool_raw_used_bytes", "Allocated space, counting every copy", |pool| {
            pool.raw_used
        });
        each.gauge("blockd_pool_stored_bytes", "Stored data, counting one copy", |pool| pool.stored);
        each.gauge("blockd_pool_usable_free_bytes", "Data that can still be written", |pool| {
            pool.usable_free
        });
        each.gauge("blockd_pool_usable_bytes", "Stored data plus usable free space", |pool| pool.usable);
        each.gauge("blockd_pool_provisioned_bytes", "Sum of the sizes of the volumes", |pool| {
            pool.provisioned
        });
    }

    fn add_members(&self, page: &mut Page) {
        let mut each = page.group(self.nodes().map(|node| (label("node", &node.name), node)));
        each.gauge("blockd_node_up", "1 if the host is up", |node| u64::from(node.up));
        each.gauge("blockd_node_maintenance", "1 if the host is in maintenance", |node| {
            u64::from(node.maintenance_since_ms.is_some())
        });
        let reporting = self.sample.nodes.iter().filter(|sample| sample.reporting);
        let mut each = page.group(reporting.filter_map(|s| Some((label("node", &s.node.as_ref()?.name), s))));
        each.add(
            "blockd_node_clock_offset_seconds",
            "Lead of the host's clock over the leader's",
            |sample| FloatGauge(sample.clock_offset_ms as f64 / 1000.0),
        );
        let metads = self.sample.metads.iter().filter_map(|sample| {
            Some((label("node", &sample.metad.as_ref()?.name), Gauge(sample.up.into())))
        });
        page.add_family("blockd_metad_up", "1 if the metadata server is in contact with the leader", metads);
    }

    fn add_drives(&self, page: &mut Page) {
        let drives = self.sample.drives.iter().filter_map(|sample| sample.drive.as_ref()).map(|drive| {
            let id = DriveId(drive.id).to_string();
            (vec![("node", drive.node_name.clone()), ("drive", id), ("path", drive.path.clone())], drive)
        });
        let forecasts = drives.clone().filter_map(|(labels, drive)| {
            Some((labels, FloatGauge(drive.history_memory.as_ref()?.days_until_short? * 86_400.0)))
        });
        let help = "Forecast of the time until the drive is short of history memory";
        page.add_family("blockd_drive_history_memory_short_in_seconds", help, forecasts);
        let mut each = page.group(drives);
        each.gauge("blockd_drive_up", "1 if the drive and its host are up", |drive| {
            u64::from(matches!(drive.state(), v1::DriveState::Up | v1::DriveState::Draining))
        });
        each.gauge("blockd_drive_read_errors", "Failed reads since the last clear", |drive| {
            drive.errors.unwrap_or_default().read
        });
        each.gauge("blockd_drive_write_errors", "Failed writes since the last clear", |drive| {
            drive.errors.unwrap_or_default().write
        });
        each.gauge("blockd_drive_checksum_errors", "Corrupt blocks since the last clear", |drive| {
            drive.errors.unwrap_or_default().checksum
        });
        each.gauge("blockd_drive_last_scrub_timestamp_seconds", "When the last scrub ended, or 0", |drive| {
            drive.last_scrub.unwrap_or_default().ended_ms / 1000
        });
        each.gauge("blockd_drive_last_scrub_bad_blocks", "Bad blocks that the last scrub found", |drive| {
            drive.last_scrub.unwrap_or_default().bad_blocks
        });
    }

    fn add_volumes(&self, page: &mut Page) {
        let mut each = page.group(self.volumes.iter().map(|volume| (label("volume", &volume.name), volume)));
        each.gauge("blockd_volume_size_bytes", "Size of the volume", |volume| volume.size);
        each.gauge("blockd_volume_used_bytes", "Space that one copy occupies, with snapshots", |volume| {
            volume.used
        });
        each.gauge("blockd_volume_saved_bytes", "Space that compression saves in one copy", |volume| {
            volume.saved
        });
        let is_damaged = |volume: &v1::VolumeSummary| volume.state() == v1::VolumeState::Damaged;
        each.gauge("blockd_volume_degraded", "1 if the volume has reduced redundancy", |volume| {
            u64::from(
                volume.state() == v1::VolumeState::Degraded
                    || (is_damaged(volume) && volume.unhealthy_chunks > 0),
            )
        });
        each.gauge("blockd_volume_damaged", "1 if the volume has lost data", |volume| {
            u64::from(is_damaged(volume))
        });
        let names: BTreeMap<u32, &String> = self.nodes().map(|node| (node.id, &node.name)).collect();
        let attached = self.volumes.iter().filter_map(|volume| {
            let node = (*names.get(&volume.attached_node)?).clone();
            Some((vec![("volume", volume.name.clone()), ("node", node)], Gauge(1)))
        });
        page.add_family("blockd_volume_attached", "1 for the host on which a guest is attached", attached);
    }

    fn add_work(&self, page: &mut Page) {
        let running = || self.sample.jobs.iter().filter(|job| job.state() == v1::JobState::Running);
        let stalled = running().filter(|job| !job.problem.is_empty());
        page.add("blockd_cluster_jobs_running", "Running jobs", Gauge(running().count() as u64));
        page.add(
            "blockd_cluster_jobs_stalled",
            "Running jobs that cannot proceed",
            Gauge(stalled.count() as u64),
        );
        let progress = running().map(|job| {
            let labels = vec![
                ("id", job.id.to_string()),
                ("kind", job.kind().to_string()),
                ("target", job.target.clone()),
            ];
            (labels, FloatGauge(job.done as f64 / job.total.max(1) as f64))
        });
        page.add_family("blockd_job_progress_ratio", "Progress of a running job", progress);
        let mut plans = std::collections::BTreeMap::new();
        for plan in &self.plans {
            if let Some(spec) = plan.spec.as_ref().filter(|spec| spec.snapshots.is_some()) {
                plans.extend(plan.guests.iter().map(|guest| (guest, (&spec.name, &plan.late_volumes))));
            }
        }
        let late = self.volumes.iter().filter_map(|volume| {
            let (plan, late) = *plans.get(&volume.guest)?;
            let labels = vec![("policy", plan.clone()), ("volume", volume.name.clone())];
            Some((labels, Gauge(late.contains(&volume.name).into())))
        });
        page.add_family("blockd_policy_late", "1 if the plan's snapshot of the volume is overdue", late);
        let failed = Gauge(self.sample.snapshot_failed_ms() / 1000);
        page.add(
            "blockd_cluster_snapshot_failure_timestamp_seconds",
            "When a snapshot last failed, or 0",
            failed,
        );
    }
}

fn add_status(page: &mut Page, status: &v1::ClusterStatus) {
    let level = match status.health() {
        Health::Ok => 0,
        Health::Warn => 1,
        Health::Err | Health::Unspecified => 2,
    };
    for (name, help, value) in [
        ("blockd_cluster_health", "0 if the cluster is healthy, 1 with a warning, 2 with an error", level),
        ("blockd_cluster_survives_node_loss", "1 if any one host may fail", status.survives_one_node.into()),
        ("blockd_cluster_volumes", "Volumes", status.volumes.into()),
        (
            "blockd_cluster_volumes_degraded",
            "Volumes with reduced redundancy",
            status.volumes_unhealthy.into(),
        ),
        ("blockd_cluster_rebuild_remaining_bytes", "Bytes still to compare or transfer", status.resync_left),
        ("blockd_cluster_rebuild_bytes_per_second", "Throughput of resyncs and rebuilds", status.resync_rate),
    ] {
        page.add(name, help, Gauge(value));
    }
    let mut counts: BTreeMap<Labels, u64> = BTreeMap::new();
    for check in &status.checks {
        let labels = vec![("code", check.code.clone()), ("severity", severity_name(check.health).into())];
        *counts.entry(labels).or_default() += 1;
    }
    let counts = counts.into_iter().map(|(labels, count)| (labels, Gauge(count)));
    page.add_family("blockd_cluster_health_checks", "Current problems by health code", counts);
}

fn add_capacity(page: &mut Page, capacity: &v1::CapacitySummary) {
    for (name, help, bytes) in [
        ("blockd_cluster_raw_bytes", "Capacity of all drives", capacity.raw),
        ("blockd_cluster_raw_used_bytes", "Allocated space, counting every copy", capacity.raw_used),
        (
            "blockd_cluster_raw_saved_bytes",
            "Space that compression saves, counting every copy",
            capacity.raw_saved,
        ),
        ("blockd_cluster_usable_bytes", "Stored data plus usable free space", capacity.usable),
        ("blockd_cluster_stored_bytes", "Stored data, counting one copy", capacity.stored),
        ("blockd_cluster_usable_free_bytes", "Data that can still be written", capacity.usable_free),
        ("blockd_cluster_provisioned_bytes", "Sum of the sizes of the volumes", capacity.provisioned),
    ] {
        page.add(name, help, Gauge(bytes));
    }
    if let Some(bytes) = capacity.free_after_node_loss {
        let help = "Usable free space after losing a host and rebuilding its copies";
        page.add("blockd_cluster_free_after_node_loss_bytes", help, FloatGauge(bytes as f64));
    }
    if let Some(days) = capacity.days_until_full {
        page.add(
            "blockd_cluster_full_in_seconds",
            "Forecast of the time until full",
            FloatGauge(days * 86_400.0),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_metric_is_in_the_reference() {
        let node = Some(v1::Node { name: "n1".into(), ..Default::default() });
        let sample = ClusterSample {
            status: Some(v1::ClusterStatus { checks: vec![Default::default(); 2], ..Default::default() }),
            capacity: Some(v1::CapacitySummary {
                free_after_node_loss: Some(-1),
                days_until_full: Some(1.0),
                ..Default::default()
            }),
            nodes: vec![v1::NodeSample { node, reporting: true, ..Default::default() }],
            drives: vec![v1::DriveSample { drive: Some(Default::default()), ..Default::default() }],
            metads: vec![v1::MetadSample { metad: Some(Default::default()), ..Default::default() }],
            pools: vec![v1::Pool { capacity: Some(Default::default()), ..Default::default() }],
            jobs: vec![v1::Job { state: v1::JobState::Running.into(), ..Default::default() }],
            ..Default::default()
        };
        let cluster = Cluster {
            sample,
            volumes: vec![v1::VolumeSummary { used: Some(1), ..Default::default() }],
            plans: vec![v1::ProtectionPlan {
                spec: Some(v1::PlanSpec { snapshots: Some(Default::default()), ..Default::default() }),
                guests: vec![String::new()],
                ..Default::default()
            }],
            users: vec![v1::User { expires_ms: 1, ..Default::default() }],
            tokens: vec![v1::ApiToken { expires_ms: Some(1), ..Default::default() }],
        };
        let mut page = Page::default();
        cluster.add_to(&mut page);
        let page = page.render();
        assert!(page.contains("\nblockd_cluster_health_checks{code=\"\",severity=\"error\"} 2\n"), "{page}");
        let reference = include_str!("../../../../../docs/reference/metrics.md");
        assert_eq!(os::metrics::undocumented(&page, reference), [""; 0]);
    }
}
