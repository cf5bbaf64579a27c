//! The HTTP API.

use super::http::{Https, Reply};
use crate::MIB;
use anyhow::{Context, Result, bail, ensure};
use e2e::{Cluster, Host, Json, Run, eventually};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader};

#[test]
fn the_http_api_authenticates_acts_streams_and_outlasts_the_quorum() -> Result<()> {
    let cluster = Host::shared()?.cluster(4).set("trash=1h").start()?;
    let admin = Https::new(&cluster)?;
    let with_new_token = |args: &str| -> Result<Https> {
        Ok(admin.with_token(Some(cluster.json(&format!("token create {args}"))?.string("token")?)))
    };
    let ann = with_new_token("ann --role admin")?;
    let reader = with_new_token("reader --role read-only")?;
    // The server will first see this token without a quorum.
    let unused = with_new_token("unused --role read-only")?;
    eventually(60, || admin.get("/healthz")?.expect(200))?;

    check_refusals(&admin, &reader)?;
    check_sessions(&admin)?;
    check_revocation_during_a_request(&cluster, &admin)?;
    admin.get(&format!("/api/v1/volumes/{}", "a".repeat(20_000)))?.expect(404)?;
    let mut stream = Stream::open(&reader, &[])?;
    let start = stream.next("overview")?.uint("sample/last_event")?;
    check_volume_actions(&cluster, &ann)?;
    check_drains(&ann)?;
    check_projects_and_pools(&cluster, &ann)?;
    check_encryption(&cluster, &ann, &reader)?;
    check_same_json(&cluster, &ann)?;
    check_request_ids(&ann)?;

    let first = stream.next("event")?;
    ensure!(first.uint("number")? == start + 1, "{first}");
    while !stream.next("event")?["caller"].as_str().is_some_and(|caller| caller.starts_with("token/ann@")) {}
    let resumed = Stream::open(&reader, &[("last-event-id", &start.to_string())])?.next("event")?;
    ensure!(resumed == first, "{resumed} differs from {first}");

    let cookie = log_in(&reader)?;
    cluster.ctl("token revoke reader --yes")?;
    refused(reader.get("/api/v1/overview")?, 401, "E2610")?;
    refused(
        admin.with_token(None).send("GET", "/api/v1/overview", &[("cookie", &cookie)], None)?,
        401,
        "E2610",
    )?;
    stream.wait_for_end()?;

    check_outage(&cluster, &admin, &unused)?;
    refused(reader.get("/api/v1/overview")?, 401, "E2610")?;
    cluster.destroy()
}

/// An open stream of server-sent events.
pub struct Stream(std::io::Lines<BufReader<ureq::BodyReader<'static>>>);

impl Stream {
    pub fn open(client: &Https, headers: &[(&str, &str)]) -> Result<Stream> {
        let response = client.open("GET", "/api/v1/stream", headers, None)?;
        ensure!(response.status() == 200, "{response:?}");
        Ok(Stream(BufReader::new(response.into_body().into_reader()).lines()))
    }

    /// Returns the data of the next message of this kind.
    fn next(&mut self, kind: &str) -> Result<Value> {
        let mut is_wanted = false;
        for line in &mut self.0 {
            match line?.split_once(": ") {
                Some(("event", name)) => is_wanted = name == kind,
                Some(("data", data)) if is_wanted => return Ok(serde_json::from_str(data)?),
                _ => {}
            }
        }
        bail!("the stream ended without a message of the kind {kind}")
    }

    pub fn wait_for_end(mut self) -> Result<()> {
        self.0.try_for_each(|line| line.map(drop)).context("the stream did not end")
    }
}

pub fn refused(reply: Reply, status: u16, code: &str) -> Result<()> {
    let error = reply.expect(status)?.json()?;
    ensure!(error["code"] == code && !error.string("remedy")?.is_empty(), "expected {code}: {error}");
    Ok(())
}

fn read(client: &Https, path: &str) -> Result<Value> {
    client.get(&format!("/api/v1{path}"))?.expect(200)?.json()
}

fn post(client: &Https, path: &str, body: Value) -> Result<Reply> {
    client.send("POST", &format!("/api/v1{path}"), &[], Some(&body))
}

/// Returns the `Cookie` header of a new session.
fn log_in(client: &Https) -> Result<String> {
    let reply = client.send("POST", "/api/v1/session", &[], None)?.expect(200)?;
    let (cookie, attributes) = reply.header("set-cookie")?.split_once(';').context("no attributes")?;
    ensure!(
        cookie.starts_with("__Host-") && attributes.contains("Secure; HttpOnly; SameSite=Strict"),
        "{reply:?}"
    );
    Ok(cookie.to_owned())
}

fn check_refusals(admin: &Https, reader: &Https) -> Result<()> {
    let anonymous = admin.with_token(None);
    let page = anonymous.get("/")?.expect(200)?;
    ensure!(page.header("content-security-policy")?.contains("frame-ancestors 'none'"));
    ensure!(anonymous.get("/ca.pem")?.expect(200)?.body.starts_with("-----BEGIN CERTIFICATE-----"));
    ensure!(read(&anonymous, "/session")? == json!({"name": null, "role": null, "may_change": false}));
    let session = read(admin, "/session")?;
    ensure!(session["base_role"] == "admin" && session["project"].is_null(), "{session}");
    refused(anonymous.get("/metrics")?, 401, "E2610")?;
    refused(admin.with_token(Some(&grpc::pki::generate_api_token())).get("/api/v1/volumes")?, 401, "E2610")?;
    refused(post(reader, "/volumes", json!({"name": "v", "size_bytes": MIB}))?, 403, "E2611")?;
    ensure!(reader.get("/api/v1/volumes")?.expect(200)?.header("cache-control")? == "no-store");

    // An option that is ignored could make a script act on the wrong volumes.
    refused(admin.get("/api/v1/volumes?selector=a")?, 400, "E2613")?;
    refused(admin.send("DELETE", "/api/v1/volumes/v", &[], Some(&json!({"now": true})))?, 400, "E2613")?;
    refused(post(admin, "/balance?pretend=true", json!({}))?, 400, "E2613")?;
    refused(admin.get("/api/v1/nothing")?, 404, "E2614")?;
    refused(admin.get("/api/v1/jobs/j1/cancel")?, 405, "E2614")?;
    refused(admin.get("/api/v1/search/volumes?sort=colour")?, 400, "E2613")?;
    refused(post(admin, "/volumes", json!({"name": "v", "size": "1GiB"}))?, 400, "E2613")?;
    refused(post(admin, "/volumes", json!({"name": "v".repeat(33_000), "size_bytes": MIB}))?, 413, "E2613")?;
    refused(post(admin, "/volumes", json!({"name": "<b>", "size_bytes": MIB}))?, 400, "E1006")?;
    refused(post(admin, "/jobs/j999/cancel", json!({}))?, 404, "E1007")
}

fn check_revocation_during_a_request(cluster: &Cluster, admin: &Https) -> Result<()> {
    let fired = admin.with_token(Some(cluster.json("token create fired --role admin")?.string("token")?));
    let mut revocation = None;
    let body = json!({"name": "late", "size_bytes": MIB});
    let status = fired
        .post_slowly("/api/v1/volumes", &body, || revocation = Some(cluster.ctl("token revoke fired --yes")));
    revocation.context("the body was not sent")??;
    // On a very slow machine, the body's deadline passes first.
    ensure!(!matches!(status, Ok(200..300)), "a revoked token has created a volume");
    admin.get("/api/v1/volumes/late")?.expect(404)?;
    Ok(())
}

fn check_sessions(admin: &Https) -> Result<()> {
    let browser = admin.with_token(None);
    let cookie = log_in(admin)?;
    let send = |method, path, header| browser.send(method, path, &[("cookie", &cookie), header], None);
    let own = ("origin", &*admin.url);
    let undrain = "/api/v1/nodes/n9/undrain";
    let foreign = [
        ("origin", "https://127.0.0.1:8006"),
        ("origin", "null"),
        ("sec-fetch-site", "same-site"),
        ("accept", "*/*"),
    ];
    for header in foreign {
        refused(send("POST", undrain, header)?, 403, "E2612")?;
    }
    refused(send("POST", undrain, own)?, 404, "E1007")?;
    refused(send("POST", "/api/v1/session", own)?, 400, "E2613")?;

    let mut stream = Stream::open(&browser, &[("cookie", &cookie)])?;
    stream.next("overview")?;
    send("DELETE", "/api/v1/session", own)?.expect(204)?;
    refused(send("GET", "/api/v1/overview", own)?, 401, "E2610")?;
    stream.wait_for_end()
}

fn check_volume_actions(cluster: &Cluster, api: &Https) -> Result<()> {
    let delete = |path: &str| api.send("DELETE", &format!("/api/v1/volumes/{path}"), &[], None);
    let names = |query: &str| read(api, &format!("/search/volumes{query}"))?.strings("volumes", "name");
    ensure!(names("")?.is_empty());
    post(api, "/volumes", json!({"name": "web", "size_bytes": 32 * MIB}))?.expect(200)?;
    ensure!(names("")? == ["web"], "the shared list hides the caller's own change");
    refused(post(api, "/volumes", json!({"name": "web", "size_bytes": MIB}))?, 409, "E1008")?;
    cluster.wait("web", "healthy")?;
    post(api, "/volumes/web/grow", json!({"size_bytes": 64 * MIB}))?.expect(200)?;
    cluster.wait("web", "healthy")?;
    ensure!(
        post(api, "/volumes/web/grow", json!({"size_bytes": 32 * MIB}))?.status / 100 == 4,
        "a volume has shrunk"
    );
    let volume = read(api, "/volumes/web")?;
    let shown = cluster.show("web")?;
    ensure!(volume.uint("size_bytes")? == 64 * MIB, "{volume}");
    ensure!(volume.strings("placement", "drive")? == shown.strings("placement", "drive")?, "{volume}");

    for name in ["monday", "spare"] {
        post(
            api,
            "/snapshots",
            json!({"names": [{"volume": "web", "snapshot": name}], "labels": {"note": "x"}}),
        )?
        .expect(200)?;
    }
    delete("web/snapshots/spare")?.expect(204)?;
    ensure!(read(api, "/volumes/web/snapshots")?.strings("snapshots", "name")? == ["web@monday"]);
    post(api, "/volumes/web/clone", json!({"name": "copy", "snapshot": "monday"}))?.expect(200)?;
    cluster.wait("copy", "healthy")?;
    post(api, "/snapshots", json!({"names": [{"volume": "copy", "snapshot": "first"}]}))?.expect(200)?;
    ensure!(read(api, "/volumes/web/snapshots/monday")?.string("clones/0/name")? == "copy");
    eventually(60, || post(api, "/volumes/copy/rollback", json!({"snapshot": "first"}))?.expect(200))?;
    ensure!(cluster.snapshots("copy")?.len() == 2, "the rollback took no snapshot of the previous state");

    eventually(60, || delete("copy?with_snapshots=true")?.expect(200))?.json()?.uint("retained_until_ms")?;
    let id = read(api, "/trash")?.string("volumes/0/id")?.to_owned();
    post(api, &format!("/trash/@{id}/restore"), json!({"name": "again"}))?.expect(200)?;
    ensure!(names("")? == ["again", "web"] && names("?search=WE")? == ["web"]);

    eventually(60, || {
        let first = read(api, "/history/io?volume=web")?.uint("time_ms/0")?;
        ensure!(first + 2000 > volume.uint("created_ms")?, "the history starts before the volume");
        read(api, "/history/capacity?range=year")?.uint("time_ms/0").map(drop)
    })
}

fn check_projects_and_pools(cluster: &Cluster, api: &Https) -> Result<()> {
    let send = |client: &Https, method, path: &str, body: Value| {
        client.send(method, &format!("/api/v1{path}"), &[], Some(&body))
    };
    send(api, "PUT", "/classes/gold", json!({"properties": {"iops": "9000"}}))?.expect(204)?;
    send(api, "PATCH", "/classes/gold", json!({"properties": {"copies": "1"}}))?.expect(204)?;
    send(api, "PUT", "/projects/lab", json!({"properties": {"quota": "2MiB"}}))?.expect(204)?;
    let token = cluster.json("token create member --role admin --project lab")?;
    let member = api.with_token(Some(token.string("token")?));
    let volume = |name, size| json!({"name": name, "size_bytes": size, "properties": {"class": "gold"}, "labels": {"a": "1", "b": "2"}});
    post(&member, "/volumes", volume("lab/v", MIB))?.expect(200)?;
    refused(post(&member, "/volumes", volume("lab/w", 2 * MIB))?, 409, "E2705")?;
    send(&member, "PATCH", "/projects/lab", json!({"properties": {"quota": "none"}}))?.expect(403)?;
    send(&member, "PATCH", "/volumes/lab%2Fv", json!({"properties": {"iops": "none"}}))?.expect(403)?;
    send(&member, "PATCH", "/volumes/lab%2Fv", json!({"remove_labels": ["a"]}))?.expect(204)?;
    send(api, "PATCH", "/volumes/lab%2Fv", json!({"properties": {"iops": "500"}}))?.expect(204)?;

    let properties = &read(&member, "/volumes/lab%2Fv/properties")?["properties"];
    ensure!(
        properties["iops"] == json!({"value": "500", "source": "local", "ignored_because": null}),
        "{properties}"
    );
    ensure!(
        properties["copies"] == json!({"value": "1", "source": "class gold", "ignored_because": null}),
        "{properties}"
    );
    ensure!(read(api, "/search/volumes?selector=b=2,!a")?.strings("volumes", "name")? == ["lab/v"]);
    ensure!(read(api, "/projects")?["projects"][0]["provisioned_bytes"] == MIB);
    ensure!(read(api, "/classes")?.strings("classes", "name")?.contains(&"gold".into()));
    let changes = read(api, "/audit?caller=token/member&object=lab/v&result=ok")?;
    ensure!(changes.strings("records", "action")? == ["CreateVolume", "SetVolume"], "{changes}");

    post(api, "/pools/fast/drives", json!({"drives": [], "create": true}))?.expect(200)?;
    ensure!(read(api, "/pools")?.strings("pools", "name")? == ["default", "fast"]);
    let refusal = post(api, "/volumes/lab%2Fv/move", json!({"pool": "fast"}))?.json()?;
    ensure!(refusal["code"] == "E2734", "{refusal}");
    api.send("DELETE", "/api/v1/pools/fast", &[], None)?.expect(204)?;
    refused(api.send("DELETE", "/api/v1/projects/lab", &[], None)?, 409, "E2703")?;
    refused(api.send("DELETE", "/api/v1/classes/gold", &[], None)?, 409, "E2703")
}

fn check_encryption(cluster: &Cluster, api: &Https, reader: &Https) -> Result<()> {
    cluster.ctl("key generate")?;
    let clone = json!({"name": "secret", "snapshot": "monday", "properties": {"encryption": "on"}});
    post(api, "/volumes/web/clone", clone)?.expect(200)?;
    let plain = read(api, "/volumes/web")?;
    let secret = read(api, "/volumes/secret")?;
    ensure!(plain["encrypted"] == false && plain["key"].is_null(), "{plain}");
    ensure!(secret["encrypted"] == true && secret["inherits_plaintext"] == true, "{secret}");
    for (name, is_encrypted) in [("web", false), ("secret", true)] {
        ensure!(
            read(api, &format!("/search/volumes?search={name}"))?["volumes"][0]["encrypted"] == is_encrypted
        );
    }
    let listed = read(reader, "/keys")?;
    ensure!(listed.strings("keys", "id")? == [secret.string("key")?], "{listed}");
    ensure!(
        listed.string("keys/0/needed_by/0")? == "secret" && listed.list("metads")?.len() == 3,
        "{listed}"
    );

    cluster.ctl("key generate")?;
    let rotated = api.send("POST", "/api/v1/keys/rotate", &[], None)?.expect(200)?.json()?;
    ensure!(rotated.string("replaced/0")? == listed.string("keys/0/wrapping_key")?, "{rotated}");
    ensure!(rotated["wrapping_kind"] == "file", "{rotated}");
    ensure!(read(reader, "/keys")?.string("keys/0/wrapping_key")? == rotated.string("wrapping_key")?);
    Ok(())
}

fn check_drains(api: &Https) -> Result<()> {
    let drive = read(api, "/drives")?.string("drives/0/id")?.to_owned();
    let node = read(api, "/nodes")?.string("nodes/0/name")?.to_owned();
    for (list, id) in [("drives", drive), ("nodes", node)] {
        let wait_for = |prefix: &str| {
            eventually(60, || {
                let listed = read(api, &format!("/{list}"))?;
                ensure!(listed.string(&format!("{list}/0/state"))?.starts_with(prefix), "{listed}");
                Ok(())
            })
        };
        let started = post(api, &format!("/{list}/{id}/drain"), json!({}))?.expect(200)?.json()?;
        wait_for("drain")?;
        ensure!(read(api, "/jobs")?.list("jobs")?.iter().any(|job| job["job"] == started["job"]["job"]));
        let watch = format!("/api/v1/watch/jobs/{}", started.string("job/job")?);
        let stream = api.open("GET", &watch, &[], None)?.into_body().into_reader();
        refused(post(api, &format!("/{list}/{id}/undrain"), json!({"drain": true}))?, 400, "E2613")?;
        post(api, &format!("/{list}/{id}/undrain"), json!({}))?.expect(200)?;
        let messages = std::io::read_to_string(stream)?;
        let last: Value = messages.rsplit_once("data: ").context("the stream is empty")?.1.parse()?;
        ensure!(["done", "cancelled"].contains(&last.string("state")?), "{messages}");
        wait_for("up")?;
    }
    Ok(())
}

fn check_outage(cluster: &Cluster, admin: &Https, unused: &Https) -> Result<()> {
    let targets = eventually(60, || {
        let targets = admin.get("/prometheus/targets")?.expect(200)?.json()?;
        ensure!(targets.as_array().is_some_and(|all| all.len() == 7), "{targets}");
        ensure!(admin.get("/metrics")?.expect(200)?.body.contains("\nblockd_cluster_health "));
        Ok(targets)
    })?;
    let own = read(admin, "/overview")?.string("host")?.to_owned();
    let others: Vec<_> = ["m1", "m2", "m3"].into_iter().filter(|name| *name != own).collect();
    let mut stream = Stream::open(admin, &[])?;
    cluster.kill(&others.join(" "))?;
    while stream.next("overview")?["outage"]["code"] != "METADATA_NO_QUORUM" {}

    let overview = read(unused, "/overview")?;
    ensure!(overview["health"] == "HEALTH_ERR" && overview.uint("sample/status/nodes")? == 4, "{overview}");
    log_in(unused)?;
    read(unused, "/history/io")?;
    let metrics = unused.get("/metrics")?.expect(200)?.body;
    ensure!(
        metrics.contains("\nmetad_raft_term ") && !metrics.contains("blockd_cluster_health"),
        "{metrics}"
    );
    ensure!(unused.get("/prometheus/targets")?.json()? == targets);
    admin.get("/healthz")?.expect(503)?;
    refused(admin.get("/api/v1/volumes")?, 503, "E1900")?;
    refused(post(admin, "/volumes", json!({"name": "late", "size_bytes": MIB}))?, 503, "E1900")
}

fn check_same_json(cluster: &Cluster, api: &Https) -> Result<()> {
    for (command, path) in [
        ("volume list", "/volumes"),
        ("volume show web", "/volumes/web?chunk_limit=1024"),
        ("volume show --properties web", "/volumes/web/properties"),
        ("volume list --trash", "/trash"),
        ("snapshot list", "/snapshots"),
        ("host list", "/nodes"),
        ("host ok-to-stop n1", "/nodes/n1/ok-to-stop"),
        ("drive list", "/drives"),
        ("pool list", "/pools"),
        ("project list", "/projects"),
        ("class list", "/classes"),
        ("plan list", "/plans"),
        ("job list", "/jobs"),
        ("key list", "/keys"),
        ("repository list", "/repositories"),
        ("timeline", "/guests"),
        ("standby list", "/standbys"),
        ("tier list", "/tiers"),
        ("tier list --volumes", "/volume-tiers"),
        ("lifecycle rule list", "/lifecycle/rules"),
        ("token list", "/tokens"),
        ("user list", "/users"),
        ("events", "/events"),
        ("config get", "/settings"),
        ("host list --metadata", "/metads"),
        ("host list --versions", "/versions"),
        ("drive list --orphans", "/orphans"),
    ] {
        // The state may change between the two requests.
        eventually(60, || {
            let mut printed = cluster.command(&format!("--format json {command}")).outcome()?.json()?;
            printed.as_object_mut().context("the output is not an object")?.remove("schema");
            let served = read(api, path)?;
            ensure!(printed == served, "{command} prints {printed}, but {path} returns {served}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Only an equal request counts as a retry, even if a script uses one id for everything.
fn check_request_ids(api: &Https) -> Result<()> {
    for name in ["retried-a", "retried-a", "retried-b"] {
        let body = json!({"name": name, "properties": {"iops": "500"}, "request_id": "ab".repeat(16)});
        api.send("POST", "/api/v1/classes", &[], Some(&body))?.expect(204)?;
    }
    let names = read(api, "/classes")?.strings("classes", "name")?;
    ensure!(names.iter().filter(|name| name.starts_with("retried-")).count() == 2, "{names:?}");
    Ok(())
}
