//! `blockctl volume list` and `show`.

use super::grant::grant_text;
use super::select::Selection;
use super::{quota_text, trash};
use crate::commands::pool;
use crate::context::Context;
use crate::error::{Result, exit};
use crate::output::{
    Output, approximate_duration, count, details, drive_id, exact_size, lasting, list, table, text_if,
};
use api::v1;
use client::control::{Control, ControlError, Rpc};
use proto::text::{format_date, format_size};
use serde_json::{Value, json};
use std::collections::{BTreeMap, HashMap};

/// The number of snapshot names in the text output.
const SNAPSHOTS_SHOWN: usize = 8;

/// List the volumes.
///
/// USED is the space that one replica of a volume and its snapshots occupies. It is an estimate that is a few seconds old.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume list", "volume list --project genomics --labels", "volume list --trash"))]
pub struct List {
    /// List the deleted volumes that can still be restored.
    #[arg(long, conflicts_with_all = ["selection", "labels"])]
    trash: bool,
    /// Show the labels of the volumes.
    #[arg(long)]
    labels: bool,
    #[command(flatten)]
    selection: Selection,
}

impl List {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if self.trash {
            return trash::list_trash(context).await;
        }
        let volumes = self.selection.volumes(context).await?;
        let names = NodeNames::fetch(&context.control()?).await?;
        let has_classes = volumes.iter().any(|volume| !volume.class.is_empty());
        let has_encrypted = volumes.iter().any(|volume| volume.encrypted);
        let has_holds = volumes.iter().any(|volume| volume.hold.is_some());
        let (mut rows, mut json) = (Vec::new(), Vec::new());
        for volume in volumes {
            let node = (volume.attached_node != 0).then(|| names.get(volume.attached_node));
            json.push(json!({
                "name": volume.name, "id": volume.id, "branch": volume.branch, "size_bytes": volume.size,
                "copies": volume.copies, "state": volume.state, "unhealthy_chunks": volume.unhealthy_chunks,
                "attached": node, "used_bytes": volume.used, "class": class_json(&volume.class),
                "labels": volume.labels, "encrypted": volume.encrypted, "hold": volume.hold.as_ref().map(hold_json),
            }));
            let (size, copies) = (format_size(volume.size), volume.copies.to_string());
            let used = volume.used.map(format_size).unwrap_or_default();
            let optional = [
                has_holds.then(|| volume.hold.map(|hold| hold.kind).unwrap_or_default()),
                has_encrypted.then(|| if volume.encrypted { "yes" } else { "no" }.into()),
                has_classes.then_some(volume.class),
                self.labels.then(|| labels_text(&volume.labels)),
            ];
            let row = [volume.name, size, used, copies, volume.state, node.unwrap_or_default()];
            rows.push(row.into_iter().chain(optional.into_iter().flatten()));
        }
        let mut header = vec!["NAME", "SIZE", "USED", "COPIES", "STATE", "ATTACHED"];
        let optional = [
            (has_holds, "HOLD"),
            (has_encrypted, "ENCRYPTED"),
            (has_classes, "CLASS"),
            (self.labels, "LABELS"),
        ];
        header.extend(optional.into_iter().filter_map(|(is_shown, title)| is_shown.then_some(title)));
        let text = table(&header, rows);
        Ok(Output::new("volume.list/1", json!({"volumes": json}), text))
    }
}

fn hold_json(hold: &v1::Hold) -> Value {
    json!({"kind": hold.kind, "reason": hold.reason})
}

fn class_json(class: &str) -> Option<&str> {
    Some(class).filter(|class| !class.is_empty())
}

fn labels_text(labels: &HashMap<String, String>) -> String {
    let sorted = BTreeMap::from_iter(labels).into_iter();
    list(&Vec::from_iter(sorted.map(|(key, value)| format!("{key}={value}"))))
}

/// Show a volume's health, attachment, replicas and snapshots.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume show web", "volume show web --format json --chunks 0"))]
pub struct Show {
    /// Name of the volume.
    volume: String,
    /// Maximum number of chunks to list in JSON and YAML output.
    #[arg(long, value_name = "N", default_value_t = 1024)]
    chunks: u32,
}

impl Show {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let request = v1::ShowVolumeRequest { name: self.volume, first_chunk: 0, chunk_limit: self.chunks };
        let control = context.control()?;
        let detail = control.call(request, Rpc::show_volume).await?;
        let names = NodeNames::fetch(&control).await?;
        let volume = detail.volume.unwrap_or_default();
        Ok(Output::new("volume.show/1", to_json(&volume, &detail.chunks, &names), to_text(&volume, &names)))
    }
}

/// The names of the cluster's nodes, by node ID.
#[derive(Default)]
pub struct NodeNames(BTreeMap<u32, String>);

impl NodeNames {
    pub async fn fetch(control: &Control) -> Result<NodeNames> {
        let nodes = match control.call(v1::ListNodesRequest {}, Rpc::list_nodes).await {
            // A provisioner may list its volumes, but not the nodes.
            Err(ControlError::Refused(detail)) if detail.exit_code == u32::from(exit::PERMISSION) => {
                Vec::new()
            }
            response => response?.nodes,
        };
        Ok(NodeNames(nodes.into_iter().map(|node| (node.id, node.name)).collect()))
    }

    /// Returns the node's name, or its ID if the node is unknown.
    pub fn get(&self, node: u32) -> String {
        self.0.get(&node).cloned().unwrap_or_else(|| format!("n{node}"))
    }
}

/// Fetches a volume's description without its chunks.
pub async fn fetch(control: &Control, name: &str) -> Result<v1::Volume> {
    let request = v1::ShowVolumeRequest { name: name.into(), first_chunk: 0, chunk_limit: 0 };
    Ok(control.call(request, Rpc::show_volume).await?.volume.unwrap_or_default())
}

/// Describes the space that a volume occupies. The result is empty if no node has reported it.
pub fn used_text(used: Option<u64>) -> String {
    used.map(|bytes| format!("{} per replica, including snapshots", format_size(bytes))).unwrap_or_default()
}

fn session_state(session: &v1::Session) -> &'static str {
    match session.state() {
        v1::SessionState::Opening => "opening",
        v1::SessionState::Serving => "serving",
        v1::SessionState::Closing => "closing",
        // The node has not reported the session in a heartbeat yet.
        v1::SessionState::Unspecified => "unknown",
    }
}

fn session_kind(session: &v1::Session) -> &'static str {
    if session.kind() == v1::SessionKind::Maintenance { "maintenance" } else { "guest" }
}

fn session_text(session: &v1::Session) -> String {
    let down = text_if(!session.node_up, ", node is down");
    let is_reported = session.state() != v1::SessionState::Unspecified;
    let state = text_if(is_reported, format!(", state {}", session_state(session)));
    let (node, epoch) = (&session.node_name, session.epoch);
    format!("on {node}{}, epoch {epoch}{state}{down}", lasting(Some(session.since_ms)))
}

fn migration_text(migration: v1::Migration, names: &NodeNames) -> String {
    let (node, until) = (names.get(migration.node), format_date(migration.until_ms));
    format!("to {node}{}, permitted until {until}", text_if(migration.force, " by force"))
}

/// Estimates the seconds until the resync is complete. Returns `None` if it is making no progress.
fn seconds_left(resync: &v1::ResyncProgress) -> Option<u64> {
    (resync.left_bytes > 0 && resync.rate > 0).then(|| resync.left_bytes.div_ceil(resync.rate))
}

/// Describes the resync of the volume's current session, if there is or was one.
pub fn resync_text(volume: &v1::Volume) -> Option<String> {
    let resync = volume.resync.filter(|resync| resync.left_bytes > 0 || resync.moved_bytes > 0)?;
    let [remaining, copied, rate] = [resync.left_bytes, resync.moved_bytes, resync.rate].map(format_size);
    let eta = seconds_left(&resync).map(|seconds| format!(", {} left", approximate_duration(seconds)));
    Some(format!("{remaining} remaining, {copied} copied, {rate}/s{}", eta.unwrap_or_default()))
}

/// Describes the replicas on one drive that are not in sync, or the reason why a volume is frozen. In the
/// second case, the fault has no chunks and may have no drive.
pub fn fault_text(fault: &v1::Fault) -> String {
    let chunks = text_if(fault.chunks > 0, format!("{} on ", count(fault.chunks, "chunk")));
    let location = format!("{chunks}{} drive {}: ", fault.node_name, drive_id(fault.drive));
    let (location, since) = (text_if(fault.drive != 0, location), lasting(fault.since_ms));
    format!("{location}{}{since}; {}", fault.reason, fault.action)
}

/// Describes the number of copies, and the rules for writes that are in force.
fn replication_text(volume: &v1::Volume) -> String {
    let v1::Volume { copies, min_in_sync, min_in_force, .. } = *volume;
    let writes = if volume.wait_when_degraded { "block" } else { "fail" };
    let pending = text_if(min_in_force < min_in_sync, format!("; {min_in_sync} once the resync has ended"));
    let write_through = text_if(volume.write_through, ", write-through");
    let rise = text_if(volume.copies_will_rise, ", rising to 3 as nodes are added");
    let inherited = volume.inherited_copies.filter(|inherited| *inherited < copies);
    let inherited =
        inherited.map(|n| format!(", but only {n} of the data in its parent")).unwrap_or_default();
    format!(
        "{copies}{rise} (writes {writes} with fewer than {min_in_force} in sync{pending}){write_through}{inherited}"
    )
}

/// The result is empty if the volume is not encrypted.
fn encryption_text(volume: &v1::Volume) -> String {
    let inherited =
        text_if(volume.inherits_plaintext, ", but not the data in its parent (see volume flatten)");
    text_if(!volume.key.is_empty(), format!("with key {}{inherited}", volume.key))
}

fn to_text(volume: &v1::Volume, names: &NodeNames) -> String {
    let v1::Volume { unhealthy_chunks: unhealthy, chunks, lowest_in_sync: lowest, copies, .. } = *volume;
    let health = format!(
        "{unhealthy} of {}; the worst has {lowest} of {} in sync",
        count(chunks, "chunk"),
        count(copies, "replica")
    );
    let session =
        |kind| volume.session.as_ref().filter(|session| session_kind(session) == kind).map(session_text);
    let placement = volume.shares.iter().map(|share| {
        format!(
            "{} on {} drive {}",
            count(share.chunks, "chunk"),
            names.get(share.node),
            drive_id(share.drive)
        )
    });
    let blocked = volume.session.as_ref().map_or("", |session| &session.wait_reason);
    let older = volume.snapshots.len().saturating_sub(SNAPSHOTS_SHOWN);
    let quota = volume.snapshot_quota.map(|limit| quota_text(limit, volume.quota_manual_only));
    details(&[
        ("Volume", volume.name.clone()),
        ("State", format!("{}{}", volume.state, lasting(volume.unhealthy_since_ms))),
        ("On hold", volume.hold.iter().map(|hold| format!("it is {}", hold.reason)).collect()),
        ("Unhealthy", text_if(unhealthy > 0, health)),
        ("Faults", volume.faults.iter().map(fault_text).collect::<Vec<_>>().join("\n")),
        (
            "Size",
            format!(
                "{} ({} of {})",
                exact_size(volume.size),
                count(chunks, "chunk"),
                format_size(volume.chunk_bytes)
            ),
        ),
        ("Used", used_text(volume.used)),
        ("Replicas", replication_text(volume)),
        ("Encrypted", encryption_text(volume)),
        ("Class", volume.class.clone()),
        ("Labels", labels_text(&volume.labels)),
        ("Pool", pool::placement_text(volume)),
        ("Attached", session("guest").unwrap_or_else(|| "no".into())),
        ("Migration", volume.migration.map(|m| migration_text(m, names)).unwrap_or_default()),
        ("Maintenance", session("maintenance").unwrap_or_default()),
        (
            "I/O blocked",
            text_if(!blocked.is_empty(), format!("{blocked} (see docs/guides/troubleshooting.md)")),
        ),
        ("Resync", resync_text(volume).unwrap_or_default()),
        ("Placement", placement.collect::<Vec<_>>().join("\n")),
        ("Bad blocks", text_if(volume.bad_blocks > 0, format!("{} awaiting repair", volume.bad_blocks))),
        ("Parent", volume.parent.clone()),
        ("Policies", list(&volume.policies)),
        ("Quota", quota.unwrap_or_default()),
        (
            "Published to",
            volume.publication.as_ref().map(|p| grant_text(&list(&p.hosts), p.read_only)).unwrap_or_default(),
        ),
        ("Retired", text_if(!volume.retired_name.is_empty(), "deleted, but kept for its snapshots")),
        ("Granted to", list(&Vec::from_iter(volume.grants.iter().map(|g| grant_text(&g.user, g.read_only))))),
        (
            "Snapshots",
            list(&volume.snapshots[older..]) + &text_if(older > 0, format!(" (and {older} older)")),
        ),
    ])
}

fn replica_json(replica: &v1::Replica) -> Value {
    let state = match replica.state() {
        v1::ReplicaState::InSync => "in-sync",
        v1::ReplicaState::Stale => "stale",
        v1::ReplicaState::Leaving => "leaving",
        v1::ReplicaState::Unspecified => "unknown",
    };
    json!({
        "node": replica.node_name, "node_id": replica.node, "drive": drive_id(replica.drive), "state": state,
        "up": replica.up,
    })
}

fn to_json(volume: &v1::Volume, chunks: &[v1::Chunk], names: &NodeNames) -> Value {
    let chunks = Value::from_iter(chunks.iter().map(|chunk| {
        let replicas = Value::from_iter(chunk.replicas.iter().map(replica_json));
        json!({"index": chunk.index, "number": chunk.configuration_number, "replicas": replicas})
    }));
    let faults = Value::from_iter(volume.faults.iter().map(|fault| {
        json!({
            "node": fault.node_name, "drive": drive_id(fault.drive), "chunks": fault.chunks,
            "reason": fault.reason, "since_ms": fault.since_ms, "action": fault.action,
        })
    }));
    let session = volume.session.as_ref().map(|session| {
        json!({
            "node": session.node_name, "node_id": session.node, "epoch": session.epoch,
            "kind": session_kind(session), "state": session_state(session), "node_up": session.node_up,
            "since_ms": session.since_ms, "waiting": session.wait_reason,
        })
    });
    let placement = Value::from_iter(volume.shares.iter().map(|share| {
        let (node, drive) = (names.get(share.node), drive_id(share.drive));
        json!({"node": node, "node_id": share.node, "drive": drive, "chunks": share.chunks})
    }));
    let migration = volume
        .migration
        .map(|m| json!({"node": names.get(m.node), "until_ms": m.until_ms, "force": m.force}));
    let grants =
        Value::from_iter(volume.grants.iter().map(|g| json!({"user": g.user, "read_only": g.read_only})));
    let publication =
        volume.publication.as_ref().map(|p| json!({"hosts": p.hosts, "read_only": p.read_only}));
    let resync = volume.resync.unwrap_or_default();
    json!({
        "name": volume.name, "id": volume.id, "branch": volume.branch, "state": volume.state,
        "size_bytes": volume.size, "chunk_bytes": volume.chunk_bytes, "chunk_count": volume.chunks,
        "copies": volume.copies, "min_in_sync": volume.min_in_sync, "write_through": volume.write_through,
        "min_in_force": volume.min_in_force, "inherited_copies": volume.inherited_copies,
        "copies_will_rise": volume.copies_will_rise, "pool": pool::placement_json(volume),
        "used_bytes": volume.used, "class": class_json(&volume.class), "labels": volume.labels,
        "encrypted": !volume.key.is_empty(), "key": Some(&volume.key).filter(|key| !key.is_empty()),
        "inherits_plaintext": volume.inherits_plaintext, "hold": volume.hold.as_ref().map(hold_json),
        "wait_when_degraded": volume.wait_when_degraded, "unhealthy_chunks": volume.unhealthy_chunks,
        "lowest_in_sync": volume.lowest_in_sync, "unhealthy_since_ms": volume.unhealthy_since_ms,
        "created_ms": volume.created_ms, "session": session, "migration": migration, "faults": faults,
        "resync": {
            "left_bytes": resync.left_bytes, "moved_bytes": resync.moved_bytes, "rate": resync.rate,
            "left_seconds": seconds_left(&resync),
        },
        "placement": placement, "snapshots": volume.snapshots, "grants": grants,
        "publication": publication, "retired_name": Some(&volume.retired_name).filter(|name| !name.is_empty()),
        "parent": volume.parent, "policies": volume.policies, "snapshot_quota": volume.snapshot_quota,
        "quota_manual_only": volume.quota_manual_only, "bad_blocks": volume.bad_blocks, "chunks": chunks,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_degraded_volume_shows_the_cause_and_the_remaining_time() {
        let fault = v1::Fault {
            node_name: "n3".into(),
            drive: 0xd1,
            chunks: 2,
            reason: "the connection was lost".into(),
            action: "resync".into(),
            ..Default::default()
        };
        assert_eq!(fault_text(&v1::Fault { drive: 0, ..fault.clone() }), "the connection was lost; resync");
        let volume = v1::Volume {
            state: "degraded".into(),
            chunks: 4,
            unhealthy_chunks: 2,
            copies: 3,
            lowest_in_sync: 2,
            faults: vec![fault],
            resync: Some(v1::ResyncProgress { left_bytes: 100 << 20, moved_bytes: 5, rate: 10 << 20 }),
            ..Default::default()
        };
        let (text, json) =
            (to_text(&volume, &NodeNames::default()), to_json(&volume, &[], &NodeNames::default()));
        assert!(
            text.contains("degraded\nUnhealthy:  2 of 4 chunks; the worst has 2 of 3 replicas"),
            "{text}"
        );
        assert!(text.contains("2 chunks on n3 drive 00000000000000d1: the connection was lost; resync"));
        assert!(text.contains("10s left"));
        assert_eq!(json["resync"]["left_seconds"], 10);
        assert_eq!(json["state"], "degraded");
    }
}
