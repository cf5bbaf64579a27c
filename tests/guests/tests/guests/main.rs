//! Tests with Linux guests under QEMU. All need minutes, and are `#[ignore]`d.
//!
//! ```text
//! cargo xtask verify --suite guests                      build the programs and run all tests
//! cargo xtask verify --suite guests --test vhost_user    the tests whose names contain a word
//! ```

mod adoption;
mod disks;
mod kernel_devices;
mod nas;
mod proxmox_devices;
mod remote_mapping;
mod shares;
mod unused_devices;
mod workload;
