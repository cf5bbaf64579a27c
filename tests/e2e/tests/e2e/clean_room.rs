//! The README's two commands work in a fresh clone on a minimal Debian that has only what the README lists.
//!
//! This test runs the last commit, not the work tree.

use anyhow::Result;
use e2e::{Run, binaries, prerequisites};
use std::process::{Command, Stdio};

#[test]
#[ignore = "builds everything again; needs root"]
fn the_demo_passes_as_an_ordinary_user_and_verify_as_root() -> Result<()> {
    prerequisites::require(&["mmdebstrap"])?;
    let mut script = Command::new(binaries::workspace_root().join("tools/clean-room.sh"));
    // `.ci/run` calls `cargo xtask verify`, and makes a program that it fails to install an error instead of a
    // skipped test. Its settings make cargo build everything again.
    script.args(["user", "cargo xtask demo", "root", ".ci/run"]);
    // Without a terminal the demo exits by itself.
    script.stdin(Stdio::null()).run_attached()
}
