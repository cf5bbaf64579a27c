//! The search for the versions of a file.

use super::site::Site;
use crate::MIB;
use crate::safety::site::open;
use anyhow::{Result, ensure};
use e2e::Run;
use std::fs;

const MINUTES: u32 = 360;
/// The first minute of each version. The distances are uneven, so that no probe hits a change by luck of the pattern.
const FIRST_MINUTES: [u32; 4] = [0, 37, 201, 333];
/// The file system ends here, and a counter follows it.
const COUNTER_OFFSET: u64 = 8 * MIB;

fn contents(version: usize) -> String {
    format!("version {version}\n").repeat(version + 1)
}

/// Replaces `/app.conf` in the image file, and returns the image.
fn write_version(site: &Site, version: usize) -> Result<Vec<u8>> {
    fs::write(site.cluster.path("new"), contents(version))?;
    for request in ["rm app.conf", "write new app.conf"] {
        site.cluster.program("debugfs").args(["-w", "-R", request, "image"]).run()?;
    }
    Ok(fs::read(site.cluster.path("image"))?)
}

#[test]
#[ignore = "needs libguestfs, and records 360 minutes"]
fn three_changes_among_360_minutes_are_found_with_at_most_30_probes() -> Result<()> {
    let site = Site::start()?;
    let cluster = &site.cluster;
    fs::create_dir(cluster.path("files"))?;
    fs::write(cluster.path("files/app.conf"), contents(0))?;
    site.make_ext4("8M")?;
    cluster.create_volume("v", "16MiB --copies 1")?;
    let mut guest = open(cluster, "v")?;
    guest.write(0, &fs::read(cluster.path("image"))?)?;
    guest.flush()?;
    cluster.ctl("plan set p --for cluster --rewind 24h")?;

    // The dates of the minutes of each version.
    let mut dates = vec![Vec::new()];
    for minute in 0..MINUTES {
        if FIRST_MINUTES[1..].contains(&minute) {
            guest.write(0, &write_version(&site, dates.len())?)?;
            dates.push(Vec::new());
        }
        // Minutes without a write would be one point.
        guest.write(COUNTER_OFFSET, &(minute + 1).to_le_bytes().repeat(1024))?;
        guest.flush()?;
        let version = dates.len() - 1;
        dates[version].push(site.next_minute(&["v"])?);
    }

    let found = site.api.versions("v", "/app.conf", "")?;
    let end = &found.end;
    println!(
        "{} versions, with {} of {} points read",
        found.versions.len(),
        end.points_read,
        end.points_searched
    );
    ensure!(end.next.is_empty() && end.points_searched >= MINUTES, "the search is incomplete: {end:?}");
    ensure!(end.points_read <= 30, "the search has read {} points", end.points_read);
    ensure!(found.versions.len() == dates.len(), "{:#?}", found.versions);

    // Real time passes before and after the loop above, so only the dates of the changes are exact.
    let oldest_first = Vec::from_iter(found.versions.iter().rev());
    for (shown, recorded) in oldest_first.windows(2).zip(dates.windows(2)) {
        assert_eq!(Some(shown[0].last_ms), recorded[0].last().copied());
        assert_eq!(Some(shown[1].first_ms), recorded[1].first().copied());
    }
    for (version, shown) in oldest_first.into_iter().enumerate() {
        assert_eq!(site.get("v", &shown.point, "/app.conf")?, contents(version).as_bytes());
    }
    guest.disconnect();
    site.destroy()
}
