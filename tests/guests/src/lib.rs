//! Runs Linux guests under QEMU, for tests that need a real kernel.
//!
//! Every guest boots a cached Debian 12 image with Linux 6.12, through an overlay of its own. QEMU emulates
//! the CPU, so the tests need no KVM. A guest has no network: the test runs shell commands in it over a serial port.
//!
//! ```no_run
//! # fn main() -> anyhow::Result<()> {
//! let machine = guests::Machine::new(guests::Init::Systemd)?.scratch_disk("data", 1 << 30)?;
//! let mut vm = machine.boot(&[])?;
//! let package = vm.upload(&hosts::package()?)?;
//! vm.sh(&format!("dpkg -i {package}"))?;
//! let disk = vm.disk("data")?;
//! vm.sh(&format!("mkfs.ext4 {disk}"))?;
//! vm.reboot()?;
//! # Ok(())
//! # }
//! ```
//!
//! Building the image needs root. As in [`e2e`], a function fails if a program that it runs fails.
//!
//! # Environment variables
//!
//! | Variable | Effect |
//! | --- | --- |
//! | `BLOCKD_HOSTS_CACHE` | Where the image is cached, by default `/var/cache/blockd-hosts`. |
//! | `TMPDIR` | Where the overlays and the scratch disks are stored. |

#![warn(missing_docs)]

mod image;
mod vm;

pub use image::write_busybox_guest;
pub use vm::{Init, KERNEL_OPTIONS, Machine, Reply, Vm, require_ceph_clients};
