//! Carries out one step with the script `adopt-step.sh`.

use super::decide::Step;
use super::site::{Kind, Side, Site};
use super::storages::Storages;
use crate::Result;
use crate::nodes::Node;

const SCRIPT: &str = include_str!("../../scripts/adopt-step.sh");
const MOVER: &str = include_str!("../../scripts/adopt-move.pl");
/// The output of a host's latest move.
pub const MOVE_LOG: &str = "/var/lib/blockd-adopt/move.log";

/// Returns false, without a change, if the host's state is no longer that in `site`. A move only starts.
pub fn run(nodes: &[Node], node: &Node, storages: &Storages, site: &Site, step: &Step) -> Result<bool> {
    let host = &site.hosts[&node.name];
    let call = |arguments: &[&str]| -> Result<bool> {
        let generation = host.generation.to_string();
        let script = ["sh", "-c", SCRIPT, "step", &generation, &storages.group, &storages.thin_pool];
        Ok(node.run(&[&script[..], arguments].concat())?.trim() != "outdated")
    };
    let for_guest = |action: &str, id: &u32, arguments: &[&str]| {
        let guest = &host.guests[id];
        let tool = if guest.is_container { "pct" } else { "qm" };
        let id = id.to_string();
        call(&[&[action, tool, id.as_str(), guest.digest.as_str()][..], arguments].concat())
    };
    let drive = |kind: Kind| host.drive(kind).map_or("", |drive| drive.id.as_str());
    let in_blockd = |name: &str| format!("{}{name}", storages.prefix);
    match step {
        Step::Provide { kind, size } => {
            let old = host.device(*kind).size.to_string();
            let place = if *kind == Kind::Plain { "plain" } else { "pooled" };
            call(&["provide", &storages.device_name(*kind), place, &old, &size.to_string(), drive(*kind)])
        }
        Step::Move { guest, key, disk } => {
            let (target, backend, place) = match disk.side {
                Side::Local => (&storages.blockd, "blockd", &storages.prefix),
                Side::Blockd if storages.is_zfs() => (&storages.local, "zfs", &storages.group),
                Side::Blockd => (&storages.local, "lvm", &storages.group),
            };
            let source = site.volume(&node.name, disk).expect("only existing volumes move");
            for_guest(
                "move",
                guest,
                &[key, &storages.volume_id(disk), &source.id, target, MOVER, backend, place],
            )
        }
        Step::CancelMove => call(&["cancel"]),
        Step::DeleteSource { guest, key, disk } if disk.side == Side::Local => {
            for_guest("delete_local_source", guest, &[key])
        }
        Step::DeleteSource { guest, key, disk } => {
            let copy =
                host.note.as_ref().and_then(|note| note.target.as_ref()).map_or("", |it| it.name.as_str());
            for_guest("delete_blockd_source", guest, &[key, &in_blockd(&disk.name), copy])
        }
        Step::DeletePartialCopy { guest, disk } => match disk.side {
            Side::Local => for_guest("delete_local_copy", guest, &[&storages.volume_id(disk)]),
            Side::Blockd => for_guest("delete_blockd_copy", guest, &[&in_blockd(&disk.name)]),
        },
        Step::ForgetMove => call(&["forget"]),
        Step::Drain(kind) => call(&["drain", drive(*kind)]),
        Step::RemoveDevice(kind) => call(&["remove_device", &storages.device_name(*kind), drive(*kind)]),
        Step::RemovePool => call(&["remove_pool"]),
        Step::WithdrawStorage => {
            // A node whose volume group is missing at the moment keeps the storage, because its disks may return.
            let names = nodes.iter().map(|other| other.name.as_str());
            let others = names.filter(|name| *name != node.name && storages.is_offered_on(name));
            call(&["withdraw", &storages.local, &Vec::from_iter(others).join(",")])
        }
    }
}
