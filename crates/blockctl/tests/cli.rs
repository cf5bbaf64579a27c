//! Runs the `blockctl` binary without a cluster.
#![allow(clippy::unwrap_used, reason = "a test's failures may panic")]

use std::path::Path;
use std::process::{Command, Output};

fn blockctl(dir: &Path, args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_blockctl")).arg("--dir").arg(dir).args(args).output().unwrap()
}

fn output_text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// Creates the files of a one-node development cluster whose node `n1` is the process `pid`.
fn fake_cluster(dir: &Path, pid: u32) {
    let info = r#"{"nodes": 1, "drive_size": 1073741824, "cluster": ""}"#;
    std::fs::write(dir.join("cluster.json"), info).unwrap();
    for name in ["m1", "m2", "m3", "n1"] {
        std::fs::create_dir_all(dir.join(name)).unwrap();
    }
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let started = stat.rsplit_once(')').unwrap().1.split_whitespace().nth(19).unwrap().to_owned();
    std::fs::write(dir.join("n1/pid"), format!("{pid} {started}\n")).unwrap();
}

#[test]
fn a_dry_run_describes_the_action_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = Command::new("sleep").arg("60").spawn().unwrap();
    fake_cluster(dir.path(), process.id());
    let log = dir.path().join("load.log");
    let log = log.to_str().unwrap();
    for (args, expected) in [
        (&["dev", "kill", "n1"][..], "Would send SIGKILL to n1\n"),
        (&["dev", "kill", "all", "--signal", "stop"], "Would send SIGSTOP to m1, m2, m3, n1\n"),
        (&["dev", "start", "m1", "n1"], "Would start m1, n1\n"),
        (&["dev", "down"], "Would stop all daemons in "),
        (&["dev", "down", "--wipe"], "Would delete the cluster in "),
        (&["dev", "up"], "Would start 1 host in "),
    ] {
        let output = blockctl(dir.path(), &[&["--dry-run"], args].concat());
        assert!(
            output.status.success() && output_text(&output).starts_with(expected),
            "{args:?}: {}",
            output_text(&output)
        );
        assert!(process.try_wait().unwrap().is_none(), "{args:?}");
    }
    let output = blockctl(dir.path(), &["--dry-run", "load", "nbd+unix:///v?socket=/nowhere", "--log", log]);
    assert!(output_text(&output).contains("E1940"), "{}", output_text(&output));
    assert!(!Path::new(log).exists() && dir.path().join("cluster.json").exists());
    assert!(!dir.path().join("m1/pid").exists());
    let output = blockctl(dir.path(), &["--dry-run", "dev", "kill", "n7"]);
    assert_eq!(output.status.code(), Some(3), "an unknown daemon: {}", output_text(&output));
    // Without `--dry-run`, the same command kills the process.
    let reaper = std::thread::spawn(move || process.wait().unwrap());
    let output = blockctl(dir.path(), &["dev", "kill", "n1"]);
    assert!(output.status.success(), "{}", output_text(&output));
    assert!(!reaper.join().unwrap().success());
}

#[test]
fn drive_add_on_a_development_cluster_never_uses_the_machines_own_blockd() {
    let dir = tempfile::tempdir().unwrap();
    let output = blockctl(dir.path(), &["drive", "add", "/dev/null", "--yes"]);
    assert_eq!(output.status.code(), Some(2), "{}", output_text(&output));
    assert!(output_text(&output).contains("--dir requires --host"), "{}", output_text(&output));
}

#[test]
fn a_missing_admin_socket_is_reported_with_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("admin.sock");
    let output = Command::new(env!("CARGO_BIN_EXE_blockctl"))
        .args(["drive", "add", "/dev/null", "--no-format", "--socket"])
        .arg(&socket)
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(20), "{}", output_text(&output));
    let expected = format!("error[E1908]: cannot reach blockd at {}\ncause: ", socket.display());
    assert!(
        output_text(&output).starts_with(&expected) && output_text(&output).contains("No such file"),
        "{}",
        output_text(&output)
    );
}

#[test]
fn errors_and_usage_errors_are_json_if_requested() {
    let dir = tempfile::tempdir().unwrap();
    for (line, code, exit, phrase) in [
        ("--format json volume list", "E1951", 3, "cluster"),
        ("volume create a --format json", "E1920", 2, "--size"),
        ("volume create a --size many --format=json", "E1920", 2, "many"),
        ("--format json volume frobnicate", "E1920", 2, "frobnicate"),
        ("--format json volume", "E1920", 2, "command"),
    ] {
        let output = blockctl(dir.path(), &line.split(' ').collect::<Vec<_>>());
        let error: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
        assert_eq!((error["code"].as_str(), output.status.code()), (Some(code), Some(exit)), "{line}");
        assert!(error["message"].as_str().unwrap().contains(phrase), "{error}");
        assert!(!error["remedy"].as_str().unwrap().is_empty() && output.stdout.is_empty(), "{error}");
    }
    assert!(blockctl(dir.path(), &["--format", "json", "--help"]).status.success());
}

#[test]
fn rare_and_retired_commands_are_one_step_away() {
    let dir = tempfile::tempdir().unwrap();
    let text = |line: &str| output_text(&blockctl(dir.path(), &Vec::from_iter(line.split(' '))));
    for (rare, is_retired) in [("  migrate ", false), ("--endpoint", false), ("  rollback ", true)] {
        assert!(!text("volume --help").contains(rare), "{rare}");
        assert_eq!(text("volume --help-all").contains(rare), !is_retired, "{rare}");
    }

    // The command still runs, and fails only for lack of a cluster.
    let retired = text("volume undelete web");
    assert!(retired.contains("blockctl restore VOLUME trash") && retired.contains("E1951"), "{retired}");
    assert!(text("scrub").contains("blockctl drive scrub DRIVE"));
    assert!(text("snapshot rollback web@a").contains("blockctl restore GUEST POINT"));
}

#[test]
fn the_first_screen_of_help_has_at_most_twenty_commands() {
    let listed = |args: &[&str]| {
        let text = output_text(&Command::new(env!("CARGO_BIN_EXE_blockctl")).args(args).output().unwrap());
        let rows = text.split_once("Options:").unwrap().0.lines().filter_map(|line| line.strip_prefix("  "));
        Vec::from_iter(rows.map(|row| row.split(' ').next().unwrap().to_owned()))
    };
    let all = listed(&["--help-all"]);
    for args in [&["--help"][..], &["-h"], &["help"], &[]] {
        let first = listed(args);
        assert!(first.len() <= 20 && first[0] == "status", "{args:?}: {first:?}");
        for name in ["dev", "load", "recovery"].map(String::from) {
            assert!(!first.contains(&name) && all.contains(&name), "{name}");
        }
    }
}
