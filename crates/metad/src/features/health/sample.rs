//! Builds the cluster's status and its samples on the leader.

use crate::features::access::issuer::Issuer;
use crate::features::access::settings;
use crate::monitoring::{Cached, Observer, SHARED_FOR_MAX};
use crate::rpc::members::Members;
use cluster::{Inputs, MetaState};
use dashboard::login::site::Installed;
use dashboard::monitor::capacity::{self, Totals};
use diagnosis::Evidence;
use errors::health_codes;
use grpc::v1::{self, ClusterSample, ClusterStatus};
use os::{locked, wall_ms};
use schema::calls::Method;
use schema::rpc;
use std::time::{Duration, Instant};
use tonic::Status;

/// All metads and clients share a sample for this long, unless the metadata changes.
const SHARED_FOR: Duration = Duration::from_secs(1);
/// A sample is also shared for this multiple of the time that it took. In a very large cluster, sampling therefore
/// becomes less frequent instead of occupying the leader.
const COST_FACTOR: u32 = 20;

/// Removes the errors about the replaced servers of shares. No client sees their errors, and they end by themselves.
fn without_fenced_servers(state: &MetaState, mut checks: Vec<v1::HealthCheck>) -> Vec<v1::HealthCheck> {
    let is_share = |name: &str| {
        state
            .volume_named(name)
            .is_some_and(|(volume, _)| cluster::exports::shares::share(state, volume).is_some())
    };
    checks.retain(|check| {
        let volume = check.subject.as_ref().and_then(|subject| subject.volume.as_deref());
        check.code != health_codes::GUEST_FENCED || !volume.is_some_and(is_share)
    });
    checks
}

/// Reads from the leader's service, without confirming the leadership with a quorum.
async fn read<M: Method>(members: &Members, method: M) -> Result<M::Response, Status> {
    members.call_with(method, Default::default(), Inputs::default()).await
}

/// Returns the states of all metads.
fn metad_samples(members: &Members, status: &ClusterStatus) -> Vec<v1::MetadSample> {
    // Raft misses a voter much sooner than the issuer misses its renewals.
    let checks =
        status.checks.iter().filter(|check| check.code == errors::health_codes::METADATA_SERVER_DOWN);
    let down = Vec::from_iter(checks.filter_map(|check| check.subject.as_ref()?.metad));
    let sample = |metad: &v1::EnrolledMetad| {
        let sample = members.issuer.sample_of(metad.clone());
        v1::MetadSample { up: sample.up && !down.contains(&metad.id), ..sample }
    };
    status.metads.iter().map(sample).collect()
}

impl Observer {
    /// Completes the status of the replicated state, and diagnoses its problems.
    pub async fn status(&self, members: &Members, status: ClusterStatus) -> Result<ClusterStatus, Status> {
        let status = self.add_checks(members, status).await?;
        // The diagnosis names hosts and the volumes of other projects.
        if crate::access::gate::principal().project().is_some() {
            return Ok(diagnosis::project_status(status));
        }
        let nodes = read(members, rpc::ListNodes).await?.nodes;
        let drives = self.drives(members).await?;
        let capacity = locked(&self.latest).as_ref().and_then(|cached| cached.sample.capacity.clone());
        self.diagnose(members, status, nodes, drives, capacity).await
    }

    async fn diagnose(
        &self,
        members: &Members,
        status: ClusterStatus,
        nodes: Vec<v1::Node>,
        drives: Vec<v1::Drive>,
        capacity: Option<v1::CapacitySummary>,
    ) -> Result<ClusterStatus, Status> {
        let repositories = read(members, rpc::ListRepositories).await?;
        let (examinations, earlier) = locked(&self.tests)
            .as_ref()
            .map(|tests| (tests.if_current(&nodes), tests.earlier.clone()))
            .unwrap_or_default();
        let metads = metad_samples(members, &status);
        let jobs = locked(&self.latest).as_ref().map(|cached| cached.sample.jobs.clone()).unwrap_or_default();
        let measured = ClusterSample { jobs, ..self.measure(members, nodes, drives) };
        let roster = members.driver.roster();
        let evidence = Evidence {
            sample: ClusterSample { time_ms: wall_ms(), status: Some(status), capacity, metads, ..measured },
            examinations,
            // This fails only while the cluster has no authority, which must not hide the status.
            users: Issuer::users_in(&roster).unwrap_or_default().users,
            tokens: roster.access.api_tokens().iter().map(settings::convert).collect(),
            https_expires_ms: roster.access.site().certificate.as_ref().and_then(Installed::expiry_of),
            repositories,
            ..Evidence::default()
        };
        // With thousands of problems, the rules would delay Raft on this runtime.
        tokio::task::spawn_blocking(move || diagnosis::status(evidence, &earlier))
            .await
            .map_err(crate::rpc::internal)
    }

    /// Returns a sample that has only the nodes, the drives and the volumes' I/O.
    fn measure(&self, members: &Members, nodes: Vec<v1::Node>, drives: Vec<v1::Drive>) -> ClusterSample {
        let mut sample = locked(&self.telemetry).sample(nodes, drives, Instant::now(), wall_ms());
        for measured in &mut sample.nodes {
            // A node whose certificate has expired cannot report that.
            if let Some(node) = measured.node.as_ref().filter(|node| !node.up)
                && let Some(expires_ms) = members.transport.tls.refused_expiry(proto::NodeId(node.id))
            {
                measured.certificate_expires_ms = expires_ms;
            }
        }
        sample
    }

    /// Adds the health of the metads, the nodes' reports and the backups.
    async fn add_checks(
        &self,
        members: &Members,
        mut status: ClusterStatus,
    ) -> Result<ClusterStatus, Status> {
        let backups = self.backup_checks(members).await?;
        let roster = members.driver.roster();
        let (mut checks, metads_survive) = members.health(wall_ms());
        checks.extend(locked(&self.jobs).checks(Instant::now()));
        checks.extend(locked(&self.restarts).check());
        let names = roster.nodes.iter().map(|(id, (name, _))| (id.0, name.as_str()));
        checks.extend(locked(&self.telemetry).checks(
            names,
            members.issuer.lifetime,
            Instant::now(),
            wall_ms(),
        ));
        if checks.iter().any(|check| check.code == health_codes::GUEST_FENCED) {
            checks = members.driver.read(move |state| without_fenced_servers(state, checks)).await?;
        }
        checks.extend(members.issuer.health(&roster));
        checks.extend(backups);
        checks.extend(crate::features::alerts::warning(members));
        if crate::access::gate::principal().project().is_some() {
            checks.clear();
        }
        checks.append(&mut status.checks);
        if !checks.is_empty() {
            let with_guests = move |state: &MetaState| {
                cluster::exports::health::name_guests(state, &mut checks);
                checks
            };
            checks = members.driver.read(with_guests).await?;
        }
        Ok(ClusterStatus {
            health: checks.iter().map(|check| check.health).fold(status.health, i32::max),
            checks,
            survives_one_node: status.survives_one_node && metads_survive,
            metad: Some(members.show()),
            metads: members.issuer.enrolled(&roster),
            ..status
        })
    }

    /// Returns a recent sample.
    pub async fn sample(&self, members: &Members) -> Result<ClusterSample, Status> {
        members.leadership.check()?;
        let Some(sample) = self.cached_sample(Cached::is_worth_reusing) else {
            return self.refresh(members).await;
        };
        // The monitoring task asks every few seconds, so the next caller gets the new sample.
        let members = members.clone();
        tokio::spawn(async move { members.observer.refresh(&members).await });
        Ok(sample)
    }

    pub(super) fn cached_sample(&self, is_usable: impl Fn(&Cached) -> bool) -> Option<ClusterSample> {
        locked(&self.latest).as_ref().filter(|cached| is_usable(cached)).map(|cached| cached.sample.clone())
    }

    /// Takes a sample, unless the latest one is current.
    async fn refresh(&self, members: &Members) -> Result<ClusterSample, Status> {
        let _only_one = self.sampling.lock().await;
        let applied = members.leadership.applied();
        let is_current = |cached: &Cached| {
            let age = cached.taken.elapsed();
            age < (cached.cost * COST_FACTOR).min(SHARED_FOR_MAX)
                || (age < SHARED_FOR && cached.applied == applied)
        };
        if let Some(sample) = self.cached_sample(is_current) {
            return Ok(sample);
        }
        let (sample, cost) = self.take_sample(members).await?;
        *locked(&self.latest) = Some(Cached { sample: sample.clone(), taken: Instant::now(), cost, applied });
        Ok(sample)
    }

    /// Lists the drives with their forecasts.
    async fn drives(&self, members: &Members) -> Result<Vec<v1::Drive>, Status> {
        let mut drives = read(members, rpc::ListDrives).await?.drives;
        let growth = locked(&self.growth);
        drives.iter_mut().for_each(|drive| growth.add_forecast(drive));
        Ok(drives)
    }

    /// Also returns the CPU time that the process has used meanwhile. The elapsed time would be mostly waiting.
    async fn take_sample(&self, members: &Members) -> Result<(ClusterSample, Duration), Status> {
        let cpu_before = os::process::cpu_time();
        let status = read(members, rpc::Status).await?;
        let nodes = read(members, rpc::ListNodes).await?.nodes;
        let drives = self.drives(members).await?;
        let jobs = read(members, rpc::ListJobs).await?.jobs;
        locked(&self.jobs).observe(&jobs, Instant::now());
        let usage = self.space().usage(&members.driver).await?;
        let growth_per_day = locked(&self.growth).stored;
        let summary = members.driver.read(move |state| {
            let sizes = state.volumes().values().map(|volume| state.branches()[&volume.branch].geometry.size);
            let provisioned = sizes.fold(0, u64::saturating_add);
            let failed = state.events().values().rfind(|event| event.kind() == v1::EventKind::SealAborted);
            (provisioned, state.header().last_event, failed.map(|event| event.time_ms))
        });
        let (provisioned, last_event, snapshot_failed_ms) = summary.await?;
        let totals = Totals { provisioned, growth_per_day, ..usage.totals(None) };
        let views = read(members, rpc::ListPools).await?.pools;
        let mut pools = Vec::new();
        if views.len() > 1 {
            pools = crate::features::hosts::pools::describe(&usage, views, &nodes, &drives);
        }
        let status = self.add_checks(members, status).await?;
        let capacity = Some(capacity::limit_to_pools(capacity::summarize(&nodes, &drives, totals), &pools));
        let status = self.diagnose(members, status, nodes.clone(), drives.clone(), capacity.clone()).await?;
        let backups = self.backup_state(members).await?;
        let versions = locked(&self.restarts).versions.clone();
        let sample = ClusterSample {
            time_ms: wall_ms(),
            capacity,
            pools,
            metads: metad_samples(members, &status),
            status: Some(status),
            jobs,
            versions,
            last_event,
            snapshot_failed_ms,
            backups: Some(backups),
            ..self.measure(members, nodes, drives)
        };
        Ok((sample, os::process::cpu_time().saturating_sub(cpu_before)))
    }
}
