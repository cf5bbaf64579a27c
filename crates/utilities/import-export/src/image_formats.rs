//! Image formats other than raw, which a private `qemu-nbd` presents as raw images.
//!
//! A guest controls the contents of its raw disk, and can make them look like a qcow2 image whose backing file is any
//! file on this host. QEMU therefore always gets an explicit format, and images that refer to other files are refused
//! unless the user allows them. QEMU's tools run only in a [`Sandbox`], which holds the files of the image.

use crate::Result;
use crate::image::unreadable;
use crate::image_chain::{Chain, INFO_BYTES_MAX};
use crate::omissions;
use crate::raw_disk::Ends;
use crate::sandbox::{Process, Sandbox};
use crate::truncation::{self, Mapping, Part};
use client::nbd_client::{Client, Settings};
use client::uri::Uri;
use errors::{ErrorCode, Failure};
use serde_json::Value;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// `qemu-img map` writes about 130 bytes for each fragment of a disk.
const MAP_BYTES_MAX: u64 = 1 << 30;
/// The exit statuses of `qemu-img check` for an intact image, for leaked space, and for a format without a check.
const CHECK_PASSED: [i32; 3] = [0, 3, 63];
const MAKE_WHOLE: &str =
    "merge or export the whole disk with the program that made it, and import the result";

/// The format of a disk image.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the variants are the names of the formats")]
pub enum Format {
    Raw,
    Qcow2,
    Qed,
    Vdi,
    Vhd,
    Vhdx,
    Vmdk,
}

/// The bytes that identify a format, and their offset.
const MAGIC: [(Format, usize, &[u8]); 7] = [
    (Format::Qcow2, 0, b"QFI\xfb"),
    (Format::Qed, 0, b"QED\0"),
    (Format::Vdi, 64, b"\x7f\x10\xda\xbe"),
    (Format::Vhd, 0, b"conectix"),
    (Format::Vhdx, 0, b"vhdxfile"),
    (Format::Vmdk, 0, b"KDMV"),
    (Format::Vmdk, 0, b"# Disk DescriptorFile"),
];

/// The same for archives, compressed files and other containers that cannot be imported as images.
const OTHER_MAGIC: &[(&str, usize, &[u8])] = &[
    ("gzip", 0, b"\x1f\x8b\x08"),
    ("bzip2", 4, b"1AY&SY"),
    ("xz", 0, b"\xfd7zXZ\0"),
    ("zstd", 0, b"\x28\xb5\x2f\xfd"),
    ("lz4", 0, b"\x04\x22\x4d\x18"),
    ("zstd", 0, b"\x50\x2a\x4d\x18"),
    ("lz4", 0, b"\x02\x21\x4c\x18"),
    ("lzip", 0, b"LZIP"),
    ("lzop", 0, b"\x89LZO"),
    ("zip", 0, b"PK\x03\x04"),
    ("zip", 0, b"PK\x07\x08"),
    ("RAR", 0, b"Rar!\x1a\x07"),
    ("cpio", 0, b"07070"),
    ("7z", 0, b"7z\xbc\xaf"),
    ("tar or OVA", 257, b"ustar"),
    ("Proxmox VMA", 0, b"VMA\0"),
    ("VMDK delta", 0, b"COWD"),
    ("VMDK delta", 0, b"\xbe\xba\xfe\xca\0\0\0\0"),
    ("Parallels", 0, b"WithoutFreeSpace"),
    ("Parallels", 0, b"WithouFreSpacExt"),
    ("Bochs", 0, b"Bochs Virtual HD Image"),
    ("Android sparse", 0, b"\x3a\xff\x26\xed"),
    ("Expert Witness", 0, b"EVF\t\r\n"),
    ("Partclone", 0, b"partclone-image"),
    ("WIM", 0, b"MSWIM\0"),
    ("snapshot stream", 0, b"BLKDSTRM"),
];

/// The same for the formats that only their last sector identifies. A fixed VHD is a raw disk with such a footer.
const TAIL_MAGIC: [(&str, usize, &[u8]); 2] = [("vhd", 0, b"conectix"), ("Apple DMG", 0, b"koly\0\0\0\x04")];

fn find_magic<T: Copy>(table: &[(T, usize, &[u8])], head: &[u8]) -> Option<T> {
    let found = table
        .iter()
        .find(|(_, offset, magic)| head.get(*offset..).is_some_and(|rest| rest.starts_with(magic)));
    found.map(|found| found.0)
}

/// Returns the name of the image format or archive format that begins with `head`, or whose last sector is `tail`.
pub fn container_of(head: &[u8], tail: &[u8]) -> Option<&'static str> {
    let image = find_magic(&MAGIC, head).map(Format::name);
    image.or_else(|| find_magic(OTHER_MAGIC, head)).or_else(|| footer_of(tail))
}

/// Returns the name of the format whose last sector is `tail`.
pub fn footer_of(tail: &[u8]) -> Option<&'static str> {
    find_magic(&TAIL_MAGIC, tail)
}

impl Format {
    /// All formats.
    pub const ALL: [Format; 7] =
        [Format::Raw, Format::Qcow2, Format::Qed, Format::Vdi, Format::Vhd, Format::Vhdx, Format::Vmdk];

    /// Returns the format that the ends of a file show, unless it is raw or cannot be imported.
    pub(crate) fn detect(ends: &Ends) -> Option<Format> {
        let container = ends.container()?;
        Format::ALL.into_iter().find(|format| format.name() == container)
    }

    /// Returns the usual file extension.
    pub fn name(self) -> &'static str {
        match self {
            Format::Raw => "raw",
            Format::Qcow2 => "qcow2",
            Format::Qed => "qed",
            Format::Vdi => "vdi",
            Format::Vhd => "vhd",
            Format::Vhdx => "vhdx",
            Format::Vmdk => "vmdk",
        }
    }

    /// Returns the arguments with which QEMU's tools open the image at the absolute `path`.
    pub(crate) fn arguments(self, path: &Path) -> [OsString; 2] {
        let driver = match self {
            // QEMU would otherwise cut off the disks of some programs at the end of their last whole cylinder.
            Format::Vhd => "vpc,force_size_calc=current_size",
            _ => self.name(),
        };
        let mut options = format!("driver={driver},file.filename=").into_bytes();
        for &byte in path.as_os_str().as_bytes() {
            options.push(byte);
            // A single comma would start another option.
            if byte == b',' {
                options.push(byte);
            }
        }
        ["--image-opts".into(), OsString::from_vec(options)]
    }
}

/// An image that QEMU can open, and that refers only to files that the user has allowed.
pub struct Image {
    /// Absolute, so that QEMU takes it neither for an option nor for a protocol such as `nbd:`.
    path: PathBuf,
    sandbox: Sandbox,
    pub format: Format,
    /// The size of the virtual disk in bytes.
    pub size: u64,
}

impl Image {
    pub fn inspect(path: &Path, format: Format, allow_other_files: bool) -> Result<Image> {
        let path = std::path::absolute(path).map_err(|error| Failure::io(path.display(), &error))?;
        Sandbox::check("qemu-img")?;
        let Chain { sandbox, images, .. } = Chain::resolve(&path, format, allow_other_files)?;
        let size = images[0]["virtual-size"].as_u64().ok_or_else(|| rejected(&path, "it has no size"))?;
        let image = Image { path, sandbox, format, size };
        image.check_consistency(&images)?;
        Ok(image)
    }

    /// QEMU reads the missing part of an incomplete image as zeroes, so an import would not notice the loss.
    fn check_consistency(&self, chain: &[Value]) -> Result<()> {
        let damaged = |cause: String| {
            unreadable(&format!("{} as a {} image", self.path.display(), self.format.name()), &cause)
                .fix("copy the image again; to accept it as it is, rewrite it with `qemu-img convert`")
        };
        let sandbox = &self.sandbox;
        for (child, parent) in chain.iter().zip(&chain[1..]) {
            check_parent_id(child, parent)?;
            check_parent_format(sandbox, parent)?;
        }

        let map = self.map()?;
        for (depth, info) in chain.iter().enumerate() {
            let [format, file] = ["format", "filename"].map(|key| info[key].as_str().unwrap_or_default());
            if let Some(reason) =
                omissions::find(sandbox, info).map_err(|error| damaged(error.to_string()))?
            {
                return Err(Failure::new(ErrorCode::IMAGE_UNREADABLE, format!("{file} is not a whole disk"))
                    .cause(reason)
                    .fix(MAKE_WHOLE));
            }
            let output = sandbox.run("qemu-img", ["check", "-f", format, "--", file], INFO_BYTES_MAX)?;
            if output.status.code().is_none_or(|code| !CHECK_PASSED.contains(&code)) {
                return Err(damaged(format!("`qemu-img check` finds {file} truncated or corrupt")));
            }
            truncation::check(sandbox, info, depth, &map).map_err(|error| damaged(error.to_string()))?;
        }
        Ok(())
    }

    /// Returns where each range of the disk is stored.
    fn map(&self) -> Result<Vec<Mapping>> {
        let command = [["map".into(), "--output=json".into()], self.format.arguments(&self.path)].concat();
        let output = self.sandbox.run("qemu-img", command, MAP_BYTES_MAX)?;
        if !output.status.success() {
            return Err(rejected(&self.path, &output.messages));
        }
        serde_json::from_slice(&output.stdout).map_err(|error| rejected(&self.path, &error.to_string()))
    }

    /// Starts a server for the image and connects to it.
    pub fn serve(&self) -> Result<(Process, Client)> {
        let temp_error = |error| Failure::io(std::env::temp_dir().display(), &error);
        // Only this user can enter the directory, and it is removed as soon as the connection exists.
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let dir = tempfile::Builder::new().permissions(private).tempdir().map_err(temp_error)?;
        let socket = std::path::absolute(dir.path().join("nbd")).map_err(temp_error)?;
        let listener = UnixListener::bind(&socket).map_err(temp_error)?;
        let arguments = std::iter::once("--read-only".into()).chain(self.format.arguments(&self.path));
        let server = self.sandbox.start("qemu-nbd", arguments, Some(listener))?;

        // The connection waits in the socket's queue until the server has opened the image, or has exited.
        let settings = Settings { handshake_timeout: START_TIMEOUT, ..Settings::default() };
        match Client::connect(&Uri::unix(&socket, ""), settings) {
            Ok(client) => Ok((server, client)),
            Err(error) => Err(rejected(&self.path, &server.stop()).cause(error.to_string())),
        }
    }
}

/// Returns the error for an image that QEMU cannot open.
pub fn rejected(path: &Path, cause: &str) -> Failure {
    unreadable(&format!("the image {}", path.display()), &cause).fix(format!(
        "stop any guest that uses the image, and check --source-format; if it is part of a disk, {MAKE_WHOLE}"
    ))
}

/// Refuses the parent of a VMDK if it is another disk, or has changed since the child was created. QEMU compares the
/// content IDs only when it reads data, and an import does not read the ranges that the wrong parent reports as empty.
///
/// `child` and `parent` are neighbours in a [`Chain`].
fn check_parent_id(child: &Value, parent: &Value) -> Result<()> {
    let Some(expected) = child["format-specific"]["data"]["parent-cid"].as_u64() else { return Ok(()) };
    let found = match parent["format-specific"]["data"]["cid"].as_u64() {
        Some(id) if id == expected => return Ok(()),
        Some(id) => format!("{id:08x}"),
        None => "none".into(),
    };
    let [child, parent] = [child, parent].map(|info| info["filename"].as_str().unwrap_or_default());
    Err(Failure::new(ErrorCode::IMAGE_UNREADABLE, format!("{parent} is not the parent of {child}"))
        .cause(format!(
            "the child needs a parent with the content ID {expected:08x}, but this one has {found}"
        ))
        .fix("put the original, unchanged parent in its place"))
}

/// Refuses a backing file that its overlay declares to be raw, but that looks like a container. QEMU would present the
/// container's own bytes as the disk.
fn check_parent_format(sandbox: &Sandbox, parent: &Value) -> Result<()> {
    if parent["format"] != "raw" {
        return Ok(());
    }
    let name = parent["filename"].as_str().unwrap_or_default();
    let ends = Part::named(sandbox, &parent["filename"]).and_then(|part| part.ends());
    let Some(container) = ends.map_err(|error| unreadable(name, &error))?.container() else { return Ok(()) };
    Err(Failure::new(ErrorCode::IMAGE_UNREADABLE, format!("the backing file {name} looks like a {container} file"))
        .cause("its overlay reads it as a raw disk")
        .fix("unpack it, or correct its format with `qemu-img rebase -u`; if it is raw, merge both with `qemu-img convert`"))
}

/// Returns whether the file's extension promises something other than a raw image.
pub fn has_container_extension(path: &Path) -> bool {
    const EXTENSIONS: [&str; 14] = [
        "qcow2", "qed", "vdi", "vhd", "vhdx", "avhd", "avhdx", "vmdk", "ova", "gz", "bz2", "xz", "zst", "zip",
    ];
    path.extension().is_some_and(|found| EXTENSIONS.iter().any(|known| found.eq_ignore_ascii_case(known)))
}
