//! A power failure that reaches the hosts seconds apart, after which they boot in another order.

use super::cluster::HOSTS;
use super::database::Database;
use super::evidence::note;
use anyhow::{Result, ensure};
use hosts::Host;
use rand::RngExt;
use rand::seq::SliceRandom;
use rand_xoshiro::Xoshiro256PlusPlus;
use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

/// The pause after each host, in milliseconds. The cluster declares a host down after two seconds, so it reacts to some
/// cuts before the next one, and not to others.
const PAUSE_MS: Range<u64> = 0..3000;

/// Cuts the power of all hosts, and boots them again. The guests and the database are left stopped.
pub fn cut_and_restore(
    hosts: &mut [Host],
    database: &mut Database,
    rng: &mut Xoshiro256PlusPlus,
) -> Result<()> {
    let mut order = Vec::from_iter(0..HOSTS);
    order.shuffle(rng);
    let mut damaged_pages = 0;
    for &index in &order {
        let [drive, state] = hosts[index].cut_power()?;
        let name = hosts[index].name();
        note(&format!("{name} has lost power, with {drive} pages of its drive and {state} of its state"))?;
        damaged_pages += drive;
        sleep(Duration::from_millis(rng.random_range(PAUSE_MS)));
    }
    ensure!(damaged_pages > 0, "no drive has lost a write, so the power cut has tested nothing");
    database.stop()?;

    order.shuffle(rng);
    for &index in &order {
        note(&format!("{} has power again", hosts[index].name()))?;
        hosts[index].switch_on()?;
        sleep(Duration::from_millis(rng.random_range(PAUSE_MS)));
    }
    for &index in &order {
        hosts[index].wait_until_booted()?;
        hosts[index].create_fuse_and_loop_nodes()?;
    }
    note("The fault has ended")
}
