//! Finds the disks on which a guest's commits must wait behind its own writeback.
//!
//! QEMU's NBD client passes requests on in their order, however many the guest has queued. The plugin keeps that queue
//! short, but it can do so only for a SCSI disk with its own controller (`docs/design/proxmox.md#queue-limits`).

use std::collections::BTreeSet;

/// Returns the IDs of the storages in `storage.cfg` that give VMs their disks through QEMU's NBD client.
pub(crate) fn nbd_storages(config: &str) -> BTreeSet<&str> {
    let mut storages = BTreeSet::new();
    let mut current = None;
    for line in config.lines() {
        let words = Vec::from_iter(line.split_whitespace());
        match words[..] {
            ["blockd:", id] => {
                storages.insert(id);
                current = Some(id);
            }
            [kind, _] if kind.ends_with(':') => current = None,
            ["blockd-kernel"] | ["blockd-kernel", "1"] if let Some(id) = current => {
                storages.remove(id);
            }
            _ => {}
        }
    }
    storages
}

/// Returns the keys, such as `virtio0`, of a VM's disks on those `storages` whose queues are not limited.
pub(crate) fn unlimited_disks<'a>(config: &'a str, storages: &BTreeSet<&str>) -> Vec<&'a str> {
    // Snapshots and pending changes follow in sections.
    let settings =
        || config.lines().take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once(": "));
    let shares_controller = !settings().any(|setting| setting == ("scsihw", "virtio-scsi-single"));

    let is_unlimited = |(key, value): &(&str, &str)| {
        let bus = key.trim_end_matches(|c: char| c.is_ascii_digit());
        let is_on_blockd = value.split_once(':').is_some_and(|(storage, _)| storages.contains(storage));
        is_on_blockd
            && !value.contains("media=cdrom")
            && (bus == "virtio" || (bus == "scsi" && shares_controller))
    };
    settings().filter(is_unlimited).map(|(key, _)| key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORAGES: &str =
        "blockd: fast\n\tcontent images\n\nblockd: kernel\n\tblockd-kernel 1\n\ndir: local\n\tpath /x\n";
    const DISKS: &str = "scsi0: fast:vm-1-disk-0\nscsi1: fast:vm-1-cloudinit,media=cdrom\nvirtio0: fast:vm-1-disk-1\n\
        virtio1: local:1/a.raw\nvirtio2: kernel:vm-1-disk-2\nunused0: fast:vm-1-disk-3\n\n[old]\nvirtio3: fast:vm-1-disk-4\n";

    #[test]
    fn virtio_disks_and_shared_controllers_are_found() {
        let storages = nbd_storages(STORAGES);
        assert_eq!(unlimited_disks(&format!("scsihw: virtio-scsi-single\n{DISKS}"), &storages), ["virtio0"]);
        assert_eq!(unlimited_disks(DISKS, &storages), ["scsi0", "virtio0"]);
        assert_eq!(
            unlimited_disks(&format!("scsihw: virtio-scsi-pci\n{DISKS}"), &storages),
            ["scsi0", "virtio0"]
        );
    }
}
