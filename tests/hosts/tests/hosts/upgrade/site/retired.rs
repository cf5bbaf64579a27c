//! Volumes whose data only the trash, a replaced disk or the cold tier still has.

use super::ctl;
use crate::{read, write};
use anyhow::{Context, Result, ensure};
use e2e::Json;
use hosts::Host;

pub fn create(host: &Host) -> Result<()> {
    for (volume, pattern, options) in
        [("gone-disk-0", 1, ""), ("gone-disk-1", 2, "--encrypt"), ("archive", 3, ""), ("mail", 4, "")]
    {
        ctl(host, &format!("volume create {volume} --size 8MiB {options}"))?;
        write(host, volume, pattern)?;
    }
    host.sh("blockctl volume delete gone-disk-0 --yes; blockctl volume delete gone-disk-1 --yes
        blockctl tier set cold --repository nas; blockctl volume move archive --tier cold --yes
        blockctl volume grant mail reader; blockctl backup create mail")?;

    // Version 0.3.0 restores a backup into a second volume, and keeps the first one as a point.
    write(host, "mail", 5)?;
    ctl(host, "restore mail latest-backup")?;
    read(host, "mail", 4)
}

/// Brings each volume back, and leaves the same guests as before.
pub fn restore(host: &Host) -> Result<()> {
    ctl(host, "restore gone trash")?;
    for (volume, pattern) in [("gone-disk-0", 1), ("gone-disk-1", 2)] {
        read(host, volume, pattern)?;
        ctl(host, &format!("volume delete {volume} --now --with-snapshots"))?;
    }

    ctl(host, "volume move --recall archive")?;
    read(host, "archive", 3)?;

    // Both points belong to the volume that was replaced, and the grant must follow them.
    let timeline = ctl(host, "timeline mail")?;
    for (kind, pattern) in [("replaced", 5), ("backup", 4)] {
        let point = timeline.list("points")?.iter().find(|point| point["kind"] == kind);
        let point = point.with_context(|| format!("no point has the kind {kind}: {timeline}"))?;
        ctl(host, &format!("restore mail {}", point.string("id")?))?;
        read(host, "mail", pattern)?;
        let users = ctl(host, "volume show mail")?.strings("grants", "user")?;
        ensure!(users == ["reader"], "after a restore of {point}, mail is granted to {users:?}");
    }
    Ok(())
}
