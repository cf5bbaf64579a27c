//! A site that uses every feature of the previous release is upgraded halfway, goes back, and is then upgraded completely.
//!
//! Each host runs the `blockctl` of its own package, so the steps before the last upgrade must work with both releases.

mod access;
mod history;
mod kit;
mod packages;
mod protection;
mod retired;
mod second_site;
mod share;

use crate::guest::Guest;
use crate::{serial, wait_for_cluster, with_logs};
use anyhow::{Context, Result, ensure};
use e2e::{Json, eventually, prerequisites};
use history::History;
use hosts::{Host, Lab, Release};
use packages::Packages;
use serde_json::Value;
use share::Share;
use std::time::Instant;

/// All hosts of all clusters see this directory.
const REPOSITORY: &str = "/mnt/nas/repository";

#[test]
#[ignore = "boots hosts"]
fn every_point_and_every_right_survives_the_upgrade_and_the_way_back() -> Result<()> {
    prerequisites::require(&["curl"])?;
    let lab = Lab::new()?;
    std::fs::create_dir(lab.path("nas"))?;
    let all = (1..=5).map(|number| boot(&lab, number)).collect::<Result<Vec<_>>>()?;
    with_logs(all, |hosts| run(&lab, hosts))
}

fn run(lab: &Lab, hosts: &mut [Host]) -> Result<()> {
    // The third host is the one that fails, so it has no guest and serves no share.
    let [first, second, third, standby, replacement] = hosts else { unreachable!("five hosts were booted") };
    let (first, second) = (&*first, &*second);
    let (previous, current) = (Packages::previous()?, Packages::current()?);

    step("form a cluster of the previous release", || form_cluster([first, second, &*third], &previous))?;
    let mut history = step("create the guests", || History::create(first))?;
    let users = step("create the users", || access::create(lab, first))?;
    let mut share = step("create a share", || Share::create(lab, first))?;
    step("set the plans", || protection::set_plans(first))?;
    step("delete, replace and archive volumes", || retired::create(first))?;
    step("add standbys in a second cluster", || second_site::create(first, standby, &previous))?;
    step("save the kit", || kit::save(first))?;
    let guests = [Guest::start_with(first, "--encrypt")?, Guest::start_with(second, "--set compression=on")?];
    step("make a history", || history.make_every_kind_of_point(first))?;
    let protection = step("check the previous release", || {
        users.check(first)?;
        second_site::wait_for_update(standby, &history)?;
        wait_for_cluster(first, 3, 3, 3)?;
        protection::describe(first)
    })?;

    step("prepare as the guide says", || {
        first.sh("blockctl cluster backup /root/metadata; blockctl config set hold_level=on")
    })?;
    let previous_level = level(first)?;
    step("upgrade two hosts", || {
        current.install_and_wait(first)?;
        current.install_and_wait(second)?;
        // A new leader must now write a log that an old follower can apply.
        third.sh("systemctl restart metad")?;
        wait_for_cluster(first, 3, 3, 3)
    })?;
    step("use the mixed cluster", || {
        for host in [first, &*third] {
            history.change_and_capture(host)?;
            history.restore_newest_points(host)?;
        }
        users.check(first)?;
        protection::check_unchanged(first, &protection)?;
        share.check_and_add_file()
    })?;

    step("go back", || {
        previous.install_and_wait(second)?;
        previous.install_and_wait(first)?;
        wait_for_cluster(first, 3, 3, 3)
    })?;
    step("use the previous release again", || {
        history.restore_newest_points(first)?;
        history.change_and_capture(first)?;
        users.check(first)?;
        protection::check_unchanged(first, &protection)?;
        share.check_and_add_file()
    })?;

    step("upgrade the first host", || current.install_and_wait(first))?;
    step("install on the second host while the third is down", || {
        third.kill()?;
        wait_for_status(first, "HOST_DOWN")?;
        current.install(second)?;
        wait_for_status(first, "host node03 does not respond")?;
        history.change_and_capture(first)?;
        ensure!(second.check_upgraded().is_err(), "a host has restarted while another was down");
        Ok(())
    })?;
    step("upgrade the remaining hosts", || {
        third.boot()?;
        current.wait_for_restart(second)?;
        current.install_and_wait(third)
    })?;
    step("raise the feature level", || {
        ensure!(level(first)? == previous_level, "the level has risen although it was held");
        history.change_and_capture(third)?;
        first.sh("blockctl config set hold_level=off")?;
        wait_for_highest_level(first)
    })?;

    let raised_ms = now_ms()?;
    step("compare the protection", || protection::check_unchanged(first, &protection))?;
    step("check the users' rights", || users.check(first))?;
    step("restore every earlier point", || history.restore_all_points(&[first, second, &*third]))?;
    step("bring back the deleted, replaced and archived volumes", || retired::restore(first))?;
    step("read the share and its earlier points", || share.check_with_earlier_points(first))?;
    step("check that the plans still run", || protection::check_plans_run(first, raised_ms))?;
    step("upgrade the second cluster", || second_site::upgrade(first, standby, &current, &mut history))?;
    step("restore a site from the old kit", || kit::restore_site(first, replacement, &current, &history))?;
    step("restore an earlier backup in place", || history.restore_oldest_backup_in_place(first))?;
    step("check the guests' writes and the health", || {
        for guest in guests {
            let progress = guest.finish()?;
            eprintln!(
                "{} writes without an error; longest pause: {:?}",
                progress.writes, progress.longest_gap
            );
        }
        ctl(first, "backup verify")?;
        protection::check_unchanged(first, &protection)?;
        users.check(first)?;
        wait_for_cluster(first, 3, 3, 3)
    })?;

    // The first cluster's backups fail from here on, so this step is the last.
    step("fail over", || second_site::promote(standby, &history))
}

/// Runs one step, and prints its name and its duration.
fn step<T>(name: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    let value = work().with_context(|| format!("cannot {name}"))?;
    eprintln!("{:>4} s  {name}", start.elapsed().as_secs());
    Ok(value)
}

fn boot(lab: &Lab, number: u8) -> Result<Host<'_>> {
    let mut host = match number {
        1 | 2 => lab.host(number, Release::Debian12WithNfsServer)?,
        3 => lab.host(number, Release::Debian13)?,
        _ => lab.host(number, Release::Debian12)?,
    };
    host.add_drive(&serial(&host))?;
    host.share(&lab.path("nas"), "/mnt/nas");
    host.boot()?;
    Ok(host)
}

/// Installs the packages, and creates a cluster of one host.
fn start_cluster(host: &Host, name: &str, packages: &Packages) -> Result<()> {
    packages.install(host)?;
    ctl(host, &format!("cluster init --name {name} --address {}", host.address()))?;
    ctl(host, &format!("drive add {}", host.drives()[0])).map(drop)
}

fn form_cluster([first, others @ ..]: [&Host; 3], packages: &Packages) -> Result<()> {
    start_cluster(first, "main", packages)?;
    first.sh("blockctl key generate; cp /etc/blockd/keys.toml /mnt/nas/")?;
    for host in others {
        packages.install(host)?;
        ctl(host, &format!("cluster join {}", ctl(first, "host add")?.string("token")?))?;
        host.sh("install -m 600 /mnt/nas/keys.toml /etc/blockd/")?;
        ctl(host, &format!("drive add {}", host.drives()[0]))?;
    }
    wait_for_cluster(first, 3, 3, 3)?;
    ctl(first, &format!("repository add nas {REPOSITORY}")).map(drop)
}

/// Runs `blockctl` without a confirmation and with a time limit, and returns its JSON output.
fn ctl(host: &Host, args: &str) -> Result<Value> {
    Ok(serde_json::from_str(&host.sh(&format!("timeout 300 blockctl --format json --yes {args}"))?)?)
}

fn wait_for_status(host: &Host, text: &str) -> Result<()> {
    eventually(120, || {
        let status = ctl(host, "status")?.to_string();
        ensure!(status.contains(text), "the status does not say `{text}`: {status}");
        Ok(())
    })
}

fn level(host: &Host) -> Result<u64> {
    ctl(host, "host list --versions")?.uint("level")
}

fn wait_for_highest_level(host: &Host) -> Result<()> {
    eventually(120, || {
        let versions = ctl(host, "host list --versions")?;
        let is_finished = |daemon: &Value| {
            daemon["version"] == env!("CARGO_PKG_VERSION") && daemon["level_max"] == versions["level"]
        };
        ensure!(versions.list("daemons")?.iter().all(is_finished), "the level has not risen: {versions}");
        Ok(())
    })
}

/// Returns the Unix time in milliseconds. The hosts share this machine's clock.
fn now_ms() -> Result<u64> {
    Ok(std::time::UNIX_EPOCH.elapsed()?.as_millis().try_into()?)
}

/// Returns whether `new` equals `old`, apart from the fields that a later release has added.
fn has_all_fields(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(key, old)| new.get(key).is_some_and(|new| has_all_fields(new, old)))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| has_all_fields(new, old))
        }
        _ => new == old,
    }
}
