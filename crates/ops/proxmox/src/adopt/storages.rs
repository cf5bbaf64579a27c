//! The two storages of an adoption, and the names of their volumes.

use super::site::{Disk, Kind, Side};
use crate::Result;
use errors::{ErrorCode, Failure};
use serde_json::Value;

/// The name of the ordinary logical volume, and the start of that of the device in the pool.
const DEVICE: &str = "blockd-adopt";

#[derive(Clone, Debug)]
pub struct Storages {
    pub local: String,
    pub blockd: String,
    /// The volume group, or the ZFS dataset.
    pub group: String,
    /// The name of the thin pool. It is empty for ZFS.
    pub thin_pool: String,
    /// The text that precedes Proxmox's name of a volume in blockd.
    pub prefix: String,
    pub copies: u64,
    /// The nodes that offer the local storage, or `None` if all do.
    pub nodes: Option<Vec<String>>,
}

pub fn unsuitable(message: impl Into<String>, fix: &str) -> Failure {
    Failure::new(ErrorCode::ADOPTION_UNSUPPORTED, message).fix(fix)
}

/// Returns a field of Proxmox's API as text, because Perl encodes a number in either way.
pub fn field(object: &Value, key: &str) -> String {
    match &object[key] {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

impl Storages {
    /// Picks the storages from Proxmox's list. A name may be omitted if only one storage has a suitable type.
    pub fn choose(all: &[Value], local: Option<&str>, blockd: Option<&str>) -> Result<Storages> {
        let pick = |name: Option<&str>, types: &[&str], option: &str| {
            let suitable = all.iter().filter(|it| types.contains(&field(it, "type").as_str()));
            let found = Vec::from_iter(suitable.filter(|it| name.is_none_or(|name| it["storage"] == name)));
            match found[..] {
                [only] => Ok(only.clone()),
                _ => Err(unsuitable(
                    format!("{} storages of the type {} match", found.len(), types.join(" or ")),
                    &format!("name one from pvesm status with {option}"),
                )),
            }
        };
        let local = pick(local, &["lvmthin", "zfspool"], "--local")?;
        let blockd = pick(blockd, &["blockd"], "--storage")?;
        let properties = field(&blockd, "blockd-properties");
        if ["blockd-class", "blockd-project"].iter().any(|key| !blockd[*key].is_null())
            || properties.split(' ').any(|it| it.starts_with("copies=") || it.starts_with("pool="))
        {
            return Err(unsuitable(
                format!(
                    "a class, project or property decides where {} stores data",
                    field(&blockd, "storage")
                ),
                "adopt into a storage without them, and use --blockd-copies for the number of copies",
            ));
        }
        let nodes = local["nodes"].as_str().map(|nodes| nodes.split(',').map(String::from).collect());
        let prefix = field(&blockd, "blockd-prefix");
        Ok(Storages {
            local: field(&local, "storage"),
            blockd: field(&blockd, "storage"),
            group: field(&local, if local["type"] == "lvmthin" { "vgname" } else { "pool" }),
            thin_pool: field(&local, "thinpool"),
            prefix: if prefix.is_empty() { prefix } else { prefix + "." },
            copies: field(&blockd, "blockd-copies").parse::<u64>().unwrap_or(3).max(1),
            nodes: if field(&local, "disable") == "1" { Some(Vec::new()) } else { nodes },
        })
    }

    pub fn is_zfs(&self) -> bool {
        self.thin_pool.is_empty()
    }

    pub fn is_offered_on(&self, node: &str) -> bool {
        self.nodes.as_ref().is_none_or(|nodes| nodes.iter().any(|name| name == node))
    }

    pub fn device_name(&self, kind: Kind) -> String {
        match kind {
            Kind::Plain => DEVICE.into(),
            Kind::Pooled if self.is_zfs() => format!("{DEVICE}-zvol"),
            Kind::Pooled => format!("{DEVICE}-{}", self.thin_pool),
        }
    }

    pub fn volume_id(&self, disk: &Disk) -> String {
        format!("{}:{}", if disk.side == Side::Local { &self.local } else { &self.blockd }, disk.name)
    }

    /// Returns the volumes that a word of a configuration names. A linked clone on ZFS names its template first.
    pub fn disks_in(&self, word: &str) -> Vec<Disk> {
        let (side, names) = match word.split_once(':') {
            Some((storage, names)) if storage == self.local => (Side::Local, names.to_owned()),
            Some((storage, names)) if storage == self.blockd => (Side::Blockd, names.to_owned()),
            _ if word.starts_with("/dev/blockd/") => (Side::Blockd, word.replacen(&self.prefix, "", 1)),
            _ if word.starts_with("/dev/") => {
                let mapped = format!("/dev/mapper/{}-", self.group.replace('-', "--"));
                (Side::Local, word.strip_prefix(&mapped).map_or(word.into(), |name| name.replace("--", "-")))
            }
            _ => return Vec::new(),
        };
        names.split('/').map(|name| Disk { side, name: name.into() }).collect()
    }
}
