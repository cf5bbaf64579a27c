//! Pure functions that assess the quorum of the Raft group: which metads are down or lagging, and whether a
//! majority would remain without one more.

use crate::raft::fitness::Fault;
use crate::raft::types::MetadId;
use errors::health_codes;
use grpc::v1;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The smallest group that survives the loss of one metad.
const MIN_FAULT_TOLERANT: usize = 3;
/// A follower that lags by more log entries than this does not count as healthy.
const LAG_MAX: u64 = 1_000;

/// One metad as the leader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    pub id: MetadId,
    /// Its name in messages, such as `metadata server 2 on pve2`.
    pub label: String,
    pub address: String,
    /// Number of log entries that it is known to lack.
    pub lag: u64,
    /// How long it has been unresponsive, or `None` if it responds.
    pub unresponsive: Option<Duration>,
    pub fault: Option<Fault>,
}

impl Peer {
    fn is_healthy(&self) -> bool {
        // A voter with a slow disk still completes a quorum, for as long as it responds.
        self.unresponsive.is_none() && self.lag <= LAG_MAX && !matches!(self.fault, Some(Fault::Links(_)))
    }

    fn describe(&self, fault: &Fault, peers: &BTreeMap<MetadId, Peer>) -> v1::HealthCheck {
        let Peer { label, address, .. } = self;
        match fault {
            Fault::Disk { delay_ms } => {
                let text = format!("The system disk of {label} at {address} is slow or hangs");
                let action = "check that disk, its load and the kernel log; the server catches up when the disk recovers";
                let details = format!("a write to its state_dir has taken {delay_ms} ms");
                v1::HealthCheck {
                    details,
                    ..v1::HealthCheck::warning(health_codes::METADATA_DISK_SLOW, text, action)
                }
            }
            Fault::Links(others) => {
                let name = |id: &MetadId| {
                    peers.get(id).map_or_else(|| format!("metadata server {id}"), |peer| peer.label.clone())
                };
                let others = Vec::from_iter(others.iter().map(name)).join(" and ");
                let text = format!("{label} at {address} cannot exchange log entries with {others}");
                let action = "check the MTU, the firewalls and the latency between them, in both directions";
                v1::HealthCheck::warning(health_codes::METADATA_NOT_REPLICATING, text, action)
            }
        }
    }

    /// Returns the failed health check for this metad, if any.
    fn check(&self, peers: &BTreeMap<MetadId, Peer>, wall_ms: u64) -> Option<v1::HealthCheck> {
        let Peer { id, label, address, lag, .. } = self;
        let subject = v1::ProblemSubject::of_metad(*id);
        if let Some(fault) = &self.fault {
            return Some(self.describe(fault, peers).about(subject));
        }
        match self.unresponsive {
            Some(duration) => {
                let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
                let action = format!(
                    "start it, and check that its system disk is neither full nor read-only; \
                     if its address has changed, run blockctl cluster set-address {id}=HOST:PORT; if it \
                     is permanently lost, run blockctl cluster remove-server {id}, and a spare or the next host to \
                     join takes its place"
                );
                let text = format!("{label} at {address} is not responding");
                let check =
                    v1::HealthCheck::warning(health_codes::METADATA_SERVER_DOWN, text, action).about(subject);
                Some(v1::HealthCheck { since_ms: Some(wall_ms.saturating_sub(ms)), ..check })
            }
            None if *lag > LAG_MAX => {
                let text = format!("{label} at {address} is {lag} log entries behind");
                let action = "it is catching up automatically; if the number does not fall, check its network and system disk";
                Some(
                    v1::HealthCheck::warning(health_codes::METADATA_SERVER_BEHIND, text, action)
                        .about(subject),
                )
            }
            None => None,
        }
    }
}

/// Returns the failed health checks of the group, and whether it would survive the loss of another metad.
///
/// `configs` holds the set of voters. During a membership change it holds two sets, and each needs its own
/// majority.
pub fn assess(
    configs: &[BTreeSet<MetadId>],
    peers: &BTreeMap<MetadId, Peer>,
    wall_ms: u64,
) -> (Vec<v1::HealthCheck>, bool) {
    let voters: BTreeSet<MetadId> = configs.iter().flatten().copied().collect();
    let mut checks: Vec<v1::HealthCheck> =
        voters.iter().filter_map(|id| peers.get(id)).filter_map(|p| p.check(peers, wall_ms)).collect();
    if voters.len() < MIN_FAULT_TOLERANT {
        let n = voters.len();
        let text = format!(
            "the cluster has only {n} of the {MIN_FAULT_TOLERANT} metadata servers needed to survive the loss of one"
        );
        let action = "add hosts or a witness: blockctl host add, then blockctl cluster join TOKEN on each";
        checks.push(v1::HealthCheck::warning(health_codes::METADATA_FEW_SERVERS, text, action));
    }
    let survives = |config: &BTreeSet<MetadId>| {
        let good = config.iter().filter(|id| peers.get(*id).is_some_and(Peer::is_healthy)).count();
        good > config.len() / 2 + 1
    };
    (checks, configs.iter().all(survives))
}

/// Checks whether the other voters have a responsive majority without metad `id`. If not, returns the
/// unresponsive ones. Removing `id` would then block this change and every later one.
pub fn missing_without(
    id: MetadId,
    voters: &BTreeSet<MetadId>,
    peers: &BTreeMap<MetadId, Peer>,
) -> Option<Vec<MetadId>> {
    let rest: Vec<MetadId> = voters.iter().copied().filter(|v| *v != id).collect();
    let unresponsive = |v: &MetadId| peers.get(v).is_none_or(|p| p.unresponsive.is_some());
    let missing: Vec<MetadId> = rest.iter().copied().filter(unresponsive).collect();
    ((rest.len() - missing.len()) * 2 <= rest.len()).then_some(missing)
}

/// Returns whether two addresses have the same host part. Loopback addresses never do, because the processes of a
/// development cluster are stopped individually.
pub fn is_same_host(first: &str, second: &str) -> bool {
    let host = |a: &str| a.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    host(first).is_some_and(|machine| !is_loopback(&machine) && host(second) == Some(machine))
}

/// Returns the voters that are about to be stopped, if the other metads have no majority without them.
pub fn needed(
    is_stopping: impl Fn(&Peer) -> bool,
    configs: &[BTreeSet<MetadId>],
    peers: &BTreeMap<MetadId, Peer>,
) -> Vec<MetadId> {
    let on_machine = |id: &MetadId| peers.get(id).is_some_and(&is_stopping);
    let is_majority = |config: &BTreeSet<MetadId>| {
        let good = config
            .iter()
            .filter(|id| !on_machine(id) && peers.get(*id).is_some_and(Peer::is_healthy))
            .count();
        good > config.len() / 2
    };
    let colocated: BTreeSet<MetadId> = configs.iter().flatten().copied().filter(on_machine).collect();
    if configs.iter().all(is_majority) { Vec::new() } else { colocated.into_iter().collect() }
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|a| a.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(n: u64, unresponsive: &[u64]) -> (Vec<BTreeSet<MetadId>>, BTreeMap<MetadId, Peer>) {
        let peer = |id| Peer {
            id,
            address: format!("m{id}:1"),
            label: format!("metadata server {id} on h{id}"),
            lag: 0,
            fault: None,
            unresponsive: unresponsive.contains(&id).then_some(Duration::from_secs(4)),
        };
        (vec![(1..=n).collect()], (1..=n).map(|id| (id, peer(id))).collect())
    }

    fn needed_at(
        address: &str,
        configs: &[BTreeSet<MetadId>],
        peers: &BTreeMap<MetadId, Peer>,
    ) -> Vec<MetadId> {
        needed(|peer| is_same_host(&peer.address, address), configs, peers)
    }

    fn codes(checks: &[v1::HealthCheck]) -> Vec<&str> {
        checks.iter().map(|c| c.code.as_str()).collect()
    }

    #[test]
    fn three_metads_with_one_down_tolerate_no_further_loss() {
        let (voters, all) = peers(3, &[]);
        assert_eq!(assess(&voters, &all, 9_000), (Vec::new(), true));
        let (voters, all) = peers(3, &[2]);
        let (checks, survives) = assess(&voters, &all, 9_000);
        assert_eq!((codes(&checks), survives), (vec!["METADATA_SERVER_DOWN"], false));
        assert_eq!(checks[0].since_ms, Some(5_000));
        assert_eq!(checks[0].text, "metadata server 2 on h2 at m2:1 is not responding");
    }

    #[test]
    fn faults_name_the_hosts() {
        let (voters, mut all) = peers(3, &[]);
        all.get_mut(&1).unwrap().fault = Some(Fault::Disk { delay_ms: 9000 });
        all.get_mut(&2).unwrap().fault = Some(Fault::Links([3].into()));
        let (checks, _) = assess(&voters, &all, 0);
        assert_eq!(checks[0].text, "The system disk of metadata server 1 on h1 at m1:1 is slow or hangs");
        assert_eq!(
            checks[1].text,
            "metadata server 2 on h2 at m2:1 cannot exchange log entries with metadata server 3 on h3"
        );
    }

    #[test]
    fn five_metads_with_one_down_tolerate_another_loss() {
        let (voters, all) = peers(5, &[2]);
        assert!(assess(&voters, &all, 0).1);
        let (voters, all) = peers(5, &[2, 4]);
        let (checks, survives) = assess(&voters, &all, 0);
        assert_eq!((codes(&checks), survives), (vec!["METADATA_SERVER_DOWN", "METADATA_SERVER_DOWN"], false));
    }

    #[test]
    fn one_or_two_metads_are_too_few_to_lose_one() {
        for n in [1, 2] {
            let (voters, all) = peers(n, &[]);
            let (checks, survives) = assess(&voters, &all, 0);
            assert_eq!((codes(&checks), survives), (vec!["METADATA_FEW_SERVERS"], false), "{n}");
        }
    }

    #[test]
    fn lagging_metad_does_not_count_as_healthy() {
        let (voters, mut all) = peers(3, &[]);
        all.get_mut(&3).unwrap().lag = LAG_MAX + 1;
        let (checks, survives) = assess(&voters, &all, 0);
        assert_eq!((codes(&checks), survives), (vec!["METADATA_SERVER_BEHIND"], false));
    }

    #[test]
    fn removal_is_blocked_if_it_would_lose_the_quorum() {
        let without = |n, unresponsive: &[u64], id| {
            let (voters, all) = peers(n, unresponsive);
            missing_without(id, &voters[0], &all)
        };
        assert_eq!(without(3, &[], 2), None);
        assert_eq!(without(3, &[2], 2), None, "the unresponsive metadata server itself can be removed");
        assert_eq!(without(3, &[2], 3), Some(vec![2]), "one of two is not a majority");
        assert_eq!(without(4, &[2], 3), None);
        assert_eq!(without(5, &[1, 2], 3), Some(vec![1, 2]));
        assert_eq!(without(5, &[1, 2], 2), None);
    }

    #[test]
    fn machine_is_needed_if_the_quorum_depends_on_its_metad() {
        let needed = |n, unresponsive: &[u64], address: &str| {
            let (voters, all) = peers(n, unresponsive);
            needed_at(address, &voters, &all)
        };
        assert_eq!(needed(3, &[], "m2:7401"), Vec::<u64>::new());
        assert_eq!(needed(3, &[1], "m2:7401"), vec![2]);
        assert_eq!(needed(3, &[2], "m2:7401"), Vec::<u64>::new(), "that metadata server is already down");
        assert_eq!(needed(3, &[1], "m9:7401"), Vec::<u64>::new(), "no metadata server runs there");
        let (voters, mut all) = peers(3, &[]);
        all.values_mut().for_each(|p| p.address = "127.0.0.1:1".into());
        assert_eq!(
            needed_at("127.0.0.1:2", &voters, &all),
            Vec::<u64>::new(),
            "loopback addresses do not identify a machine"
        );
        all.values_mut().for_each(|p| p.address = "[fd00::1]:1".into());
        assert_eq!(needed_at("[fd00::1]:2", &voters, &all), vec![1, 2, 3]);
    }

    #[test]
    fn while_members_change_both_sets_must_survive() {
        let (_, all) = peers(5, &[5]);
        let old = BTreeSet::from([1, 2, 3]);
        let new = BTreeSet::from([3, 4, 5]);
        assert!(assess(std::slice::from_ref(&old), &all, 0).1);
        assert!(!assess(&[old, new], &all, 0).1);
    }
}
