//! The addresses of the shares that blockd mounts by itself.
//!
//! Their parts become arguments of a program that runs as root. The leader and the mounting process both check them.

use errors::{ErrorCode, Failure};
use std::net::Ipv6Addr;

/// How the URL of an SMB share begins.
pub const SMB_SCHEME: &str = "smb://";
/// How a URL begins that names a storage of Proxmox VE. The job that connects it stores the share's own URL instead.
pub const PROXMOX_SCHEME: &str = "proxmox://";

/// The protocol of a [`Share`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    /// NFS, version 3 or 4.
    Nfs,
    /// SMB, version 2.1 or later.
    Smb,
}

/// A share on a NAS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Share {
    /// Its protocol.
    pub protocol: Protocol,
    /// Its name in the form that the protocol's mount helper takes.
    pub source: String,
    /// The mount options that name the user, without the password.
    pub login: Vec<String>,
}

impl Share {
    /// Parses `nfs://SERVER/EXPORT` or `smb://SERVER/SHARE`, and returns `None` for any other kind of URL. `user` counts
    /// only for SMB. It is `NAME`, `DOMAIN\NAME`, or empty for a guest login.
    ///
    /// # Errors
    ///
    /// Fails if a part is missing, or could be taken for an option.
    pub fn parse(url: &str, user: &str) -> Result<Option<Share>, Failure> {
        let (protocol, rest) = match url.split_once("://") {
            Some(("nfs", rest)) => (Protocol::Nfs, rest),
            Some(("smb", rest)) => (Protocol::Smb, rest),
            _ => return Ok(None),
        };
        // No error repeats the URL, because a mistaken one may contain a password.
        let invalid = |part: &str, fix: &str| {
            Failure::new(ErrorCode::USAGE, format!("the {part} of the NAS is not valid")).fix(fix)
        };
        let parts = rest.split_once('/').filter(|(_, path)| is_path(path, protocol));
        let Some((server, path)) = parts else {
            let fix = "give nfs://SERVER/EXPORT or smb://SERVER/SHARE, without commas, backslashes or '..'";
            return Err(invalid("share", fix));
        };
        if !is_server(server) {
            let fix = "give a host name or an IP address without a port, and put an IPv6 address in brackets";
            return Err(invalid("server", fix));
        }
        if protocol == Protocol::Nfs {
            return Ok(Some(Share { protocol, source: format!("{server}:/{path}"), login: Vec::new() }));
        }
        // Some versions of mount.cifs take the text after a percent sign for the password.
        let is_name = |name: &str| !name.is_empty() && is_plain(name) && !name.contains(['%', '/']);
        let login = match user.split_once('\\') {
            None if user.is_empty() => vec!["guest".into(), "username=guest".into()],
            None if is_name(user) => vec![format!("username={user}")],
            Some((domain, name)) if is_name(domain) && is_name(name) => {
                vec![format!("domain={domain}"), format!("username={name}")]
            }
            _ => {
                return Err(invalid(
                    "user name",
                    "give NAME or DOMAIN\\NAME, without commas, slashes or '%'",
                ));
            }
        };
        Ok(Some(Share { protocol, source: format!("//{}/{path}", server.trim_matches(['[', ']'])), login }))
    }
}

/// mount.cifs copies even the share's name into its list of options, which commas separate.
fn is_plain(text: &str) -> bool {
    !text.contains(|c: char| c.is_control() || matches!(c, ',' | '\\' | '"'))
}

fn is_path(path: &str, protocol: Protocol) -> bool {
    // An NFS server can export its root.
    let is_named = protocol == Protocol::Nfs || path.starts_with(|c: char| c != '/');
    is_named && is_plain(path) && path.split('/').all(|part| part != "..")
}

fn is_server(server: &str) -> bool {
    if let Some(address) = server.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return address.parse::<Ipv6Addr>().is_ok();
    }
    server.starts_with(|c: char| c.is_ascii_alphanumeric())
        && server.bytes().all(|c| c.is_ascii_alphanumeric() || b".-_".contains(&c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_becomes_the_arguments_of_a_mount() {
        for (url, user, source, login) in [
            ("nfs://nas.lan/volume1/my backups", "", "nas.lan:/volume1/my backups", ""),
            ("nfs://[fd00::1]/", "ann", "[fd00::1]:/", ""),
            ("smb://[fd00::1]/b$", "", "//fd00::1/b$", "guest,username=guest"),
            ("smb://nas/b/lab", "LAB\\ann", "//nas/b/lab", "domain=LAB,username=ann"),
        ] {
            let share = Share::parse(url, user).unwrap().unwrap();
            assert_eq!(share.source, source);
            assert_eq!(share.login.join(","), login);
        }
        assert!(Share::parse("/mnt/nas", "").unwrap().is_none());
    }

    #[test]
    fn nothing_can_become_an_option() {
        for url in [
            "nfs://nas",
            "nfs://-osuid/b",
            "nfs://a,b/c",
            "nfs://nas/../b",
            "smb://nas/",
            "smb://nas/b,soft",
            "smb://a:secret@nas/b",
            "smb://nas/b\n",
        ] {
            assert!(Share::parse(url, "").is_err(), "{url}");
        }
        for user in ["a,credentials=x", "a%secret", "a,suid\\b", "a\\", "a\0"] {
            assert!(Share::parse("smb://nas/b", user).is_err(), "{user}");
        }
    }
}
