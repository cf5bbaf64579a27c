//! Receives the alerts, and checks each against the faults that were injected.

use super::cluster::ctl;
use super::evidence::{self, note};
use super::faults::Kind;
use super::repository;
use anyhow::{Result, ensure};
use e2e::Json;
use e2e::webhook::{SECRET_PATH, listen_on};
use hosts::{Host, Lab};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::sync::mpsc::{self, Receiver};

pub enum Cause {
    /// A fault of the host with this name.
    Host(Kind, String),
    PowerCut,
    Repository(repository::Kind),
}

/// A fault, with the Unix milliseconds from its start until the cluster had recovered.
pub struct Episode {
    pub cause: Cause,
    pub time: Range<u64>,
}

impl Cause {
    /// Returns whether an alert with this root cause is true of the fault.
    fn explains(&self, code: &str, text: &str) -> bool {
        match self {
            Cause::Host(kind, host) => host_fault_explains(*kind, host, code, text),
            Cause::PowerCut => POWER_CUT_CODES.contains(&code),
            Cause::Repository(kind) => repository_fault_explains(*kind, code) && text.contains("nas"),
        }
    }
}

/// Anything can be absent during a power cut, but no drive or link may be blamed, and no data may be reported as lost.
const POWER_CUT_CODES: [&str; 15] = [
    "AWAITING_ABSENT_HOST",
    "BACKUP_JOB_WAITING",
    "COPY_UNCOMPARED",
    "HOST_DOWN",
    "HOST_UNREPORTED",
    "HOST_UNRESPONSIVE",
    "METADATA_NO_QUORUM",
    "METADATA_SERVER_BEHIND",
    "METADATA_SERVER_DOWN",
    "SHARE_IMPAIRED",
    "SHARE_UNAVAILABLE",
    "VOLUME_BELOW_MIN",
    "VOLUME_DEGRADED",
    "VOLUME_STALLED",
    "VOLUME_UNAVAILABLE",
];

fn host_fault_explains(kind: Kind, host: &str, code: &str, text: &str) -> bool {
    use Kind::*;
    let is_network = matches!(kind, Isolate | IsolateLeader | SlowLink | LossyLink | OneWayLink | SmallMtu);
    let is_outage = !matches!(kind, KillMetad | KillBackupDaemon) && !kind.damages_drive();
    let has_the_effect = match code {
        "DRIVE_ERRORS" | "DRIVE_BAD_BLOCKS" => kind.damages_drive(),
        "LINK_MTU_MISMATCH" => kind == SmallMtu,
        "LINK_ONE_WAY" => kind == OneWayLink,
        "LINK_LOSSY" | "LINK_SLOW" | "LINK_DOWN" | "METADATA_NOT_REPLICATING" => is_network,
        // The metad on the faulty host sends this itself, if it can still reach the target.
        "METADATA_NO_QUORUM" => is_network,
        "METADATA_SERVER_DOWN" | "METADATA_SERVER_BEHIND" => is_outage || kind == KillMetad,
        "HOST_DOWN" | "HOST_FLAPPING" | "HOST_UNRESPONSIVE" | "HOST_UNREPORTED" => is_outage,
        // These name the volume or host that suffers, and make no claim about the cause.
        "VOLUME_DEGRADED" | "VOLUME_STALLED" | "COPY_UNCOMPARED" | "SHARE_IMPAIRED" => return is_outage,
        // A job also waits for a volume that suffers. No fault of one host costs the cluster its quorum.
        "BACKUP_JOB_WAITING" => return is_outage && !text.contains("no quorum"),
        _ => false,
    };
    has_the_effect && text.contains(host)
}

fn repository_fault_explains(kind: repository::Kind, code: &str) -> bool {
    use repository::Kind::*;
    match code {
        "HOST_CHECK_FAILED" | "BACKUP_JOB_WAITING" => kind == RepositoryAway,
        // An outage only makes the jobs wait.
        "BACKUP_FAILED" | "RESTORE_TEST_FAILED" => kind != RepositoryAway,
        "BACKUP_DAMAGED" => matches!(kind, LostObjects | CorruptObject),
        _ => false,
    }
}

pub struct Alerts(Receiver<Value>);

impl Alerts {
    pub fn start(lab: &Lab, admin: &Host) -> Result<Alerts> {
        let (origin, messages) =
            lab.spawn(|| listen_on("10.77.0.254"))?.join().expect("it does not panic")?;
        ctl(admin, &format!("alert set hook webhook {origin}{SECRET_PATH}"))?;

        // The log is written at once, because it is needed most when the run fails early.
        let mut log = evidence::append_to("alerts.jsonl")?;
        let (sender, logged) = mpsc::channel();
        std::thread::spawn(move || -> Result<()> {
            for message in messages {
                writeln!(log, "{message}")?;
                sender.send(message)?;
            }
            Ok(())
        });
        Ok(Alerts(logged))
    }

    /// Waits until every incident is resolved, and fails if no fault explains one of them.
    pub fn finish(&self, episodes: &[Episode]) -> Result<()> {
        let mut states = BTreeMap::new();
        let mut untrue = Vec::new();
        e2e::wait_until("every incident to be resolved", 300, || {
            for message in self.0.try_iter() {
                for incident in message.list("incidents")? {
                    states.insert(incident.string("id")?.to_owned(), incident.string("state")?.to_owned());
                    if !is_true(incident, message.uint("time_ms")?, episodes)? {
                        untrue.push(incident.to_string());
                    }
                }
            }
            Ok(states.values().all(|state| state == "resolved" || state == "missed"))
        })?;
        ensure!(untrue.is_empty(), "no fault explains these alerts: {untrue:#?}");
        // These faults last long enough for an alert.
        let must_alert = |episode: &Episode| match &episode.cause {
            Cause::Host(kind, _) => *kind == Kind::LoseHost || kind.damages_drive(),
            Cause::PowerCut | Cause::Repository(_) => false,
        };
        ensure!(!states.is_empty() || !episodes.iter().any(must_alert), "the cluster has sent no alert");
        note(&format!("{} incidents, all true and resolved", states.len()))
    }
}

/// A warning about a link outlasts its cause by a window of measurements, so an incident can open that much later.
const LAG_MS: u64 = 60_000;

fn is_true(incident: &Value, sent_ms: u64, episodes: &[Episode]) -> Result<bool> {
    let code = incident.string("code")?;
    // The kit is saved after the upgrade. Seven hosts on one machine can really be short of CPU time.
    if ["KIT_NOT_SAVED", "CLUSTER_VERSIONS_MIXED", "HOST_OVERLOADED"].contains(&code) {
        return Ok(true);
    }
    let opened_ms = incident.uint("opened_ms")?;
    let text = incident.string("text")?;
    let overlaps =
        |episode: &&Episode| episode.time.start <= sent_ms && opened_ms <= episode.time.end + LAG_MS;
    Ok(episodes.iter().filter(overlaps).any(|episode| episode.cause.explains(code, text)))
}

#[test]
fn an_alert_about_another_host_part_or_time_is_untrue() -> Result<()> {
    let episodes = [Episode { cause: Cause::Host(Kind::LossyLink, "node03".into()), time: 1000..2000 }];
    for (code, text, opened_ms, expected) in [
        ("LINK_LOSSY", "Packet loss between node03 and node01", 1500, true),
        ("LINK_LOSSY", "Packet loss between node02 and node01", 1500, false),
        ("DRIVE_SLOW", "Drive 3fa8 on host node03 is slow", 1500, false),
        ("LINK_LOSSY", "Packet loss between node03 and node01", 100_000, false),
    ] {
        let incident = serde_json::json!({"code": code, "text": text, "opened_ms": opened_ms});
        assert_eq!(is_true(&incident, opened_ms, &episodes)?, expected, "{incident}");
    }
    Ok(())
}
