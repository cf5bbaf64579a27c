//! The ways of using a volume that the driver supports.

use crate::v1::VolumeCapability;
use crate::v1::volume_capability::AccessType;
use crate::v1::volume_capability::access_mode::Mode;
use crate::{Result, missing};
use tonic::Status;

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
}

impl Access {
    pub fn parse(capability: Option<&VolumeCapability>) -> Result<Access> {
        let capability = capability.ok_or_else(|| missing("volume_capability"))?;
        let mode = capability.access_mode.map_or(Mode::Unknown, |access| access.mode());
        let read_only = match mode {
            Mode::Unknown => return Err(missing("access_mode")),
            Mode::SingleNodeWriter | Mode::SingleNodeSingleWriter | Mode::SingleNodeMultiWriter => false,
            Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly => true,
            Mode::MultiNodeMultiWriter if matches!(capability.access_type, Some(AccessType::Block(_))) => {
                false
            }
            Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => {
                return Err(Status::invalid_argument(
                    "ReadWriteMany is supported only with volumeMode Block, for the live migration of a virtual \
                     machine; otherwise use ReadWriteOnce, ReadWriteOncePod or ReadOnlyMany",
                ));
            }
        };
        let mount = match capability.access_type.as_ref().ok_or_else(|| missing("access_type"))? {
            AccessType::Block(_) => None,
            AccessType::Mount(mount) => {
                let name = &mount.fs_type;
                let file_system = FileSystem::parse(&mount.fs_type);
                if file_system.is_none() && !name.is_empty() {
                    let message = format!("the file system {name} is not supported; use ext4 or xfs");
                    return Err(Status::invalid_argument(message));
                }
                Some(MountOptions { file_system, flags: mount.mount_flags.clone() })
            }
        };
        Ok(Access {
            mount,
            read_only,
            single_pod: mode == Mode::SingleNodeSingleWriter,
            migratable: mode == Mode::MultiNodeMultiWriter,
        })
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
