//! The dashboard behind a reverse proxy that serves it below a path, and asks for a password of its own.

use super::browser::tour;
use super::http::Https;
use super::login::create_certificate;
use crate::faults::corruption::corrupt_pattern_on;
use anyhow::{Context, Result, ensure};
use e2e::webdriver::{Browser, ENTER};
use e2e::{Cluster, Host, Json, Process, Run, eventually, prerequisites, qemu};
use std::net::{SocketAddr, TcpListener, TcpStream};

const PASSWORD: &str = "correct horse battery";

#[test]
fn the_requests_that_a_proxy_passes_on_are_served() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    cluster.ctl("project create lab")?;
    cluster.create_volume("lab/db", "1MiB")?;
    let admin = Https::new(&cluster)?;
    let proxy = admin.with_token(None);
    let basic = ("authorization", "Basic YW5uOmdhdGU=");
    let token = ("x-blockd-token", admin.token.as_deref().context("no token")?);
    let login = eventually(60, || proxy.send("POST", "/api/v1/session", &[basic, token], None)?.expect(200))?;
    let cookie = ("cookie", login.header("set-cookie")?.split_once(';').context("no attributes")?.0);

    for foreign in [basic, ("authorization", "Bearer of.the.proxy")] {
        proxy.send("GET", "/api/v1/volumes", &[foreign], None)?.expect(401)?;
        eventually(60, || {
            proxy.send("GET", "/api/v1/volumes/lab%252Fdb", &[foreign, cookie], None)?.expect(200)
        })?;
    }
    let stream = proxy.open("GET", "/api/v1/stream", &[basic, cookie], None)?;
    ensure!(stream.headers().contains_key("x-accel-buffering"));
    drop(stream);
    ensure!(!proxy.get("/")?.expect(200)?.body.contains("=\"/"), "the page has an absolute path");

    // Browsers add the proxy's password to the requests of other sites too, so it proves nothing about the origin.
    for (site, status) in [("same-site", 403), ("same-origin", 204)] {
        let headers = [basic, cookie, ("origin", "https://storage.example.org"), ("sec-fetch-site", site)];
        proxy.send("DELETE", "/api/v1/session", &headers, None)?.expect(status)?;
    }
    cluster.destroy()
}

#[test]
fn the_clients_of_a_configured_proxy_have_their_own_limits_on_logins() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    let proxy = Https::new(&cluster)?.with_token(None);
    // An attempt counts even if its body is wrong, and is then refused without the work for a password.
    let is_throttled = |client: &str| {
        let headers = [("sec-fetch-site", "same-origin"), ("x-forwarded-for", client)];
        let reply = proxy.send("POST", "/api/v1/session/password", &headers, Some(&serde_json::json!({})))?;
        ensure!([400, 429].contains(&reply.status), "{}", reply.body);
        Ok(reply.status == 429)
    };
    let exhaust = |client: &dyn Fn(u8) -> String| {
        for attempt in 0..200 {
            if is_throttled(&client(attempt))? {
                return Ok(());
            }
        }
        anyhow::bail!("the attempts have no limit")
    };
    exhaust(&|attempt| format!("192.0.2.{attempt}")).context("without a proxy")?;

    cluster.edit_config("m1", "", "web_url = \"https://127.0.0.1/blockd\"\n")?;
    cluster.kill("m1")?;
    cluster.start("m1")?;
    eventually(60, || is_throttled("192.0.2.1"))?;
    exhaust(&|attempt| format!("198.51.100.{attempt}, 192.0.2.1")).context("behind the proxy")?;
    for other in 2..10 {
        ensure!(!is_throttled(&format!("192.0.2.{other}"))?, "one client has locked out another");
    }
    cluster.destroy()
}

#[test]
#[ignore = "needs nginx and Chromium"]
fn a_browser_logs_in_and_sees_a_dead_host_and_lost_data() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver", "nginx", "openssl", "qemu-io"])?;
    let cluster = Host::exclusive()?.cluster(3).drive_size("256MiB").start()?;
    cluster.ctl("project create lab")?;
    cluster.create_volume("lab/db", "16MiB")?;
    let api = Https::new(&cluster)?;
    let (follower, upstream) = eventually(60, || find_follower(&api))?;
    let (_nginx, address) = start_nginx(&cluster, &upstream)?;
    let root = format!("https://{address}/blockd");
    for metad in ["m1", "m2", "m3"] {
        cluster.edit_config(metad, "", &format!("web_url = \"{root}/\"\n"))?;
    }

    let browser = Browser::start(&cluster)?;
    browser.set_screen(1440, 900, "light")?;
    // The browser remembers the proxy's password for the paths below this one.
    browser.open(&format!("https://ann:gate@{address}/blockd/"))?;
    browser.wait_for("//h1[.='Log in to blockd']")?;
    log_in(&cluster, &browser, &root, api.token.as_deref().context("no token")?)?;
    let page =
        browser.evaluate("[location.pathname, document.querySelector('nav a[target]').pathname].join()")?;
    ensure!(page == "/blockd/,/blockd/docs/", "{page}");
    browser.visit("volumes/lab%2Fdb")?;
    browser.click("//main//header//button[.='Snapshot']")?;
    browser.fill("//dialog//input[@name='name']", &format!("monday{ENTER}"))?;
    browser.wait_for("//*[@id='toasts'][contains(., 'Created snapshot')]")?;
    let errors = browser.console_errors()?;
    ensure!(errors.is_empty(), "the console shows {errors:#?}");

    let victim = if follower == 3 { "m2 n2" } else { "m3 n3" };
    browser.visit("overview")?;
    cluster.kill(victim)?;
    browser.wait_for("//li[.//code='HOST_DOWN']")?;
    tour(&browser, "nginx-host-down", &["hosts", "volumes", "volumes/lab%2Fdb", "events", "overview"])?;
    cluster.start(victim)?;
    cluster.wait("lab/db", "healthy")?;

    lose_data(&cluster)?;
    browser.wait_for("//li[contains(., 'payroll')][contains(., 'lost')]")?;
    tour(&browser, "nginx-lost-data", &["overview", "volumes", "volumes/payroll", "hosts", "events"])?;
    drop(browser);

    // A metad reads `web_url` when it starts.
    cluster.kill("m1 m2 m3")?;
    cluster.start("m1 m2 m3")?;
    let link = eventually(60, || cluster.json("user invite bob --role viewer"))?;
    ensure!(link.string("url")?.starts_with(&format!("{root}/#user=bob")), "{link}");
    cluster.destroy()
}

/// Returns the ID and the dashboard of a metad that does not lead.
fn find_follower(api: &Https) -> Result<(u64, String)> {
    let sample = api.get("/api/v1/sample")?.expect(200)?.json()?;
    let leader = sample.uint("status/metad/leader")?;
    let follower =
        sample.list("metads")?.iter().find(|metad| metad["id"] != leader).context("no follower")?;
    Ok((follower.uint("id")?, follower.string("dashboard")?.into()))
}

/// Starts nginx with the configuration from the guide.
fn start_nginx(cluster: &Cluster, upstream: &str) -> Result<(Process, SocketAddr)> {
    let guide = include_str!("../../../../../docs/guides/dashboard.md");
    let example = guide.split("```").find_map(|block| block.strip_prefix("nginx")).context("no example")?;
    let host = os::host_name().context("no host name")?;
    let location = example.replace("https://10.0.0.1:7443", upstream).replace("node01", &host);
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path nginx;"))
        .concat();
    // A single process leaves no workers behind when it is killed.
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log nginx.log; events {{}}
        http {{
            access_log off; {temporary}
            server {{
                listen {address} ssl; ssl_certificate proxy.pem; ssl_certificate_key proxy.key;
                auth_basic proxy; auth_basic_user_file passwords;
                {location}
            }}
        }}"
    );
    create_certificate(cluster, "proxy", "IP:127.0.0.1")?;
    std::fs::write(cluster.path("nginx.conf"), config)?;
    std::fs::write(cluster.path("passwords"), "ann:{PLAIN}gate\n")?;
    std::fs::write(cluster.path("blockd-ca.pem"), cluster.ctl("dashboard --ca")?)?;
    let mut nginx = cluster.program("nginx").words("-c nginx.conf -p").arg(cluster.path("")).start()?;
    eventually(60, || {
        nginx.ensure_running()?;
        Ok(TcpStream::connect(address)?)
    })?;
    Ok((nginx, address))
}

/// Logs in with a token, with an invitation, and finally with a password.
fn log_in(cluster: &Cluster, browser: &Browser, root: &str, token: &str) -> Result<()> {
    let log_out = || -> Result<()> {
        // The page's first requests would fail if the session ended before them.
        browser.wait_for("//main//section")?;
        browser.click("//button[@aria-label='Log out']")?;
        browser.wait_for("//h1[.='Log in to blockd']")
    };
    let submit_password = || browser.fill("//input[@name='password']", &format!("{PASSWORD}{ENTER}"));
    browser.open(&format!("{root}/#token={token}"))?;
    log_out()?;
    browser.open(&format!("{root}{}", cluster.json("user invite ann --role admin")?.string("path")?))?;
    browser.fill("//input[@name='repeated']", PASSWORD)?;
    submit_password()?;
    log_out()?;
    browser.fill("//input[@name='name']", "ann")?;
    submit_password()?;
    browser.wait_for("//nav")
}

/// Corrupts the only copy of the new volume `payroll`.
fn lose_data(cluster: &Cluster) -> Result<()> {
    cluster.ctl("volume create payroll --size 16MiB --copies 1")?;
    cluster.wait("payroll", "healthy")?;
    let node = cluster.replicas("payroll")?.pop().context("no copy")?;
    let uri = cluster.uri(&node, "payroll");
    qemu::io(&uri, &[&format!("write -P {} 0 64k", b'Z'), "flush"])?;
    corrupt_pattern_on(cluster, &node, &uri)
}
