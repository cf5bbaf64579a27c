//! Runs libnbd's tools, QEMU's tools and fio against the NBD server. A test prints `SKIPPED` and passes if
//! its program is not installed.
#![allow(clippy::unwrap_used, reason = "a test's failures may panic")]

use client::memory_server::{Shared, spawn};
use nbd::memory::{MemoryBackend, MemoryDisk};
use std::path::{Path, PathBuf};
use std::process::Command;

const SIZE: usize = 24 << 20;

struct Fixture {
    dir: tempfile::TempDir,
    uri: String,
    socket: PathBuf,
}

/// Starts an in-memory server. Returns `None` if `program` is not installed.
fn fixture(program: &str) -> Option<Fixture> {
    if Command::new(program).arg("--version").output().is_err() {
        skip(&format!("{program} is not installed"));
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    let disk = MemoryDisk::new(SIZE as u64);
    let socket = dir.path().join("nbd.sock");
    spawn(&socket, Shared::new(MemoryBackend { name: "vol".into(), read_only: false, disk })).unwrap();
    Some(Fixture { uri: format!("nbd+unix:///vol?socket={}", socket.display()), socket, dir })
}

/// Announces that a test is skipped. Continuous integration must not skip any.
fn skip(reason: &str) {
    assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "cannot skip with CI=true: {reason}");
    eprintln!("SKIPPED: {reason}");
}

fn run(program: &str, args: &[&str], dir: &Path) -> String {
    let out = Command::new(program).args(args).current_dir(dir).output().unwrap();
    let text = String::from_utf8_lossy(&out.stdout);
    let errors = String::from_utf8_lossy(&out.stderr);
    assert!(out.status.success(), "{program} {args:?}: {}\n{text}\n{errors}", out.status);
    text.into_owned()
}

/// Writes a raw image and returns its path and contents. Its holes are aligned only to 512 bytes.
fn image(fixture: &Fixture) -> (String, Vec<u8>) {
    let mut bytes: Vec<u8> = (0..SIZE).map(|i| (i / 7 + i / 4099).to_le_bytes()[0] | 1).collect();
    for hole in bytes.chunks_mut(5 << 20) {
        hole[512..(1 << 20) + 1536].fill(0);
    }
    let path = fixture.dir.path().join("image.raw");
    std::fs::write(&path, &bytes).unwrap();
    (path.to_str().unwrap().to_owned(), bytes)
}

#[test]
fn nbdinfo_reports_the_negotiated_features() {
    let Some(fixture) = fixture("nbdinfo") else { return };
    let info: serde_json::Value =
        serde_json::from_str(&run("nbdinfo", &["--json", &fixture.uri], fixture.dir.path())).unwrap();
    assert_eq!((&info["protocol"], &info["structured"]), (&"newstyle-fixed".into(), &true.into()));
    let export = &info["exports"][0];
    for can in ["can_cache", "can_df", "can_fast_zero", "can_flush", "can_fua", "can_multi_conn"] {
        assert_eq!(export[can], true, "{can}");
    }
    for can in ["can_trim", "can_zero"] {
        assert_eq!(export[can], true, "{can}");
    }
    assert_eq!(export["is_read_only"], false);
    assert_eq!(export["export-size"], SIZE);
    assert_eq!(export["contexts"][0], "base:allocation");
    assert_eq!(export["block_size_minimum"], 512);
    assert_eq!(export["block_size_preferred"], 4096);
    assert_eq!(export["block_size_maximum"], 32 << 20);
    let all = format!("nbd+unix:///?socket={}", fixture.socket.display());
    let list = run("nbdinfo", &["--list", &all], fixture.dir.path());
    assert!(list.contains("export=\"vol\"") && list.contains("a disk in memory"), "{list}");
    let map = run("nbdinfo", &["--map", &fixture.uri], fixture.dir.path());
    assert_eq!(map.split_whitespace().collect::<Vec<_>>(), ["0", &SIZE.to_string(), "3", "hole,zero"]);
}

#[test]
fn nbdcopy_round_trips_an_image() {
    let Some(fixture) = fixture("nbdcopy") else { return };
    let (path, bytes) = image(&fixture);
    run("nbdcopy", &["--connections=4", &path, &fixture.uri], fixture.dir.path());
    run("nbdcopy", &["--flush", &fixture.uri, "back.raw"], fixture.dir.path());
    assert!(
        std::fs::read(fixture.dir.path().join("back.raw")).unwrap() == bytes,
        "the copy differs from the image"
    );
}

#[test]
fn qemu_img_converts_and_compares() {
    let Some(fixture) = fixture("qemu-img") else { return };
    let (path, bytes) = image(&fixture);
    let raw = ["-f", "raw", "-O", "raw"];
    run("qemu-img", &[&["convert", "-n"][..], &raw, &[&path, &fixture.uri]].concat(), fixture.dir.path());
    run("qemu-img", &["compare", "-f", "raw", "-F", "raw", &path, &fixture.uri], fixture.dir.path());
    run("qemu-img", &[&["convert"][..], &raw, &[&fixture.uri, "back.raw"]].concat(), fixture.dir.path());
    assert!(
        std::fs::read(fixture.dir.path().join("back.raw")).unwrap() == bytes,
        "the copy differs from the image"
    );
    let map = run("qemu-img", &["map", "--output=json", "-f", "raw", &fixture.uri], fixture.dir.path());
    let map: serde_json::Value = serde_json::from_str(&map).unwrap();
    let map = map.as_array().unwrap();
    let length: u64 = map.iter().map(|e| e["length"].as_u64().unwrap()).sum();
    assert_eq!(length, SIZE as u64);
    assert!(map.iter().any(|e| e["zero"] == true), "holes are preserved");
    assert!(map.iter().any(|e| e["zero"] == false));
}

#[test]
fn qemu_io_reads_back_its_writes() {
    let Some(fixture) = fixture("qemu-io") else { return };
    let commands = [
        "write -P 7 4k 64k",
        "read -P 7 4k 64k",
        "discard 4k 4k",
        "write -z 8k 4k",
        "read -P 0 8k 4k",
        "write -z -u 12k 8k",
        "write -z -u -n 16k 64k",
        "read -P 0 12k 68k",
        "write -P 3 512 512",
        "read -P 3 512 512",
        "write -P 4 100 1000",
        "read -P 4 100 1000",
        "write -f -P 9 1M 2M",
        "read -P 9 1M 2M",
        "aio_write -P 5 8M 1M",
        "aio_write -P 6 9M 1M",
        "aio_flush",
        "read -P 5 8M 1M",
        "read -P 6 9M 1M",
        "flush",
    ];
    let mut args = vec!["-f", "raw", &fixture.uri];
    for c in commands {
        args.extend(["-c", c]);
    }
    let output = run("qemu-io", &args, fixture.dir.path());
    assert!(!output.contains("failed") && !output.contains("error"), "{output}");
}

#[test]
fn fio_verifies_its_writes() {
    let Some(fixture) = fixture("fio") else { return };
    if !run("fio", &["--enghelp"], fixture.dir.path()).lines().any(|l| l.trim() == "nbd") {
        return skip("this fio has no nbd engine");
    }
    let uri = format!("--uri={}", fixture.uri);
    for pattern in [
        &["--rw=randwrite", "--bsrange=512-128k"][..],
        &["--rw=randrw", "--bs=4k"],
        &["--rw=trimwrite", "--bs=64k"],
        &["--rw=write", "--bs=1m"],
    ] {
        let common = ["--name=v", "--ioengine=nbd", &uri, "--iodepth=32", "--size=24m", "--verify=crc32c"];
        let rest = ["--do_verify=1", "--verify_fatal=1", "--output-format=json"];
        let out = run("fio", &[&common[..], pattern, &rest].concat(), fixture.dir.path());
        let json: serde_json::Value = serde_json::from_str(&out[out.find('{').unwrap()..]).unwrap();
        assert_eq!(json["jobs"][0]["error"], 0, "{out}");
        assert!(json["jobs"][0]["read"]["total_ios"].as_u64().unwrap() > 0, "nothing was verified");
    }
}
