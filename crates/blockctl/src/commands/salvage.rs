//! `volume salvage`: what `blockd-salvage` finds on drives off line, for people.

use crate::dev::binary;
use crate::error::{CliError, exit};
use crate::output::{Output, Table, bytes};
use serde_json::Value;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Ranges that are shown; `--format json` has them all.
const SHOWN: usize = 10;

pub fn run(
    name: Option<&str>,
    out: Option<&Path>,
    drives: &[PathBuf],
    options: [(&str, Option<u64>); 2],
) -> Result<Output, CliError> {
    let mut c = Command::new(binary("blockd-salvage")?);
    for drive in drives {
        c.arg("--drives").arg(drive);
    }
    c.args(options.into_iter().filter_map(|(name, n)| Some(format!("{name}={}", n?))));
    c.arg("--").args(name).args(out);
    let done = c.stdin(Stdio::null()).stderr(Stdio::inherit()).output();
    let done = done.map_err(|e| CliError::io("blockd-salvage", &e))?;
    let Ok(Value::Object(report)) = serde_json::from_slice(&done.stdout) else {
        return Err(CliError::new(
            1946,
            exit::FAILURE,
            "nothing was salvaged",
            "blockd-salvage has said why",
            "stop the blockd that uses the drives; name all drives that there are",
        ));
    };
    let report = Value::Object(report);
    let text = if report["volumes"].is_array() { listed(&report) } else { written(&report, out) };
    let mut output = Output::new("volume.salvage/1", report, text);
    output.exit = done.status.code().and_then(|c| u8::try_from(c).ok()).unwrap_or(exit::FAILURE);
    Ok(output)
}

fn listed(report: &Value) -> String {
    let mut table = Table::new(&["branch", "name", "size", "volume", "parent", "kept", "chunks"]);
    for v in report["volumes"].as_array().into_iter().flatten() {
        let text = |key: &str| v[key].as_str().unwrap_or("-").to_owned();
        table.row(vec![
            text("branch"),
            text("name"),
            bytes(v["size"].as_u64().unwrap_or(0)),
            if v["is_volume"] == true { "yes" } else { "no" }.into(),
            text("parent"),
            text("kept_generations"),
            format!("{} of {}", v["chunks_found"], v["chunks"]),
        ]);
    }
    table.text()
}

fn written(report: &Value, out: Option<&Path>) -> String {
    let name = report["volume"].as_str().unwrap_or("-");
    let data = bytes(report["data_bytes"].as_u64().unwrap_or(0));
    let mut text = format!("volume {name}: {data} of data in {}\n", out.unwrap_or(Path::new("-")).display());
    for (key, what) in [
        ("lost", "no drive has it whole; zeroes stand for it"),
        (
            "stale",
            "not every in-sync replica was read, or none is sound: it may be older than what was written last",
        ),
        (
            "parentless",
            "the parent had it, and no drive has that; nothing is missing if the clone was flattened",
        ),
    ] {
        let ranges = report[key].as_array().map_or(&[][..], |r| r);
        let sum: u64 = ranges.iter().filter_map(|r| r["length"].as_u64()).sum();
        if sum > 0 {
            let _ = writeln!(text, "{}: {what}", bytes(sum));
        }
        for r in ranges.iter().take(SHOWN) {
            let _ = writeln!(text, "  {} bytes at {}", r["length"], r["offset"]);
        }
        if ranges.len() > SHOWN {
            let _ = writeln!(text, "  and {} more places (--format json)", ranges.len() - SHOWN);
        }
    }
    for drive in report["missing_drives"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        let _ = writeln!(text, "not read: drive {drive}, which has an in-sync replica");
    }
    text
}
