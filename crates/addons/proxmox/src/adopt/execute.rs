//! Carries out one step with the script `adopt-step.sh`.

use super::decide::{Choices, Step};
use super::site::{Host, Kind, Side, Site, Volume};
use super::storages::{Local, Storages};
use crate::Result;
use crate::nodes::Node;

const SCRIPT: &str = include_str!("../../scripts/adopt-step.sh");
const MOVER: &str = include_str!("../../scripts/adopt-move.pl");
/// The output of a host's latest move.
pub const MOVE_LOG: &str = "/var/lib/blockd-adopt/move.log";

/// Returns the local storage whose volume group or dataset the step changes.
fn storage_of<'a>(host: &'a Host, step: &'a Step) -> Option<&'a String> {
    match step {
        Step::Provide { kind, .. } | Step::RemoveDevice(kind) => match kind {
            Kind::Pooled(storage) => Some(storage),
            Kind::Plain(group) => {
                host.groups.iter().find(|(_, its)| *its == group).map(|(storage, _)| storage)
            }
        },
        Step::RemovePool(storage) | Step::WithdrawStorage(storage) => Some(storage),
        // The local copy is flushed first.
        Step::DeleteSource { .. } => match &host.note.as_ref()?.target.as_ref()?.side {
            Side::Local(storage) => Some(storage),
            Side::Blockd => None,
        },
        _ => None,
    }
}

/// Tells `adopt-move.pl` where a storage has its volumes.
fn place(storages: &Storages, side: &Side) -> String {
    match storages.local(storages.name_of(side)) {
        Some(local) => format!("{}:{}", if local.is_zfs() { "zfs" } else { "lvm" }, local.group),
        None => format!("blockd:{}", storages.prefix),
    }
}

/// Returns the zvol of the drive whose reservation competes with a copy of `volume` in `side`, and the most space that the
/// copy and its snapshot can take.
fn zvol_beside(storages: &Storages, host: &Host, side: &Side, volume: &Volume) -> Option<(String, u64)> {
    let storage = storages.name_of(side);
    let (kind, pool) = host.pool_of(storage)?;
    let bytes = pool.storages[storage].overhead.gross(volume.size + volume.data);
    let Kind::Pooled(owner) = &kind else { return None };
    let local = storages.local(owner)?;
    (local.is_zfs() && host.devices.contains_key(&kind))
        .then(|| (format!("{}/{}", local.group, local.device_name(&kind)), bytes))
}

/// Returns false, without a change, if the host's state is no longer that in `site`. A move or comparison only starts.
pub fn run(
    nodes: &[Node],
    node: &Node,
    storages: &Storages,
    site: &Site,
    choices: &Choices,
    step: &Step,
) -> Result<bool> {
    let host = &site.hosts[&node.name];
    let local: Option<&Local> = storage_of(host, step).and_then(|name| storages.local(name));
    let call = |arguments: &[&str]| -> Result<bool> {
        let generation = host.generation.to_string();
        let (group, thin_pool) = local.map_or(("", ""), |it| (it.group.as_str(), it.thin_pool.as_str()));
        let script = ["sh", "-c", SCRIPT, "step", &generation, group, thin_pool];
        Ok(node.run(&[&script[..], arguments].concat())?.trim() != "outdated")
    };
    let for_guest = |action: &str, id: &u32, arguments: &[&str]| {
        let guest = host.guests.get(id);
        let tool = if guest.is_some_and(|guest| guest.is_container) { "pct" } else { "qm" };
        let digest = guest.map_or("", |guest| guest.digest.as_str());
        let id = id.to_string();
        call(&[&[action, tool, id.as_str(), digest][..], arguments].concat())
    };
    let drive = |kind: &Kind| host.drive(kind).map(|drive| drive.id.clone()).unwrap_or_default();
    let device = |kind: &Kind| local.expect("a device lies in an observed storage").device_name(kind);
    let in_blockd = |name: &str| format!("{}{name}", storages.prefix);
    match step {
        Step::Provide { kind, size } => {
            let old = host.device(kind).size.to_string();
            let place = if matches!(kind, Kind::Plain(_)) { "plain" } else { "pooled" };
            call(&["provide", &device(kind), place, &old, &size.to_string(), &drive(kind)])
        }
        Step::Move { guest, key, disk, to } => {
            let volume = site.volume(&node.name, disk).expect("only existing volumes move");
            let note = format!(
                "key={key}\nsource={}\nsource_id={}\nstorage={}\nfrom={}\nto={}\nkeep={}\nbwlimit={}\n",
                storages.volume_id(disk),
                volume.id,
                storages.name_of(to),
                place(storages, &disk.side),
                place(storages, to),
                choices.keeps_source,
                choices.bwlimit.unwrap_or(0).div_ceil(1024),
            );
            // Only with a headroom does the way back use space that the drive was promised.
            let (zvol, bytes) =
                choices.headroom.and(zvol_beside(storages, host, to, volume)).unwrap_or_default();
            for_guest("move", guest, &[MOVER, &note, &zvol, &bytes.to_string()])
        }
        Step::CancelMove => call(&["cancel"]),
        Step::FinishComparison => call(&["start_mover", MOVER, "compare"]),
        Step::DeleteSource { guest, key, disk } if disk.side != Side::Blockd => {
            for_guest("delete_local_source", guest, &[key])
        }
        Step::DeleteSource { guest, key, disk } => {
            let copy =
                host.note.as_ref().and_then(|note| note.target.as_ref()).map_or("", |it| it.name.as_str());
            for_guest("delete_blockd_source", guest, &[key, &in_blockd(&disk.name), copy])
        }
        Step::DeletePartialCopy { guest, disk } => match disk.side {
            Side::Local(_) => for_guest("delete_local_copy", guest, &[&storages.volume_id(disk)]),
            Side::Blockd => for_guest("delete_blockd_copy", guest, &[&in_blockd(&disk.name)]),
        },
        Step::KeepSource { disk, .. } if disk.side != Side::Blockd => {
            let note = host.note.as_ref().expect("only a move has a source");
            let copy = note.target.as_ref().expect("a source is kept beside its copy");
            call(&["keep_local_source", &note.source_id, &disk.name, &in_blockd(&copy.name)])
        }
        Step::KeepSource { .. } | Step::ForgetMove => match &host.note {
            Some(note) if note.may_have_switched() => call(&["keep", &note.source_id]),
            _ => call(&["forget"]),
        },
        Step::Drain(kind) => call(&["drain", &drive(kind)]),
        Step::RemoveDevice(kind) => call(&["remove_device", &device(kind), &drive(kind)]),
        Step::RemovePool(_) => call(&["remove_pool"]),
        Step::WithdrawStorage(storage) => {
            // A node whose volume group is missing at the moment keeps the storage, because its disks may return.
            let hosts = &local.expect("only an observed storage is withdrawn").hosts;
            let names = nodes.iter().map(|other| other.name.as_str());
            let others = names.filter(|name| *name != node.name && hosts.contains(name));
            call(&["withdraw", storage, &Vec::from_iter(others).join(",")])
        }
    }
}
