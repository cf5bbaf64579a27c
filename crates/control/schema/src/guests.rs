//! Which volumes form a *guest*: a VM, a container, a labelled group of volumes, or a volume outside all of those.

use crate::selector::{PVE_GUEST, PVE_OWNER};
use std::collections::BTreeMap;

/// The label that makes the volumes of a project with the same value one guest.
pub const LABEL: &str = "guest";

/// The labels with which a volume asks for a guest.
pub const TIES: [&str; 3] = [LABEL, PVE_OWNER, PVE_GUEST];

/// The present name of a guest. A guest never spans projects, because its disks wait for each other.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct GuestKey {
    /// Its name, which begins with the project like that of a volume.
    pub name: String,
    /// The Proxmox VE cluster that has it.
    pub owner: Option<String>,
}

impl GuestKey {
    /// Returns whether `text` is the guest's `NAME` or its [`GuestKey::full_name`].
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        text == self.name || text == self.full_name()
    }

    /// Returns `NAME:OWNER`, which tells apart the guests with one name. Without an owner, it ends with the colon.
    #[must_use]
    pub fn full_name(&self) -> String {
        format!("{}:{}", self.name, self.owner.as_deref().unwrap_or_default())
    }
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the guest for which a volume with this name and these labels asks. The cluster decides whether it joins.
#[must_use]
pub fn key_of(volume: &str, labels: &BTreeMap<String, String>) -> GuestKey {
    let project = volume.find('/').map_or("", |slash| &volume[..=slash]);
    let owner = labels.get(PVE_OWNER).filter(|owner| !owner.is_empty());
    if let Some(owner) = owner
        && let Some(id) = labels.get(PVE_GUEST).filter(|id| is_number(id))
    {
        return GuestKey { name: format!("{project}vm-{id}"), owner: Some(owner.clone()) };
    }
    if let Some(label) = labels.get(LABEL).filter(|label| proto::names::check(label).is_ok()) {
        return GuestKey { name: format!("{project}{label}"), owner: None };
    }
    // In Proxmox VE, a disk keeps its name when it is detached or given to another guest.
    let disk = volume.rsplit_once("-disk-").filter(|(_, number)| owner.is_none() && is_number(number));
    GuestKey { name: disk.map_or(volume, |(guest, _)| guest).into(), owner: None }
}

/// Returns whether Proxmox VE creates a volume with this name for its own use, so that it holds no data of a guest.
#[must_use]
pub fn is_temporary(volume: &str) -> bool {
    let own = volume.split_once('/').map_or(volume, |(_, own)| own);
    // A storage's prefix ends with a dot.
    let rest = own.strip_prefix("vm-").or_else(|| Some(own.split_once(".vm-")?.1));
    let Some((id, kind)) = rest.and_then(|rest| rest.split_once('-')) else { return false };
    is_number(id)
        && (kind == "cloudinit"
            || kind.starts_with("state-")
            || kind.strip_prefix("fleece-").is_some_and(is_number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_rule_names_the_guest() {
        for (volume, labels, expected) in [
            ("lab/vm-7-disk-0", "pve.owner=a pve.guest=100 guest=shop", "lab/vm-100:a"),
            ("lab/vm-7-disk-0", "pve.owner=a guest=shop", "lab/shop:"),
            ("lab/vm-7-disk-0", "pve.owner=a", "lab/vm-7-disk-0:"),
            ("lab/vm-7-disk-0", "", "lab/vm-7:"),
            ("db-disk-old", "", "db-disk-old:"),
            // No label leads into another project.
            ("db", "guest=lab/shop", "db:"),
            ("db", "pve.owner=a pve.guest=1/x", "db:"),
        ] {
            let pairs = labels.split(' ').filter_map(|pair| pair.split_once('='));
            let key = key_of(volume, &pairs.map(|(key, value)| (key.into(), value.into())).collect());
            assert_eq!(key.full_name(), expected);
            assert!(
                key.matches(expected) && key.matches(&key.name) && !key.matches(&format!("{}:b", key.name))
            );
        }
    }

    #[test]
    fn only_the_helper_volumes_of_proxmox_are_temporary() {
        assert!(["vm-1-cloudinit", "lab/pve.vm-1-fleece-0", "vm-1-state-a.b"].into_iter().all(is_temporary));
        assert!(
            !["vm-1-disk-0", "vm-1-state-x/db", "kvm-1-cloudinit", "vm-a-state-1"]
                .into_iter()
                .any(is_temporary)
        );
    }
}
