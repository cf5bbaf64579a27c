//! Finds the clients that a crash of blockd might harm.
//!
//! Neither NBD nor vhost-user says whether a client reconnects. A client therefore counts as safe only with evidence:
//! it is a kernel device, or its command line has QEMU's option for this very volume.

use shard::clients::{ClientId, Key};
use shard::export::statistics::volume_name;

/// The shortest `reconnect-delay` that safely outlasts a restart, in seconds.
const DELAY_MIN: u64 = 30;
/// The socket on which the backup daemon serves backups. That daemon restarts together with blockd.
const BACKUP_SOCKET: &str = "/run/blockd-backup/nbd.sock";

/// Describes the first of the `connected` clients that is not known to reconnect. This blocks.
pub fn fragile_client(connected: &[Key]) -> Option<String> {
    connected.iter().find_map(|Key { client, volume, .. }| {
        let client = match client {
            ClientId::Mapping { .. } => return None,
            ClientId::Process { pid, .. } => {
                let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                if *pid == std::process::id() || reconnects(&String::from_utf8_lossy(&line), volume) {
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
