//! Passwords, second factors and the dashboard's certificate, and attacks on them.

use super::api::{Stream, refused};
use super::http::{Https, Reply};
use anyhow::{Context, Result, ensure};
use e2e::webdriver::{Browser, ENTER};
use e2e::{Cluster, Host, Json, Run, eventually, prerequisites};
use serde_json::{Value, json};

const PASSWORD: &str = "correct horse battery";

/// Makes requests as a page of the dashboard does.
#[derive(Clone)]
pub struct Page {
    https: Https,
    cookie: String,
}

impl Page {
    pub fn new(https: &Https) -> Page {
        Page { https: https.with_token(None), cookie: "none=".into() }
    }

    /// Sends a request such as `GET /volumes`. A `body` of null is omitted.
    pub fn send(&self, request: &str, body: Value) -> Result<Reply> {
        self.send_from(&self.https.url, request, body)
    }

    pub fn call(&self, request: &str) -> Result<Reply> {
        self.send(request, Value::Null)
    }

    pub fn send_from(&self, origin: &str, request: &str, body: Value) -> Result<Reply> {
        let (method, path) = request.split_once(' ').context("no path")?;
        let headers = [("cookie", self.cookie.as_str()), ("origin", origin)];
        self.https.send(method, &format!("/api/v1{path}"), &headers, (!body.is_null()).then_some(&body))
    }

    /// Returns a page with the cookie that a successful response has set.
    pub fn after(&self, reply: Reply) -> Result<Page> {
        let reply = reply.expect(200)?;
        let (cookie, _) = reply.header("set-cookie")?.split_once(';').context("no attributes")?;
        Ok(Page { https: self.https.clone(), cookie: cookie.into() })
    }

    fn log_in(&self, name: &str, password: &str, code: &str) -> Result<Reply> {
        self.send("POST /session/password", json!({"name": name, "password": password, "code": code}))
    }

    /// Invites a user, and returns its first session.
    pub fn invite(&self, cluster: &Cluster, name: &str, options: &str) -> Result<Page> {
        let link = cluster.json(&format!("user invite {name} {options}"))?;
        let (_, secret) = link.string("path")?.rsplit_once('=').context("no secret")?;
        let accept = |password: &str| {
            self.send(
                "POST /session/password",
                json!({"name": name, "password": password, "invitation": secret}),
            )
        };
        refused(accept("short")?, 400, "E3124")?;
        let page = self.after(accept(PASSWORD)?)?;
        refused(accept("the password of a thief")?, 403, "E3123")?;
        Ok(page)
    }

    pub fn ensure_ended(&self) -> Result<()> {
        refused(self.call("GET /volumes")?, 401, "E2610")
    }
}

/// Returns a client for the dashboard of each metad.
fn dashboards(cluster: &Cluster) -> Result<Vec<Https>> {
    let mut all = vec![Https::new(cluster)?; 3];
    let listed = eventually(60, || {
        let listed = cluster.json("dashboard")?;
        ensure!(listed.list("urls")?.len() == 3, "{listed}");
        Ok(listed)
    })?;
    for (index, https) in all.iter_mut().enumerate() {
        https.url = listed.string(&format!("urls/{index}"))?.into();
        eventually(60, || https.get("/healthz")?.expect(200))?;
    }
    Ok(all)
}

/// Writes `NAME.pem` and `NAME.key`, for a self-signed server certificate with this subject alternative name.
pub fn create_certificate(cluster: &Cluster, name: &str, host: &str) -> Result<()> {
    let mut openssl = cluster.program("openssl");
    openssl.words("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN=test");
    openssl.words(&format!("-addext basicConstraints=CA:FALSE -addext subjectAltName={host}"));
    openssl.words(&format!("-out {name}.pem -keyout {name}.key")).run().map(drop)
}

/// Returns the code that an independent implementation computes for a time such as `now`.
fn code_at(cluster: &Cluster, secret: &str, time: &str) -> Result<String> {
    Ok(cluster.program("oathtool").args(["--totp", "--base32", "--now", time, secret]).run()?.trim().into())
}

#[test]
fn guessing_is_limited_across_hosts_and_locks_out_neither_root_nor_sessions() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let hosts = dashboards(&cluster)?;
    let pages = Vec::from_iter(hosts.iter().map(Page::new));
    let ann = pages[0].invite(&cluster, "ann", "--role admin")?;
    for page in pages.iter().cycle().take(10) {
        let wrong = page.log_in("ann", "a guess", "")?;
        ensure!(page.log_in("admin", "admin", "")?.body == wrong.body, "the refusal reveals the users");
        refused(wrong, 403, "E3120")?;
    }
    for name in ["ann", "admin"] {
        refused(pages[1].log_in(name, PASSWORD, "")?, 429, "E3121")?;
    }
    let mut sprayed = (0..60).map(|number| pages[0].log_in(&format!("u{number}"), PASSWORD, ""));
    ensure!(sprayed.any(|reply| reply.is_ok_and(|reply| reply.status == 429)), "an address has no limit");

    ann.call("GET /users")?.expect(200)?;
    hosts[0].get("/api/v1/users")?.expect(200)?;
    cluster.refused("user invite ann", "E1008")?;
    pages[1].invite(&cluster, "ann", "--reset")?;
    ann.ensure_ended()?;
    pages[2].log_in("ann", PASSWORD, "")?.expect(200)?;
    eventually(30, || {
        let log = cluster.json("audit list")?.to_string();
        ensure!(log.contains("/session/password") && log.contains("LogIn"), "{log}");
        ensure!(["a guess", PASSWORD, "argon2"].iter().all(|secret| !log.contains(secret)), "{log}");
        Ok(())
    })?;
    cluster.destroy()
}

#[test]
fn a_session_resists_other_sites_needs_freshness_and_ends_with_its_user() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let hosts = dashboards(&cluster)?;
    let anonymous = Page::new(&hosts[0]);
    let ann = anonymous.invite(&cluster, "ann", "--role admin")?;
    for origin in ["https://evil.example", "https://127.0.0.1:1", "null"] {
        let login = json!({"name": "ann", "password": PASSWORD});
        refused(anonymous.send_from(origin, "POST /session/password", login)?, 403, "E2612")?;
        refused(ann.send_from(origin, "POST /users/eve/invite", json!({"role": "admin"}))?, 403, "E2612")?;
    }
    cluster.create_volume("v", "16MiB")?;
    cluster.ctl("plan set p --for class:standard --rewind 2h")?;
    cluster.ctl("volume set v class=standard")?;
    cluster.command("plan delete p").outcome()?.mentions(&["confirmation is required"])?;
    hosts.iter().try_for_each(check_freshness)?;

    let token = hosts[1].with_token(Some(cluster.json("token create ci --user ann")?.string("token")?));
    let as_admin = Stream::open(&ann.https, &[("cookie", &ann.cookie)])?;
    let link = ann.send("POST /users/eve/invite", json!({"role": "admin"}))?.json()?;
    let (_, secret) = link.string("path")?.rsplit_once('=').context("no secret")?;
    cluster.ctl("user set ann --role viewer")?;
    let accept = json!({"name": "eve", "password": PASSWORD, "invitation": secret});
    refused(anonymous.send("POST /session/password", accept)?, 403, "E3123")?;
    as_admin.wait_for_end()?;
    refused(ann.call("GET /users")?, 403, "E2611")?;
    cluster.refused("token create more --user ann --role admin", "E3128")?;
    token.get("/api/v1/volumes")?.expect(200)?;
    let stream = Stream::open(&ann.https, &[("cookie", &ann.cookie)])?;
    let unused = anonymous.after(anonymous.log_in("ann", PASSWORD, "")?)?;
    cluster.ctl("user delete ann --yes")?;
    ann.ensure_ended()?;
    stream.wait_for_end()?;
    refused(token.get("/api/v1/volumes")?, 401, "E2610")?;

    cluster.ctl("project create lab")?;
    let namesake = anonymous.invite(&cluster, "ann", "--role viewer --project lab")?;
    unused.ensure_ended()?;
    ensure!(namesake.call("GET /volumes")?.json()?.list("volumes")?.is_empty());
    namesake.send("PUT /account/password", json!({"password": "another long password"}))?.expect(204)?;
    namesake.ensure_ended()?;
    refused(anonymous.log_in("ann", PASSWORD, "")?, 403, "E3120")?;
    anonymous.log_in("ann", "another long password", "")?.expect(200)?;
    cluster.destroy()
}

fn check_freshness(https: &Https) -> Result<()> {
    let anonymous = Page::new(https);
    let stale = anonymous.after(anonymous.log_in("ann", PASSWORD, "")?)?;
    stale.call("DELETE /session/freshness")?.expect(204)?;
    refused(stale.send("PUT /plans/p", json!({"applies_to": ["class:standard"]}))?, 403, "E3122")?;
    refused(stale.call("DELETE /plans/p")?, 403, "E3122")?;
    refused(stale.call("DELETE /classes/standard")?, 403, "E3122")?;
    refused(stale.send("POST /volumes/v/recall", json!({"abandon": true}))?, 403, "E3122")?;
    for request in ["DELETE /users/ann", "POST /join-tokens", "DELETE /volumes/v", "DELETE /account/totp"] {
        refused(stale.call(request)?, 403, "E3122")?;
    }
    refused(stale.call("DELETE /classes/standard")?, 403, "E3122")?;
    refused(stale.send("PATCH /volumes/v", json!({"copies": 2}))?, 403, "E3122")?;
    ensure!(stale.call("POST /nodes/n9/undrain")?.status == 404, "an ordinary change needs no fresh login");
    let fresh = stale.after(stale.log_in("ann", PASSWORD, "")?)?;
    fresh.call("POST /join-tokens")?.expect(200)?;
    stale.ensure_ended()
}

#[test]
#[ignore = "needs oathtool, and waits for elections"]
fn a_code_works_once_and_a_login_without_a_quorum_only_reads() -> Result<()> {
    prerequisites::require(&["oathtool"])?;
    let cluster = Host::shared()?.cluster(3).start()?;
    let hosts = dashboards(&cluster)?;
    let anonymous = Page::new(&hosts[0]);
    anonymous.invite(&cluster, "bob", "--role admin")?;
    let ann = anonymous.invite(&cluster, "ann", "--role admin")?;
    let offer = ann.call("POST /account/totp/offer")?.expect(200)?.json()?;
    let secret = offer.string("secret")?;
    let enroll = |code: &str| ann.send("PUT /account/totp", json!({"secret": secret, "code": code}));
    refused(enroll(&code_at(&cluster, secret, "1 hour ago")?)?, 403, "E3120")?;
    enroll(&code_at(&cluster, secret, "now")?)?.expect(204)?;
    ann.ensure_ended()?;
    let code = code_at(&cluster, secret, "30 seconds")?;
    refused(anonymous.log_in("ann", PASSWORD, "")?, 403, "E3120")?;
    refused(anonymous.log_in("ann", "a guess", &code)?, 403, "E3120")?;
    let ann = anonymous.after(anonymous.log_in("ann", PASSWORD, &code)?)?;
    for https in &hosts {
        refused(Page::new(https).log_in("ann", PASSWORD, &code)?, 403, "E3120")?;
    }

    let own = ann.call("GET /overview")?.json()?;
    let others = Vec::from_iter(["m1", "m2", "m3"].into_iter().filter(|name| own["host"] != *name)).join(" ");
    cluster.kill(&others)?;
    eventually(60, || ann.call("GET /overview")?.json()?.string("outage/code").map(drop))?;
    refused(anonymous.log_in("ann", PASSWORD, &code)?, 403, "E3120")?;
    let bob = anonymous.after(anonymous.log_in("bob", PASSWORD, "")?)?;
    bob.call("GET /overview")?.expect(200)?;
    cluster.start(&others)?;
    eventually(60, || ann.call("GET /volumes")?.expect(200))?;
    bob.ensure_ended()?;
    cluster.destroy()
}

#[test]
#[ignore = "needs curl and OpenSSL"]
fn an_installed_certificate_is_served_by_every_host_for_its_names() -> Result<()> {
    prerequisites::require(&["curl", "openssl"])?;
    let cluster = Host::shared()?.cluster(3).start()?;
    let hosts = dashboards(&cluster)?;
    create_certificate(&cluster, "own", "DNS:*.storage.test")?;
    create_certificate(&cluster, "other", "DNS:other.test")?;
    let fetch = |https: &Https| {
        let route = format!("--connect-to ::{}", https.url.trim_start_matches("https://"));
        cluster
            .program("curl")
            .words(&route)
            .words("-sS --noproxy * --cacert own.pem https://a.storage.test/")
            .outcome()
    };
    cluster.refused("dashboard set --certificate own.pem --key other.key", "E3127")?;
    ensure!(cluster.ctl("dashboard set --certificate own.pem --key own.key")?.contains("*.storage.test"));
    for https in &hosts {
        eventually(30, || fetch(https)?.success())?;
        // This client uses an IP address, and trusts only the cluster's authority.
        ensure!(!https.get("/api/v1/login")?.expect(200)?.body.contains("PRIVATE"));
    }
    cluster.ctl("dashboard set --no-certificate")?;
    // This is curl's exit code for an untrusted certificate.
    eventually(30, || fetch(&hosts[0])?.exit_code(60))?;
    cluster.destroy()
}

#[test]
#[ignore = "needs Chromium"]
fn a_browser_accepts_an_invitation_logs_in_again_and_adds_a_second_factor() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver", "oathtool"])?;
    let cluster = Host::exclusive()?.cluster(3).start()?;
    let browser = Browser::start(&cluster)?;
    let fill = |name: &str, keys: &str| browser.fill(&format!("//input[@name='{name}']"), keys);
    browser.open(cluster.json("user invite ann --role admin")?.string("url")?)?;
    fill("password", PASSWORD)?;
    fill("repeated", &format!("{PASSWORD}{ENTER}"))?;
    browser.wait_for("//aside//strong[.='ann']")?;
    ensure!(browser.evaluate("location.hash")? == "");

    browser.evaluate("fetch('/api/v1/session/freshness', {method: 'DELETE'}).then(() => null)")?;
    browser.click("//button[@aria-label='Authenticator app']")?;
    fill("password", &format!("{PASSWORD}{ENTER}"))?;
    browser.wait_for("//body[count(dialog)=1]/dialog//*[@class='qr']")?;
    let secret = browser.evaluate("document.querySelector('dialog code').textContent")?;
    let secret = secret.as_str().context("no secret")?;
    fill("code", &(code_at(&cluster, secret, "now")? + ENTER))?;
    browser.wait_for("//body[not(dialog)]//h1[.='Log in to blockd']")?;
    fill("name", "ann")?;
    fill("password", &format!("{PASSWORD}{ENTER}"))?;
    browser.wait_for("//code[.='E3120']")?;
    fill("code", &(code_at(&cluster, secret, "30 seconds")? + ENTER))?;
    browser.wait_for("//aside//strong[.='ann']")?;
    cluster.ctl("user delete ann --yes")?;
    browser.wait_for("//strong[contains(., 'Your session has ended')]")?;
    drop(browser);
    cluster.destroy()
}

#[test]
#[ignore = "needs Chromium"]
fn a_browser_shows_where_the_old_sessions_may_outlive_a_password() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver"])?;
    let cluster = Host::exclusive()?.cluster(3).start()?;
    let browser = Browser::start(&cluster)?;
    let choose = |password: &str| {
        browser.fill("//input[@name='password']", password)?;
        browser.fill("//input[@name='repeated']", &format!("{password}{ENTER}"))
    };
    let https = Https::new(&cluster)?;
    Page::new(&https).invite(&cluster, "bob", "--role viewer")?;
    browser.open(cluster.json("user invite ann --role admin")?.string("url")?)?;
    choose(PASSWORD)?;
    browser.wait_for("//aside//strong[.='ann']")?;
    cluster.kill("n3")?;

    browser.evaluate("location.hash = '#/settings/users'")?;
    browser.click("//button[.='Reset login']")?;
    browser.fill("//input[@name='confirm']", &format!("bob{ENTER}"))?;
    browser
        .wait_for("//dialog[contains(., 'invitation=') and contains(., 'not yet in force on host n3')]")?;
    browser.evaluate("document.querySelector('dialog[open]').close()")?;

    browser.click("//button[@aria-label='Change your password']")?;
    choose("another long password")?;
    browser.wait_for("//h1[.='Log in to blockd']")?;
    browser.wait_for("//dialog[@open and contains(., 'saved, but not yet in force on host n3')]")?;
    Page::new(&https).log_in("ann", "another long password", "")?.expect(200)?;
    drop(browser);
    cluster.destroy()
}
