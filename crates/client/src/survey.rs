//! Finds out why a cluster has no leader, by asking every metad for its own state.

use crate::control::{ControlError, connect};
use grpc::error::root_cause;
use grpc::pki::Tls;
use grpc::v1::{MetadInfo, MetadMember, MetadRequest};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::task::JoinSet;

/// A metad that does not respond within this time counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The response of each metad, or the reason why there is none, by address.
#[derive(Default)]
pub(crate) struct Survey(BTreeMap<String, Result<MetadInfo, String>>);

impl Survey {
    /// Contacts `endpoints` and all members that they name. Stops early once a majority has responded.
    /// Without `tls`, a member is contacted through the local socket that has named it.
    pub(crate) async fn take(endpoints: Vec<String>, tls: Option<&Tls>) -> Survey {
        let mut survey = Survey::default();
        let mut contacted = BTreeSet::new();
        let mut probes = JoinSet::new();
        // Pairs of the metad to ask, and the endpoint to connect to.
        let mut queue: Vec<_> = endpoints.into_iter().map(|endpoint| (endpoint.clone(), endpoint)).collect();
        while !survey.has_majority() {
            for (address, via) in queue.drain(..).filter(|(address, _)| contacted.insert(address.clone())) {
                let tls = tls.cloned();
                probes.spawn(async move { (probe(&address, &via, tls).await, address, via) });
            }
            let Some(Ok((response, address, via))) = probes.join_next().await else { break };
            for member in response.iter().flat_map(|info| &info.members) {
                queue.push((
                    member.address.clone(),
                    if tls.is_some() { &member.address } else { &via }.clone(),
                ));
            }
            survey.0.insert(address, response);
        }
        survey
    }

    /// Returns the voters according to the metad with the longest log, split into reachable and unreachable.
    fn voters(&self) -> (Vec<&MetadMember>, Vec<&MetadMember>) {
        let responses = || self.0.values().flatten().filter(|info| !info.members.is_empty());
        let members = responses().max_by_key(|info| info.last_log).into_iter().flat_map(|info| &info.members);
        members.filter(|member| member.voter).partition(|member| responses().any(|info| info.id == member.id))
    }

    fn has_majority(&self) -> bool {
        let (reachable, unreachable) = self.voters();
        reachable.len() > unreachable.len()
    }

    fn state_at(&self, address: &str) -> &str {
        match self.0.get(address) {
            Some(Err(reason)) => reason,
            Some(Ok(info)) if info.members.is_empty() => "belongs to no cluster",
            _ => "another metadata server responds there",
        }
    }

    /// Returns an error if waiting for an election is pointless.
    pub(crate) fn verdict(&self, outcome_unknown: bool) -> Option<ControlError> {
        let (reachable, unreachable) = self.voters();
        if !self.0.is_empty() && self.0.values().all(|r| r.as_ref().is_ok_and(|info| info.members.is_empty()))
        {
            return Some(ControlError::NoCluster { endpoints: self.endpoints() });
        }
        if reachable.is_empty() || self.has_majority() {
            return None;
        }
        let explain =
            |member: &MetadMember| format!("{} ({})", member.label(), self.state_at(&member.address));
        Some(ControlError::NoQuorum {
            reachable: reachable.into_iter().map(MetadMember::label).collect(),
            unreachable: unreachable.into_iter().map(explain).collect(),
            outcome_unknown,
        })
    }

    fn endpoints(&self) -> String {
        self.0.keys().cloned().collect::<Vec<_>>().join(",")
    }

    /// Describes the state of the metads, for a request that has timed out without a verdict.
    pub(crate) fn describe(&self) -> String {
        if let Some(slow) = self.0.values().flatten().find(|info| info.disk_delay_ms > 0) {
            return format!("the system disk of {} is slow or hangs", slow.label());
        }
        if self.has_majority() {
            return "a majority of the metadata servers responds, but no leader does; they may be unable to reach each \
                    other"
                .into();
        }
        let states: Vec<_> =
            self.0.keys().map(|address| format!("{address}: {}", self.state_at(address))).collect();
        format!("no member of a cluster responds, so there is no quorum ({})", states.join("; "))
    }
}

async fn probe(address: &str, via: &str, tls: Option<Tls>) -> Result<MetadInfo, String> {
    let mut rpc = connect(via, tls.as_ref()).map_err(|error| error.to_string())?;
    let relay_to = if address == via { String::new() } else { address.into() };
    match tokio::time::timeout(RESPONSE_TIMEOUT, rpc.metad(MetadRequest { relay_to, with_log: false })).await
    {
        Ok(response) => response.map(tonic::Response::into_inner).map_err(|status| root_cause(&status)),
        Err(_) => Err("no response".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a survey of three metads. `up` are members, `wiped` have no state, and the rest are down.
    fn survey(up: &[u64], wiped: &[u64]) -> Survey {
        let member = |id| MetadMember { id, address: format!("m{id}:1"), voter: true, ..Default::default() };
        let response = |id| {
            let members = (1..=3).filter(|_| up.contains(&id)).map(member).collect();
            let responds = up.contains(&id) || wiped.contains(&id);
            responds.then_some(MetadInfo { id, members, ..MetadInfo::default() }).ok_or("refused".into())
        };
        Survey((1..=3).map(|id| (member(id).address, response(id))).collect())
    }

    #[test]
    fn a_hanging_disk_is_named() {
        let mut survey = survey(&[1, 2], &[]);
        survey.0.get_mut("m2:1").unwrap().as_mut().unwrap().disk_delay_ms = 9000;
        assert!(survey.describe().starts_with("the system disk of metadata server 2 "));
    }

    #[test]
    fn only_a_minority_or_a_missing_cluster_ends_the_wait() {
        assert!(survey(&[1, 2], &[]).verdict(false).is_none());
        assert!(survey(&[], &[1]).verdict(false).is_none());
        assert!(survey(&[], &[1]).describe().contains("m1:1: belongs to no cluster; m2:1: refused"));
        assert!(matches!(survey(&[], &[1, 2, 3]).verdict(false), Some(ControlError::NoCluster { .. })));
        let Some(ControlError::NoQuorum { reachable, unreachable, .. }) = survey(&[2], &[3]).verdict(false)
        else {
            panic!("a metadata server without state is not part of a quorum")
        };
        assert_eq!(reachable, ["metadata server 2 at m2:1"]);
        assert_eq!(
            unreachable,
            ["metadata server 1 at m1:1 (refused)", "metadata server 3 at m3:1 (belongs to no cluster)"]
        );
    }
}
