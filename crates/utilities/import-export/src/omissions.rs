//! Finds the images that QEMU opens without an error, although it would leave out a part of their disk.
//!
//! QEMU ignores some references to a parent, and some extents. It reads zeroes in their place, or presents a shorter
//! disk. `qemu-img convert` does the same, so only the image's own hypervisor can make such an image whole.

use crate::sandbox::Sandbox;
use crate::truncation::{Part, big, little};
use serde_json::Value;
use std::io;

const SECTOR: u64 = 512;
const VHD_FIXED: u64 = 2;
const VHD_DYNAMIC: u64 = 3;
const VDI_DYNAMIC: u64 = 1;
const VDI_FIXED: u64 = 2;
const VMDK_NO_PARENT: u64 = 0xffff_ffff;
/// Far more than the descriptor of the largest VMDK needs.
const DESCRIPTOR_BYTES_MAX: u64 = 16 << 20;
const NEEDS_PARENT: &str = "it is a differencing disk, which holds only the changes to its parent";

/// Returns the reason why QEMU would not present the whole disk, if there is one. `info` describes one image of a backing
/// chain, as `qemu-img info` does.
pub fn find(sandbox: &Sandbox, info: &Value) -> io::Result<Option<String>> {
    let part = Part::named(sandbox, &info["filename"])?;
    let size = info["virtual-size"].as_u64().unwrap_or(0);
    match info["format"].as_str() {
        Some("vpc") => in_vhd(&part, size),
        Some("vdi") => in_vdi(&part),
        Some("vmdk") => in_vmdk(&part, size, info),
        // QEMU refuses a differencing VHDX, and reports the other files of qcow2 and QED.
        _ => Ok(None),
    }
}

/// The layout is in Microsoft's "Virtual Hard Disk Image Format Specification".
fn in_vhd(part: &Part, size: u64) -> io::Result<Option<String>> {
    let footer_offset = part.len.saturating_sub(1) / SECTOR * SECTOR;
    // All but a fixed disk also begin with a copy of the footer, which is the one that QEMU reads.
    for offset in [0, footer_offset] {
        let footer = part.read(offset, 64)?;
        if !footer.starts_with(b"conectix") {
            continue;
        }
        let kind = big(&footer[60..64]);
        let recorded = big(&footer[48..56]);
        if kind != VHD_FIXED && kind != VHD_DYNAMIC {
            return Ok(Some(NEEDS_PARENT.into()));
        }
        if kind == VHD_FIXED && recorded != footer_offset {
            return Ok(Some(format!("its footer describes {recorded} bytes, but follows {footer_offset}")));
        }
        // The first sector of a fixed disk belongs to the guest.
        if kind == VHD_FIXED && part.read(0, 8)? == b"conectix" {
            return Ok(Some(
                "it is a fixed VHD that begins with another VHD, which QEMU would read instead".into(),
            ));
        }
        if size < recorded {
            return Ok(Some(format!("its disk has {recorded} bytes, but QEMU reads only {size}")));
        }
    }
    Ok(None)
}

/// The layout is in VirtualBox's `VDICore.h`. QEMU refuses a parent's UUID, but looks at neither of these fields.
fn in_vdi(part: &Part) -> io::Result<Option<String>> {
    let header = part.read(0, 384)?;
    if !matches!(little(&header[76..80]), VDI_DYNAMIC | VDI_FIXED) {
        return Ok(Some(NEEDS_PARENT.into()));
    }
    if little(&header[380..384]) != 0 {
        return Ok(Some("its blocks have headers, which QEMU would take for data".into()));
    }
    Ok(None)
}

/// The layout is in VMware's "Virtual Disk Format 5.0".
fn in_vmdk(part: &Part, size: u64, info: &Value) -> io::Result<Option<String>> {
    let descriptor = vmdk_descriptor(part)?;
    let lines = || descriptor.split(['\n', '\r']).map(str::trim);
    let specific = &info["format-specific"]["data"];

    let listed = Vec::from_iter(lines().filter_map(extent_sectors));
    if listed.is_empty() {
        return Ok(Some("it is a single extent, without the descriptor that lists all of them".into()));
    }
    // QEMU skips the extents that are read-only or of a type that it does not know, and moves the later ones forward.
    let opened = specific["extents"].as_array().map_or(0, Vec::len);
    if opened != listed.len() {
        return Ok(Some(format!("it has {} extents, but QEMU reads {opened}", listed.len())));
    }
    let recorded = listed.into_iter().fold(0, u64::saturating_add).saturating_mul(SECTOR);
    if size < recorded {
        return Ok(Some(format!("its disk has {recorded} bytes, but QEMU reads only {size}")));
    }

    // QEMU finds a parent only by the name of its file. VirtualBox records just a UUID, which is zero for none.
    let mut parent_uuids = lines().filter_map(|line| line.strip_prefix("ddb.uuid.parent"));
    let has_parent = specific["parent-cid"] != VMDK_NO_PARENT || parent_uuids.any(is_assigned_a_uuid);
    if has_parent && info.get("backing-filename").is_none() {
        return Ok(Some(NEEDS_PARENT.into()));
    }
    Ok(None)
}

/// Returns the names of the extents that QEMU opens for a VMDK. They are relative to its directory.
pub fn vmdk_extent_files(part: &Part) -> io::Result<Vec<String>> {
    // A sparse extent with a capacity holds the disk itself. Its descriptor may still have the file's former name.
    let header = part.read(0, 20)?;
    if header.starts_with(b"KDMV") && little(&header[12..20]) != 0 {
        return Ok(Vec::new());
    }
    let descriptor = vmdk_descriptor(part)?;
    let lines = descriptor.split(['\n', '\r']).filter(|line| line.split_whitespace().next() == Some("RW"));
    Ok(lines.filter_map(|line| line.split('"').nth(1)).map(str::to_owned).collect())
}

/// Returns the descriptor, which is either the whole file or embedded in a sparse extent.
fn vmdk_descriptor(part: &Part) -> io::Result<String> {
    let header = part.read(0, 44)?;
    let (offset, len) = match &header[..4] {
        b"KDMV" => {
            (little(&header[28..36]).saturating_mul(SECTOR), little(&header[36..44]).saturating_mul(SECTOR))
        }
        b"COWD" => (0, 0),
        _ => (0, part.len),
    };
    let bytes = part.read(offset, len.min(DESCRIPTOR_BYTES_MAX))?;
    let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// Returns the length of the extent in a line such as `RW 2048 FLAT "disk-flat.vmdk" 0`.
fn extent_sectors(line: &str) -> Option<u64> {
    let mut words = line.split_whitespace();
    let access = words.next()?.to_ascii_uppercase();
    if !matches!(access.as_str(), "RW" | "RDONLY" | "NOACCESS") {
        return None;
    }
    Some(words.next().and_then(|sectors| sectors.parse().ok()).unwrap_or(u64::MAX))
}

/// `rest` follows a key. Another key, `ddb.uuid.parentmodification`, begins like that of the parent.
fn is_assigned_a_uuid(rest: &str) -> bool {
    let value = rest.trim_start().strip_prefix('=').unwrap_or_default();
    value.chars().any(|digit| digit.is_ascii_hexdigit() && digit != '0')
}
