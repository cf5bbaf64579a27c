//! Finds the clients that a crash of blockd might harm.
//!
//! Neither NBD nor vhost-user says whether a client reconnects. A client therefore counts as safe only with evidence:
//! it is a kernel device, or its command line has QEMU's option for this very volume. A disk that was added through
//! QEMU's monitor is not in the command line, so root can declare its options in a file.

use event_loop::clients::{ClientId, Key};
use event_loop::export::statistics::volume_name;
use std::path::Path;

/// The shortest `reconnect-delay` that safely outlasts a restart, in seconds.
const DELAY_MIN: u64 = 30;
/// The socket on which the backup daemon serves backups. That daemon restarts together with blockd.
const BACKUP_SOCKET: &str = "/run/blockd-backup/nbd.sock";
/// Has further arguments of a process in the file `PID-START`, each followed by a NUL byte. An adoption writes them.
const ADDED_DISKS: &str = "/run/blockd-added-disks";

/// Returns the command line of a process, followed by the arguments that `added_disks` has for it.
fn arguments_of(added_disks: &Path, pid: u32, start: u64) -> String {
    let mut line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    line.extend(std::fs::read(added_disks.join(format!("{pid}-{start}"))).unwrap_or_default());
    String::from_utf8_lossy(&line).into_owned()
}

/// Describes the first of the `connected` clients that is not known to reconnect. This blocks.
pub fn fragile_client(connected: &[Key]) -> Option<String> {
    connected.iter().find_map(|Key { client, volume, .. }| {
        let client = match client {
            ClientId::Mapping { .. } => return None,
            ClientId::Process { pid, start, .. } => {
                let line = arguments_of(Path::new(ADDED_DISKS), *pid, *start);
                if *pid == std::process::id() || reconnects(&line, volume) {
                    return None;
                }
                format!("process {pid}")
            }
            ClientId::HiddenProcess { uid, .. } => format!("a process of user {uid}"),
            ClientId::User { name, address } => format!("user {name} at {address}"),
        };
        Some(format!("{client} uses {} and is not known to reconnect", volume_name(volume)))
    })
}

/// Returns whether the backup daemon has a client. Accepted sockets are listed with the path of their listener.
pub fn is_backup_open() -> bool {
    let sockets = std::fs::read("/proc/net/unix").unwrap_or_default();
    String::from_utf8_lossy(&sockets).lines().filter(|line| line.ends_with(BACKUP_SOCKET)).count() > 1
}

/// Returns whether some arguments name the volume, and each of them sets a reconnect option.
fn reconnects(command_line: &str, volume: &str) -> bool {
    // This turns JSON into QEMU's other syntax, and ends each argument with a comma.
    let plain =
        command_line.replace("\":", "=").replace(['"', ' '], "").replace('}', ",").replace('\0', ",\0");
    let names = [
        format!("export={volume},"),
        format!("exportname={volume},"),
        format!(":///{volume}?"),
        format!("/vhost-user/{volume}.sock,"),
    ];
    let disks =
        Vec::from_iter(plain.split('\0').filter(|argument| names.iter().any(|name| argument.contains(name))));
    let has_option = |disk: &&str| {
        let value = |key: &str| disk.split_once(key)?.1.split(',').next()?.parse::<u64>().ok();
        value("reconnect-delay=") >= Some(DELAY_MIN)
            || value(",reconnect-ms=").max(value(",reconnect=")) > Some(0)
    };
    !disks.is_empty() && disks.iter().all(has_option)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_of_a_client_omits_its_ticket() {
        let client = ClientId::User { name: "u".into(), address: [10, 0, 0, 1].into() };
        let key = Key { client, volume: "v:5ec2".into(), purpose: proto::ReaderPurpose::Guest };
        assert_eq!(
            fragile_client(&[key]).unwrap(),
            "user u at 10.0.0.1 uses v and is not known to reconnect"
        );
    }

    #[test]
    fn an_added_disk_is_evidence_only_for_its_own_process() {
        let dir = tempfile::tempdir().unwrap();
        let pid = std::process::id();
        let disk = r#"zeroinit:json:{"driver":"raw","file":{"export":"web","reconnect-delay":3600}}"#;
        std::fs::write(dir.path().join(format!("{pid}-7")), format!("{disk}\0")).unwrap();
        assert!(reconnects(&arguments_of(dir.path(), pid, 7), "web"));
        assert!(!reconnects(&arguments_of(dir.path(), pid, 8), "web"));
    }

    #[test]
    fn only_an_option_for_the_volume_itself_is_evidence() {
        for (arguments, expected) in [
            ("driver=nbd,export=web,reconnect-delay=120", true),
            (r#"{"file":{"driver":"nbd","export":"web","reconnect-delay":3600}}"#, true),
            ("file=nbd+unix:///web?socket=/s#,file.reconnect-delay=3600,if=none", true),
            ("socket,path=/run/blockd/vhost-user/web.sock,reconnect-ms=200", true),
            ("socket,path=/run/blockd/vhost-user/web.sock,reconnect=0", false),
            ("export=web,reconnect-delay=1", false),
            ("export=web2,reconnect-delay=120", false),
            ("export=web\0export=db,reconnect-delay=120", false),
            ("export=web\0export=web,reconnect-delay=120", false),
            ("convert\0nbd+unix:///web?socket=/s", false),
        ] {
            assert_eq!(reconnects(&format!("qemu\0{arguments}\0"), "web"), expected, "{arguments}");
        }
    }
}
