//! The seeded bugs that the ordinary scenarios must find. `seeds.txt` records a seed for each.

use proto::bugs::{Bug, Bugs};

/// Returns the bugs that the simulator searches for: those with a recorded seed.
pub fn all() -> impl Iterator<Item = Bug> {
    Bug::ALL.iter().copied().filter(|bug| include_str!("../seeds.txt").contains(&bug.name()))
}

/// Returns the switches that a search for `bug` turns on.
pub fn switches(bug: Bug) -> Bugs {
    match bug {
        // The comparison after an unclean mount would repair the damage.
        Bug::TrustFlushesInDoubt => Bugs::from(bug).with(Bug::TrustUncleanMount),
        _ => bug.into(),
    }
}
