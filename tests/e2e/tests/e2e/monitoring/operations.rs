//! Doctor, apply, the export of the configuration and dry runs over HTTP.

use super::http::{Https, Reply};
use anyhow::{Result, ensure};
use client::control::{DEFAULT_TIMEOUT, Rpc};
use client::v1;
use e2e::{Cluster, Host, Json, Run, eventually};
use serde_json::{Value, json};

const FILE: &str = "
plans: {nightly: {for: [project:lab, project:secret], snapshots: {schedule: yearly, keep: {last: 1}}}}
projects: {lab: {}, secret: {}}
volumes:
  lab/db: {size: 4MiB}
  secret/db: {size: 4MiB}
";

fn post(client: &Https, path: &str, body: Value) -> Result<Reply> {
    client.send("POST", &format!("/api/v1{path}"), &[], Some(&body))
}

fn apply(client: &Https, file: &str) -> Result<Reply> {
    post(client, "/apply", json!({"file": file}))
}

fn refused(reply: Reply, status: u16, code: &str) -> Result<()> {
    let error = reply.expect(status)?.json()?;
    ensure!(error["code"] == code, "{error:#}");
    Ok(())
}

fn with_new_token(cluster: &Cluster, admin: &Https, args: &str) -> Result<Https> {
    Ok(admin.with_token(Some(cluster.json(&format!("token create {args}"))?.string("token")?)))
}

/// Returns the JSON of a command without the key that only `blockctl` adds.
fn printed(cluster: &Cluster, args: &str) -> Result<Value> {
    let mut json = cluster.command("--format json").words(args).outcome()?.json()?;
    json.as_object_mut().and_then(|object| object.remove("schema"));
    Ok(json)
}

#[test]
fn apply_export_and_doctor_work_over_http_with_the_rights_of_the_caller() -> Result<()> {
    let cluster = Host::shared()?.cluster(1).start()?;
    let admin = Https::new(&cluster)?;
    eventually(60, || admin.get("/api/v1/export")?.expect(200))?;
    let viewer = with_new_token(&cluster, &admin, "eve --role viewer")?;
    check_apply(&cluster, &admin)?;
    let operator = with_new_token(&cluster, &admin, "ci --role operator --project lab")?;
    refused(apply(&viewer, FILE)?, 403, "E2611")?;
    refused(post(&operator, "/doctor", json!({}))?, 403, "E2611")?;
    check_rights(&cluster, &operator)?;
    check_marks(&cluster, &admin, &operator)?;
    assert_eq!(operator.get("/api/v1/projects/lab")?.expect(200)?.json()?["name"], "lab");
    operator.get("/api/v1/projects/secret")?.expect(403)?;
    admin.get("/api/v1/projects/missing")?.expect(404)?;
    check_hostile_files(&operator)?;
    check_doctor(&cluster, &admin, &viewer)?;
    check_dry_runs(&admin)?;
    check_disconnect(&cluster)?;
    check_overrides(&cluster, &admin)?;
    cluster.destroy()
}

fn check_apply(cluster: &Cluster, admin: &Https) -> Result<()> {
    std::fs::write(cluster.path("f.yaml"), FILE)?;
    let preview = post(admin, "/apply", json!({"file": FILE, "dry_run": true}))?.expect(200)?.json()?;
    assert_eq!(preview, printed(cluster, "apply -f f.yaml --dry-run")?);
    let kinds = |file: &str| apply(admin, file)?.expect(200)?.json()?.strings("changes", "kind");
    assert_eq!(kinds(FILE)?, ["project", "project", "plan", "volume", "volume"]);

    let exported = admin.get("/api/v1/export")?.expect(200)?.json()?;
    assert_eq!(exported, printed(cluster, "config export")?);
    ensure!(
        kinds(exported.string("file")?)?.is_empty() && kinds(&exported["config"].to_string())?.is_empty()
    );

    let narrower = FILE.replace("project:lab, project:secret", "project:lab, guest:secret/db");
    refused(apply(admin, &narrower)?, 400, "E1921")?;
    let confirmed = post(admin, "/apply", json!({"file": narrower, "confirm": true}))?.expect(200)?.json()?;
    assert_eq!(
        confirmed.string("changes/0/details/0")?,
        "for project:lab,project:secret -> guest:secret/db,project:lab"
    );
    refused(apply(admin, "volumes: {lab/db: {size: 4MiB, properties: {zones: a}}}")?, 409, "E2722")
}

fn check_rights(cluster: &Cluster, operator: &Https) -> Result<()> {
    apply(operator, "volumes: {lab/web: {size: 4MiB}}")?.expect(200)?;
    apply(operator, "classes: {gold: {iops: 9000}}")?.expect(403)?;
    // The dry run refuses the second volume before the first is created.
    apply(operator, "volumes: {lab/first: {size: 4MiB}, outside: {size: 4MiB}}")?.expect(403)?;
    let exported = operator.get("/api/v1/export")?.expect(200)?.body;
    ensure!(exported.contains("lab/web") && !exported.contains("lab/first"), "{exported}");
    ensure!(!exported.contains("secret"), "the export reveals another project: {exported}");
    for filter in ["CreateVolume --object lab/web --result ok", "SetClass --result denied"] {
        eventually(60, || {
            let log = cluster.json(&format!("audit list --caller token/ci --action {filter}"))?;
            ensure!(log.strings("records", "address")? == ["127.0.0.1"], "{filter}: {log:#}");
            Ok(())
        })?;
    }
    Ok(())
}

fn check_hostile_files(client: &Https) -> Result<()> {
    let doubling = String::from_iter((1..40).map(|n| format!(", &a{n} [*a{0}, *a{0}]", n - 1)));
    for value in [format!("[&a0 x{doubling}]"), "[".repeat(500_000), "!include /etc/passwd".into()] {
        refused(apply(client, &format!("storage: {{type: {value}}}"))?, 400, "E2720")?;
    }
    Ok(())
}

fn check_doctor(cluster: &Cluster, admin: &Https, viewer: &Https) -> Result<()> {
    cluster.ctl("user create ann --output ann --ttl 3d")?;
    let has_expiry = |report: &Value| report["findings"].to_string().contains("CERTIFICATE_EXPIRING");
    eventually(120, || {
        let served = post(admin, "/doctor", json!({}))?.expect(200)?.json()?;
        ensure!(has_expiry(&served) && served.list("not_checked")?.is_empty(), "{served:#}");
        let local = printed(cluster, "doctor")?;
        ensure!(served.strings("checks", "result")? == local.strings("checks", "result")?, "{served:#}");
        Ok(())
    })?;
    // A viewer may not list the users, but gets the leader's conclusions.
    eventually(120, || {
        let limited = post(viewer, "/doctor", json!({}))?.expect(200)?.json()?;
        ensure!(has_expiry(&limited) && !limited.list("not_checked")?.is_empty(), "{limited:#}");
        Ok(())
    })?;
    let path = post(admin, "/doctor", json!({"volume": "lab/db"}))?.expect(200)?.json()?;
    assert_eq!(path.strings("volume/replicas", "node")?, ["n1"]);
    refused(post(admin, "/doctor", json!({"volume": "nope"}))?, 404, "E1007")
}

fn check_dry_runs(admin: &Https) -> Result<()> {
    let create = |name| post(admin, "/volumes?dry_run=true", json!({"name": name, "size_bytes": 4 << 20}));
    create("trial")?.expect(204)?;
    admin.get("/api/v1/volumes/trial")?.expect(404)?;
    create("lab/db")?.expect(409)?;
    admin.send("DELETE", "/api/v1/volumes/lab%2Fdb?dry_run=true", &[], None)?.expect(204)?;
    admin.get("/api/v1/volumes/lab%2Fdb")?.expect(200)?;
    refused(post(admin, "/examinations?dry_run=true", json!({}))?, 400, "E2613")
}

/// Drops the call as soon as the first volume of its file exists.
fn check_disconnect(cluster: &Cluster) -> Result<()> {
    let file =
        format!("volumes:{}", String::from_iter((0..8).map(|n| format!("\n  part{n}: {{size: 4MiB}}"))));
    let request = v1::ApplyConfigRequest { file, ..Default::default() };
    let config = cluster.path("ann/blockctl.toml");
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let control = client::discovery::discover(&[], Some(&config), DEFAULT_TIMEOUT)?;
        let other = control.patient(8 * DEFAULT_TIMEOUT);
        let call = tokio::spawn(async move { other.call(request, Rpc::apply_config).await });
        while !call.is_finished() && control.volume("part0").await.is_err() {}
        anyhow::Ok(())
    })?;
    eventually(120, || cluster.show("part7")).map(drop)
}

/// A forged mark could make a backup daemon skip data, or delete a snapshot.
fn check_marks(cluster: &Cluster, admin: &Https, operator: &Https) -> Result<()> {
    cluster.json("snapshot create lab/db@marked")?;
    let change = |client: &Https, body: Value| {
        client.send("PATCH", "/api/v1/volumes/lab%2Fdb/snapshots/marked/labels", &[], Some(&body))
    };
    let mark = json!({"backups": {"r": "b1"}});
    change(admin, json!({"marks": mark}))?.expect(204)?;
    refused(change(operator, json!({"marks": mark}))?, 403, "E2101")?;
    refused(change(operator, json!({"unmark": mark}))?, 403, "E2101")?;
    change(operator, json!({"remove": ["blockd.backup.r"]}))?.expect(204)?;
    let snapshot = cluster.json("snapshot show lab/db@marked")?;
    assert_eq!((&snapshot["labels"], &snapshot["marks"]["backups"]), (&json!({}), &mark["backups"]));
    cluster.json("snapshot delete lab/db@marked --yes").map(drop)
}

/// A volume can choose the built-in default against its class, and the export keeps that choice.
fn check_overrides(cluster: &Cluster, admin: &Https) -> Result<()> {
    cluster.json("class create strict write_through=on fail_when_degraded=on chunk_size=16M")?;
    let properties = json!({"class": "strict", "chunk_size": "256M"});
    post(
        admin,
        "/volumes",
        json!({"name": "lax", "size_bytes": 4 << 20, "fail_when_degraded": false, "properties": properties}),
    )?
    .expect(200)?;
    let volume = &cluster.json("config export")?["config"]["volumes"]["lax"];
    ensure!(
        volume["write_through"] == true
            && volume["fail_when_degraded"] == false
            && volume["chunk_size"].is_string(),
        "{volume:#}"
    );
    Ok(())
}
