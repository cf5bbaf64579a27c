//! Collects the evidence. Requests run concurrently, and each has a timeout, so a daemon that hangs costs seconds.

use super::evidence::{Evidence, Metad};
use crate::Result;
use client::control::{Control, ControlError, Rpc, connect};
use errors::Failure;
use grpc::error::root_cause;
use grpc::pki::{Subject, Tls};
use grpc::v1::{self, ClusterSample};
use os::wall_ms;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long to wait for a leader. It covers one metad that hangs, and an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to wait for a daemon's description of itself.
pub const DAEMON_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of a clone's ancestors that count as part of its path.
const PARENTS_MAX: usize = 16;

/// Asks the leader through `control` and each metad through `survey`, and adds their responses to `evidence`.
///
/// # Errors
///
/// Fails if the caller lacks permission or the volume does not exist. A broken cluster is not an error.
pub async fn gather(control: &Control, mut survey: Survey, evidence: &mut Evidence) -> Result<()> {
    let control = &control.with_timeout(LEADER_TIMEOUT);
    evidence.own_certificate = control.tls().map(Tls::credential).and_then(|credential| {
        let Subject::User(name) = &credential.identity().subject else { return None };
        Some((name.clone(), credential.certificate().expires_ms()))
    });
    let logs = survey.logs;
    let (first, ()) = tokio::join!(sample(control), survey.ask_members());
    match first {
        Ok(sample) => {
            // Only the leader knows the standbys.
            let enrolled = sample.status.iter().flat_map(|status| &status.metads);
            let enrolled = enrolled.map(|metad| (metad.id, metad.address.clone())).collect();
            evidence.sample = sample;
            tokio::join!(ask_leader(control, logs, evidence), survey.ask_others(enrolled)).0?;
        }
        Err(error @ ControlError::Refused(_)) => return Err(error.into()),
        Err(error) => evidence.leader_error = Some(error.into()),
    }
    evidence.metads = survey.metads;
    evidence.silent_metads = survey.silent;
    evidence.now_ms = wall_ms();
    Ok(())
}

async fn sample(control: &Control) -> Result<ClusterSample, ControlError> {
    control.call(v1::SampleRequest {}, Rpc::sample).await
}

async fn ask_leader(control: &Control, logs: bool, evidence: &mut Evidence) -> Result<()> {
    let name = evidence.volume_name.clone();
    if let Some(name) = &name {
        evidence.volume = Some(control.volume(name).await?);
    }
    let request =
        v1::ExamineRequest { links: true, drives: true, volume: name.clone().unwrap_or_default(), logs };
    let (examination, versions, users, tokens, repositories) = tokio::join!(
        control.examine(request),
        control.call(v1::ListVersionsRequest {}, Rpc::list_versions),
        control.call(v1::ListUsersRequest {}, Rpc::list_users),
        control.call(v1::ListApiTokensRequest {}, Rpc::list_api_tokens),
        control.call(v1::ListRequest {}, Rpc::list_repositories),
    );
    let gaps = &mut evidence.gaps;
    evidence.examinations = or_gap(examination, "The links and drives were not tested", gaps);
    evidence.versions = or_gap(versions, "The versions were not compared", gaps);
    let may_list_users = users.is_ok();
    evidence.users =
        or_gap(users, "The users' certificates were not checked", gaps).unwrap_or_default().users;
    evidence.tokens = or_gap(tokens, "The API tokens were not checked", gaps).unwrap_or_default().tokens;
    // Only an administrator, who has also received the users, may ask.
    if may_list_users && let Ok(settings) = control.call(v1::LoginQuery {}, Rpc::show_login_settings).await {
        evidence.https_expires_ms = settings.certificate_expires_ms;
    }

    evidence.repositories =
        or_gap(repositories, "The recovery kit was not checked", gaps).unwrap_or_default();
    // The state must be no older than the tests. Otherwise a node that has just died would look like a broken link.
    if let Some(sample) = or_gap(sample(control).await, "The state was not read again after the tests", gaps)
    {
        evidence.sample = sample;
    }
    let Some(name) = name else { return Ok(()) };
    let Ok(volume) = control.volume(&name).await else { return Ok(()) };
    let mut parent = volume.parent.clone();
    evidence.volume = Some(volume);
    // After a rollback, a volume is its own parent.
    while let Some(name) = parent.as_ref().and_then(|parent| parent.live_name())
        && evidence.volume.iter().chain(&evidence.parents).all(|known| known.name != name)
        && evidence.parents.len() < PARENTS_MAX
        && let Ok(volume) = control.volume(name).await
    {
        parent.clone_from(&volume.parent);
        evidence.parents.push(volume);
    }
    Ok(())
}

/// Returns the response, or else records the `consequence` of its absence.
fn or_gap<T>(result: Result<T, ControlError>, consequence: &str, gaps: &mut Vec<String>) -> Option<T> {
    result.map_err(|error| gaps.push(format!("{consequence}: {}", Failure::from(error).message))).ok()
}

/// Asks each metad about itself, which needs no leader.
#[derive(Default)]
pub struct Survey {
    endpoints: Vec<String>,
    tls: Option<Tls>,
    logs: bool,
    /// A local socket that works. Without a certificate, the other metads can be reached only through one.
    relay: Option<String>,
    metads: BTreeMap<u64, Metad>,
    silent: BTreeMap<String, String>,
}

impl Survey {
    /// Starts with the metads at `endpoints`. With `logs`, all daemons also send their logs and metrics.
    #[must_use]
    pub fn new(endpoints: Vec<String>, tls: Option<Tls>, logs: bool) -> Survey {
        Survey { endpoints, tls, logs, ..Survey::default() }
    }

    /// Asks the metads at `endpoints`, and then the members that they name.
    async fn ask_members(&mut self) {
        self.ask(self.endpoints.clone(), None).await;
        let members = self.metads.values().flat_map(|metad| &metad.info.members);
        self.ask_others(members.map(|member| (member.id, member.address.clone())).collect()).await;
    }

    /// Asks those of the metads with these ids and addresses that have not been asked yet.
    async fn ask_others(&mut self, mut all: BTreeMap<u64, String>) {
        all.retain(|id, address| !self.metads.contains_key(id) && !self.silent.contains_key(address));
        self.ask(all.into_values().collect(), self.relay.clone()).await;
    }

    async fn ask(&mut self, addresses: Vec<String>, relay: Option<String>) {
        let mut calls = JoinSet::new();
        for address in addresses {
            let tls = self.tls.clone();
            let relay = relay.clone();
            let logs = self.logs;
            calls.spawn(async move { (ask_metad(&address, relay, tls, logs).await, address) });
        }
        for (response, address) in calls.join_all().await {
            match response {
                Ok(metad) if metad.info.id == 0 => {
                    drop(self.silent.insert(address, "belongs to no cluster".into()))
                }
                Ok(metad) => {
                    self.metads.insert(metad.info.id, metad);
                    if self.tls.is_none() {
                        self.relay.get_or_insert(address);
                    }
                }
                Err(reason) => drop(self.silent.insert(address, reason)),
            }
        }
    }
}

async fn ask_metad(
    address: &str,
    relay: Option<String>,
    tls: Option<Tls>,
    with_log: bool,
) -> Result<Metad, String> {
    let mut rpc =
        connect(relay.as_deref().unwrap_or(address), tls.as_ref()).map_err(|error| error.to_string())?;
    let request = v1::MetadRequest { relay_to: relay.map(|_| address.into()).unwrap_or_default(), with_log };
    let sent_ms = wall_ms();
    let response = timeout(DAEMON_TIMEOUT, rpc.metad(request)).await.map_err(|_| "no response")?;
    let info = response.map_err(|status| root_cause(&status))?.into_inner();
    let round_trip_ms = wall_ms().saturating_sub(sent_ms);
    let offset_ms = info.wall_ms.wrapping_sub(sent_ms + round_trip_ms / 2).cast_signed();
    Ok(Metad { clock_offset_ms: offset_ms, round_trip_ms, info })
}
