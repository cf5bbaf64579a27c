//! Alerts by e-mail, with aiosmtpd as the mail server, by webhook and as heartbeats.

use super::http::Https;
use anyhow::{Context, Result, ensure};
use e2e::webhook::{SECRET_PATH, listen};
use e2e::{Cluster, Host, Json, Process, Run, eventually, prerequisites, wait_until};
use serde_json::{Value, json};
use std::process::Command;
use std::time::Duration;

const TIMEOUT_SECS: u64 = 180;
const ADDRESSES: &str = "--from blockd@example.com --to ann@example.com --to bob@example.com";
const LOGIN: &str = "--smtp-user ann --secret-file right --ca-file smtp.pem";

/// Starts the server, and returns its ports with STARTTLS, with TLS and without TLS.
fn start_server(cluster: &Cluster) -> Result<(Process, [u16; 3])> {
    prerequisites::require(&["aiosmtpd", "openssl"])?;
    let mut openssl = cluster.program("openssl");
    openssl.words("req -x509 -newkey rsa:2048 -nodes -keyout smtp.key -out smtp.pem -subj /CN=mail");
    // By default, openssl marks the certificate as that of an authority.
    openssl.words("-addext subjectAltName=IP:127.0.0.1").run()?;
    for password in ["right", "wrong"] {
        std::fs::write(cluster.path(password), format!("s3cr3t-{password}\n"))?;
    }
    // Another Python on the PATH would not find Debian's modules.
    let mut python = Command::new("/usr/bin/python3");
    let mut server =
        python.current_dir(cluster.path("")).args(["-c", include_str!("smtp_server.py")]).start()?;
    let ports = eventually(TIMEOUT_SECS, || {
        server.ensure_running()?;
        Ok(serde_json::from_slice::<[u16; 3]>(&std::fs::read(cluster.path("ports"))?)?)
    })?;
    Ok((server, ports))
}

fn mails(cluster: &Cluster) -> Result<Vec<Value>> {
    let text = std::fs::read_to_string(cluster.path("mails"))?;
    let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    complete.map(|line| Ok(serde_json::from_str(line)?)).collect()
}

/// Returns the number of mails with a line that starts with `start` and contains `phrase`.
fn count(cluster: &Cluster, start: &str, phrase: &str) -> Result<usize> {
    let bodies = json!({"mails": mails(cluster)?}).strings("mails", "body")?;
    let is_match = |line: &str| line.starts_with(start) && line.contains(phrase);
    Ok(bodies.iter().filter(|body| body.lines().any(is_match)).count())
}

fn wait_for(cluster: &Cluster, start: &str, phrase: &str) -> Result<()> {
    eventually(TIMEOUT_SECS, || {
        ensure!(count(cluster, start, phrase)? > 0, "no {start} {phrase} in {:#?}", mails(cluster)?);
        Ok(())
    })
}

#[test]
#[ignore = "needs aiosmtpd"]
fn mail_needs_a_trusted_server_and_the_password_which_is_never_shown() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let (_server, [starttls, tls, plain]) = start_server(&cluster)?;
    let set = |scheme: &str, port: u16, options: &str| {
        format!("alert set mail email {scheme}://127.0.0.1:{port} {ADDRESSES} {options}")
    };
    let mut printed = cluster.refused(&set("smtp+insecure", plain, LOGIN), "E3180")?.stderr;
    for (command, reason) in [
        (set("smtp", starttls, &format!("{LOGIN} --to gone@example.com")), "550"),
        (set("smtp", plain, LOGIN), "STARTTLS"),
        (set("smtp", starttls, "--smtp-user ann --secret-file right"), "certificate"),
        (set("smtps", tls, "--smtp-user ann --secret-file right"), "certificate"),
        (set("smtp", starttls, LOGIN).replace("127.0.0.1", "localhost"), "certificate"),
        (set("smtp", starttls, &LOGIN.replace("right", "wrong")), "535"),
    ] {
        cluster.ctl(&command)?;
        printed += &cluster.refused("alert test mail", "E3181")?.mentions(&[reason])?.stderr;
    }
    assert!(cluster.json("alert list")?.string("targets/0/last_error")?.contains("535"));
    assert!(cluster.json("status")?.to_string().contains("ALERT_UNDELIVERED"));
    assert!(mails(&cluster)?.is_empty());

    let api = Https::new(&cluster)?;
    for command in [set("smtp+insecure", plain, ""), set("smtps", tls, LOGIN), set("smtp", starttls, LOGIN)] {
        printed += &cluster.ctl(&command)?;
        cluster.ctl("--dry-run alert test mail")?;
        api.send("POST", "/api/v1/alert-targets/mail/test", &[], None)?.expect(204)?;
    }
    assert_eq!(count(&cluster, "Cluster", "as a test")?, 3);
    assert_eq!(mails(&cluster)?[0]["to"], json!(["ann@example.com", "bob@example.com"]));
    assert!(!cluster.json("status")?.to_string().contains("ALERT_UNDELIVERED"));

    for route in ["alert-targets", "sample", "export"] {
        printed += &api.get(&format!("/api/v1/{route}"))?.expect(200)?.body;
    }
    for command in ["audit list", "events --limit 10000"] {
        printed += &cluster.json(command)?.to_string();
    }
    for metad in ["m1", "m2", "m3"] {
        printed += &std::fs::read_to_string(cluster.dir().join(metad).join("log"))?;
    }
    assert!(printed.contains("Set alert target mail") && !printed.contains("s3cr3t"), "{printed}");
    cluster.ctl("alert remove mail")?;
    cluster.refused("alert remove mail", "E1007")?;
    cluster.destroy()
}

#[test]
#[ignore = "needs aiosmtpd, and waits for two minutes"]
fn a_problem_and_its_end_are_mailed_once_across_leaders_and_a_lost_quorum() -> Result<()> {
    let cluster = Host::shared()?.cluster(4).start()?;
    let (_server, [port, ..]) = start_server(&cluster)?;
    cluster.ctl(&format!(
        "alert set mail email smtp://127.0.0.1:{port} --to gone@example.com {ADDRESSES} {LOGIN}"
    ))?;
    cluster.ctl("alert set dead ntfy http://127.0.0.1:9/topic")?;
    cluster.kill("n4")?;
    wait_for(&cluster, "Host n4", "is down")?;
    // The leader stores a delivery before it starts the next one.
    wait_for(&cluster, "  Code", "ALERT_UNDELIVERED")?;
    cluster.ctl("alert remove dead")?;

    cluster.kill("m1 m2")?;
    wait_for(&cluster, "The metadata server on m3", "cannot reach a leader")?;
    // No process remains that remembers any of the messages.
    wait_until("m3 to store its message", TIMEOUT_SECS, || {
        let mut grep = cluster.program("grep");
        grep.words(r#"-r --include alerts.json "delivered":1"#).arg(cluster.dir().join("m3"));
        Ok(grep.outcome()?.status.success())
    })?;
    cluster.kill("m3")?;
    cluster.start("m1 m2 m3")?;
    wait_for(&cluster, "Resolved", "m3 cannot reach a leader")?;
    assert_eq!(count(&cluster, "Resolved: Host", "n4")?, 0);

    cluster.start("n4")?;
    wait_for(&cluster, "Resolved: Host", "n4")?;
    assert_eq!(count(&cluster, "Host n4", "is down")?, 1);
    assert_eq!(count(&cluster, "The metadata server on m3", "cannot reach a leader")?, 1);
    cluster.destroy()
}

#[test]
#[ignore = "waits for half a minute"]
fn a_node_in_maintenance_raises_no_alert_but_another_node_does() -> Result<()> {
    let cluster = Host::shared()?.cluster(5).start()?;
    let (origin, messages) = listen()?;
    cluster.create_volume("v", "8MiB")?;
    wait_until("a healthy cluster", TIMEOUT_SECS, || Ok(cluster.json("status")?["health"] == "HEALTH_OK"))?;
    cluster.ctl(&format!("alert set chat webhook {origin}{SECRET_PATH}"))?;
    let replicas = cluster.replicas("v")?;
    let planned = &replicas[0];
    let spare = cluster.nodes().into_iter().find(|node| !replicas.contains(node)).context("no spare host")?;
    let expect_only = |node: &str| -> Result<()> {
        let message = messages.recv_timeout(Duration::from_secs(TIMEOUT_SECS))?;
        let news = message.list("incidents")?.iter().filter(|incident| incident["state"] != "open");
        ensure!(
            news.count() == 1 && message["incidents"][0]["key"] == format!("HOST_DOWN/{node}"),
            "{message}"
        );
        ensure!(message.string("text")?.contains("\nDashboard: https://"), "{message}");
        Ok(())
    };
    cluster.ctl(&format!("host maintenance on {planned}"))?;
    cluster.kill(planned)?;
    // An alert about the planned work would arrive before the one about this later failure, or together with it.
    cluster.kill(&spare)?;
    expect_only(&spare)?;
    cluster.ctl(&format!("host maintenance off {planned}"))?;
    expect_only(planned)?;
    cluster.destroy()
}

#[test]
#[ignore = "needs aiosmtpd"]
fn each_leader_sends_heartbeats_to_a_server_with_a_self_signed_certificate() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let (_server, _) = start_server(&cluster)?;
    let url = std::fs::read_to_string(cluster.path("heartbeat-url"))?;
    cluster.ctl(&format!("alert set alive heartbeat {url}"))?;
    cluster.refused("alert test alive", "E3181")?.mentions(&["certificate"])?;
    cluster.ctl(&format!("alert set alive heartbeat {url} --ca-file smtp.pem"))?;
    let beat = cluster.path("heartbeat");
    wait_until("a heartbeat", TIMEOUT_SECS, || Ok(beat.exists()))?;
    cluster.kill("metad-leader")?;
    std::fs::remove_file(&beat)?;
    wait_until("a heartbeat of the next leader", TIMEOUT_SECS, || Ok(beat.exists()))?;
    cluster.destroy()
}
