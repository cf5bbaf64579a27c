//! The ways of using a volume that the driver supports.

use crate::v1::VolumeCapability;
use crate::v1::volume_capability::AccessType;
use crate::v1::volume_capability::access_mode::Mode;
use crate::{Result, missing};
use tonic::Status;

/// The `fsType` that asks for a share, whatever the access mode.
pub const NFS: &str = "nfs";
/// The mount options that a share accepts. Others could lose writes (`soft`), keep locks from other hosts (`nolock`), or
/// bypass the relay (`port`).
const SHARE_OPTIONS: &str = "ro rw sync dirsync noatime nodiratime relatime nodev noexec nosuid noac actimeo acregmin \
                             acregmax acdirmin acdirmax lookupcache nocto nordirplus rsize wsize context";
/// The mount options that ask for what a share does anyway. One StorageClass can thus serve both kinds of claim.
const IMPLIED_OPTIONS: [&str; 5] = ["defaults", "discard", "hard", "nfsvers=4.1", "vers=4.1"];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileSystem {
    Ext4,
    Xfs,
}

impl FileSystem {
    pub fn parse(name: &str) -> Option<FileSystem> {
        [FileSystem::Ext4, FileSystem::Xfs].into_iter().find(|known| known.name() == name)
    }

    /// Returns the name that `mount` and `blkid` use.
    pub fn name(self) -> &'static str {
        match self {
            FileSystem::Ext4 => "ext4",
            FileSystem::Xfs => "xfs",
        }
    }
}

/// How to mount a volume.
pub struct MountOptions {
    /// `None` accepts either file system, and creates ext4.
    pub file_system: Option<FileSystem>,
    pub flags: Vec<String>,
}

/// A supported `VolumeCapability`.
pub struct Access {
    /// `None` for a raw block device.
    pub mount: Option<MountOptions>,
    pub read_only: bool,
    /// Whether the volume may be published at only one target path.
    pub single_pod: bool,
    /// Whether a second host may open the volume for a live migration.
    pub migratable: bool,
    /// Whether only a share can be used in this way.
    pub needs_share: bool,
}

impl Access {
    pub fn parse(capability: Option<&VolumeCapability>) -> Result<Access> {
        let capability = capability.ok_or_else(|| missing("volume_capability"))?;
        let mode = capability.access_mode.map_or(Mode::Unknown, |access| access.mode());
        let read_only = match mode {
            Mode::Unknown => return Err(missing("access_mode")),
            Mode::SingleNodeWriter
            | Mode::SingleNodeSingleWriter
            | Mode::SingleNodeMultiWriter
            | Mode::MultiNodeMultiWriter => false,
            Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly => true,
            Mode::MultiNodeSingleWriter => {
                return Err(Status::invalid_argument(
                    "the access mode MULTI_NODE_SINGLE_WRITER is not supported; use ReadWriteOnce or ReadWriteMany",
                ));
            }
        };
        let has_many_writers = mode == Mode::MultiNodeMultiWriter;
        let (mount, needs_share) =
            match capability.access_type.as_ref().ok_or_else(|| missing("access_type"))? {
                AccessType::Block(_) => (None, false),
                AccessType::Mount(mount) => {
                    let name = &mount.fs_type;
                    let file_system = FileSystem::parse(&mount.fs_type);
                    if file_system.is_none() && !name.is_empty() && name != NFS {
                        let message =
                            format!("the file system {name} is not supported; use ext4, xfs or {NFS}");
                        return Err(Status::invalid_argument(message));
                    }
                    let options = MountOptions { file_system, flags: mount.mount_flags.clone() };
                    (Some(options), has_many_writers || name == NFS)
                }
            };
        let access = Access {
            mount,
            read_only,
            single_pod: mode == Mode::SingleNodeSingleWriter,
            migratable: has_many_writers && !needs_share,
            needs_share,
        };
        if needs_share {
            access.share_flags()?;
        }
        Ok(access)
    }

    /// Fails unless `volume`, which may be a share, can be used in this way.
    pub fn check(&self, volume: &str, is_share: bool) -> Result<()> {
        if is_share {
            self.share_flags().map(drop)
        } else if self.needs_share {
            Err(Status::invalid_argument(format!(
                "volume {volume} is not a share, which ReadWriteMany with a file system and fsType {NFS} need; use \
                 ReadWriteOnce, or for a restored share run: blockctl share create {volume} --existing"
            )))
        } else {
            Ok(())
        }
    }

    /// Returns the options with which to mount a share. Fails if a share cannot be used in this way.
    pub fn share_flags(&self) -> Result<Vec<String>> {
        let Some(mount) = &self.mount else {
            return Err(Status::invalid_argument("a share is not a raw device; use volumeMode Filesystem"));
        };
        if mount.file_system == Some(FileSystem::Xfs) {
            return Err(Status::invalid_argument(
                "a share, such as a ReadWriteMany claim, cannot have xfs; use a StorageClass with fsType ext4",
            ));
        }
        let mut flags = Vec::new();
        for flag in mount.flags.iter().flat_map(|list| split_options(list)) {
            let key = flag.split_once('=').map_or(flag, |(key, _)| key);
            if SHARE_OPTIONS.split(' ').any(|known| known == key)
                && flag.matches('"').count().is_multiple_of(2)
            {
                flags.push(flag.to_owned());
            } else if !IMPLIED_OPTIONS.contains(&flag) {
                return Err(Status::invalid_argument(format!(
                    "a share, such as a ReadWriteMany claim, cannot have the mount option {flag}; use a \
                     StorageClass with only these options: {SHARE_OPTIONS}"
                )));
            }
        }
        Ok(flags)
    }

    /// Returns the size of the smallest volume that can be used in this way, in bytes.
    pub fn minimum_size(&self) -> u64 {
        match self.mount.as_ref().map(|mount| mount.file_system) {
            None => 0,
            // mkfs.xfs refuses less.
            Some(Some(FileSystem::Xfs)) => 300 << 20,
            // mkfs.ext4 leaves out the journal below 8 MiB, and gives it half of that size.
            Some(_) => 16 << 20,
        }
    }
}

/// Splits a list of mount options at its commas, except for those within quotes, which an SELinux context may have.
fn split_options(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let is_separator = move |character| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    };
    list.split(is_separator).filter(|option| !option.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::volume_capability::{AccessMode, MountVolume};

    fn share_flags(fs_type: &str, flags: &[&str]) -> Result<Vec<String>> {
        let mount_flags = flags.iter().map(ToString::to_string).collect();
        let capability = VolumeCapability {
            access_type: Some(AccessType::Mount(MountVolume { fs_type: fs_type.into(), mount_flags })),
            access_mode: Some(AccessMode { mode: Mode::MultiNodeMultiWriter.into() }),
        };
        Access::parse(Some(&capability))?.share_flags()
    }

    #[test]
    fn a_share_accepts_the_storage_class_of_an_ext4_volume() {
        for fs_type in ["", "ext4", "nfs"] {
            assert_eq!(share_flags(fs_type, &["noatime", "discard"]).unwrap(), ["noatime"]);
        }
        assert!(share_flags("xfs", &[]).unwrap_err().message().contains("fsType ext4"));
    }

    #[test]
    fn a_share_refuses_unsafe_mount_options_even_within_a_list() {
        let context = r#"context="system_u:object_r:container_file_t:s0:c1,c2""#;
        assert_eq!(share_flags("", &[&format!("{context},hard,actimeo=1")]).unwrap(), [context, "actimeo=1"]);
        for flag in ["soft", "softerr", "noatime,soft", "nolock", "vers=4.2", "port=2049", "context=\"a"] {
            assert!(share_flags("", &[flag]).unwrap_err().message().contains("mount option"), "{flag}");
        }
    }
}
