//! The routes behind the dashboard's forms, its list of unprotected volumes and a project's charts.

use super::http::Https;
use anyhow::{Context, Result, ensure};
use e2e::{Host, Json, eventually};
use serde_json::Value;
use std::collections::BTreeSet;

fn get(api: &Https, path: &str) -> Result<Value> {
    api.get(&format!("/api/v1{path}"))?.expect(200)?.json()
}

fn expect_coverage(api: &Https, expected: &[&str]) -> Result<()> {
    eventually(60, || {
        let coverage = get(api, "/backup-coverage")?;
        let rows =
            coverage.strings("volumes", "volume")?.into_iter().zip(coverage.strings("volumes", "state")?);
        let rows = Vec::from_iter(rows.map(|(volume, state)| format!("{volume} {state}")));
        ensure!(rows == expected, "{coverage:#}");
        Ok(())
    })
}

#[test]
fn every_setting_is_described_and_coverage_follows_volumes_instead_of_names() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let api = Https::new(&cluster)?;
    let settings = get(&api, "/settings")?;
    let keys = BTreeSet::from_iter(settings["settings"].as_object().context("no settings")?.keys().cloned());
    assert_eq!(BTreeSet::from_iter(get(&api, "/forms")?.strings("settings", "key")?), keys);
    let preview = get(&api, "/schedule-preview?schedule=hourly")?;
    assert_eq!(preview.uint("runs_ms/1")? - preview.uint("runs_ms/0")?, 3_600_000);
    api.get("/api/v1/schedule-preview?schedule=sometimes")?.expect(400)?;

    cluster.ctl("dev up --backup")?;
    cluster.ctl(&format!("repository add nas {}", cluster.path("nas").display()))?;
    cluster.ctl("project create lab")?;
    cluster.create_volume("db", "8MiB")?;
    cluster.create_volume("lab/web", "8MiB")?;
    cluster.ctl("plan set weekly --for guest:db --backups weekly --keep-backups weekly=52")?;
    cluster.ctl("backup create --plan weekly")?;
    expect_coverage(&api, &["db protected", "lab/web unprotected"])?;
    cluster.ctl("volume delete db --now --with-snapshots --yes")?;
    cluster.create_volume("db", "8MiB")?;
    expect_coverage(&api, &["db waiting", "lab/web unprotected", "db absent"])?;

    let token = cluster.json("token create member --role viewer --project lab")?;
    let member = api.with_token(Some(token.string("token")?));
    expect_coverage(&member, &["lab/web unprotected"])?;
    get(&member, "/volumes/lab%2Fweb/history")?;
    member.get("/api/v1/volumes/db/history")?.expect(404)?;
    cluster.destroy()
}
