//! A site is recovered from its recovery kit and its repository.

use super::*;
use e2e::{Host, Outcome};

pub const PASSPHRASE: &str = "six random words would be better";

/// Runs a command that asks for the passphrase of a kit.
pub fn with_passphrase(cluster: &Cluster, command: &str) -> Result<Outcome> {
    let path = cluster.host().bin_dir().join("blockctl");
    let mut shell = cluster.program("sh");
    shell.args(["-c", r#"echo "$0" | "$@""#, PASSPHRASE]).arg(path).arg("--dir").arg(cluster.dir());
    shell.words(command).outcome()
}

fn warns(cluster: &Cluster, code: &str) -> Result<bool> {
    Ok(cluster.command("--format json status").outcome()?.text().contains(code))
}

/// Lists the repository with the times of all changes. Those of the directories reveal even a file that is gone again.
fn files(cluster: &Cluster) -> Result<String> {
    cluster.program("find").arg(cluster.path("repo")).args(["-printf", "%p %s %T@\n"]).run()
}

#[test]
#[ignore = "needs two clusters"]
fn a_kit_brings_back_encrypted_disks_that_are_newer_than_it() -> Result<()> {
    let old = Host::shared()?.cluster(1).start()?;
    old.ctl("dev up --backup")?;
    old.ctl("key generate")?;
    add_repository(&old, &old.path("repo").display().to_string())?;
    let kit = old.path("kit").display().to_string();
    ensure!(warns(&old, "KIT_NOT_SAVED")?);
    with_passphrase(&old, &format!("kit save {kit}"))?.success()?;
    e2e::wait_until("the audit record", 60, || Ok(old.ctl("--format json audit list")?.contains("SaveKit")))?;

    let mut images = Vec::new();
    for disk in ["vm-1-disk-0", "vm-1-disk-1"] {
        let guest = Guest::start(&old, "n1", disk, 2, "--encrypt")?;
        guest.client.disconnect();
        images.push((disk, guest.image));
    }
    old.ctl("backup create vm-1-disk-0 vm-1-disk-1 --metadata")?;
    ensure!(!warns(&old, "KIT_")?);
    let verify = format!("kit verify {kit}");
    ensure!(with_passphrase(&old, &verify)?.success()?.text().contains("Up to date: yes"));
    old.ctl(&format!("repository add second {}", old.path("second").display()))?;
    ensure!(warns(&old, "KIT_OUTDATED")?);
    ensure!(with_passphrase(&old, &verify)?.exit_code(1)?.text().contains("repository second"));
    old.ctl("dev down")?;
    old.program("grep")
        .args(["-rqF", PASSPHRASE])
        .arg(old.dir().join("m1"))
        .arg(old.dir().join("m2"))
        .outcome()?
        .exit_code(1)?;

    let before = files(&old)?;
    let new = old.host().cluster(1).start()?;
    new.ctl("dev up --backup")?;
    ensure!(with_passphrase(&new, &verify)?.success()?.text().contains("2 backups and the metadata"));
    let import = format!("kit import {kit}");
    new.refused(&import, "E2806")?;
    with_passphrase(&new, &import)?.success()?;
    ensure!(with_passphrase(&new, &import)?.success()?.text().contains("Already present"));
    for (disk, image) in &images {
        new.ctl(&format!("backup restore {disk} --as {disk}"))?;
        ensure!(new.show(disk)?["key"].is_string(), "{disk} is not encrypted");
        ensure!(read_uri(&new.uri("n1", disk))? == *image, "{disk} has other data");
    }
    new.refused("backup create vm-1-disk-0", "E2805")?;
    new.refused("standby add vm-1 --yes", "E2851")?.mentions(&["do not take it over"])?;
    ensure!(warns(&new, "BACKUP_READ_ONLY")?);
    assert_eq!(files(&old)?, before);

    new.ctl("repository set r --take-over --yes")?;
    new.ctl("backup create vm-1-disk-0")?;
    old.ctl("dev up --backup")?;
    refuses_as_former_owner(&old, "backup create vm-1-disk-1 --repository r")?;
    new.destroy()?;
    old.destroy()
}
