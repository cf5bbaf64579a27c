//! The storages of an adoption, and the names of their volumes.

use super::site::{Disk, Kind, Side};
use crate::Result;
use errors::{ErrorCode, Failure};
use proto::text::parse_size;
use serde_json::Value;

/// The name of the ordinary logical volume, and the start of that of the device in the pool.
const DEVICE: &str = "blockd-adopt";

/// The hosts that offer a storage, or `None` if all do.
#[derive(Clone, Debug)]
pub struct Hosts(Option<Vec<String>>);

impl Hosts {
    fn of(storage: &Value) -> Hosts {
        if field(storage, "disable") == "1" {
            return Hosts(Some(Vec::new()));
        }
        Hosts(storage["nodes"].as_str().map(|nodes| nodes.split(',').map(String::from).collect()))
    }

    pub fn contains(&self, host: &str) -> bool {
        self.0.as_ref().is_none_or(|hosts| hosts.iter().any(|name| name == host))
    }
}

/// An LVM-thin or ZFS storage.
#[derive(Clone, Debug)]
pub struct Local {
    pub name: String,
    /// The volume group, or the ZFS dataset.
    pub group: String,
    /// The name of the thin pool. It is empty for ZFS.
    pub thin_pool: String,
    pub hosts: Hosts,
    /// Whether new zvols have no reservation.
    pub is_sparse: bool,
    /// The block size of new zvols, unless ZFS chooses it.
    pub block_bytes: Option<u64>,
}

impl Local {
    fn of(storage: &Value) -> Local {
        Local {
            name: field(storage, "storage"),
            group: field(storage, if storage["type"] == "lvmthin" { "vgname" } else { "pool" }),
            thin_pool: field(storage, "thinpool"),
            hosts: Hosts::of(storage),
            is_sparse: field(storage, "sparse") == "1",
            block_bytes: parse_size(&field(storage, "blocksize").to_uppercase()).ok(),
        }
    }

    pub fn is_zfs(&self) -> bool {
        self.thin_pool.is_empty()
    }

    pub fn disk(&self, name: &str) -> Disk {
        Disk { side: Side::Local(self.name.clone()), name: name.into() }
    }

    pub fn device_name(&self, kind: &Kind) -> String {
        match kind {
            Kind::Plain(_) => DEVICE.into(),
            Kind::Pooled(_) if self.is_zfs() => format!("{DEVICE}-zvol"),
            Kind::Pooled(_) => format!("{DEVICE}-{}", self.thin_pool),
        }
    }

    /// Returns the device that has this name in the volume group or dataset.
    pub fn kind_of(&self, name: &str) -> Option<Kind> {
        let plain = (!self.is_zfs()).then(|| Kind::Plain(self.group.clone()));
        plain.into_iter().chain([Kind::Pooled(self.name.clone())]).find(|kind| self.device_name(kind) == name)
    }
}

const COMPRESSION_ON: &str = "compression=on";

#[derive(Clone, Debug)]
pub struct Storages {
    /// All local storages, because a move writes to the drives in those that the administrator has not chosen too.
    pub locals: Vec<Local>,
    pub blockd: String,
    /// The text that precedes Proxmox's name of a volume in blockd.
    pub prefix: String,
    pub copies: u64,
    /// The option `blockd-properties`, which applies to new disks.
    pub properties: String,
    pub encrypts: bool,
    /// The hosts that offer the blockd storage.
    pub hosts: Hosts,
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
    /// Picks the storages from Proxmox's list. The name of the blockd storage may be omitted if there is only one.
    pub fn choose(all: &[Value], name: Option<&str>) -> Result<Storages> {
        let suitable = all.iter().filter(|it| it["type"] == "blockd");
        let found = Vec::from_iter(suitable.filter(|it| name.is_none_or(|name| it["storage"] == name)));
        let [blockd] = found[..] else {
            return Err(unsuitable(
                format!("{} storages of the type blockd match", found.len()),
                "name one from pvesm status with --storage",
            ));
        };
        let properties = field(blockd, "blockd-properties");
        if ["blockd-class", "blockd-project"].iter().any(|key| !blockd[*key].is_null())
            || properties.split(' ').any(|it| it.starts_with("copies=") || it.starts_with("pool="))
        {
            return Err(unsuitable(
                format!(
                    "a class, project or property decides where {} stores data",
                    field(blockd, "storage")
                ),
                "adopt into a storage without them, and use --blockd-copies for the number of copies",
            ));
        }
        let locals = all.iter().filter(|it| it["type"] == "lvmthin" || it["type"] == "zfspool");
        let mut locals = Vec::from_iter(locals.map(Local::of));
        // Proxmox lists the storages in a different order each time.
        locals.sort_by(|a, b| a.name.cmp(&b.name));
        let prefix = field(blockd, "blockd-prefix");
        let is_encryption = |it: &str| it.strip_prefix("encryption=").is_some_and(|value| value != "off");
        Ok(Storages {
            locals,
            blockd: field(blockd, "storage"),
            prefix: if prefix.is_empty() { prefix } else { prefix + "." },
            copies: field(blockd, "blockd-copies").parse::<u64>().unwrap_or(3).max(1),
            hosts: Hosts::of(blockd),
            encrypts: field(blockd, "blockd-encrypt") == "1" || properties.split(' ').any(is_encryption),
            properties,
        })
    }

    pub fn compresses(&self) -> bool {
        self.properties.split(' ').any(|it| it == COMPRESSION_ON)
    }

    /// Returns the properties with compression turned on.
    pub fn with_compression(&self) -> Result<String> {
        if self.encrypts {
            return Err(unsuitable(
                format!("{} encrypts its disks, which therefore cannot be compressed", self.blockd),
                "omit --compress",
            ));
        }
        let others = self.properties.split_whitespace().filter(|it| !it.starts_with("compression="));
        Ok(Vec::from_iter(others.chain([COMPRESSION_ON])).join(" "))
    }

    /// Describes the compression of the disks that move to blockd, or offers it. An encrypting storage has no choice.
    pub fn compression_note(&self, turns_on: bool) -> Option<String> {
        const RISK: &str = "Overwriting compressed data needs new space, so it can fail on a full drive";
        let name = &self.blockd;
        let state = match (self.compresses(), turns_on) {
            _ if self.encrypts => return None,
            (true, _) => format!("on for new disks in {name}. This plan counts no savings"),
            (false, true) => {
                format!("will be turned on for new disks in {name}. This plan counts no savings")
            }
            (false, false) => "off. With --compress, systems and databases often take half the space".into(),
        };
        Some(format!("{state}.\n  {RISK}"))
    }

    pub fn local(&self, name: &str) -> Option<&Local> {
        self.locals.iter().find(|local| local.name == name)
    }

    /// Returns one storage for each thin pool or dataset that `host` may have. Those that it offers come first.
    pub fn on(&self, host: &str) -> Result<Vec<&Local>> {
        let mut all = Vec::from_iter(&self.locals);
        all.sort_by_key(|local| !local.hosts.contains(host));
        let mut distinct = Vec::<&Local>::new();
        for local in all {
            let twin = distinct
                .iter()
                .copied()
                .find(|it| it.group == local.group && it.thin_pool == local.thin_pool);
            match twin {
                None => distinct.push(local),
                // A volume could look unused under one name while a guest uses it under the other.
                Some(twin) if local.hosts.contains(host) => {
                    return Err(unsuitable(
                        format!("{} and {} contain the same volumes on {host}", twin.name, local.name),
                        "use one of the names in all guests, and remove the other storage with pvesm remove",
                    ));
                }
                Some(_) => {}
            }
        }
        Ok(distinct)
    }

    /// Returns Proxmox's name of a storage.
    pub fn name_of<'a>(&'a self, side: &'a Side) -> &'a str {
        match side {
            Side::Local(storage) => storage,
            Side::Blockd => &self.blockd,
        }
    }

    pub fn volume_id(&self, disk: &Disk) -> String {
        format!("{}:{}", self.name_of(&disk.side), disk.name)
    }

    /// Returns the volumes that a word of a configuration may name. A linked clone on ZFS names its template first.
    pub fn disks_in(&self, word: &str) -> Vec<Disk> {
        let disks = |side: Side, names: &str| {
            Vec::from_iter(names.split('/').map(|name| Disk { side: side.clone(), name: name.into() }))
        };
        let by_path = |local: &Local| {
            let mapped = format!("/dev/mapper/{}-", local.group.replace('-', "--"));
            let names = word.strip_prefix(&mapped).map_or(word.to_owned(), |name| name.replace("--", "-"));
            disks(Side::Local(local.name.clone()), &names)
        };
        match word.split_once(':') {
            Some((storage, names)) if self.local(storage).is_some() => {
                disks(Side::Local(storage.into()), names)
            }
            Some((storage, names)) if storage == self.blockd => disks(Side::Blockd, names),
            _ if word.starts_with("/dev/blockd/") => disks(Side::Blockd, &word.replacen(&self.prefix, "", 1)),
            _ if word.starts_with("/dev/") => self.locals.iter().flat_map(by_path).collect(),
            _ => Vec::new(),
        }
    }
}
