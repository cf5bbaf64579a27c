//! The package `blockd-pve`, which contains the Proxmox VE storage plugin of `crates/addons/proxmox/plugin`.

use super::{Tree, preinst};
use anyhow::Result;
use e2e::Run;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const SOURCE: &str = "crates/addons/proxmox/plugin";

/// The files other than Perl modules and templates, each with its destination and mode.
const FILES: &[(&str, &str, u32)] = &[
    ("debian/postinst", "DEBIAN/postinst", 0o755),
    ("debian/prerm", "DEBIAN/prerm", 0o755),
    ("debian/postrm", "DEBIAN/postrm", 0o755),
    ("debian/triggers", "DEBIAN/triggers", 0o644),
    ("debian/blockd-pve-reconnect.service", "lib/systemd/system/blockd-pve-reconnect.service", 0o644),
    ("debian/blockd-pve-shutdown.service", "lib/systemd/system/blockd-pve-shutdown.service", 0o644),
    ("debian/blockd-pve-watch.service", "lib/systemd/system/blockd-pve-watch.service", 0o644),
    ("debian/blockd.conf", "lib/systemd/system/blockd.service.d/blockd-pve.conf", 0o644),
    ("debian/blockd-pve-labels.service", "lib/systemd/system/blockd-pve-labels.service", 0o644),
    ("debian/blockd-backup.conf", "lib/systemd/system/blockd-backup-helper.service.d/blockd-pve.conf", 0o644),
    ("bin/check", "usr/libexec/blockd-pve/check", 0o755),
    ("bin/guest", "usr/libexec/blockd-pve/guest", 0o755),
    ("bin/labels", "usr/libexec/blockd-pve/labels", 0o755),
    ("debian/copyright", "usr/share/doc/blockd-pve/copyright", 0o644),
    ("bin/lvm-filter", "usr/libexec/blockd-pve/lvm-filter", 0o755),
    ("bin/reconnect", "usr/libexec/blockd-pve/reconnect", 0o755),
    ("bin/shutdown", "usr/libexec/blockd-pve/shutdown", 0o755),
    ("bin/watch", "usr/libexec/blockd-pve/watch", 0o755),
];

/// Builds the package in the directory `output`, and returns its path.
pub fn build(version: &str, time: &str, output: &Path) -> Result<PathBuf> {
    let source = Path::new(SOURCE);
    let scratch = tempfile::tempdir()?;
    let tree = Tree(scratch.path().join("blockd-pve"));
    for &(file, destination, mode) in FILES {
        tree.write(destination, fs::read(source.join(file))?, mode)?;
    }
    tree.write("DEBIAN/preinst", preinst::script(), 0o755)?;
    let modules = Command::new("find").current_dir(source.join("lib")).words("PVE -name *.pm").run()?;
    for module in modules.lines() {
        tree.write(&format!("usr/share/perl5/{module}"), fs::read(source.join("lib").join(module))?, 0o644)?;
    }
    for template in ["blockd-health-subject.txt.hbs", "blockd-health-body.txt.hbs"] {
        let text = fs::read(source.join("templates").join(template))?;
        tree.write(&format!("usr/share/pve-manager/templates/default/{template}"), text, 0o644)?;
    }
    tree.add_short_changelog("blockd-pve", version, time)?;

    let control = fs::read_to_string(source.join("debian/control"))?;
    tree.write_control(&control.replace("@VERSION@", version))?;
    tree.pack(&output.join(format!("blockd-pve_{version}_all.deb")), time)
}
