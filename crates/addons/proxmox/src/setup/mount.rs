//! The mount of a share on a node, and its systemd units.
//!
//! A timer starts the mount unit, and starts it again after each failure. No target waits for the mount, so a host
//! boots without the share, and mounts it once the cluster serves it.
//!
//! # Why the storage is a subdirectory
//!
//! A call on the mount waits for as long as the share is not served. Proxmox's option `is_mountpoint` makes pvestatd
//! resolve the mount point without a time limit, so the host's status would freeze. The storage is therefore a
//! subdirectory, which exists only while the share is mounted. Proxmox tests that path in a child process, which it
//! kills after two seconds, and touches the storage only if the test has passed.

use crate::Result;
use crate::nodes::Node;
use std::fmt::Write;

/// Without cached attributes of directories, Proxmox's test of the storage's path always needs the server. Otherwise the
/// test could pass during an outage, and the next call would wait.
const OPTIONS: &str = "nosuid,nodev,acdirmin=0,acdirmax=0,_netdev,nofail";

/// Prints `absent`, `complete` or `partial` for the units `$1.mount` and `$1.timer`, which should contain `$2` and `$3`.
const SURVEY: &str = r#"
    cd /etc/systemd/system
    if [ ! -e "$1.mount" ] && [ ! -e "$1.timer" ]; then echo absent
    elif printf %s "$2" | cmp -s - "$1.mount" && printf %s "$3" | cmp -s - "$1.timer" &&
        systemctl -q is-enabled "$1.timer" && systemctl -q is-active "$1.timer" && systemctl -q is-active "$1.mount"
    then echo complete
    else echo partial; fi"#;

/// Installs and starts those units.
const INSTALL: &str = r#"
    cd /etc/systemd/system
    printf %s "$2" > "$1.mount"
    printf %s "$3" > "$1.timer"
    systemctl daemon-reload
    systemctl -q enable --now "$1.timer"
    systemctl start "$1.mount" 2> /dev/null || { journalctl -q -o cat -n 5 -u "$1.mount" >&2; exit 1; }"#;

/// Stops and deletes them. The timer goes first, or it would mount the share again.
const REMOVE: &str = r#"
    cd /etc/systemd/system
    [ ! -e "$1.timer" ] || systemctl -q disable --now "$1.timer"
    [ ! -e "$1.mount" ] || systemctl stop "$1.mount"
    rm -f "$1.mount" "$1.timer"
    systemctl daemon-reload
    systemctl reset-failed "$1.mount" 2> /dev/null || true"#;

/// Creates the directory `$2` on the share, but never below its empty mount point `$1`.
const MAKE_DIRECTORY: &str = r#"
    grep -qF " $1 " /proc/mounts || { echo "$1 is not mounted" >&2; exit 1; }
    mkdir -p "$2""#;

/// How much of a mount exists on a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MountState {
    Absent,
    Partial,
    /// The units are current, and the share is mounted.
    Complete,
}

/// The mount of the share with this valid name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mount {
    pub share: String,
}

impl Mount {
    /// Returns the mount point. `@` replaces the slash, because Proxmox accepts it in a path and names cannot have it.
    pub fn point(&self) -> String {
        format!("/mnt/blockd/{}", self.share.replace('/', "@"))
    }

    /// Returns the path of the storage.
    pub fn directory(&self) -> String {
        format!("{}/proxmox", self.point())
    }

    /// Returns the name of the units without their suffixes, as `systemd-escape --path` does.
    fn unit(&self) -> String {
        let mut unit = String::new();
        for byte in self.point().bytes().skip(1) {
            match byte {
                b'/' => unit.push('-'),
                b'-' | b'@' => write!(unit, "\\x{byte:02x}").expect("a string accepts any text"),
                _ => unit.push(byte.into()),
            }
        }
        unit
    }

    fn mount_unit(&self) -> String {
        format!(
            "# Written by blockctl. Make your changes with systemctl edit.
[Unit]
Description=blockd share {share}
Wants=blockd-mapd.socket blockd-mapd.service
# Units stop in the reverse order: the guests, this mount, and then the services that it needs.
After=blockd-mapd.socket blockd-mapd.service blockd-share.service blockd.service metad.service blockd-pve-shutdown.service
Before=pve-guests.service pve-ha-lrm.service
StartLimitIntervalSec=0

[Mount]
What={share}
Where={point}
Type=blockd
Options={OPTIONS}
# The unmount must not wait for a share that is down.
LazyUnmount=yes
TimeoutSec=45
",
            share = self.share,
            point = self.point()
        )
    }

    fn timer_unit(&self) -> String {
        format!(
            "# Written by blockctl. Make your changes with systemctl edit.
[Unit]
Description=Keep blockd share {share} mounted

[Timer]
Unit={unit}.mount
OnActiveSec=0
OnUnitInactiveSec=10
AccuracySec=1ms

[Install]
WantedBy=timers.target
",
            share = self.share,
            unit = self.unit()
        )
    }

    fn run(&self, node: &Node, script: &str) -> Result<String> {
        node.run(&["sh", "-ec", script, "sh", &self.unit(), &self.mount_unit(), &self.timer_unit()])
    }

    /// Examines the mount without touching its file system.
    pub fn state(&self, node: &Node) -> Result<MountState> {
        Ok(match self.run(node, SURVEY)?.trim() {
            "absent" => MountState::Absent,
            "complete" => MountState::Complete,
            _ => MountState::Partial,
        })
    }

    pub fn install(&self, node: &Node) -> Result<()> {
        self.run(node, INSTALL).map(drop).map_err(|error| {
            error.fix(format!("check `blockctl share show {}`, and run the command again", self.share))
        })
    }

    pub fn remove(&self, node: &Node) -> Result<()> {
        self.run(node, REMOVE).map(drop)
    }

    /// Creates the storage's directory. A server that has just started may delay that until its grace period ends.
    pub fn make_directory(&self, node: &Node) -> Result<()> {
        node.run(&[
            "timeout",
            "-v",
            "90",
            "sh",
            "-ec",
            MAKE_DIRECTORY,
            "sh",
            &self.point(),
            &self.directory(),
        ])
        .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_units_are_named_after_the_mount_point() {
        let mount = Mount { share: "lab/iso-images_v1.2".into() };
        assert_eq!(mount.point(), "/mnt/blockd/lab@iso-images_v1.2");
        assert_eq!(mount.unit(), r"mnt-blockd-lab\x40iso\x2dimages_v1.2");
    }
}
