//! Chooses the voters among the enrolled metads. See `docs/design/metadata-servers.md#voters`.
//!
//! The leader looks at the group periodically and makes at most one change. [`next_change`] decides, and
//! [`Members`] makes the change with the same checks as for an administrator. The leader also completes the removal of
//! a metad that a call has only begun.

use crate::driver::Driver;
use crate::raft::types::MetadId;
use crate::rpc::members::Members;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The interval between looks at the group, and the delay after a change has failed.
const INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a leader leaves a departure to the retry of its call. That retry may arrive through the departing metad, and
/// would be refused once its certificate is revoked.
const DEPARTURE_DELAY: Duration = Duration::from_secs(5);

/// An enrolled metad as the leader sees it.
#[derive(Clone, Debug)]
struct Candidate {
    id: MetadId,
    /// The zone of the node on the same host. Empty if there is none.
    zone: String,
    voter: bool,
    reachable: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Change {
    Promote(MetadId),
    Demote(MetadId),
}

/// Returns the next step towards the right number of voters, spread over the zones.
fn next_change(metads: &[Candidate], leader: MetadId) -> Option<Change> {
    let voters = || metads.iter().filter(|metad| metad.voter);
    let standbys = || metads.iter().filter(|metad| !metad.voter && metad.reachable);
    let in_zone = |metad: &Candidate| voters().filter(|v| !v.zone.is_empty() && v.zone == metad.zone).count();
    let count = voters().count();
    if count > grpc::voters_for(metads.len()) {
        let others = voters().filter(|voter| voter.id != leader);
        return others.max_by_key(|v| (!v.reachable, in_zone(v), v.id)).map(|voter| Change::Demote(voter.id));
    }
    let best = standbys().min_by_key(|standby| (in_zone(standby), standby.zone.is_empty(), standby.id))?;
    // Four voters tolerate no more failures than three, so both standbys must be reachable to go to five.
    let too_few = count < grpc::voters_for(count + standbys().count());
    // The surplus voter is demoted in the next step, from the most crowded zone.
    let spreads = !best.zone.is_empty()
        && count == grpc::voters_for(metads.len())
        && voters().all(|voter| voter.reachable)
        && voters().any(|voter| in_zone(voter) >= in_zone(best) + 2);
    (too_few || spreads).then_some(Change::Promote(best.id))
}

/// Keeps the voters right whenever this metad is the leader. Never returns.
pub async fn run(members: Members, driver: Driver) {
    let mut departures = BTreeMap::new();
    loop {
        tokio::time::sleep(os::until_tick(INTERVAL)).await;
        if members.leadership.check().is_err() {
            departures.clear();
            continue;
        }
        complete_departures(&members, &mut departures).await;
        let result = match plan(&members, &driver).await {
            None => members.finish_change().await,
            Some(Change::Promote(id)) => members.promote(id, "").await,
            Some(Change::Demote(id)) => members.retire(id, true).await,
        };
        if let Err(status) = result {
            tracing::warn!(error = status.message(), "cannot change the active metadata servers; retrying");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Removes the metads whose departure is overdue. `due` has the time of the next attempt for each.
async fn complete_departures(members: &Members, due: &mut BTreeMap<MetadId, Instant>) {
    let leaving = members.leaving();
    due.retain(|id, _| leaving.contains(id));
    for id in leaving {
        let now = Instant::now();
        if now < *due.entry(id).or_insert(now + DEPARTURE_DELAY) {
            continue;
        }
        if let Err(status) = members.retire(id, false).await {
            tracing::warn!(
                metad = id,
                error = status.message(),
                "cannot remove a metadata server yet; retrying"
            );
            due.insert(id, now + DEPARTURE_DELAY);
        }
    }
}

/// Returns the next change. Standbys are contacted only if one of them is needed.
async fn plan(members: &Members, driver: &Driver) -> Option<Change> {
    let read = driver.read(|state| {
        let zones = state.nodes().values().map(|node| (node.name.clone(), node.zone.clone()));
        state.settings().auto_voters.then(|| (state.access().metads().clone(), BTreeMap::from_iter(zones)))
    });
    let (mut enrolled, zones) = read.await.ok()??;
    let voters = members.voters()?;
    // A metad that has left the group only looks like a standby.
    enrolled.retain(|id, metad| metad.departure.is_none() || voters.contains_key(id));
    let mut metads: Vec<Candidate> = Vec::new();
    for (id, metad) in &enrolled {
        let zone = zones.get(&metad.name).cloned().unwrap_or_default();
        let voter = voters.contains_key(id);
        let reachable = voters.get(id) != Some(&false);
        metads.push(Candidate { id: *id, zone, voter, reachable });
    }
    let change = next_change(&metads, members.id)?;
    if let Change::Demote(_) = change {
        return Some(change);
    }
    let standbys = enrolled.into_iter().filter(|(id, _)| !voters.contains_key(id));
    let responses = members.contact(standbys.map(|(id, metad)| (id, metad.address)).collect()).await;
    for metad in metads.iter_mut().filter(|metad| !metad.voter) {
        metad.reachable = responses[&metad.id].is_some();
    }
    next_change(&metads, members.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies changes until there is none, and returns the voters. Each word describes a metad: its zone, then `*`
    /// for a voter and `!` if it is unreachable. Metad 1 leads.
    fn settle(description: &str) -> Vec<MetadId> {
        let parse = |(word, id): (&str, MetadId)| {
            let zone = word.trim_matches(['*', '!', '-']).to_owned();
            Candidate { id, zone, voter: word.contains('*'), reachable: !word.contains('!') }
        };
        let mut metads: Vec<Candidate> = description.split(' ').zip(1..).map(parse).collect();
        for _ in 0..20 {
            let (id, voter) = match next_change(&metads, 1) {
                None => return metads.iter().filter(|metad| metad.voter).map(|metad| metad.id).collect(),
                Some(Change::Promote(id)) => (id, true),
                Some(Change::Demote(id)) => (id, false),
            };
            metads.iter_mut().find(|metad| metad.id == id).unwrap().voter = voter;
        }
        panic!("{description} does not settle");
    }

    #[test]
    fn the_first_three_hosts_vote_and_five_from_five_hosts_on() {
        assert_eq!(settle("* -"), [1, 2]);
        assert_eq!(settle("* - - -"), [1, 2, 3]);
        assert_eq!(settle("* * * - - - -"), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn unreachable_standbys_are_not_promoted() {
        assert_eq!(settle("* ! - -"), [1, 3, 4]);
        assert_eq!(settle("* * * - !"), [1, 2, 3]);
    }

    #[test]
    fn a_voter_that_is_down_keeps_its_place_unless_there_are_too_many() {
        assert_eq!(settle("* *! * -"), [1, 2, 3]);
        assert_eq!(settle("* *! * *"), [1, 3, 4]);
    }

    #[test]
    fn voters_are_spread_over_the_zones() {
        assert_eq!(settle("a* a* b* c"), [1, 3, 4]);
        assert_eq!(settle("a* a* a* a* a* b b c c"), [1, 2, 6, 7, 8]);
        assert_eq!(settle("a* a* a* -"), [1, 2, 3], "an unknown zone is no improvement");
        assert_eq!(settle("a* a* b*! c"), [1, 2, 3], "nothing moves during a failure");
    }

    #[test]
    fn every_small_cluster_settles() {
        let words = ["a", "b", "-", "a*", "b*", "*", "a*!", "b!"];
        for number in 0..words.len().pow(5) {
            let others = (0..5).map(|place| words[number / words.len().pow(place) % words.len()]);
            let description = std::iter::once("a*").chain(others).collect::<Vec<_>>().join(" ");
            assert!(settle(&description).len() <= 5, "{description}");
        }
    }
}
