//! The dashboard in a real browser.
//!
//! If `BLOCKD_SCREENSHOTS` names a directory, the test writes a picture of every page there: empty and busy, wide and
//! narrow, light and dark.

use super::http::Https;
use crate::safety::site;
use anyhow::{Context, Result, ensure};
use client::backup_rows::Commit;
use client::nbd_client::{Client, Settings};
use e2e::webdriver::{Browser, ENTER};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites};
use schema::rows::Standby;
use serde_json::json;
use std::path::Path;
use std::time::UNIX_EPOCH;

const MARKUP: &str = "<img src=x onerror=window.injected=1><b>bold</b>";
const SECTIONS: [&str; 11] = [
    "overview",
    "volumes",
    "backups",
    "schedules",
    "projects",
    "nodes",
    "jobs",
    "events",
    "trash",
    "doctor",
    "settings",
];
const GUEST_DISKS: [&str; 3] = ["vm-100-disk-0", "vm-100-disk-1", "vm-100-disk-2"];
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

    cluster.ctl("backup drill web")?;
    cluster.ctl("backup policy create vms --volumes web --preset vm-30d --freeze missing")?;
    cluster.refused("backup create --policy vms", "E2830")?;
    browser.visit("backups")?;
    browser.wait_for("//section[header/h2='Latest backups']//td[contains(., 'the hook missing')]")?;
    browser.wait_for("//section[header/h2='Restore drills']//span[.='Passed']")?;
    browser.click("//button[.='Restore']")?;
    submit(&browser, "name", "copy", "Restoring web as copy")?;
    eventually(60, || {
        let volume = api.get("/api/v1/volumes/copy")?.expect(200)?.json()?;
        ensure!(volume["hold"].is_null(), "{volume}");
        Ok(())
    })?;
    follow_tiers_and_a_task(&cluster, &browser)?;
    let errors = browser.console_errors()?;
    ensure!(errors.is_empty(), "the console shows {errors:#?}");
    drop(browser);
    cluster.destroy()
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
    let api = Https::new(&cluster)?;
    let browser = Browser::start(&cluster)?;
    browser.set_screen(1440, 900, "light")?;
    browser.open(&format!("{}/#token={}", api.url, api.token.as_deref().context("no token")?))?;
    browser.wait_for("//nav/a[contains(., 'Guests')]")?;
    tour(&browser, "busy", &["guests"])?;

    press_for_guest(&browser, "Snapshot")?;
    browser.wait_for("//dialog//strong[.='Not included: sata0']")?;
    plugin("alloc(100, undef, 1024)")?;
    browser.click("//dialog//button[.='Take snapshot']")?;
    browser.wait_for("//dialog//strong[contains(., 'have changed')]")?;
    browser.click("//dialog//button[.='Cancel']")?;
    press_for_guest(&browser, "Snapshot")?;
    submit(&browser, "name", "monday", "Created snapshot blockd.monday")?;
    for disk in GUEST_DISKS {
        ensure!(cluster.snapshots(disk)? == [format!("{disk}@blockd.monday")]);
    }
    for other in ["vm-100-cloudinit", "vm-100-disk-7"] {
        ensure!(cluster.snapshots(other)?.is_empty(), "{other} is not a disk of the guest");
    }
    rewind_a_guest(&cluster, &browser)?;

    press_for_guest(&browser, "Back up")?;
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
    let errors = browser.console_errors()?;
    ensure!(errors.is_empty(), "the console shows {errors:#?}");
    drop(browser);
    cluster.destroy()
}

fn press_for_guest(browser: &Browser, label: &str) -> Result<()> {
    browser.click(&format!("//section/header[h2='100 (shop)']//button[.='{label}']"))
}

/// The last disk has no history, and must be left out.
fn rewind_a_guest(cluster: &Cluster, browser: &Browser) -> Result<()> {
    let old = crate::random_bytes(1 << 20);
    let new = vec![7; 1 << 20];
    for disk in &GUEST_DISKS[..2] {
        site::fill(cluster, disk, &old)?;
        cluster.ctl(&format!("volume set {disk} rewind=1h"))?;
    }
    let ready_ms = UNIX_EPOCH.elapsed()?.as_millis();
    eventually(200, || {
        let volume = cluster.show(GUEST_DISKS[0])?;
        let last_ms = volume.list("rewind/ranges")?.last().context("no history")?.uint("last_ms")?;
        ensure!(u128::from(last_ms) > ready_ms, "no minute has both disks");
        Ok(())
    })?;
    cluster.ctl("volume label vm-100-disk-0 pve.state=hibernated")?;
    press_for_guest(browser, "Rewind")?;
    browser.wait_for("//*[@id='toasts'][contains(., 'it is hibernated')]")?;
    cluster.ctl("volume label vm-100-disk-0 pve.state-")?;

    // The dialog proposes the latest minute, so it is opened before the disks change.
    press_for_guest(browser, "Rewind")?;
    browser.wait_for("//dialog//small[.='No history']")?;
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
    browser.fill("//dialog//input[@name='confirm']", &format!("100{ENTER}"))?;
    browser.wait_for("//dialog//strong[contains(., 'no state of')][contains(., 'vm-100-disk-2')]")?;
    screenshot(browser, "rewind")?;
    browser.click("//dialog//input[@name='omit:vm-100-disk-2']")?;
    submit(browser, "confirm", "100", "Rewound 2 disks of guest 100")?;
    for (disk, contents) in GUEST_DISKS.into_iter().zip([&old, &old, &new]) {
        cluster.wait(disk, "healthy")?;
        site::check(cluster, disk, contents)?;
    }
    Ok(())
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
    press_in_tree("Roll back")?;
    submit(browser, "confirm", "web", "Rolled back volume web")?;
    cluster.wait("web", "healthy")?;
    press("Recover")?;
    browser.fill("//dialog//input[@name='confirm']", &format!("web{ENTER}"))?;
    browser.wait_for("//dialog//p[contains(., 'Recovered volume web from snapshot web@monday')]")?;
    browser.click("//dialog//button[.='Close']")?;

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
    browser.click("//tr[.//strong='copy']//button[.='Undelete']")?;
    submit(browser, "name", "staging", "Undeleted volume staging")?;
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
    browser.wait_for("//nav/a[contains(., 'Nodes')]/span[.='1']")?;
    let typed = browser.evaluate("document.activeElement.value")?;
    ensure!(typed == "stag", "a live update has changed the focus or the input: {typed}");

    let drive = format!("drives/{}", cluster.json("drive list")?.string("drives/0/id")?);
    tour(browser, "busy", &["volumes/web", "volumes", "nodes", "nodes/n1", &drive, "events", "overview"])?;
    browser.wait_for(&format!("//li[.//code='NODE_DOWN'][contains(., '{victim}')]"))?;
    guest.stop()?;
    cluster.start(&victim)?;
    browser.wait_for("//h2[.='The cluster is healthy']")?;

    browser.visit(&format!("nodes/{victim}"))?;
    browser.click("//main//header//button[.='Drain']")?;
    browser.click("//dialog//button[.='Drain']")?;
    browser.wait_for("//main//header//button[.='Undrain']")?;
    tour(browser, "busy", &["jobs"])?;
    browser.wait_for(&format!("//td[contains(., 'node {victim}')]"))
}

fn use_a_project(cluster: &Cluster, browser: &Browser) -> Result<()> {
    let links = browser.evaluate("document.querySelectorAll('nav a:not([target])').length")?;
    ensure!(links == SECTIONS.len(), "a cluster without guests has {links} pages");
    cluster.ctl("project create lab quota=2TiB class=standard")?;
    cluster.ctl("pool create fast")?;
    browser.click("//nav/a[contains(., 'Projects')]")?;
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
    ensure!(cluster.json("node show n1")?["draining"] == false);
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
    browser.wait_for("//main[not(.//*[@role='alert'])]//h2[starts-with(., 'The cluster')]")?;
    cluster.kill(&own)?;
    browser.wait_for("//*[@role='alert'][contains(., 'connection to metad is lost')]")?;
    screenshot(browser, "no-connection")
}
