//! The README's two commands work in a fresh clone on a minimal Debian that has only gcc and Rust.
//!
//! These tests run the last commit, not the work tree.

use anyhow::Result;
use e2e::{Host, Run, binaries, prerequisites};
use std::process::Command;

fn demo_and_verify_as(user: &str) -> Result<()> {
    Host::run_alone(|| {
        prerequisites::require(&["debootstrap"])?;
        ["demo", "verify"].into_iter().try_for_each(|task| {
            let mut script = Command::new(binaries::workspace_root().join("tools/clean-room.sh"));
            // An unprivileged user must be allowed to skip the tests that need root.
            script.env_remove("CI");
            // Without a terminal the demo exits by itself.
            script.args([user, "cargo", "xtask", task]).stdin(std::process::Stdio::null()).run_attached()
        })
    })
}

#[test]
#[ignore = "takes half an hour; needs root and debootstrap"]
fn demo_and_verify_pass_as_root() -> Result<()> {
    demo_and_verify_as("root")
}

#[test]
#[ignore = "takes half an hour; needs root and debootstrap"]
fn demo_and_verify_pass_as_an_unprivileged_user() -> Result<()> {
    demo_and_verify_as("user")
}
