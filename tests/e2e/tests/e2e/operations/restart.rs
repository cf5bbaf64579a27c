//! Restarts of blockd while another process holds its NBD socket. `cargo xtask bench failover` measures the pause.

use anyhow::Result;
use e2e::{Host, prerequisites, restart};

#[test]
fn qemu_continues_after_a_restart_behind_a_held_socket() -> Result<()> {
    if !prerequisites::available(&["qemu-io"])? {
        return Ok(());
    }
    restart::under_load(&Host::shared()?, 1).map(drop)
}
