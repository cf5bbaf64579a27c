//! The script with which all packages refuse a state that their programs cannot read.

// A dependency on `os` would have to be compiled before every task.
#[path = "../../../support/os/src/state_format.rs"]
mod state_format;

use state_format::{REMEDY, STATE_FORMAT};

/// Returns the text of `preinst`.
pub fn script() -> String {
    include_str!("../../../../deploy/debian/preinst")
        .replace("@STATE_FORMAT@", &STATE_FORMAT.to_string())
        .replace("@REMEDY@", REMEDY)
        .replace("@SYSUSERS@", include_str!("../../../../deploy/debian/sysusers.conf").trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::package::Tree;
    use anyhow::Result;
    use e2e::{Outcome, Run};

    /// Runs the script with the argument `action` on a host that has these files, each with its contents.
    fn run(action: &str, files: &[(&str, &str)]) -> Result<Outcome> {
        let root = tempfile::tempdir()?;
        let tree = Tree(root.path().into());
        for (path, text) in files {
            tree.write(path, text, 0o600)?;
        }
        tree.shell(&script()).args(["preinst", action]).env("DPKG_ROOT", root.path()).outcome()
    }

    #[test]
    fn a_new_host_and_the_current_format_are_accepted() -> Result<()> {
        let current = format!("{STATE_FORMAT}\n");
        run("install", &[])?.success()?;
        // `host reset` keeps a drive that is a file.
        run("upgrade", &[("var/lib/blockd/drive", "")])?.success()?;
        run("upgrade", &[("var/lib/metad/metad.redb", ""), ("var/lib/metad/format", &current)])?.success()?;
        Ok(())
    }

    #[test]
    fn an_older_or_newer_state_is_refused_even_without_an_installed_package() -> Result<()> {
        let older = format!("{}\n", STATE_FORMAT - 1);
        let newer = format!("{}\n", STATE_FORMAT + 1);
        for file in [
            ("var/lib/metad/metad.redb", ""),
            ("var/lib/blockd/node.toml", ""),
            ("var/lib/metad/format", &older),
            ("var/lib/blockd/format", &newer),
        ] {
            for action in ["install", "upgrade"] {
                run(action, &[file])?.exit_code(1)?.mentions(&[REMEDY])?;
            }
            run("abort-upgrade", &[file])?.success()?;
        }
        Ok(())
    }

    #[test]
    fn a_configured_state_directory_is_found() -> Result<()> {
        for (config, file) in [
            ("#state_dir = \"/old\"\nstate_dir = \"/srv/a b\" # \"moved\"\n", "srv/a b/metad.redb"),
            (" state_dir='state'", "etc/blockd/state/metad.redb"),
        ] {
            run("upgrade", &[("etc/blockd/metad.toml", config), (file, "")])?
                .exit_code(1)?
                .mentions(&[REMEDY])?;
        }
        Ok(())
    }
}
