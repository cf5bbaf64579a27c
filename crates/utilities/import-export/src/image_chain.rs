//! Finds the files of an image: its extents, its data file, and its backing file with the files of that in turn.
//!
//! QEMU sees only the files in its sandbox, so it cannot follow a reference by itself. Each step describes one image,
//! checks the files that this image names, and only then adds them to the sandbox.

use crate::Result;
use crate::image::unreadable;
use crate::image_formats::{Format, rejected};
use crate::omissions::vmdk_extent_files;
use crate::sandbox::Sandbox;
use crate::truncation::Part;
use errors::{ErrorCode, Failure};
use serde_json::Value;
use std::ffi::OsString;
use std::path::Path;

/// libvirt has the same limit.
const DEPTH_MAX: usize = 200;
/// bubblewrap accepts 9,000 arguments, and each file takes three.
const FILES_MAX: usize = 2000;
/// `qemu-img info` writes about 1 KiB for each extent.
pub const INFO_BYTES_MAX: u64 = 8 << 20;

/// An image and its backing files.
pub struct Chain {
    /// Holds all their files.
    pub sandbox: Sandbox,
    /// The output of `qemu-img info` for the image, for its backing file, and so on.
    pub images: Vec<Value>,
    allow_other_files: bool,
    other_files: usize,
}

impl Chain {
    /// Follows the references of the image at the absolute `path`. Without `allow_other_files`, it refuses the first.
    pub fn resolve(path: &Path, format: Format, allow_other_files: bool) -> Result<Chain> {
        let mut chain =
            Chain { sandbox: Sandbox::default(), images: Vec::new(), allow_other_files, other_files: 0 };
        chain.sandbox.add_source(path).map_err(|error| Failure::io(path.display(), &error))?;
        chain.push(path, format == Format::Vmdk, &format.arguments(path))?;

        while let Some(child) = chain.images.last()
            && let Some(parent) = child["full-backing-filename"].as_str()
        {
            let parent = std::path::absolute(parent).map_err(|error| unreadable(parent, &error))?;
            let is_repeated = chain.images.iter().any(|info| info["filename"].as_str() == parent.to_str());
            if is_repeated || chain.images.len() > DEPTH_MAX {
                return Err(rejected(
                    path,
                    &format!("its backing files form a loop, or are more than {DEPTH_MAX}"),
                ));
            }
            let declared_format = child["backing-filename-format"].as_str().map(str::to_owned);
            chain.push_parent(&parent, declared_format.as_deref())?;
        }
        Ok(chain)
    }

    /// Appends a backing file. QEMU detects its format, unless its overlay declares one.
    fn push_parent(&mut self, path: &Path, declared_format: Option<&str>) -> Result<()> {
        if let Some(format) = declared_format {
            return self.push(path, format == "vmdk", &["-f".into(), format.into(), path.into()]);
        }
        let ends = Part::open(&self.sandbox, path).and_then(|part| part.ends());
        let ends = ends.map_err(|error| rejected(path, &error.to_string()))?;
        let format = Format::detect(&ends);

        // As for the image itself, a guest may have written either end, such as the first sector of a fixed VHD.
        let doubt = match (format, ends.footer()) {
            (Some(format), Some(footer)) if footer != format.name() => {
                Some(format!("begins like a {} file, but ends like a {footer} file", format.name()))
            }
            (None, _) => ends.container().map(|container| format!("looks like a {container} file")),
            _ => None,
        };
        if let Some(doubt) = doubt {
            return Err(Failure::new(
                ErrorCode::IMAGE_UNREADABLE,
                format!("the backing file {} {doubt}", path.display()),
            )
            .cause("its overlay does not record its format")
            .fix("unpack it, or record its real format with `qemu-img rebase -u`"));
        }
        self.push(path, format == Some(Format::Vmdk), &[path.into()])
    }

    /// Appends the image at `path`, which QEMU opens with `arguments`, and admits the files that it names.
    fn push(&mut self, path: &Path, is_vmdk: bool, arguments: &[OsString]) -> Result<()> {
        // QEMU cannot describe a VMDK without opening its extents.
        if is_vmdk {
            let extents = Part::open(&self.sandbox, path).and_then(|part| vmdk_extent_files(&part));
            for extent in extents.map_err(|error| rejected(path, &error.to_string()))? {
                self.admit(path, &path.parent().unwrap_or(path).join(extent))?;
            }
        }

        let command = [&["info".into(), "--output=json".into()], arguments].concat();
        let output = self.sandbox.run("qemu-img", command, INFO_BYTES_MAX)?;
        if !output.status.success() {
            return Err(rejected(path, &output.messages));
        }
        let mut info: serde_json::Map<String, Value> =
            serde_json::from_slice(&output.stdout).map_err(|error| rejected(path, &error.to_string()))?;
        // QEMU reports a description in JSON as the name of a file that was opened with options.
        info.insert("filename".into(), path.to_string_lossy().into());
        let info = Value::Object(info);

        let specific = &info["format-specific"]["data"];
        let extents = specific["extents"].as_array().into_iter().flatten().map(|extent| &extent["filename"]);
        let names = [&info["full-backing-filename"], &specific["data-file"]].into_iter().chain(extents);
        for name in names.filter_map(Value::as_str) {
            self.admit(path, Path::new(name))?;
        }
        self.images.push(info);
        Ok(())
    }

    /// Adds a `file` that `image` refers to, if the user has allowed that.
    fn admit(&mut self, image: &Path, file: &Path) -> Result<()> {
        if file == image {
            return Ok(());
        }
        let message = format!("{} refers to the file {file:?}", image.display());
        if !self.allow_other_files {
            return Err(Failure::new(ErrorCode::IMAGE_HAS_REFERENCES, message)
                .cause("importing it would copy that file's contents into the volume")
                .fix("if you trust the image, add --allow-backing-files; if it is raw, add --source-format raw"));
        }

        if !self.sandbox.contains(file) {
            self.other_files += 1;
        }
        if self.other_files > FILES_MAX {
            return Err(rejected(image, &format!("the disk has more than {FILES_MAX} files")));
        }
        self.sandbox.add_file(file).map_err(|error| {
            Failure::new(ErrorCode::IMAGE_UNREADABLE, message).cause(error.to_string()).fix(
                "put a regular file there; or merge an image that you trust with `qemu-img convert`, and import the result",
            )
        })
    }
}
