//! Tests with Linux guests under QEMU. All need minutes, and are `#[ignore]`d.
//!
//! ```text
//! cargo xtask verify --suite guests                      build the programs and run all tests
//! cargo xtask verify --suite guests --test vhost_user    the tests whose names contain a word
//! ```

#[path = "../../../../crates/addons/proxmox/tests/guests/adoption/mod.rs"]
mod adoption;
mod ceph;
mod disks;
mod guide;
#[path = "../../../../crates/addons/devices/tests/guests/kernel_devices.rs"]
mod kernel_devices;
mod libvirt;
#[path = "../../../../crates/addons/backup/tests/guests/nas.rs"]
mod nas;
#[path = "../../../../crates/addons/proxmox/tests/guests/devices.rs"]
mod proxmox_devices;
#[path = "../../../../crates/addons/devices/tests/guests/remote_mapping.rs"]
mod remote_mapping;
#[path = "../../../../crates/addons/shares/tests/guests/mod.rs"]
mod shares;
mod unused_devices;
mod workload;
