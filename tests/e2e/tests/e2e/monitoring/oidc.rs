//! Single sign-on with a real provider, which `provider.mjs` runs, and attacks on it.

use super::api::refused;
use super::http::{Https, Reply};
use super::login::{Page, create_certificate};
use anyhow::{Context, Result, bail, ensure};
use e2e::webdriver::{Browser, ENTER};
use e2e::{Cluster, Host, Json, Process, Run, binaries, eventually, prerequisites};
use serde_json::{Value, json};

const PACKAGE: &str = "oidc-provider@9.17.0";

#[test]
#[ignore = "needs Node.js and Chromium"]
fn a_provider_admits_mapped_groups_and_its_codes_cannot_be_misused() -> Result<()> {
    prerequisites::require(&["chromium", "chromedriver", "curl", "npm", "openssl"])?;
    let cluster = Host::exclusive()?.cluster(3).start()?;
    let https = Https::new(&cluster)?;
    let _provider = set_up(&cluster, &https)?;
    let anonymous = Page::new(&https);
    let log_in = |person: &str| -> Result<Reply> {
        let (page, response) = authorize(&cluster, &anonymous, person)?;
        page.send("POST /session/oidc/code", response)
    };

    let below_path = anonymous.send("POST /session/oidc", json!({"path": "/blockd/"}))?.expect(200)?;
    ensure!(below_path.body.contains("%2Fblockd%2F"), "the redirect URI lacks the path: {}", below_path.body);
    let ann = attack_the_code(&cluster, &anonymous)?;
    ann.call("POST /join-tokens")?.expect(200)?;
    cluster.refused("token create ci --user ann", "E3128")?;
    refused(log_in("guest")?, 403, "E3126")?;
    cluster.ctl("user invite boss --role admin")?;
    let impostor = anonymous.after(log_in("impostor")?)?;
    let identity = impostor.call("GET /session")?.json()?;
    ensure!(identity["name"] == "boss-2" && identity["role"] == "viewer", "{identity}");
    use_a_browser(&cluster, &https)?;

    write_people(&cluster, &[])?;
    refused(log_in("ann")?, 403, "E3126")?;
    ann.ensure_ended()?;
    let (late, response) = authorize(&cluster, &anonymous, "impostor")?;
    cluster.ctl("dashboard set --no-oidc")?;
    impostor.ensure_ended()?;
    refused(late.send("POST /session/oidc/code", response)?, 409, "E3125")?;
    ensure!(cluster.json("user list")?.strings("users", "name")? == ["boss"]);
    cluster.destroy()
}

fn write_people(cluster: &Cluster, groups_of_ann: &[&str]) -> Result<()> {
    let people = json!({
        "ann": {"preferred_username": "ann", "groups": groups_of_ann},
        "guest": {"groups": ["admin"]},
        "impostor": {"preferred_username": "boss", "groups": ["staff"]},
    });
    Ok(std::fs::write(cluster.path("people.json"), people.to_string())?)
}

fn set_up(cluster: &Cluster, https: &Https) -> Result<Process> {
    let dir = binaries::target_dir().join(PACKAGE);
    // npm writes this file last.
    if !dir.join("package.json").exists() {
        std::fs::create_dir_all(&dir)?;
        cluster
            .program("npm")
            .words("install --ignore-scripts --no-audit --prefix")
            .arg(&dir)
            .arg(PACKAGE)
            .run()?;
    }
    create_certificate(cluster, "provider", "IP:127.0.0.1")?;
    write_people(cluster, &["staff", "it"])?;
    std::fs::write(cluster.path("provider.mjs"), include_str!("provider.mjs"))?;
    std::fs::write(cluster.path("secret"), "a secret: 100%\n")?;
    let mut provider =
        cluster.program("node").arg("provider.mjs").arg(&dir).arg(format!("{}/", https.url)).start()?;
    let issuer = eventually(60, || {
        provider.ensure_running()?;
        Ok(std::fs::read_to_string(cluster.path("issuer"))?)
    })?;
    let options = "--client-id blockd --client-secret-file secret --group it=admin --group staff=viewer";
    cluster
        .refused(&format!("dashboard set --oidc {issuer} {options}"), "E3125")?
        .mentions(&["certificate"])?;
    cluster.ctl(&format!("dashboard set --oidc {issuer} {options} --oidc-ca provider.pem"))?;
    ensure!(!https.get("/api/v1/login")?.expect(200)?.body.contains("100%"));
    eventually(30, || {
        ensure!(Page::new(https).call("GET /session")?.json()?["oidc"] == true);
        Ok(())
    })?;
    Ok(provider)
}

/// Starts a login, and fills in the provider's forms. Returns the page that has started it, and the provider's response.
fn authorize(cluster: &Cluster, anonymous: &Page, person: &str) -> Result<(Page, Value)> {
    let started = anonymous.send("POST /session/oidc", json!({"fresh": true}))?.expect(200)?;
    let mut url = started.json()?.string("url")?.to_owned();
    std::fs::write(cluster.path("jar"), "")?;
    let mut forms = [format!("prompt=login&login={person}"), "prompt=consent".to_owned()].into_iter();
    for _ in 0..10 {
        if let Some((_, query)) = url.split_once("/?") {
            let value = |key: &str| query.split('&').find_map(|pair| pair.strip_prefix(key));
            let code = value("code=").with_context(|| format!("no code in {url}"))?;
            return Ok((anonymous.after(started)?, json!({"code": code, "state": value("state=")})));
        }
        let mut curl = cluster.program("curl");
        curl.words("-fsS --noproxy * --cacert provider.pem -b jar -c jar -o /dev/null -w %{redirect_url}");
        if url.contains("/interaction/") {
            curl.arg("--data").arg(forms.next().context("the provider shows a third form")?);
        }
        url = curl.arg(&url).run()?.trim().to_owned();
    }
    bail!("the provider does not redirect to the dashboard")
}

/// Returns the session that the rightful browser still gets afterwards.
fn attack_the_code(cluster: &Cluster, anonymous: &Page) -> Result<Page> {
    const FINISH: &str = "POST /session/oidc/code";
    let (victim, response) = authorize(cluster, anonymous, "ann")?;
    refused(anonymous.send(FINISH, response.clone())?, 409, "E3125")?;
    refused(victim.send_from("https://evil.example", FINISH, response.clone())?, 403, "E2612")?;
    let (other, own) = authorize(cluster, anonymous, "impostor")?;
    refused(other.send(FINISH, json!({"code": own["code"], "state": response["state"]}))?, 409, "E3125")?;
    // A thief puts the code into another login, whose PKCE verifier differs.
    let (thief, own) = authorize(cluster, anonymous, "impostor")?;
    let injected =
        thief.send(FINISH, json!({"code": response["code"], "state": own["state"]}))?.expect(409)?;
    ensure!(injected.body.contains("invalid_grant"), "{injected:?}");

    let session = victim.after(victim.send(FINISH, response.clone())?)?;
    refused(victim.send(FINISH, response)?, 409, "E3125")?;
    Ok(session)
}

fn use_a_browser(cluster: &Cluster, https: &Https) -> Result<()> {
    let browser = Browser::start(cluster)?;
    browser.open(&format!("{}/#/jobs", https.url))?;
    browser.click("//button[.='Use single sign-on']")?;
    browser.fill("//input[@name='login']", "ann")?;
    browser.fill("//input[@name='password']", &format!("any{ENTER}"))?;
    browser.click("//button[.='Continue']")?;
    browser.wait_for("//aside//strong[.='ann']")?;
    ensure!(browser.evaluate("location.search + location.hash")? == "#/jobs");
    Ok(())
}
