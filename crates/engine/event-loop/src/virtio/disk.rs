//! The properties of a device that its driver sees: the feature bits and the configuration space.
//!
//! A vhost-user-blk device reports them to the hypervisor, which passes them to the guest's virtio-blk driver. The
//! size, the read-only flag and the accepted features also decide how requests are decoded (virtio 1.2, section 5.2).

use proto::limits::{BLOCK, REQUEST_ADVERTISED, SECTOR};
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ, VIRTIO_BLK_F_RO,
    VIRTIO_BLK_F_SEG_MAX, VIRTIO_BLK_F_SIZE_MAX, VIRTIO_BLK_F_TOPOLOGY, VIRTIO_BLK_F_WRITE_ZEROES,
};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};

/// The length of a serial number in bytes (`VIRTIO_BLK_ID_BYTES`).
pub const SERIAL_MAX: usize = 20;
/// The number of data buffers per request. With its header and status, a request then fits into QEMU's default queue
/// of 128 descriptors.
const SEGMENTS_MAX: u32 = 126;
/// The longest discard or write of zeroes, in sectors. It is 1 GiB.
pub(crate) const ZERO_SECTORS_MAX: u32 = 1 << 21;
/// The size of QEMU's buffer for a configuration space, in bytes. Everything beyond the fields reads as zero.
const CONFIG_BYTES: usize = 256;

/// A virtio-blk device.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The capacity in bytes, a multiple of 512.
    pub size: u64,
    /// Whether requests that would change the volume fail.
    pub read_only: bool,
    /// The serial number. Only the first [`SERIAL_MAX`] bytes are used.
    pub serial: String,
    /// The feature bits that the driver has accepted.
    pub accepted_features: u64,
}

impl Disk {
    /// Returns the feature bits that the device offers.
    #[must_use]
    pub fn offered_features(&self) -> u64 {
        let always = [
            VIRTIO_F_VERSION_1,
            VIRTIO_RING_F_INDIRECT_DESC,
            VIRTIO_RING_F_EVENT_IDX,
            VIRTIO_BLK_F_SIZE_MAX,
            VIRTIO_BLK_F_SEG_MAX,
            VIRTIO_BLK_F_BLK_SIZE,
            VIRTIO_BLK_F_FLUSH,
            VIRTIO_BLK_F_TOPOLOGY,
            VIRTIO_BLK_F_MQ,
        ];
        let access: &[u32] = if self.read_only {
            &[VIRTIO_BLK_F_RO]
        } else {
            &[VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_WRITE_ZEROES]
        };
        always.iter().chain(access).map(|bit| 1 << bit).sum()
    }

    /// Returns whether each write must be durable when it completes, because the driver sends no flushes.
    pub(crate) fn is_write_through(&self) -> bool {
        self.accepted_features & (1 << VIRTIO_BLK_F_FLUSH) == 0
    }

    pub(crate) fn has_event_index(&self) -> bool {
        self.accepted_features & (1 << VIRTIO_RING_F_EVENT_IDX) != 0
    }

    /// Returns the configuration space, `struct virtio_blk_config`.
    #[must_use]
    pub fn config(&self) -> [u8; CONFIG_BYTES] {
        let sectors_per_block = (BLOCK / SECTOR) as u64;
        // The offset, the width in bytes and the value of each field that is not zero.
        let fields: [(usize, usize, u64); 14] = [
            (0, 8, self.size / SECTOR as u64),         // capacity
            (8, 4, (REQUEST_ADVERTISED / 128).into()), // size_max
            (12, 4, SEGMENTS_MAX.into()),              // seg_max
            (20, 4, SECTOR as u64),                    // blk_size
            (24, 1, sectors_per_block.ilog2().into()), // physical_block_exp
            (26, 2, sectors_per_block),                // min_io_size
            (32, 1, 1),                                // writeback
            (34, 2, QUEUES_MAX.into()),                // num_queues
            (36, 4, ZERO_SECTORS_MAX.into()),          // max_discard_sectors
            (40, 4, 1),                                // max_discard_seg
            (44, 4, sectors_per_block),                // discard_sector_alignment
            (48, 4, ZERO_SECTORS_MAX.into()),          // max_write_zeroes_sectors
            (52, 4, 1),                                // max_write_zeroes_seg
            (56, 1, 1),                                // write_zeroes_may_unmap
        ];
        let mut config = [0; CONFIG_BYTES];
        for (offset, width, value) in fields {
            config[offset..offset + width].copy_from_slice(&value.to_le_bytes()[..width]);
        }
        config
    }
}

/// The largest number of queues per device. vhost-user addresses a queue with eight bits.
pub const QUEUES_MAX: u16 = 256;
