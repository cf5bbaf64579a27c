//! The README's two commands work from a tarball, on a minimal Debian that has only what the README lists.
//!
//! This test runs the last commit, not the work tree.

use anyhow::Result;
use e2e::{Run, binaries, prerequisites};
use std::process::{Command, Stdio};

/// The demo must refuse, name Docker's option, and not have compiled `proto`, which all programs link.
const DEMO_WITHOUT_IO_URING: &str = r#"set -e
    cc -o /tmp/no-io-uring tools/instruments/no-io-uring.c
    if /tmp/no-io-uring docker cargo xtask demo 2>/tmp/refusal; then exit 1; fi
    cat /tmp/refusal
    grep -q -e '--security-opt seccomp=unconfined' /tmp/refusal
    test -z "$(find target -name 'libproto-*')"
"#;

#[test]
#[ignore = "builds everything again; needs root"]
fn both_commands_pass_from_a_tarball_as_an_ordinary_user_and_ci_as_root() -> Result<()> {
    prerequisites::require(&["mmdebstrap"])?;
    let mut script = Command::new(binaries::workspace_root().join("tools/clean-room.sh"));
    script.args(["user", DEMO_WITHOUT_IO_URING]);
    // This follows the advice, which is to run without the seccomp filter.
    script.args(["user", "cargo xtask demo"]);
    script.args(["user", "cargo xtask verify"]);
    // The user's run has skipped the tests that need root or further programs. `.ci/run` installs those programs and
    // fails if a test is skipped. Only because of this step may the suite `default` count as passed in the clean room.
    script.args(["root", ".ci/run --reuse-build"]);
    // Without a terminal the demo exits by itself.
    script.stdin(Stdio::null()).run_attached()
}
