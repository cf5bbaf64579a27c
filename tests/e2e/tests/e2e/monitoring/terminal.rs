//! The monitoring commands of `blockctl` and the webhook, on a cluster that has a guest and loses daemons.

use anyhow::{Context, Result, ensure};
use e2e::webhook::{SECRET_PATH, listen};
use e2e::{Cluster, Host, Json, Run, eventually, wait_until};
use serde_json::Value;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::Receiver;
use std::time::Duration;

const TIMEOUT_SECS: u64 = 90;

/// A program whose output can be read while it runs. It is killed when dropped.
struct Background {
    child: Child,
    output: PathBuf,
}

impl Background {
    fn start(cluster: &Cluster, name: &str, command: &mut Command) -> Result<Background> {
        let output = cluster.path(name);
        let file = File::create(&output)?;
        let child = command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Background { child, output })
    }

    fn text(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&std::fs::read(&self.output)?).into())
    }

    /// Waits until the output contains `phrases` in this order.
    fn wait_for(&self, phrases: &[&str]) -> Result<()> {
        eventually(TIMEOUT_SECS, || {
            let text = self.text()?;
            let rest = phrases.iter().try_fold(&*text, |rest, phrase| Some(rest.split_once(phrase)?.1));
            rest.map(drop).with_context(|| format!("expected {phrases:?} in:\n{text}"))
        })
    }

    fn press(&mut self, keys: &str) -> Result<()> {
        Ok(self.child.stdin.as_mut().context("no input")?.write_all(keys.as_bytes())?)
    }

    fn expect_success(&mut self) -> Result<()> {
        wait_until("the program to exit", TIMEOUT_SECS, || Ok(self.child.try_wait()?.is_some()))?;
        ensure!(self.child.wait()?.success(), "the program failed:\n{}", self.text()?);
        Ok(())
    }

    /// Ends a watch as Ctrl-C does, and returns its lines of JSON.
    fn interrupt(mut self) -> Result<Vec<Value>> {
        e2e::send_signal(self.child.id(), rustix::process::Signal::INT)?;
        self.expect_success()?;
        self.text()?.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn set_up_webhook(cluster: &Cluster) -> Result<Receiver<Value>> {
    let (origin, messages) = listen()?;
    cluster.command("alert test webhook").outcome()?.exit_code(3)?;
    cluster.refused("alert set webhook webhook ftp://example.com/x", "E3180")?;
    cluster.ctl(&format!("alert set webhook webhook {origin}{SECRET_PATH}-wrong"))?;
    let mut printed = cluster.refused("alert test webhook", "E3181")?.mentions(&["404"])?.stderr;
    assert!(cluster.json("alert list")?.string("targets/0/last_error")?.contains("404"));
    // Empty input must not remove the webhook.
    cluster.command("alert set webhook webhook -").stdin(Stdio::null()).outcome()?.exit_code(2)?;

    let url = format!("{origin}{SECRET_PATH}");
    std::fs::write(cluster.path("url"), format!("{url}\n"))?;
    printed +=
        &cluster.command("alert set webhook webhook -").stdin(File::open(cluster.path("url"))?).run()?;
    for command in
        ["--dry-run alert test webhook", "--dry-run alert remove webhook", "alert test webhook", "alert list"]
    {
        printed += &cluster.ctl(command)?;
    }
    assert_eq!(messages.try_iter().filter(|message| message["kind"] == "test").count(), 1);
    let shown = cluster.json("alert list")?["targets"][0].take();
    assert_eq!((shown.string("origin")?, &shown["last_error"]), (&*origin, &Value::Null));
    assert_eq!(shown.string("url_sha256")?, grpc::pki::Fingerprint::of(url.as_bytes()).to_string());
    assert!(!printed.contains(SECRET_PATH), "{printed}");
    Ok(messages)
}

#[test]
#[ignore = "part of the suite monitoring"]
fn an_expiring_certificate_raises_an_alert_without_doctor() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    let (origin, messages) = listen()?;
    cluster.ctl(&format!("alert set chat webhook {origin}{SECRET_PATH}"))?;
    super::status::expect_healthy(&cluster)?;

    cluster.ctl("user create k8s --role provisioner --ttl 2d --output old")?;
    wait_until("the alert", TIMEOUT_SECS, || {
        Ok(messages.try_iter().any(|message| message["text"].to_string().contains("user k8s")))
    })?;
    super::status::expect(&cluster, "user k8s expires", &["CERTIFICATE_EXPIRING"])?;
    cluster.ctl("user create k8s --replace --output new --yes")?;
    super::status::expect_healthy(&cluster)?;
    cluster.destroy()
}

fn check_tokens(cluster: &Cluster) -> Result<()> {
    let secret = cluster.ctl("token create scraper")?;
    assert!(secret.lines().count() == 1 && grpc::pki::api_token_hash(&secret).is_some(), "{secret}");
    cluster.refused("token create scraper", "E1008")?;
    cluster.ctl("--dry-run token revoke scraper")?;
    let listed = cluster.json("token list")?;
    assert_eq!(listed.strings("tokens", "name")?, ["dev", "scraper"]);
    assert_eq!(listed.strings("tokens", "role")?, ["admin", "viewer"]);

    let token = |command| -> Result<String> { Ok(cluster.json(command)?.string("dashboard_token")?.into()) };
    let first = token("dev status")?;
    assert_eq!(token("dev up")?, first);
    cluster.ctl("token revoke dev")?;
    assert_ne!(token("dev up")?, first);
    assert_eq!(cluster.dir().join("api-token").metadata()?.permissions().mode() & 0o777, 0o600);
    Ok(())
}

fn check_capacity(cluster: &Cluster) -> Result<()> {
    let df = cluster.json("df")?;
    assert_eq!((df.uint("copies")?, df.uint("provisioned_bytes")?), (3, 16 << 20));
    // Four equal nodes hold three copies, up to `full_percent`.
    let raw = df.uint("raw_bytes")?;
    let usable = df.uint("usable_bytes")?;
    assert!(usable.abs_diff(raw / 3 * 95 / 100) < 1 << 20, "{df}");
    assert!(df.uint("free_after_node_loss_bytes")?.abs_diff(raw / 4 * 95 / 100) < 1 << 20, "{df}");
    assert!(df["days_until_full"].is_null());
    assert!(cluster.ctl("status")?.contains(&format!(" of {} used", proto::text::format_size(usable))));
    Ok(())
}

/// `written` is the number of writes to the volume `busy`, which is still attached.
fn check_statistics(cluster: &Cluster, written: u64) -> Result<()> {
    let is_busy = |io: &Value| io["write_iops"].as_f64() > Some(0.0) && io["read_iops"].as_f64() == Some(0.0);
    eventually(TIMEOUT_SECS, || {
        let metrics = cluster.json("volume show --metrics busy")?;
        ensure!(is_busy(&metrics["io"]) && metrics.uint("total/write/count")? >= written, "{metrics}");
        ensure!(metrics["last_minute"]["write"]["p99_seconds"].as_f64() > Some(0.0), "{metrics}");
        let top = cluster.json("top")?;
        ensure!(top.strings("volumes", "name")? == ["busy", "at-rest"], "{top}");
        ensure!(top.string("nodes/0/name")? == "n1" && is_busy(&top["nodes"][0]["io"]), "{top}");
        ensure!(top["drives"][0]["io"]["write_iops"].as_f64() > Some(0.0), "{top}");
        let used = cluster.json("volume list")?.uint("volumes/1/used_bytes")?;
        ensure!((1..=8 << 20).contains(&used) && cluster.show("busy")?.uint("used_bytes")? > 0, "{used}");
        Ok(())
    })?;
    assert!(cluster.json("volume show --metrics at-rest")?["total"].is_null());
    assert!(cluster.ctl("volume show --metrics busy")?.contains("P99"));
    cluster.refused("volume show --metrics nope --watch", "E1007")?;
    Ok(())
}

/// Runs `top` in a pseudo-terminal, and prints the terminal's settings before and after it.
fn start_top(cluster: &Cluster) -> Result<Background> {
    let shell = r#"stty rows 24 cols 100; stty -g; "$BLOCKCTL" --dir "$DIR" top && stty -g"#;
    let mut script = cluster.program("script");
    script.args(["--quiet", "--return", "--flush", "--command", shell, "/dev/null"]);
    script.env("BLOCKCTL", cluster.host().bin_dir().join("blockctl")).env("DIR", cluster.dir());
    Background::start(cluster, "top.out", script.env("SHELL", "/bin/sh").env("TERM", "xterm"))
}

fn quit_top(mut top: Background) -> Result<()> {
    top.press("q")?;
    top.expect_success()?;
    let text = top.text()?;
    let (_, after) = text.split_once("\x1b[?1049l").context("the alternate screen was not left")?;
    assert_eq!(text.lines().next(), after.lines().next(), "the terminal's settings have changed");
    Ok(())
}

/// A watch ends when its reader does, even if it has nothing more to write.
fn check_closed_pipe(cluster: &Cluster) -> Result<()> {
    let mut child =
        cluster.command("job list --watch").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let stdout = child.stdout.take().context("no output")?;
    let mut watch = Background { child, output: "/dev/null".into() };
    ensure!(BufReader::new(stdout).lines().map_while(Result::ok).any(|line| line.starts_with("JOB")));
    watch.expect_success()?;
    assert_eq!(std::io::read_to_string(watch.child.stderr.take().context("no output")?)?, "");
    Ok(())
}

#[test]
fn the_commands_and_the_webhook_follow_a_cluster_through_failures() -> Result<()> {
    let cluster = Host::shared()?.cluster(4).start()?;
    let messages = set_up_webhook(&cluster)?;
    cluster.create_volume("at-rest", "8MiB")?;
    cluster.create_volume("busy", "8MiB")?;
    wait_until("a current sample", TIMEOUT_SECS, || {
        Ok(cluster.json("df")?.uint("provisioned_bytes")? == 16 << 20)
    })?;
    check_capacity(&cluster)?;
    check_tokens(&cluster)?;
    let watch =
        |name, args| Background::start(&cluster, name, cluster.command(args).words("--watch --format json"));
    let status = watch("status.out", "status")?;
    let events = watch("events.out", "events")?;
    let mut top = start_top(&cluster)?;
    top.wait_for(&["4 of 4 hosts up", "VOLUME", "busy"])?;
    status.wait_for(&["\"nodes_up\":4"])?;

    // The webhook waits for ten seconds before it posts a problem. The other checks run meanwhile.
    cluster.kill("n4")?;
    let mut guest = cluster.start_load("n1", "busy", "busy.log", "--depth 1")?;
    check_statistics(&cluster, guest.progress()?.writes)?;
    guest.stop()?;
    check_closed_pipe(&cluster)?;
    top.press("d")?;
    top.wait_for(&["DRIVE", "3 of 4 hosts up"])?;
    let is_about_n4 = |problem: &Value| problem["code"] == "HOST_DOWN" && problem.to_string().contains("n4");
    while !messages.recv_timeout(Duration::from_secs(TIMEOUT_SECS))?.list("new")?.iter().any(is_about_n4) {}

    cluster.kill("m1 m2")?;
    let dashboard = cluster.json("dashboard")?;
    assert_eq!(dashboard.string("urls/0")?, cluster.json("dev status")?.string("dashboard")?);
    assert!(!cluster.ctl("dashboard")?.contains("--ca "), "a browser must not trust the authority");
    assert!(cluster.ctl("dashboard --ca")?.starts_with("-----BEGIN CERTIFICATE-----"));
    top.wait_for(&["NO UPDATES"])?;
    status.wait_for(&["HOST_DOWN", "E1984"])?;
    events.wait_for(&["NodeDown", "E1984"])?;
    cluster.start("m1")?;
    cluster.ctl("alert remove webhook")?;
    top.wait_for(&["NO UPDATES", "HEALTH_"])?;
    status.wait_for(&["E1984", "cluster.status/2"])?;
    events.wait_for(&["E1984", "AlertTargetRemoved"])?;

    quit_top(top)?;
    status.interrupt()?;
    let followed: Vec<u64> =
        events.interrupt()?.iter().filter_map(|event| event["number"].as_u64()).collect();
    assert!(followed.iter().copied().eq((followed[0]..).take(followed.len())), "{followed:?}");
    assert!(!cluster.ctl("events --limit 10000")?.contains(SECRET_PATH));
    for metad in ["m1", "m2", "m3"] {
        assert!(!std::fs::read_to_string(cluster.dir().join(metad).join("log"))?.contains(SECRET_PATH));
    }
    cluster.destroy()
}
