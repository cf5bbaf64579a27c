//! Backups as the Rust client, the HTTP API, the health checks and the metrics show them.

#[path = "../../../../../crates/client/examples/backups.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod example;

use super::http::Https;
use anyhow::{Context, Result, anyhow, ensure};
use client::JobId;
use client::backup_rows::Commit;
use e2e::{Cluster, Host, Json, eventually};
use schema::rows::{Catalog, RepositorySecret, Standby};
use serde_json::{Value, json};

#[test]
fn clients_start_backups_and_the_cluster_warns_without_any_backup_daemon() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let socket = cluster.dir().join("m1/admin.sock").display().to_string();
    let api = Https::new(&cluster)?;
    let client = runtime.block_on(client::Cluster::connect_to(&[&socket]))?;
    cluster.ctl("dev up --backup")?;
    let added = cluster.json(&format!("repository add nas {}", cluster.path("nas").display()))?;

    runtime.block_on(example::run(&socket, "nas")).map_err(|error| anyhow!("{error}"))?;
    runtime.block_on(use_the_cache(&client))?;
    use_the_http_api(&cluster, &api, |id| Ok(runtime.block_on(client.wait_for_job(id)).map(drop)?))?;
    ensure!(warnings(&cluster)?.is_empty(), "{:?}", warnings(&cluster)?);

    cluster.ctl(
        "plan set nightly --for guest:survey --backups daily --keep-backups daily=30 --hook freeze=missing",
    )?;
    cluster.refused("backup create --plan nightly", "E2830")?;
    ensure!(warnings(&cluster)? == ["BACKUP_FAILED"], "{:?}", warnings(&cluster)?);

    cluster.kill("b1 b2 b3")?;
    let queued = post(&api, "/backups", &json!({"repository": "nas", "volumes": ["survey"]}), 200)?;
    let task = format!("/jobs/{}", queued.string("jobs/0")?);
    post(&api, &format!("{task}/cancel"), &json!({}), 204)?;
    ensure!(get(&api, &task)?["state"] == "cancelled");
    let standby = Standby { repository: "nas".into(), max_lag_ms: 1, ..Standby::default() };
    runtime.block_on(Commit::new().put("remote", &standby).send(client.control()))?;
    let expected = ["BACKUP_FAILED", "STANDBY_LAGGING"];
    ensure!(warnings(&cluster)? == expected, "{:?}", warnings(&cluster)?);
    eventually(60, || {
        ensure!(get(&api, "/standbys")?.strings("standbys", "state")? == ["waiting"]);
        ensure!(get(&api, "/plans")?.string("plans/0/guests/0")? == "survey");
        let page = api.get("/metrics")?.expect(200)?.body;
        for line in [
            r#"blockd_backup_failed{repository="nas",volume="survey"} 1"#,
            r#"blockd_backup_overdue{policy="nightly.nas"} 0"#,
            r#"blockd_drill_failed{repository="nas",volume="survey"} 0"#,
            r#"blockd_standby_lag_seconds{repository="nas",volume="remote"} "#,
            r#"blockd_tier_volumes{tier="hot"} 3"#,
        ] {
            ensure!(page.contains(line), "the metrics lack {line}");
        }
        Ok(())
    })?;
    let sample = client.control().call(client::v1::SampleRequest {}, client::control::Rpc::sample);
    let state = runtime.block_on(sample)?.backups.context("the sample has no backups")?;
    ensure!(state.schedules.iter().any(|schedule| schedule.row.name == "nightly.nas"));
    let mut values = state.rows.iter().filter_map(|row| row.value.as_ref());
    ensure!(!values.any(|value| value.is::<RepositorySecret>() || value.is::<Catalog>()));
    let text = schema::json::of(&state).to_string();
    ensure!(text.contains("survey-copy") && !text.contains(added.string("key")?));
    cluster.destroy()
}

/// Returns the health codes that concern this test.
fn warnings(cluster: &Cluster) -> Result<Vec<String>> {
    let is_ours = |code: &String| {
        ["BACKUP_", "RESTORE_TEST_", "STANDBY_", "TIER_"].iter().any(|start| code.starts_with(start))
    };
    Ok(cluster.json("status")?.strings("checks", "code")?.into_iter().filter(is_ours).collect())
}

fn get(api: &Https, path: &str) -> Result<Value> {
    api.get(&format!("/api/v1{path}"))?.expect(200)?.json()
}

fn post(api: &Https, path: &str, body: &Value, status: u16) -> Result<Value> {
    Ok(api
        .send("POST", &format!("/api/v1{path}"), &[], Some(body))?
        .expect(status)?
        .json()
        .unwrap_or_default())
}

async fn use_the_cache(client: &client::Cluster) -> Result<()> {
    let mut settings = client.cache_settings().await?;
    client.clear_cache().await?;
    settings.compress = true;
    client.configure_cache(settings.clone(), None).await?;
    let stored = client.cache_settings().await?;
    ensure!(stored == settings, "{stored:?}");
    settings.max_bytes = 1;
    ensure!(client.configure_cache(settings, None).await.is_err());
    ensure!(client.create_backup("typo", "survey").await.is_err_and(|error| error.is_not_found()));
    Ok(())
}

fn use_the_http_api(cluster: &Cluster, api: &Https, wait: impl Fn(JobId) -> Result<()>) -> Result<()> {
    let run = |path: &str, body: Value| {
        let task = post(api, path, &body, 200)?;
        wait(JobId(task.string("jobs/0")?[1..].parse()?))
    };
    post(api, "/backups", &json!({"repository": "typo", "volumes": ["survey"]}), 404)?;
    run("/backups", json!({"repository": "nas", "volumes": ["survey-copy"]}))?;
    let listed = get(api, "/backups/nas/survey-copy")?;
    let id = listed.string("backups/0/id")?;
    post(api, "/restores", &json!({"repository": "nas", "backup": id, "name": "survey"}), 409)?;
    run("/restores", json!({"repository": "nas", "backup": id, "name": "again"}))?;
    ensure!(cluster.show("again")?.uint("size_bytes")? == 32 << 20);
    ensure!(get(api, "/backups?volume=survey-copy")?.string("volumes/0/backup/id")? == id);
    ensure!(get(api, "/drills")?.strings("drills", "volume")? == ["survey"]);
    ensure!(get(api, "/tiers")?.strings("tiers", "location")? == ["default", "nas"]);
    ensure!(get(api, "/repositories")?.strings("repositories", "name")? == ["nas"]);
    Ok(())
}
