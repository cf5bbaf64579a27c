//! A real Prometheus scrapes a cluster with the configuration and the rules from `deploy/monitoring`.

use super::http::Https;
use super::rules::{dashboard, panel_queries, read};
use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Host, Json, Process, Run, eventually, prerequisites};
use serde_json::{Value, json};
use std::fs;
use std::time::{Duration, SystemTime};

const NODES: u32 = 4;
/// Every node and every metad is a target.
const TARGETS: usize = NODES as usize + 3;
const TIMEOUT_SECS: u64 = 90;
/// The permitted relative difference between Prometheus's figures and fio's.
const TOLERANCE: f64 = 0.05;
/// The requests have different sizes, so that the throughput does not follow from the IOPS.
const LOAD: &str = "--rw=randrw --bsrange=4k-32k --size=32M --iodepth=8 --time_based";

fn now_secs() -> Result<f64> {
    Ok(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs_f64())
}

/// A Prometheus server. It is killed when dropped.
struct Prometheus {
    _process: Process,
    agent: ureq::Agent,
    url: String,
    token: String,
    started_secs: f64,
}

impl Prometheus {
    /// Follows the monitoring guide, with the metads at `urls` for service discovery.
    fn start(cluster: &Cluster, urls: [&str; 3]) -> Result<Prometheus> {
        let token = cluster.json("token create prometheus --role read-only")?.string("token")?.to_owned();
        fs::create_dir(cluster.path("blockd"))?;
        fs::write(cluster.path("blockd/token"), format!("{token}\n"))?;
        fs::write(cluster.path("blockd/ca.pem"), cluster.ctl("dashboard --ca")?)?;
        fs::write(cluster.path("blockd/rules.yml"), read("deploy/monitoring/rules.yml")?)?;
        let mut config = read("deploy/monitoring/prometheus.yml")?;
        for (from, to) in [
            ("scrape_interval: 15s", "scrape_interval: 1s"),
            ("evaluation_interval: 15s", "evaluation_interval: 2s"),
            ("https://10.0.0.1:7443", urls[0]),
            ("https://10.0.0.2:7443", urls[1]),
            ("https://10.0.0.3:7443", urls[2]),
        ] {
            ensure!(config.contains(from), "the sample configuration lacks `{from}`");
            config = config.replace(from, to);
        }
        fs::write(cluster.path("prometheus.yml"), config)?;

        let script = "exec prometheus --config.file=prometheus.yml --storage.tsdb.path=data \
                      --web.listen-address=127.0.0.1:0 2>prometheus.log";
        let started_secs = now_secs()?;
        let process = cluster.program("sh").args(["-c", script]).start()?;
        let url = eventually(TIMEOUT_SECS, || {
            let log = fs::read_to_string(cluster.path("prometheus.log"))?;
            let line = log.lines().find(|line| line.contains("\"TLS is disabled.\""));
            let address = line.and_then(|line| line.split(' ').find_map(|w| w.strip_prefix("address=")));
            Ok(format!("http://{}", address.with_context(|| format!("Prometheus does not listen:\n{log}"))?))
        })?;
        let config = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
        let agent = config.timeout_global(Some(Duration::from_secs(TIMEOUT_SECS))).build().new_agent();
        Ok(Prometheus { _process: process, agent, url, token, started_secs })
    }

    /// Calls the HTTP API, and returns the response's `data`.
    fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Value> {
        let request = self.agent.get(format!("{}/api/v1/{path}", self.url));
        let body = request.query_pairs(parameters.iter().copied()).call()?.body_mut().read_to_string()?;
        let mut response: Value = serde_json::from_str(&body).with_context(|| body.clone())?;
        ensure!(response["status"] == "success", "{path} {parameters:?} failed: {body}");
        Ok(response["data"].take())
    }

    /// Returns the value of a query that yields exactly one series.
    fn value(&self, query: &str) -> Result<f64> {
        let data = self.get("query", &[("query", query)])?;
        ensure!(data.list("result")?.len() == 1, "expected one series from {query}: {data}");
        Ok(data.string("result/0/value/1")?.parse()?)
    }

    /// Waits until a query yields exactly one series.
    fn wait_for(&self, query: &str) -> Result<()> {
        eventually(TIMEOUT_SECS, || self.value(query)).map(drop)
    }

    /// Runs a query of the dashboard as Grafana would, and returns whether it yields a finite number.
    fn has_data(&self, target: &Value) -> Result<bool> {
        let query = substitute(target.string("expr")?);
        let start = self.started_secs.to_string();
        let end = now_secs()?.to_string();
        let data = match target["instant"] == true {
            true => self.get("query", &[("query", &query)])?,
            false => self
                .get("query_range", &[("query", &query), ("start", &start), ("end", &end), ("step", "2")])?,
        };
        let is_finite = |point: &Value| point.string("1").is_ok_and(|n| n.parse().is_ok_and(f64::is_finite));
        Ok(data.list("result")?.iter().any(|series| {
            is_finite(&series["value"]) || series.list("values").is_ok_and(|all| all.iter().any(is_finite))
        }))
    }
}

/// Replaces the dashboard's variables. The node and the volume are those of the guest.
fn substitute(query: &str) -> String {
    let values = [("$cluster", "dev"), ("$node", "n1"), ("$volume", "db"), ("$__rate_interval", "1m")];
    values.iter().fold(query.to_owned(), |query, (variable, value)| query.replace(variable, value))
}

#[test]
#[ignore = "needs Prometheus"]
fn prometheus_agrees_with_fio_and_feeds_the_dashboard_and_the_alerts() -> Result<()> {
    prerequisites::require(&["prometheus", "promtool", "fio"])?;
    // The fourth node gives the cluster a capacity after the loss of one.
    let cluster = Host::exclusive()?.cluster(NODES).start()?;
    simulate_smart_data(&cluster)?;
    cluster.create_volume("db", "64MiB --copies 4")?;
    cluster.ctl("plan set nightly --for guest:db --snapshots daily --keep-snapshots last=2")?;
    let urls: Vec<String> = eventually(TIMEOUT_SECS, || {
        let urls: Vec<String> = serde_json::from_value(cluster.json("dashboard")?["urls"].take())?;
        ensure!(urls.len() == 3, "not all metadata servers have reported their address: {urls:?}");
        Ok(urls.iter().map(|url| url.trim_end_matches('/').to_owned()).collect())
    })?;
    // The first URL stands for a metad that is down. Both others list all targets.
    let prometheus = Prometheus::start(&cluster, ["https://127.0.0.1:1", &urls[1], &urls[2]])?;
    prometheus.wait_for(&format!("count(up) == {TARGETS} and sum(up) == {TARGETS}"))?;
    prometheus.wait_for("blockd_cluster_health")?;
    prometheus.wait_for(&format!("count(blockd_build_info{{exported_daemon=''}}) == {TARGETS}"))?;

    compare_with_fio(&cluster, &prometheus)?;
    let guest = cluster.fio("n1", "db", &format!("{LOAD} --rate_iops=10 --fsync=5 --runtime=1h"))?;
    for rule in ["iops:rate1m", "throughput_bytes:rate1m", "latency_seconds:mean1m", "latency_seconds:p99_5m"]
    {
        prometheus
            .wait_for(&format!("blockd:volume_{rule}{{cluster='dev', volume='db', kind='write'}} > 0"))?;
    }
    check_dashboard_and_node_alert(&cluster, &prometheus)?;
    guest.stop()?;
    check_quorum_alert(&cluster, &prometheus)?;
    drop(prometheus);
    cluster.destroy()
}

/// Gives n1 the file that `blockd smart` would write if its drive were a device.
fn simulate_smart_data(cluster: &Cluster) -> Result<()> {
    let drives = cluster.json("drive list")?;
    let drive =
        drives.list("drives")?.iter().find(|drive| drive["node"] == "n1").context("n1 has no drive")?;
    let read_ms = u64::try_from(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_millis())?;
    let health = json!({ drive.string("id")?: {
        "passed": true, "wear_ratio": 0.12, "media_errors": 0, "temperature_celsius": 41.0, "read_ms": read_ms,
    }});
    let file = cluster.path("health.json");
    fs::write(&file, health.to_string())?;
    cluster.kill("n1")?;
    cluster.edit_config("n1", "", &format!("drive_health_file = \"{}\"\n", file.display()))?;
    cluster.start("n1")
}

fn compare_with_fio(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    let fio = cluster.fio("n1", "db", &format!("{LOAD} --rate_iops=200,100 --runtime=30"))?.finish()?;
    let end = now_secs()?;
    let window = fio.runtime.as_millis();
    for (metric, expected) in [
        ("blockd_volume_requests_total", fio.iops),
        ("blockd_volume_bytes_total", fio.bytes as f64 / fio.runtime.as_secs_f64()),
    ] {
        let query = format!("sum(rate({metric}{{volume='db', kind=~'read|write'}}[{window}ms] @ {end:.3}))");
        let measured = prometheus.value(&query)?;
        let difference = measured / expected - 1.0;
        eprintln!("{metric}: fio {expected:.1}/s, Prometheus {measured:.1}/s ({:+.2} %)", difference * 100.0);
        ensure!(difference.abs() <= TOLERANCE, "{query} is {measured}, but fio measured {expected}");
    }
    Ok(())
}

/// Runs `promtool check metrics` on the page of every target, except that of the node `dead`.
fn check_pages(cluster: &Cluster, prometheus: &Prometheus, dead: &str) -> Result<()> {
    let https = Https::new(cluster)?.with_token(Some(&prometheus.token));
    let targets = prometheus.get("targets", &[])?;
    let alive = targets.list("activeTargets")?.iter().filter(|target| target["labels"]["node"] != dead);
    let urls =
        alive.map(|target| target.string("scrapeUrl").map(String::from)).collect::<Result<Vec<_>>>()?;
    assert_eq!(urls.len(), TARGETS - 1, "{urls:?}");
    for url in urls {
        fs::write(cluster.path("page"), https.get(&url)?.expect(200)?.body)?;
        let page = fs::File::open(cluster.path("page"))?;
        cluster.program("promtool").words("check metrics").stdin(page).run().context(url)?;
    }
    Ok(())
}

/// Each query must return data either from the healthy cluster, or with a blocked job and a dead node.
fn check_dashboard_and_node_alert(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    let dashboard = dashboard()?;
    let mut without_data = panel_queries(&dashboard)?;
    let total = without_data.len();
    let mut run_queries = || -> Result<Vec<&str>> {
        for target in without_data.clone() {
            if prometheus.has_data(target)? {
                without_data.retain(|other| *other != target);
            }
        }
        without_data.iter().map(|target| target.string("expr")).collect()
    };
    // This is the only figure that the cluster cannot report once it is unhealthy.
    eventually(TIMEOUT_SECS, || {
        let remaining = run_queries()?;
        ensure!(remaining.iter().all(|query| !query.contains("after_node_loss")), "{remaining:#?}");
        Ok(())
    })?;

    // The volume has a copy on every node, so the drain of one that is down is accepted, but cannot proceed.
    cluster.kill("n4")?;
    eventually(TIMEOUT_SECS, || cluster.ctl("host drain n4"))?;
    prometheus.wait_for("blockd_job_progress_ratio")?;
    check_pages(cluster, prometheus, "n4")?;
    prometheus
        .wait_for("ALERTS{alertname='BlockdNodeDown', alertstate='pending', cluster='dev', node='n4'}")?;
    eventually(TIMEOUT_SECS, || {
        let remaining = run_queries()?;
        ensure!(remaining.is_empty(), "these queries return no data: {remaining:#?}");
        Ok(())
    })?;
    eprintln!("All {total} queries of the dashboard's panels return data");

    for variable in dashboard.list("templating/list")?.iter().filter(|variable| variable["type"] == "query") {
        let query = substitute(variable.string("query")?);
        let arguments = query.strip_prefix("label_values(").and_then(|rest| rest.strip_suffix(')'));
        let (series, label) = arguments.and_then(|all| all.rsplit_once(", ")).context("not label_values")?;
        let values = prometheus.get(&format!("label/{label}/values"), &[("match[]", series)])?;
        let chosen = Value::from(substitute(&format!("${}", variable.string("name")?)));
        ensure!(values.as_array().is_some_and(|all| all.contains(&chosen)), "{query} returns {values}");
    }
    for group in prometheus.get("rules", &[])?.list("groups")? {
        for rule in group.list("rules")? {
            ensure!(rule["health"] == "ok", "a rule cannot be evaluated: {rule}");
        }
    }
    Ok(())
}

fn check_quorum_alert(cluster: &Cluster, prometheus: &Prometheus) -> Result<()> {
    let alert = "ALERTS{alertname='BlockdQuorumLost', cluster='dev'}";
    prometheus.wait_for(&format!("absent({alert})"))?;
    for (metads, remaining) in [("m1 m2", 1), ("m3", 0)] {
        cluster.kill(metads)?;
        prometheus.wait_for(&format!("sum(up{{daemon='metad'}}) == {remaining}"))?;
        prometheus.wait_for(&format!("timestamp({alert}) > {}", now_secs()?))?;
    }
    // The nodes still accept the token, although they cannot check it.
    prometheus.wait_for(&format!("sum(up{{daemon='blockd'}}) == {}", NODES - 1))
}
