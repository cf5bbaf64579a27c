//! The dashboard in a real browser.
//!
//! If `BLOCKD_SCREENSHOTS` names a directory, the test writes a picture of every page there: empty and busy, wide and
//! narrow, light and dark.

use super::http::Https;
use crate::backups::kit::{PASSPHRASE, with_passphrase};
use crate::safety::site;
use anyhow::{Context, Result, ensure};
use client::backup_rows::Commit;
use client::control::{Rpc, request_id};
use client::nbd_client::{Client, Settings};
use e2e::webdriver::{Browser, ENTER};
use e2e::{Cluster, Host, Json, Run, ShareDaemon, eventually, prerequisites};
use schema::rows::{GuestRecord, RecordedDisk, Standby};
use schema::v1;
use serde_json::json;
use std::path::Path;

const MARKUP: &str = "<img src=x onerror=window.injected=1><b>bold</b>";
const SECTIONS: [&str; 13] = [
    "overview", "guests", "plans", "volumes", "shares", "backups", "projects", "hosts", "jobs", "events",
    "trash", "doctor", "settings",
];
const GUEST_DISKS: [&str; 3] = ["vm-100-disk-0", "vm-100-disk-1", "vm-100-disk-2"];
const IN_PLACE: &str = "//dialog//option[@value='in-place']";
/// Records each request for a restore, and answers as if its configuration had two settings that reach the host.
const ASK_FOR_HOST_SETTINGS: &str = r"{
    const realFetch = window.fetch;
    const settings = ['args', 'hookscript'].map((name) => ({ id: `${name}:1`, name, value: '<b>\u202e' }));
    window.restores = [];
    window.fetch = async (url, options) => {
        if (url.endsWith('/restore')) window.restores.push(JSON.parse(options.body));
        else if (!url.includes('/jobs/j0')) return realFetch(url, options);
        return Response.json({ job: 'j0', state: 'failed', failure: { code: 2861 }, settings });
    };
}";
const PASSWORD: &str = "//input[@type='password']";

#[test]
#[ignore = "needs Chromium"]
fn a_browser_manages_volumes_and_follows_failures() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver"])?;
    let cluster = Host::exclusive()?.cluster(4).set("trash=1h").start()?;
    let api = Https::new(&cluster)?;
    let browser = Browser::start(&cluster)?;
    browser.set_screen(1440, 900, "light")?;
    browser.open(&api.url)?;
    browser.wait_for(PASSWORD)?;
    screenshot(&browser, "login")?;
    browser.click("//button[.='Use a token']")?;
    browser.fill(PASSWORD, &format!("{}{ENTER}", api.token.as_deref().context("no token")?))?;
    browser.wait_for("//h2[.='The cluster is healthy']")?;
    browser.evaluate("window.neverReloaded = true")?;
    tour(&browser, "empty", &SECTIONS)?;

    manage_a_volume(&cluster, &browser)?;
    follow_a_failure(&cluster, &browser)?;
    use_a_project(&cluster, &browser)?;
    let state = browser.evaluate("[window.neverReloaded, window.injected ?? null, document.cookie]")?;
    ensure!(state == json!([true, null, ""]), "{state}");
    use_a_read_only_link(&cluster, &api, &browser)?;
    let errors = browser.console_errors()?;
    ensure!(errors.is_empty(), "the console shows {errors:#?}");

    // The browser logs each failed request from here on. A page that refreshes just after the revocation gets status 401.
    cluster.ctl("token revoke viewer --yes")?;
    browser.wait_for("//strong[contains(., 'Your session has ended')]")?;
    attack_from_another_port(&cluster, &api, &browser)?;
    lose_the_metads(&cluster, &api, &browser)?;
    drop(browser);
    cluster.destroy()
}

#[test]
#[ignore = "needs Chromium"]
fn the_guided_start_offers_compression_and_the_pages_show_the_saving() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver"])?;
    let cluster = Host::shared()?.cluster(1).set("settle_time=1s").start()?;
    let api = Https::new(&cluster)?;
    // The guide also greets someone who has created a volume before opening the dashboard.
    cluster.create_volume("web", "8MiB")?;
    let browser = Browser::start(&cluster)?;
    browser.set_screen(1440, 900, "light")?;
    browser.open(&format!("{}/#token={}", api.url, api.token.as_deref().context("no token")?))?;
    browser.wait_for("//h2[.='Get started']")?;
    site::fill(&cluster, "web", &crate::compressible_bytes(8 << 20, 1))?;
    cluster.ctl("key generate")?;
    cluster.ctl("project create lab compression=on")?;
    cluster.create_volume("lab/secret", "1MiB --encrypt")?;
    eventually(60, || {
        ensure!(api.get("/api/v1/volumes")?.expect(200)?.json()?.list("volumes")?.len() == 2);
        Ok(())
    })?;

    browser.click("//button[.='Compress']")?;
    browser.wait_for("//dialog//*[contains(text(), 'needs new space')]")?;
    screenshot(&browser, "compression-dialog")?;
    browser.click("//dialog//button[.='Turn on']")?;
    for (page, name) in [("overview", "compression-overview"), ("volumes/web", "compression-volume")] {
        browser.visit(page)?;
        browser.wait_for("//div[dt='Saved by compression']/dd[contains(., 'ratio 1.')]")?;
        screenshot(&browser, name)?;
    }
    browser.visit("volumes/lab%2Fsecret")?;
    browser.wait_for("//div[dt='Compression']/dd[contains(., 'Does not apply')]")?;
    screenshot(&browser, "compression-encrypted")?;
    let errors = browser.console_errors()?;
    ensure!(errors.is_empty(), "the console shows {errors:#?}");
    drop(browser);
    cluster.destroy()
}

#[test]
#[ignore = "needs Chromium"]
fn a_browser_creates_a_share_and_stops_and_starts_it() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver"])?;
    prerequisites::require(prerequisites::SHARES)?;
    let cluster = Host::exclusive()?.cluster(1).start()?;
    let api = Https::new(&cluster)?;
    let browser = Browser::start(&cluster)?;
    browser.set_screen(1440, 900, "light")?;
    browser.open(&format!("{}/#token={}", api.url, api.token.as_deref().context("no token")?))?;
    browser.click("//nav/a[contains(., 'Shares')]")?;
    browser.wait_for("//strong[.='No host can serve shares']")?;
    let daemon = ShareDaemon::start(&cluster, "n1")?;

    // A refused attempt leaves no volume that would block the next one.
    browser.click("//button[.='Create share']")?;
    browser.fill("//dialog//input[@name='name']", "media")?;
    browser.click("//dialog//option[@value='MiB']")?;
    browser.click("//dialog//option[@value='some']")?;
    browser.fill("//dialog//input[@name='names']", &format!("n9{ENTER}"))?;
    browser.wait_for("//dialog//*[@role='alert'][contains(., 'n9')]")?;
    screenshot(&browser, "share-dialog")?;
    submit(&browser, "names", "n1", "Created share media")?;
    browser.wait_for("//section[header/h2='Share']//span[.='Serving']")?;
    browser.wait_for("//code[contains(., 'mount -t blockd media /mnt/media')]")?;
    ensure!(browser.evaluate("document.body.innerText.includes('How to attach it')")? == false);
    tour(&browser, "share", &["volumes/media", "shares"])?;

    for (button, state) in [("Stop", "Stopped"), ("Start", "Serving")] {
        browser.click(&format!("//td//button[.='{button}']"))?;
        browser.click(&format!("//dialog//button[.='{button}']"))?;
        browser.wait_for(&format!("//td/span[.='{state}']"))?;
    }
    browser.click("//td//button[.='Access']")?;
    browser.click("//dialog//option[@value='none']")?;
    browser.click("//dialog//button[.='Save']")?;
    browser.wait_for("//td/span[.='Unused']")?;
    let mut errors = browser.console_errors()?;
    errors.retain(|entry| entry["source"] != "network");
    ensure!(errors.is_empty(), "the console shows {errors:#?}");
    drop((browser, daemon));
    cluster.destroy()
}

#[test]
#[ignore = "needs Chromium"]
fn a_browser_backs_up_and_restores_a_volume() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver"])?;
    let cluster = Host::exclusive()?.cluster(3).start()?;
    cluster.ctl("dev up --backup")?;
    cluster.ctl(&format!("repository add nas {}", cluster.path("nas").display()))?;
    cluster.create_volume("web", "16MiB")?;
    let api = Https::new(&cluster)?;
    let browser = Browser::start(&cluster)?;
    browser.set_screen(1440, 900, "light")?;
    browser.open(&format!("{}/#token={}", api.url, api.token.as_deref().context("no token")?))?;
    browser.wait_for("//nav")?;
    browser.visit("volumes/web")?;
    browser.click("//main//header//button[.='Back up']")?;
    browser.click("//dialog//button[.='Back up']")?;
    browser.wait_for("//div[dt='Last backup']//span[.='Current']")?;

    cluster.ctl("backup test web")?;
    cluster
        .ctl("plan set vms --for guest:web --backups yearly --keep-backups daily=30 --hook freeze=missing")?;
    cluster.refused("backup create --plan vms", "E2830")?;
    browser.visit("backups")?;
    browser.wait_for("//section[header/h2='Latest backups']//td[contains(., 'the hook missing')]")?;
    browser.wait_for("//section[header/h2='Restore tests']//span[.='Passed']")?;
    browser.click("//button[.='Restore']")?;
    press_restore(&browser, "Backup in nas")?;
    finish_restore(&browser, "name", "copy", "Restored web as copy")?;
    eventually(60, || {
        let volume = api.get("/api/v1/volumes/copy")?.expect(200)?.json()?;
        ensure!(volume["hold"].is_null(), "{volume}");
        Ok(())
    })?;
    edit_a_plan(&cluster, &browser)?;
    browser.visit("backups")?;
    follow_tiers_and_a_task(&cluster, &browser)?;
    let errors = browser.console_errors()?;
    ensure!(errors.is_empty(), "the console shows {errors:#?}");
    drop(browser);
    cluster.destroy()
}

#[test]
#[ignore = "needs Chromium"]
fn a_browser_recovers_a_lost_site_from_its_kit() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver"])?;
    let old = Host::exclusive()?.cluster(1).start()?;
    old.ctl("dev up --backup")?;
    old.ctl(&format!("repository add nas {}", old.path("nas").display()))?;
    with_passphrase(&old, &format!("kit save {}", old.path("kit").display()))?.success()?;
    old.create_volume("web", "1MiB")?;
    let data = vec![7; 1 << 20];
    site::fill(&old, "web", &data)?;
    old.ctl("backup create web")?;
    old.ctl("dev down")?;

    let new = old.host().cluster(1).start()?;
    new.ctl("dev up --backup")?;
    let api = Https::new(&new)?;
    let browser = Browser::start(&new)?;
    browser.set_screen(1440, 900, "light")?;
    browser.open(&format!("{}/#token={}", api.url, api.token.as_deref().context("no token")?))?;
    browser.click("//nav/a[contains(., 'Guests')]")?;
    browser.click("//div[@class='tabs']/a[.='Backups']")?;
    browser.click("//main//button[.='Recover from a kit']")?;
    browser.upload("//dialog//input[@type='file']", &old.path("kit"))?;
    browser.fill("//dialog//input[@name='passphrase']", &format!("{PASSPHRASE}{ENTER}"))?;
    browser.wait_for("//dialog[contains(., 'Repository nas is ready')]")?;
    screenshot(&browser, "kit-imported")?;
    browser.click("//dialog//button[.='Close']")?;

    tour(&browser, "recovered", &["backups", "guests"])?;
    browser.click("//td/a[.='web']")?;
    press_restore(&browser, "Backup in nas")?;
    browser.click("//dialog//button[.='Restore']")?;
    browser.click("//dialog[.//h2='Restored web']//button[.='Close']")?;
    site::check(&new, "web", &data)?;

    browser.visit("backups")?;
    browser.click("//main//button[.='Take over']")?;
    submit(&browser, "confirm", "nas", "Took over repository nas")?;
    new.ctl("backup create web")?;
    drop(browser);
    new.destroy()?;
    old.destroy()
}

#[test]
#[ignore = "needs Chromium"]
fn a_browser_snapshots_backs_up_and_rewinds_a_guest() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver", "perl"])?;
    let cluster = Host::exclusive()?.cluster(3).start()?;
    cluster.ctl("dev up --backup")?;
    cluster.ctl(&format!("repository add nas {}", cluster.path("nas").display()))?;
    let plugin =
        |code: &str| cluster.with_proxmox_plugin("perl").args(["-MTestCluster", "-e", code]).run().map(drop);
    plugin(
        r#"alloc(100, $_, 1024) for undef, undef, 'vm-100-cloudinit';
        configure_guest(1, 100, "name: shop\nscsi0: fast:vm-100-disk-0\nscsi1: fast:vm-100-disk-1\nsata0: /dev/sdb\n");
        $PVE::Storage::STORAGES{fast} = $SCFG;
        die $_ for $PLUGIN->update_labels();
        in_pve_cluster('other');
        alloc(100, 'vm-100-disk-7');"#,
    )?;
    // The other cluster's label service would do this.
    cluster.ctl("volume label vm-100-disk-7 pve.guest=100 pve.new-")?;
    let api = Https::new(&cluster)?;
    let browser = Browser::start(&cluster)?;
    browser.set_screen(1440, 900, "light")?;
    browser.open(&format!("{}/#token={}", api.url, api.token.as_deref().context("no token")?))?;
    browser.wait_for("//nav/a[contains(., 'Guests')]")?;
    // Two clusters of Proxmox VE have a guest 100, so the name includes the owner.
    let guest = cluster.show(GUEST_DISKS[0])?.string("guest")?.to_owned();
    let page = format!("guests/{guest}");
    tour(&browser, "busy", &["guests"])?;
    browser.click(&format!("//td/a[.='{guest}']"))?;

    browser.click("//main//header//button[.='Snapshot']")?;
    browser.wait_for("//dialog//button[.='Take snapshot']")?;
    // The snapshot must include a disk that is added while the dialog is open.
    plugin(
        r#"alloc(100, undef, 1024);
        my $disks = join('', map { "scsi$_: fast:vm-100-disk-$_\n" } 0 .. 2);
        configure_guest(1, 100, "name: shop\n${disks}sata0: /dev/sdb\n");
        $PVE::Storage::STORAGES{fast} = $SCFG;
        die $_ for $PLUGIN->update_labels();"#,
    )?;
    submit(&browser, "name", "monday", "Created snapshot blockd.monday")?;
    for disk in GUEST_DISKS {
        ensure!(cluster.snapshots(disk)? == [format!("{disk}@blockd.monday")]);
    }
    for other in ["vm-100-cloudinit", "vm-100-disk-7"] {
        ensure!(cluster.snapshots(other)?.is_empty(), "{other} is not a disk of the guest");
    }
    rewind_a_guest(&cluster, &browser, &guest)?;
    shorten_a_plan(&cluster, &browser)?;

    browser.visit(&page)?;
    browser.click("//main//header//button[.='Back up']")?;
    browser.click("//dialog//button[.='Back up']")?;
    browser.wait_for("//*[@id='toasts'][contains(., 'Backing up guest')]")?;
    for disk in GUEST_DISKS {
        browser.visit(&format!("volumes/{disk}"))?;
        browser.wait_for("//div[dt='Last backup']//span[.='Current']")?;
    }
    cluster.ctl("job wait")?;
    cluster.ctl("backup create --selector pve.guest=100 --group")?;
    cluster.ctl("backup restore vm-100-disk-7 --as copy")?;
    ensure!(cluster.show("copy")?["labels"]["pve.guest"].is_null(), "a restored copy has joined the guest");

    report_an_outside_disk(&cluster)?;
    tour(&browser, "busy", &["plans", &page])?;
    browser.wait_for("//main//strong[.='Not protected: sata0']")?;
    decide_on_host_settings(&browser)?;
    let errors = browser.console_errors()?;
    ensure!(errors.is_empty(), "the console shows {errors:#?}");
    drop(browser);
    cluster.destroy()
}

/// Opens the dialog for the newest point of the timeline whose description contains `text`.
fn press_restore(browser: &Browser, text: &str) -> Result<()> {
    browser.click(&format!("//section[header/h2='Timeline']//tr[contains(., '{text}')]//button[.='Restore']"))
}

/// Like [`submit`], for a restore, which reports its result in a dialog with this `title`.
fn finish_restore(browser: &Browser, field: &str, text: &str, title: &str) -> Result<()> {
    browser.fill(&format!("//dialog//input[@name='{field}']"), &format!("{text}{ENTER}"))?;
    browser.click(&format!("//dialog[.//h2='{title}']//button[.='Close']"))
}

/// The form must keep the settings that it does not show, and the schedule that the user has not touched.
fn edit_a_plan(cluster: &Cluster, browser: &Browser) -> Result<()> {
    let mut expected = cluster.json("plan list vms")?["plans"][0]["spec"].clone();
    expected["backups"][0]["keep"]["daily"] = json!(60);
    browser.visit("plans")?;
    browser.click("//section[header/h2='vms']//button[.='Edit']")?;
    browser.wait_for("//dialog//strong[contains(., 'Likely cost')]")?;
    submit(browser, "backups:nas:daily", "60", "Set plan vms")?;
    assert_eq!(cluster.json("plan list vms")?["plans"][0]["spec"], expected);
    Ok(())
}

fn shorten_a_plan(cluster: &Cluster, browser: &Browser) -> Result<()> {
    cluster.refused("plan set shop --rewind none", "E1921")?;
    browser.visit("plans")?;
    browser.click("//section[header/h2='shop']//button[.='Edit']")?;
    browser.click("//dialog//select[@name='rewind']/option[.='None']")?;
    browser.wait_for("//dialog//*[@role='alert'][contains(., 'will be deleted')][contains(., 'vm-100')]")?;
    browser.click("//dialog//button[.='Save']")?;
    browser.wait_for("//dialog//button[@disabled][.='Save and delete']")?;
    screenshot(browser, "shorten")?;
    ensure!(cluster.json("plan list shop")?.uint("plans/0/spec/rewind_ms")? == 3_600_000);
    submit(browser, "confirm", "shop", "Set plan shop")?;
    ensure!(cluster.json("plan list shop")?.uint("plans/0/spec/rewind_ms")? == 0);
    Ok(())
}

/// Describes guest 100 to the leader, as the backup daemon on a host of Proxmox VE would.
fn report_an_outside_disk(cluster: &Cluster) -> Result<()> {
    let disks = GUEST_DISKS.into_iter().enumerate().map(|(index, volume)| RecordedDisk {
        slot: format!("scsi{index}"),
        volume: volume.into(),
        ..Default::default()
    });
    let record = GuestRecord {
        owner: cluster.show(GUEST_DISKS[0])?.string("labels/pve.owner")?.to_owned(),
        vmid: 100,
        kind: v1::GuestKind::Vm.into(),
        disks: disks.collect(),
        outside: vec!["sata0".into()],
        configuration: "name: shop\n".into(),
        ..Default::default()
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client =
            client::Cluster::connect_to(&[&cluster.dir().join("m1/admin.sock").to_string_lossy()]).await?;
        let request = v1::ReportGuestRequest { record: Some(record), request_id: request_id() };
        client.control().call(request, Rpc::report_guest).await?;
        anyhow::Ok(())
    })
}

fn decide_on_host_settings(browser: &Browser) -> Result<()> {
    browser.inject(ASK_FOR_HOST_SETTINGS)?;
    press_restore(browser, "Snapshot @blockd.monday")?;
    browser.click("//dialog//button[.='Restore']")?;
    browser.wait_for(r"//dialog//code[.='<b>\u{202e}']")?;
    browser.click("//dialog//input[@name='allow:hookscript:1']")?;
    screenshot(browser, "host-settings")?;
    browser.click("//dialog//button[.='Restore']")?;
    eventually(60, || {
        let sent = browser.evaluate("window.restores.map(({ allow, omit }) => [allow, omit])")?;
        ensure!(sent == json!([[[], []], [["hookscript:1"], ["args:1"]]]), "{sent}");
        Ok(())
    })
}

fn rewind_a_guest(cluster: &Cluster, browser: &Browser, guest: &str) -> Result<()> {
    let old = crate::random_bytes(1 << 20);
    let new = vec![7; 1 << 20];
    for disk in GUEST_DISKS {
        site::fill(cluster, disk, &old)?;
    }
    cluster.ctl(&format!("plan set shop --for guest:{guest} --rewind 1h"))?;

    // A time in the future leads to the latest minute, so the dialog is opened before the disks change.
    eventually(200, || {
        browser.wait_for("//section[header/h2='Timeline']//tr[contains(., 'Rewind to a minute')]")
    })?;
    browser.evaluate(
        "Object.assign(document.querySelector('[name=moment]'), {value: '2999-01-01T00:00'}) \
         .dispatchEvent(new Event('input'))",
    )?;
    browser.wait_for("//section[header/h2='Find the moment']//span[contains(., 'Written per minute')]")?;
    screenshot(browser, "moment")?;
    browser.click("//section[header/h2='Find the moment']//button[starts-with(., 'Restore')]")?;
    browser.click(IN_PLACE)?;
    cluster.ctl("volume label vm-100-disk-0 pve.state=hibernated")?;
    browser.fill("//dialog//input[@name='confirm']", &format!("{guest}{ENTER}"))?;
    browser.wait_for("//dialog//strong[contains(., 'is hibernated')]")?;
    let errors = browser.console_errors()?;
    ensure!(errors.len() == 1, "expected only the refused request in the console: {errors:#?}");
    cluster.ctl("volume label vm-100-disk-0 pve.state-")?;
    for disk in GUEST_DISKS {
        site::fill(cluster, disk, &new)?;
        eventually(60, || {
            let listed = cluster.json("volume list")?;
            ensure!(
                listed.list("volumes")?.iter().all(|volume| volume["in_use"] == false),
                "{disk} is in use"
            );
            Ok(())
        })?;
    }
    screenshot(browser, "rewind")?;
    finish_restore(browser, "confirm", guest, &format!("Restored {guest}"))?;
    for disk in GUEST_DISKS {
        cluster.wait(disk, "healthy")?;
        site::check(cluster, disk, &old)?;
    }
    browser.wait_for("//tr[contains(., 'State before a restore')]//button[.='Restore']")
}

fn follow_tiers_and_a_task(cluster: &Cluster, browser: &Browser) -> Result<()> {
    cluster.ctl("tier set hot --pool default --max-size 1GiB --cost-per-gb 0.10")?;
    cluster.ctl("tier set cold --repository nas --cost-per-gb 0.01")?;
    cluster.ctl("volume move copy --tier cold")?;
    let mut guest = Client::connect(&cluster.uri("n1", "web").parse()?, Settings::default())?;
    guest.write(0, &crate::random_bytes(16 << 20))?;
    guest.disconnect();
    cluster.ctl("backup create web --bwlimit 20KB/s --no-wait")?;
    // A real standby would need a second cluster.
    let standby =
        Standby { repository: "nas".into(), added_ms: 1, max_lag_ms: 2_700_000, ..Standby::default() };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let client =
            client::Cluster::connect_to(&[&cluster.dir().join("m1/admin.sock").to_string_lossy()]).await?;
        anyhow::Ok(Commit::new().put("remote", &standby).send(client.control()).await?)
    })?;
    browser.wait_for("//section[header/h2='Standbys']//span[@class='short']")?;
    browser.wait_for("//section[header/h2='Tiers']//tr[.//strong='Cold'][td[2]='1']")?;
    tour(browser, "backups", &["volumes/web", "volumes/copy"])?;
    browser.wait_for("//*[@role='alert'][contains(., 'Guests cannot open this volume')]")?;
    tour(browser, "backups", &["backups"])?;
    browser.click("//tr[.//strong='Backup']//button[.='Cancel']")?;
    browser.click("//dialog//button[.='Cancel job']")?;
    browser.wait_for("//*[@id='toasts'][contains(., 'Cancelling job')]")
}

fn screenshot(browser: &Browser, name: &str) -> Result<()> {
    let Some(dir) = std::env::var_os("BLOCKD_SCREENSHOTS") else { return Ok(()) };
    // A chart follows a new size one frame later.
    browser.evaluate("new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))")?;
    browser.screenshot(&Path::new(&dir).join(format!("{name}.png")))
}

/// Checks that each page loads, and that it fits a desktop and a phone.
pub fn tour(browser: &Browser, label: &str, pages: &[&str]) -> Result<()> {
    for page in pages {
        browser.visit(page)?;
        for (width, height, scheme) in
            [(390, 844, "light"), (390, 844, "dark"), (1440, 900, "dark"), (1440, 900, "light")]
        {
            browser.set_screen(width, height, scheme)?;
            let needed = browser.evaluate("document.documentElement.scrollWidth")?;
            ensure!(needed == width, "{page} needs {needed} pixels instead of {width}");
            screenshot(browser, &format!("{label}-{}-{width}-{scheme}", page.replace('/', "-")))?;
        }
    }
    Ok(())
}

/// Types `text` into a field of the open dialog, submits it with the keyboard, and waits for the confirmation.
fn submit(browser: &Browser, field: &str, text: &str, confirmation: &str) -> Result<()> {
    browser.fill(&format!("//dialog//input[@name='{field}']"), &format!("{text}{ENTER}"))?;
    browser.wait_for(&format!("//*[@id='toasts'][contains(., '{confirmation}')]"))
}

fn manage_a_volume(cluster: &Cluster, browser: &Browser) -> Result<()> {
    let press = |label: &str| browser.click(&format!("//main//header//button[.='{label}']"));
    let press_in_tree =
        |label: &str| browser.click(&format!("//li[.//strong='monday']//button[.='{label}']"));
    browser.click("//nav/a[contains(., 'Volumes')]")?;
    press("Create volume")?;
    browser.fill("//dialog//input[@name='size']", "0.125")?;
    submit(browser, "name", "web", "Created volume web")?;
    cluster.wait("web", "healthy")?;
    press("Grow")?;
    submit(browser, "size", "256", "Resized volume web")?;
    cluster.wait("web", "healthy")?;
    ensure!(cluster.show("web")?.uint("size_bytes")? == 256 << 20);
    press("Snapshot")?;
    submit(browser, "name", "monday", "Created snapshot web@monday")?;
    ensure!(cluster.snapshots("web")? == ["web@monday"]);
    press_in_tree("Restore")?;
    submit(browser, "confirm", "web", "Restored volume web")?;
    cluster.wait("web", "healthy")?;
    press("Restore")?;
    press_restore(browser, "Snapshot @monday")?;
    browser.click(IN_PLACE)?;
    finish_restore(browser, "confirm", "web", "Restored web")?;
    browser.visit("volumes/web")?;

    cluster.command("snapshot create web@labelled --label").arg(format!("note={MARKUP}")).run()?;
    browser.wait_for(&format!("//span[.='note={MARKUP}']"))?;
    press_in_tree("Clone")?;
    submit(browser, "name", "copy", "Created clone copy")?;
    cluster.wait("copy", "healthy")?;
    browser.wait_for("//h1[.='copy']")?;

    press("Delete")?;
    browser.fill("//dialog//input[@name='confirm']", &format!("web{ENTER}"))?;
    browser.wait_for("//dialog//button[@disabled][.='Delete volume']")?;
    screenshot(browser, "dialog")?;
    submit(browser, "confirm", "copy", "Moved volume copy to the trash")?;
    ensure!(cluster.volumes()? == ["web"]);
    tour(browser, "busy", &["trash"])?;
    browser.click("//tr[.//strong='copy']//button[.='Restore']")?;
    submit(browser, "name", "staging", "Restored volume staging")?;
    browser.visit("volumes/web")?;
    browser.wait_for("//li[.//strong='monday']//li//a[.='staging']")
}

fn follow_a_failure(cluster: &Cluster, browser: &Browser) -> Result<()> {
    let guest = cluster.start_load("n1", "web", "web.log", "--span 16MiB --depth 1")?;
    browser.visit("volumes")?;
    browser.wait_for("//tbody/tr[1][td[1]='web'][td[7] != '–']")?;
    browser.fill("//input[@type='search']", "stag")?;
    browser.wait_for("//tbody[count(tr)=1]/tr[td[1]='staging']")?;
    let victim = cluster.remote_replica("web")?;
    cluster.kill(&victim)?;
    browser.wait_for("//nav/a[contains(., 'Hosts')]/span[.='1']")?;
    let typed = browser.evaluate("document.activeElement.value")?;
    ensure!(typed == "stag", "a live update has changed the focus or the input: {typed}");

    let drive = format!("drives/{}", cluster.json("drive list")?.string("drives/0/id")?);
    tour(browser, "busy", &["volumes/web", "volumes", "hosts", "hosts/n1", &drive, "events", "overview"])?;
    browser.wait_for("//div[span[contains(@class, 'emblem warn')]]//h2[.='Your guests keep running.']")?;
    browser.wait_for(&format!("//li[.//strong='Host {victim} is down']"))?;
    guest.stop()?;
    cluster.start(&victim)?;
    browser.wait_for("//h2[.='The cluster is healthy']")?;

    browser.visit(&format!("hosts/{victim}"))?;
    browser.click("//main//header//button[.='Drain']")?;
    browser.click("//dialog//button[.='Drain']")?;
    browser.wait_for("//main//header//button[.='Undrain']")?;
    tour(browser, "busy", &["jobs"])?;
    browser.wait_for(&format!("//td[contains(., 'host {victim}')]"))
}

fn use_a_project(cluster: &Cluster, browser: &Browser) -> Result<()> {
    let links = browser.evaluate("document.querySelectorAll('nav a').length")?;
    ensure!(links == 8, "the menu has {links} entries");
    cluster.ctl("project create lab quota=2TiB class=standard")?;
    cluster.ctl("pool create fast")?;
    browser.click("//nav/a[contains(., 'Volumes')]")?;
    browser.click("//div[@class='tabs']/a[.='Projects and pools']")?;
    browser.click("//td/a[.='lab']")?;
    browser.click("//main//header//button[.='Create volume']")?;
    browser.fill("//dialog//input[@name='size']", "0.125")?;
    cluster.ctl("key generate")?;
    browser.click("//dialog//select[@name='encryption']/option[.='On']")?;
    screenshot(browser, "create")?;
    submit(browser, "name", "lab/db", "Created volume lab/db")?;
    browser.wait_for("//div[dt='Encrypted with key']/dd[string-length(.)=16]")?;
    cluster.ctl("volume label lab/db team=genomics")?;
    browser.wait_for("//div[dt='IOPS limit']/dd[.='5000 (class standard)']")?;
    browser.wait_for("//dd[.='team=genomics']")?;
    cluster.ctl("volume clone web@monday converted --set encryption=on")?;
    tour(browser, "busy", &["volumes/lab%2Fdb", "volumes/converted"])?;
    browser.wait_for("//*[@role='alert'][contains(., 'inherits is not encrypted')]")?;
    tour(browser, "busy", &["projects", "volumes"])?;
    browser.wait_for("//tbody[count(tr)=4][count(.//*[@aria-label='Encrypted'])=2]")
}

fn use_a_read_only_link(cluster: &Cluster, api: &Https, browser: &Browser) -> Result<()> {
    browser.click("//button[@aria-label='Log out']")?;
    browser.wait_for(PASSWORD)?;
    let created = cluster.json("token create viewer --role read-only")?;
    browser.open("about:blank")?;
    browser.open(&format!("{}/#token={}", api.url, created.string("token")?))?;
    browser.wait_for("//aside//strong[.='viewer']")?;
    ensure!(browser.evaluate("location.hash")? == "");
    browser.visit("volumes/web")?;
    let buttons = browser.evaluate("document.querySelectorAll('main button:not([aria-pressed])').length")?;
    ensure!(buttons == 0, "a read-only token sees {buttons} actions");
    browser.open(&format!("{}/#token={}", api.url, api.token.as_deref().context("no token")?))?;
    browser.wait_for("//*[@id='toasts'][contains(., 'still logged in as viewer')]")?;
    browser.wait_for("//main//section")?;
    browser.wait_for("//aside//strong[.='viewer']")
}

/// Another port of the same host is the same site, so the browser attaches the session's cookie to its requests.
fn attack_from_another_port(cluster: &Cluster, api: &Https, browser: &Browser) -> Result<()> {
    browser.open(&format!("{}/#token={}", api.url, api.token.as_deref().context("no token")?))?;
    browser.wait_for("//nav")?;
    let node = eventually(60, || {
        let targets = api.get("/prometheus/targets")?.json()?;
        let node = targets.as_array().into_iter().flatten().find(|target| target["labels"]["node"] == "n1");
        Ok(node.context("n1 is not a target")?.string("targets/0")?.to_owned())
    })?;
    browser.open(&format!("https://{node}/healthz"))?;
    browser.console_errors()?;
    let url = &api.url;
    let read = format!(
        "fetch('{url}/api/v1/volumes', {{credentials: 'include'}}).then(() => 'read', () => 'blocked')"
    );
    ensure!(browser.evaluate(&read)? == "blocked");
    let form = format!("{{method: 'post', action: '{url}/api/v1/nodes/n1/drain'}}");
    browser.evaluate(&format!(
        "document.body.appendChild(Object.assign(document.createElement('form'), {form})).submit()"
    ))?;
    browser.wait_for("//body[contains(., 'E2612')]")?;
    ensure!(cluster.json("host show n1")?["draining"] == false);
    Ok(())
}

fn lose_the_metads(cluster: &Cluster, api: &Https, browser: &Browser) -> Result<()> {
    browser.open(&api.url)?;
    browser.wait_for("//main//section")?;
    let own = api.get("/api/v1/overview")?.json()?.string("host")?.to_owned();
    let others = Vec::from_iter(["m1", "m2", "m3"].into_iter().filter(|name| *name != own)).join(" ");
    cluster.kill(&others)?;
    browser.wait_for("//*[@role='alert'][contains(., 'no quorum')]")?;
    screenshot(browser, "no-quorum")?;
    cluster.start(&others)?;
    browser.wait_for("//main[not(.//*[@role='alert'])]//section[contains(@class, 'health')]")?;
    cluster.kill(&own)?;
    browser.wait_for("//*[@role='alert'][contains(., 'connection to the cluster is lost')]")?;
    screenshot(browser, "no-connection")
}
