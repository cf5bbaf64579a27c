//! An administrator runs a cluster from the dashboard.
//!
//! After `cluster init` and the joins, the shell only acts as a guest, breaks a drive and checks results.

pub mod page;

use crate::{read, serial, wait_for_cluster, with_logs, write};
use anyhow::{Context, Result, ensure};
use e2e::webdriver::ENTER;
use e2e::{Json, Process, Run, eventually, prerequisites};
use hosts::{Host, Lab, Release};
use page::Page;
use std::fs;

pub const PASSWORD: &str = "correct horse battery";
/// The address of the lab's bridge.
const MAIL_HOST: &str = "10.77.0.254";
const MAIL_SERVER: &str = include_str!("../../../../e2e/tests/e2e/monitoring/smtp_server.py");
/// The time for a job, in seconds.
const JOB_SECS: u64 = 600;
const PAGES: &str = "overview guests guests/web plans volumes volumes/web backups projects hosts hosts/node03 jobs \
    events trash doctor doctor/web settings settings/alerts settings/users settings/login settings/keys settings/audit";

#[test]
#[ignore = "boots hosts, and needs Chromium"]
fn an_administrator_needs_no_shell_and_every_page_is_accessible() -> Result<()> {
    prerequisites::require(&["aiosmtpd", "chromedriver", "chromium", "curl", "npm", "openssl"])?;
    let lab = Lab::new()?;
    fs::create_dir(lab.path("nas"))?;
    let hosts = (1..=3).map(|number| boot(&lab, number)).collect::<Result<Vec<_>>>()?;
    with_logs(hosts, |hosts| {
        let page = Page::start(&lab)?;
        // The flaws may explain a failed step, so they are reported with it.
        let result = operate(&lab, hosts, &page);
        let flaws = page.finish("/users/bob/invite");
        result.with_context(|| format!("the pages so far: {flaws:?}"))?;
        flaws
    })
}

fn boot(lab: &Lab, number: u8) -> Result<Host<'_>> {
    let mut host = lab.host(number, if number == 2 { Release::Debian13 } else { Release::Debian12 })?;
    host.add_drive(&serial(&host))?;
    if number == 3 {
        host.add_drive("SPARE")?;
    }
    host.share(&lab.path("nas"), "/mnt/nas");
    host.boot()?;
    host.install(&hosts::package()?)?;
    Ok(host)
}

fn operate(lab: &Lab, hosts: &[Host], page: &Page) -> Result<()> {
    let first = &hosts[0];
    form_the_cluster(hosts, page)?;
    add_backups(first, page)?;
    let _mail_server = set_up_alerts(lab, page)?;
    change_settings(first, page)?;

    let drive = first.blockctl("host show node03")?.string("drives/0")?.to_owned();
    let pages = format!("{PAGES} drives/{drive}");
    wait_for_cluster(first, 3, 3, 3)?;
    page.tour("healthy", &pages)?;
    hosts[2].sh(&format!(
        "systemctl stop blockd.socket blockd.service
        dd if=/dev/zero of={} bs=1M count=4 oflag=direct
        systemctl start blockd",
        hosts[2].drives()[0]
    ))?;
    wait_for_mail(lab, "Drive ", "on host node03")?;
    page.tour("faulty", &pages)?;
    replace_the_drive(hosts, page)?;
    wait_for_mail(lab, "Resolved: Drive ", "on host node03")?;

    rewind(first, page)?;
    restore_a_deleted_volume(first, page)?;
    maintain_and_drill(first, page)?;
    add_a_member(first, page)
}

pub fn accept_invitation(page: &Page, link: &str) -> Result<()> {
    page.browser.open(link)?;
    page.browser.fill("//input[@name='repeated']", PASSWORD)?;
    page.inspect("invitation")?;
    page.browser.fill("//input[@name='password']", &format!("{PASSWORD}{ENTER}"))?;
    page.browser.wait_for("//main//section")
}

/// Opens a page with a new login. Otherwise the speed of the machine would decide which step asks for the password.
fn log_in_at(page: &Page, address: &str) -> Result<()> {
    page.browser.visit(address)?;
    page.browser.click("//button[@aria-label='Log out']")?;
    page.browser.fill("//input[@name='name']", "admin")?;
    page.browser.fill("//input[@name='password']", &format!("{PASSWORD}{ENTER}"))?;
    page.browser.wait_for("//main//section")
}

fn create_volume(page: &Page, name: &str) -> Result<()> {
    page.press("Create volume")?;
    page.fill(&[("name", name), ("size", "64")])?;
    page.choose("unit", "MiB")?;
    page.submit("Created volume")?;
    page.browser.wait_for("//main//header//span[.='Healthy']")
}

fn form_the_cluster(hosts: &[Host], page: &Page) -> Result<()> {
    // The link is printed only on a terminal, which `script` provides.
    let init = format!("blockctl cluster init --address {} < /dev/null", hosts[0].address());
    let printed = hosts[0].sh(&format!("script -qec '{init}' /dev/null < /dev/null"))?;
    let link = printed.split_whitespace().find(|word| word.contains("#user=admin"));
    accept_invitation(page, link.context("no invitation was printed")?)?;
    page.browser.wait_for("//h2[.='Get started']")?;
    page.inspect("start")?;
    for host in &hosts[1..] {
        page.press("Add host")?;
        host.sh(&page.snippet()?)?;
        page.wait_for_text(&format!("{} has joined", host.name()))?;
        page.inspect("dialog-host")?;
        page.close()?;
    }
    // A node can list its devices only once it has connected to the leader for orders.
    for host in hosts {
        eventually(60, || hosts[0].blockctl(&format!("drive list --available --host {}", host.name())))?;
    }
    page.press("Add drives")?;
    for host in hosts {
        page.tick(&format!("{} on {}", host.drives()[0], host.name()))?;
    }
    page.fill(&[("confirm", "format")])?;
    page.inspect("dialog-drives")?;
    page.submit("Added 3 drives")?;
    wait_for_cluster(&hosts[0], 3, 3, 3)?;
    create_volume(page, "web")?;
    write(&hosts[0], "web", 1)?;
    log_in_at(page, "overview")?;
    page.press("Protect guests")?;
    page.wait_for_text("Likely cost")?;
    page.wait_for_text("No backups")?;
    page.submit("Set plan default")?;
    page.browser.wait_for("//li[contains(strong, 'Protect your guests')]/span[.='Done']")
}

fn add_backups(host: &Host, page: &Page) -> Result<()> {
    log_in_at(page, "backups")?;
    page.browser.wait_for("//section[header/h2='Unprotected volumes']//a[.='web']")?;
    page.inspect("unprotected")?;
    page.press("Add repository")?;
    page.fill(&[("name", "nas"), ("server", "127.0.0.1"), ("share", "/absent")])?;
    page.inspect("dialog-repository")?;
    page.submit("Cannot mount nfs://127.0.0.1/absent")?;
    page.choose("kind", "directory")?;
    page.fill(&[("url", "/mnt/nas/blockd")])?;
    page.submit("Added repository nas")?;
    page.wait_for_text("No plan backs up to it yet")?;
    page.close()?;
    page.press("Test")?;
    page.submit("Repository nas is readable")?;

    log_in_at(page, "overview")?;
    page.press_in("//li[small='No plan makes backups yet.']", "Protect guests")?;
    page.wait_for_text("Next backups to nas")?;
    page.inspect("dialog-plan")?;
    page.submit("Set plan default")?;
    page.browser.visit("backups")?;
    page.browser.wait_for("//main[not(.//h2='Unprotected volumes')]")?;
    page.browser.visit("plans")?;
    page.press("Back up now")?;
    page.submit("Started the backups of plan default")?;
    page.browser.visit("volumes/web")?;
    page.browser.wait_for("//div[dt='Last backup']//span[.='Current']")?;

    page.browser.visit("overview")?;
    page.browser.wait_for("//li[.//code='KIT_NOT_SAVED']")?;
    page.browser.visit("backups")?;
    page.press("Save the kit")?;
    page.fill(&[("passphrase", "a long passphrase"), ("repeated", "a long passphrase")])?;
    page.inspect("dialog-kit")?;
    page.submit("Keep the kit at another site")?;
    page.tick("stored")?;
    page.submit("Saved the recovery kit")?;
    // A kit must open the repository that the page has created, without the cluster.
    host.sh("echo a long passphrase | blockctl kit save /root/kit")?;
    host.sh("echo a long passphrase | blockctl backup list --kit /root/kit | grep -w web")?;

    ensure!(host.blockctl("volume show web")?.string("plan")? == "default");
    Ok(())
}

/// Starts a mail server that requires STARTTLS and a password, and makes it the target of alerts.
fn set_up_alerts(lab: &Lab, page: &Page) -> Result<Process> {
    let command = |words: &str| {
        let mut command = lab.command("env");
        command.arg("--chdir").arg(lab.path("")).words(words);
        command
    };
    command("openssl req -x509 -newkey rsa:2048 -nodes -keyout smtp.key -out smtp.pem -subj /CN=mail")
        .words(&format!("-addext subjectAltName=IP:{MAIL_HOST} -addext basicConstraints=critical,CA:FALSE"))
        .run()?;
    let server = command("/usr/bin/python3 -c").args([MAIL_SERVER, MAIL_HOST]).start()?;
    let [port, ..] =
        eventually(60, || Ok(serde_json::from_slice::<[u16; 3]>(&fs::read(lab.path("ports"))?)?))?;

    log_in_at(page, "overview")?;
    page.press("Set up alerts")?;
    page.browser.click("//dialog//summary")?;
    page.fill(&[
        ("name", "mail"),
        ("server", format!("{MAIL_HOST}:{port}").as_str()),
        ("from", "blockd@example.com"),
        ("to", "ann@example.com"),
        ("user", "ann"),
        ("password", "s3cr3t-right"),
        ("ca", fs::read_to_string(lab.path("smtp.pem"))?.as_str()),
    ])?;
    page.inspect("dialog-alerts")?;
    page.submit("Sent a test message")?;
    ensure!(fs::read_to_string(lab.path("mails"))?.contains("ann@example.com"));
    page.browser.wait_for("//main[not(.//h2='Get started')]")?;
    Ok(server)
}

/// Waits for a mail with a line that starts with `start` and contains `phrase`.
fn wait_for_mail(lab: &Lab, start: &str, phrase: &str) -> Result<()> {
    eventually(300, || {
        let mails = fs::read_to_string(lab.path("mails"))?;
        let is_match = |line: &str| line.starts_with(start) && line.contains(phrase);
        for mail in mails.lines() {
            if serde_json::from_str::<serde_json::Value>(mail)?.string("body")?.lines().any(is_match) {
                return Ok(());
            }
        }
        anyhow::bail!("no mail has {start} and {phrase}: {mails}")
    })
}

fn change_settings(host: &Host, page: &Page) -> Result<()> {
    page.browser.visit("settings")?;
    page.press_in("//tr[.//strong='trash']", "Change")?;
    page.fill(&[("value", "3d")])?;
    page.submit("Set trash to 3d")?;

    page.browser.visit("projects")?;
    page.press("Create project")?;
    page.fill(&[("name", "lab"), ("quota", "1GiB")])?;
    page.inspect("dialog-project")?;
    page.submit("Created project lab")?;
    page.browser.visit("volumes/web")?;
    page.press("Edit")?;
    page.fill(&[("iops", "4000")])?;
    page.submit("Changed volume web")?;
    page.browser.wait_for("//div[dt='IOPS limit']/dd[.='4000']")?;

    page.browser.visit("settings/keys")?;
    page.browser.wait_for("//h3[.='Encryption is not set up']")?;

    page.browser.visit("settings/users")?;
    page.press("Create token")?;
    page.fill(&[("name", "metrics")])?;
    page.submit("Token metrics")?;
    let headers = format!("{{ authorization: 'Bearer {}' }}", page.snippet()?);
    let session = format!("fetch('/api/v1/session', {{ credentials: 'omit', headers: {headers} }})");
    ensure!(page.browser.evaluate(&format!("{session}.then((reply) => reply.json())"))?["name"] == "metrics");
    page.close()?;
    host.sh("blockctl project show lab | grep quota").map(drop)
}

fn replace_the_drive(hosts: &[Host], page: &Page) -> Result<()> {
    log_in_at(page, "overview")?;
    page.press_in("//ul[@class='checks']/li[1]", "Replace the drive")?;
    page.wait_for_text("serial SERIAL-node03")?;
    page.browser.wait_for("//dialog[@open][not(.//label[contains(., 'SERIAL-node03')])]")?;
    page.browser.click("//dialog//label[contains(., 'serial SPARE')]//input")?;
    page.fill(&[("confirm", "format")])?;
    page.inspect("dialog-replace")?;
    page.submit("Replace: ")?;
    eventually(JOB_SECS, || page.browser.wait_for("//dialog//span[.='Done']"))?;
    page.close()?;
    wait_for_cluster(&hosts[0], 3, 3, 3)?;
    page.browser.wait_for("//h2[.='The cluster is healthy']")?;
    read(&hosts[2], "web", 1)
}

fn rewind(host: &Host, page: &Page) -> Result<()> {
    log_in_at(page, "guests")?;
    page.browser.click("//td/a[.='web']")?;
    // The dialog proposes the latest minute, so it is opened before the volume changes.
    page.press_in("//tr[contains(., 'Rewind to a minute')]", "Restore")?;
    page.choose("mode", "in-place")?;
    write(host, "web", 2)?;
    page.fill(&[("confirm", "web")])?;
    page.inspect("dialog-rewind")?;
    wait_until_unused(host)?;
    page.submit("Restored web")?;
    page.inspect("dialog-restored")?;
    page.close()?;
    eventually(60, || read(host, "web", 1))
}

fn wait_until_unused(host: &Host) -> Result<()> {
    eventually(120, || {
        let listed = host.blockctl("volume list")?;
        ensure!(listed.list("volumes")?.iter().all(|volume| volume["in_use"] == false), "{listed}");
        Ok(())
    })
}

fn delete_volume(host: &Host, page: &Page) -> Result<()> {
    wait_until_unused(host)?;
    page.press_in("//main//header[.//h1='web']", "Delete")?;
    page.wait_for_text("The trash keeps it for 3d")?;
    page.fill(&[("confirm", "web")])?;
    page.submit("Moved volume web to the trash")?;
    page.browser.wait_for("//h1[.='Volumes']")?;
    page.tour("deleted", "trash")
}

/// Gets the volume back from the trash, and then from its backup.
fn restore_a_deleted_volume(host: &Host, page: &Page) -> Result<()> {
    log_in_at(page, "volumes/web")?;
    delete_volume(host, page)?;
    page.press("Restore")?;
    page.submit("Restored volume web")?;
    read(host, "web", 1)?;

    delete_volume(host, page)?;
    page.press("Erase")?;
    page.fill(&[("confirm", "web")])?;
    page.submit("Erased volume web")?;
    page.tour("deleted", "guests guests/web")?;
    log_in_at(page, "backups")?;
    page.inspect("deleted-backups")?;
    page.press_in("//section[header/h2='Deleted volumes']", "Restore")?;
    page.press_in("//section[header/h2='Timeline']//tr[contains(., 'Backup in nas')]", "Restore")?;
    page.press_in("//dialog", "Restore")?;
    eventually(JOB_SECS, || page.wait_for_text("Restored web"))?;
    page.close()?;
    eventually(JOB_SECS, || read(host, "web", 1))
}

fn maintain_and_drill(host: &Host, page: &Page) -> Result<()> {
    log_in_at(page, "hosts/node02")?;
    page.press("Maintenance")?;
    page.submit("Host node02 is in maintenance")?;
    page.browser.visit("overview")?;
    page.press("End the maintenance")?;
    page.submit("Ended the maintenance")?;
    wait_for_cluster(host, 3, 3, 3)?;

    page.browser.visit("doctor")?;
    page.press("Run a fire drill")?;
    page.fill(&[("confirm", "drill")])?;
    page.submit("Fire drill: ")?;
    eventually(JOB_SECS, || page.browser.wait_for("//dialog//span[.='Done' or .='Failed']"))?;
    page.wait_for_text("Passed: 3 hosts")?;
    page.inspect("dialog-drill")?;
    page.close()?;
    wait_for_cluster(host, 3, 3, 3)
}

fn add_a_member(host: &Host, page: &Page) -> Result<()> {
    let browser = &page.browser;
    browser.visit("settings/users")?;
    browser.evaluate("fetch('/api/v1/session/freshness', { method: 'DELETE' }).then(() => null)")?;
    page.press("Add user")?;
    page.fill(&[("name", "bob")])?;
    page.choose("role", "operator")?;
    page.choose("project", "lab")?;
    page.submit("Confirm that it is you")?;
    page.fill(&[("password", PASSWORD)])?;
    page.submit("Send this link to bob")?;
    let link = page.snippet()?;
    page.close()?;
    browser.visit("settings/audit")?;
    browser.wait_for("//tr[contains(., 'user/admin')][contains(., 'bob')]")?;
    browser.click("//button[@aria-label='Log out']")?;
    browser.wait_for("//h1[.='Log in to blockd']")?;
    page.inspect("login")?;

    accept_invitation(page, &link)?;
    browser.wait_for("//h1[.='Project lab']")?;
    create_volume(page, "lab/db")?;
    write(host, "lab/db", 3)?;
    for address in
        "overview guests guests/lab%2Fdb plans volumes volumes/lab%2Fdb backups jobs trash".split(' ')
    {
        page.tour("member", address)?;
        let text = browser.evaluate("document.body.innerText")?.to_string();
        ensure!(!text.contains("web") && !text.contains("Settings"), "{address} shows a member {text}");
    }
    Ok(())
}
