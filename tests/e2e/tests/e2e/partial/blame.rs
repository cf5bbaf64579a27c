//! Decides whether a problem in a status or an alert blames something that is sound.

use super::faults::{Effect, Fault};
use super::hosts::Part;
use anyhow::Result;
use e2e::Json;
use serde_json::Value;
use std::collections::BTreeMap;

/// The host of each metad, by the metad's ID.
pub type Metads = BTreeMap<u64, u32>;

pub fn host_number(name: &str) -> Option<u32> {
    name.strip_prefix('n')?.parse().ok()
}

/// Returns a problem as `CODE/OBJECT: TEXT`. `field` has its text.
pub fn line(problem: &Value, field: &str) -> Result<String> {
    Ok(format!("{}: {}", problem.string("key")?, problem.string(field)?))
}

pub fn code(line: &str) -> &str {
    line.split(['/', '#', ':']).next().unwrap_or_default()
}

/// Returns the hosts that a line names, directly or by their metads. The first one is its subject.
pub fn named_hosts(line: &str, metads: &Metads) -> Vec<u32> {
    let words = Vec::from_iter(line.split(|c: char| !c.is_ascii_alphanumeric()));
    let host = |pair: &[&str]| match (pair[0], pair[1].parse::<u64>()) {
        ("server", Ok(id)) => metads.get(&id).copied(),
        _ => host_number(pair[1]),
    };
    words.windows(2).filter_map(host).collect()
}

/// Returns the parts of which a line claims that one is faulty, or nothing if it makes no claim about hardware.
pub fn blamed_parts(line: &str) -> &'static [Part] {
    match code(line) {
        // Each start of a blockd shows this until it has mounted its drive.
        "DRIVE_NOT_SERVING" => &[],
        "METADATA_DISK_SLOW" | "STATE_DIR_FULL" | "STATE_DIR_NEARLY_FULL" => &[Part::SystemDisk],
        "HOST_PROBLEM" if line.contains("system disk") => &[Part::SystemDisk],
        "METADATA_NOT_REPLICATING" => &[Part::ControlPort, Part::OnlyPort],
        "LINK_LOSSY" if line.contains("metadata servers' network") => &[Part::ControlPort, Part::OnlyPort],
        "CLOCK_SKEW" => &[Part::Clock],
        code if code.starts_with("DRIVE_") => &[Part::Drive],
        code if code.starts_with("LINK_") => &[Part::StoragePort, Part::OnlyPort],
        _ => &[],
    }
}

/// Returns whether a line makes a claim that is false if `fault` is the only fault.
pub fn is_wrong(line: &str, fault: Fault, metads: &Metads) -> bool {
    let parts = blamed_parts(line);
    if !parts.is_empty() && !parts.contains(&fault.part) {
        return true;
    }
    let hosts = named_hosts(line, metads);
    match code(line) {
        // Two copies are always sound, and the advice for these problems can lose data.
        "VOLUME_UNAVAILABLE" | "VOLUME_DAMAGED" => true,
        "LINK_MTU_MISMATCH" if !matches!(fault.effect, Effect::LosesLargePackets) => true,
        "LINK_CORRUPTING" if !matches!(fault.effect, Effect::CorruptsPackets) => true,
        // These name the host that suffers, and make no claim about the cause.
        "VOLUME_STALLED" | "HOST_PROBLEM" | "HOST_UNREPORTED" if parts.is_empty() => false,
        // Other programs on this machine can make it true.
        "HOST_OVERLOADED" => false,
        _ if parts.contains(&Part::OnlyPort) => {
            hosts.iter().any(|end| *end != hosts[0] && !fault.separates(hosts[0], *end))
        }
        _ => hosts.first().is_some_and(|subject| !fault.concerns(*subject)),
    }
}

#[test]
fn blaming_a_sound_host_part_or_link_is_wrong() {
    let fault = Fault { host: 2, leader: 1, part: Part::OnlyPort, effect: Effect::Loss(5) };
    let metads = Metads::from([(7, 1), (8, 2)]);
    for (line, expected) in [
        ("LINK_LOSSY/n2: Packet loss between n2 and n1, n3", false),
        ("LINK_LOSSY/n1: Packet loss between n1 and n2", false),
        ("LINK_LOSSY/n1: Packet loss between n1 and n2, n3", true),
        ("LINK_MTU_MISMATCH/n2: MTU mismatch between n2 and n1", true),
        ("DRIVE_SLOW/3fa8: Drive 3fa8 on host n2 is slow", true),
        ("HOST_DOWN/n2: Host n2 is down", false),
        ("HOST_DOWN/n3: Host n3 is down", true),
        ("METADATA_SERVER_DOWN/metadata server 8: metadata server 8 on n2 is not responding", false),
        ("METADATA_SERVER_DOWN/metadata server 7: metadata server 7 on n1 is not responding", true),
        (
            "METADATA_NOT_REPLICATING/metadata server 8: metadata server 8 on n2 cannot reach metadata server 7 on n1",
            false,
        ),
        ("HOST_PROBLEM/n2: Host n2 reports: a write to its system disk has hung", true),
        ("VOLUME_DEGRADED: 2 volumes degraded", false),
    ] {
        assert_eq!(is_wrong(line, fault, &metads), expected, "{line}");
    }
}
