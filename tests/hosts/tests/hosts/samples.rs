//! The package's sample configuration files. This test needs no hosts, and is part of the default suite.

use anyhow::{Context, Result};
use e2e::Run;
use e2e::binaries::workspace_root;
use std::collections::BTreeSet;

#[test]
fn samples_have_every_key_and_are_valid_when_uncommented() -> Result<()> {
    let programs = e2e::Host::shared()?;
    let file = tempfile::NamedTempFile::new()?;
    for daemon in ["blockd", "metad"] {
        let check = |text: &str| {
            std::fs::write(&file, text)?;
            programs.command(daemon).words("--check-config --config").arg(file.path()).outcome()
        };
        let sample = std::fs::read_to_string(workspace_root().join(format!("deploy/debian/{daemon}.toml")))?;
        // Explanations start with "##", and so remain comments.
        let lines: Vec<&str> = sample.lines().filter_map(|line| line.strip_prefix('#')).collect();
        check(&lines.join("\n"))?.success()?;

        let error = check("banana = 1")?.stderr;
        let (_, valid) = error.trim().split_once("valid keys: ").with_context(|| error.clone())?;
        let settings = lines.iter().filter(|line| !line.starts_with('#'));
        let shown: BTreeSet<&str> = settings.filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(shown, valid.split(", ").collect(), "deploy/debian/{daemon}.toml must show every key");
    }
    Ok(())
}
