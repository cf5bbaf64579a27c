//! The description of a volume's guest in a manifest.
//!
//! Every later release must read this JSON, so its fields and words are never renamed. It is untrusted, because another
//! cluster may have written it.

use crate::Manifest;
use schema::rows::BackupGuest;
use schema::v1::GuestKind;
use serde::{Deserialize, Serialize};

/// The key in [`Manifest::properties`] of the text that [`encode`] returns.
pub const GUEST: &str = "guest";
/// The key in [`Manifest::properties`] of a text that a cluster's backups share if they show the same instant.
pub const INSTANT: &str = "instant";

const KINDS: [(&str, GuestKind); 4] = [
    ("vm", GuestKind::Vm),
    ("container", GuestKind::Container),
    ("group", GuestKind::Group),
    ("volume", GuestKind::Volume),
];

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Guest {
    name: String,
    kind: String,
    owner: String,
    uuid: String,
    title: String,
    slot: String,
    disks: u32,
    frozen: bool,
    has_configuration: bool,
    /// In hexadecimal, because many readers of JSON round large numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
}

/// Returns the value for [`GUEST`].
#[must_use]
pub fn encode(guest: BackupGuest) -> String {
    let kind = KINDS.iter().find(|(_, kind)| *kind == guest.kind()).map_or("", |(word, _)| *word).to_owned();
    let id = guest.id.map(|id| format!("{id:016x}"));
    let BackupGuest { name, owner, uuid, title, slot, disks, frozen, has_configuration, .. } = guest;
    let stored = Guest { name, kind, owner, uuid, title, slot, disks, frozen, has_configuration, id };
    serde_json::json!(stored).to_string()
}

/// Makes a text safe for a terminal and for the row of a catalog.
pub(crate) fn bounded(text: &str) -> String {
    text.chars().take(255).map(|letter| if matches!(letter, ' '..='~') { letter } else { '?' }).collect()
}

fn project(name: &str) -> Option<&str> {
    name.split_once('/').map(|(project, _)| project)
}

/// Returns the guest of a backup. Those of version 0.2.0 describe none.
#[must_use]
pub fn decode(manifest: &Manifest) -> Option<BackupGuest> {
    let stored: Guest = serde_json::from_str(manifest.properties.get(GUEST)?).ok()?;
    // Otherwise, the backup would appear in the timeline of another project's guest.
    if stored.name.is_empty() || project(&stored.name) != project(&manifest.volume) {
        return None;
    }
    let kind =
        KINDS.iter().find(|(word, _)| *word == stored.kind).map_or(GuestKind::Group, |(_, kind)| *kind);
    Some(BackupGuest {
        name: bounded(&stored.name),
        kind: kind.into(),
        owner: bounded(&stored.owner),
        uuid: bounded(&stored.uuid),
        title: bounded(&stored.title),
        slot: bounded(&stored.slot),
        disks: stored.disks,
        frozen: stored.frozen,
        has_configuration: stored.has_configuration,
        id: stored.id.and_then(|id| u64::from_str_radix(&id, 16).ok()),
    })
}

/// Returns the text that a cluster's backups share if they show the same instant.
#[must_use]
pub fn instant(manifest: &Manifest) -> Option<String> {
    // 0.2.0 recorded only the name of the snapshots, which can be used again.
    let derived = || Some(format!("{}/{}", manifest.group.as_ref()?, manifest.time));
    manifest.properties.get(INSTANT).cloned().or_else(derived).as_deref().map(bounded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn with_guest(guest: &Value) -> Manifest {
        let properties = [(GUEST.to_owned(), guest.to_string())].into();
        Manifest { volume: "lab/vm-100-disk-0".into(), properties, ..Manifest::default() }
    }

    #[test]
    fn a_guest_keeps_its_json() {
        let stored = json!({
            "name": "lab/vm-100", "kind": "vm", "owner": "site", "uuid": "u", "title": "web", "slot": "scsi0",
            "disks": 2, "frozen": true, "has_configuration": true
        });
        let written = encode(decode(&with_guest(&stored)).unwrap());
        assert_eq!(serde_json::from_str::<Value>(&written).unwrap(), stored);
    }

    #[test]
    fn a_forged_guest_is_bounded_and_stays_in_its_project() {
        let guest = decode(&with_guest(&json!({"name": "lab/x", "title": "\x1b".repeat(9000)}))).unwrap();
        assert_eq!(guest.title, "?".repeat(255));
        assert_eq!(decode(&with_guest(&json!({"name": "shop/x"}))), None);
    }

    #[test]
    fn older_backups_show_one_instant_only_with_the_same_group_and_time() {
        let at = |time| instant(&Manifest { group: Some("s".into()), time, ..Manifest::default() });
        assert_ne!(at(1), at(2));
        assert_eq!(instant(&Manifest::default()), None);
    }
}
