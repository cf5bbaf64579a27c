//! `volume import`: creates a volume from a disk image. If the import fails, the volume is deleted.

use crate::cluster::{Cluster, local_nbd_error};
use crate::image::{Copied, Reader, Source, unreadable};
use crate::image_formats::{Format, Image, has_container_extension};
use crate::raw_disk::{Ends, next_piece};
use crate::reservation::Reservation;
use crate::sandbox::Process;
use crate::stream_import::{QUEUE_DEPTH, drain};
use crate::{Result, interrupt, staging};
use client::control::{Rpc, request_id};
use client::nbd_client::{Client, Settings};
use client::uri::{Uri, UriError};
use errors::{ErrorCode, Failure, exit};
use grpc::v1;
use nbd::client::Command;
use proto::limits::{SECTOR, VOLUME_SIZE_MIN, VOLUME_SIZE_STEP};
use proto::text::exact_size;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// The import of a disk image.
pub struct ImageImport {
    /// An image file, a block device, an NBD URI, or `-` for standard input.
    pub source: PathBuf,
    /// The format of the source, or `None` to detect it.
    pub source_format: Option<Format>,
    /// Whether the image may refer to other files, which can be any on this host.
    pub allow_backing_files: bool,
    /// The size of the volume in bytes, or `None` for that of the source.
    pub size: Option<u64>,
    /// The request that creates the volume, without its size and request ID.
    pub volume: v1::CreateVolumeRequest,
}

/// A source that has been checked. Nothing is connected yet, because that would attach a source in blockd.
pub struct Located(Place);

enum Place {
    Raw(Source),
    Nbd(Uri),
    Image(Image),
}

impl Located {
    /// Returns the format of the source.
    #[must_use]
    pub fn format(&self) -> Format {
        if let Place::Image(image) = &self.0 { image.format } else { Format::Raw }
    }
}

impl ImageImport {
    /// Creates the volume and copies the source into it.
    ///
    /// # Errors
    ///
    /// Fails if the volume cannot be created or filled. In the second case, it is deleted.
    pub fn run(&self, cluster: &Cluster, located: Located) -> Result<Copied> {
        self.import(cluster, located).map_err(escape_controls)
    }

    fn import(&self, cluster: &Cluster, located: Located) -> Result<Copied> {
        let format = located.format();
        let Located(place) = located;

        // An NBD export or a block device is a whole disk by its nature, whatever it holds.
        let mut is_disk = matches!(place, Place::Nbd(_));
        if let Place::Raw(Source { name, size, reader: Reader::Seekable(file) }) = &place {
            let io_error = |error| Failure::io(name, &error);
            is_disk = file.metadata().map_err(io_error)?.file_type().is_block_device();
            self.check_raw(cluster, &Ends::read(file, *size).map_err(io_error)?, is_disk)?;
        }
        if cluster.dry_run {
            let request = self.volume_request(self.source_size(&place)?)?;
            let size = request.size;
            return cluster.check(request, Rpc::create_volume).map(|()| Copied { size, data_bytes: 0 });
        }
        // The server must run until the copy has ended.
        let (source, _server) = self.open(place)?;
        let request = self.volume_request(source.size)?;
        // The bytes of a pipe, an NBD export or the disk in an image arrive only with the copy.
        let is_checked = matches!(source.reader, Reader::Seekable(_));
        let check = |ends: &Ends, is_complete: bool| {
            // The check of the first bytes only saves a pointless copy, and must not repeat a warning.
            if is_checked || (!is_complete && self.source_format.is_some()) {
                return Ok(());
            }
            match format {
                Format::Raw => self.check_raw(cluster, ends, is_disk),
                _ => self.check_disk_in_image(cluster, ends, format),
            }
        };
        let data_bytes =
            staging::create(cluster, request.clone(), |name| fill(cluster, name, source, check))?;
        Ok(Copied { size: request.size, data_bytes })
    }

    /// Refuses a source that may not be a whole raw disk. A guest can write anything to its disk, so with an explicit
    /// format, it only warns.
    fn check_raw(&self, cluster: &Cluster, ends: &Ends, is_disk: bool) -> Result<()> {
        let name = self.source_name();
        if self.source_format.is_some() {
            if let Some(container) = ends.container() {
                let warning = format!(
                    "{name} looks like a {container} file, but is copied byte for byte as a raw disk"
                );
                cluster.observer.warn(&warning);
            }
            if let Some(cause) = ends.truncation() {
                cluster.observer.warn(&format!("{name} seems to be truncated: {cause}"));
            }
            return Ok(());
        }

        let doubt = |message: String, remedy: &str| {
            Err(Failure::usage(
                message,
                format!("{remedy}; if it is a whole raw disk, add --source-format raw"),
            ))
        };
        if let Some(container) = ends.container() {
            let remedy = match Format::detect(ends) {
                Some(format) => {
                    format!("import it from a file or a device with --source-format {}", format.name())
                }
                None => "unpack or convert it, and import each disk in it".into(),
            };
            return doubt(format!("{name} looks like a {container} file, not like a raw disk"), &remedy);
        }
        if !is_disk && let Some(next) = next_piece(&self.source) {
            return doubt(
                format!("{name} seems to be one piece of a file that continues in {next}"),
                "join the pieces",
            );
        }
        if let Some(cause) = ends.truncation() {
            return Err(Failure::new(ErrorCode::IMAGE_UNREADABLE, format!("{name} is truncated"))
                .cause(cause)
                .fix("copy the image again, or join its pieces; to accept it as it is, add --source-format raw"));
        }
        if is_disk || ends.records_its_length() {
            return Ok(());
        }
        match ends.disk_header() {
            Some(header) => doubt(
                format!("{name} begins like {header}, but its header does not show whether it is complete"),
                "compare its length with the original, and join it if it is a piece",
            ),
            None => doubt(
                format!("{name} has no known image format, partition table or file system"),
                "unpack or convert it if it is a container, and join it if it is a piece",
            ),
        }
    }

    /// Refuses an intact image that was made from a part of a disk. With an explicit format, it only warns.
    fn check_disk_in_image(&self, cluster: &Cluster, ends: &Ends, format: Format) -> Result<()> {
        let Some(cause) = ends.truncation() else { return Ok(()) };
        let message = format!("the disk in {} is truncated", self.source_name());
        if self.source_format.is_some() {
            cluster.observer.warn(&format!("{message}: {cause}"));
            return Ok(());
        }
        Err(Failure::new(ErrorCode::IMAGE_UNREADABLE, message).cause(cause).fix(format!(
            "make the image again from the whole disk; to accept it as it is, add --source-format {}",
            format.name()
        )))
    }

    /// The name only prevents the detection of a format. It is no evidence of a whole disk: a piece can have it too.
    fn is_named_raw(&self) -> bool {
        self.source.extension().is_some_and(|extension| extension == "raw")
    }

    /// Returns the name of the source in messages.
    pub fn source_name(&self) -> String {
        if self.source == Path::new("-") {
            "standard input".into()
        } else {
            self.source.display().to_string()
        }
    }

    /// Finds and checks the source, which needs no cluster.
    ///
    /// # Errors
    ///
    /// Fails if the source is unreadable, or if its format or length is unclear.
    pub fn locate(&self) -> Result<Located> {
        self.find().map(Located).map_err(escape_controls)
    }

    fn find(&self) -> Result<Place> {
        let name = self.source_name();
        let io_error = |error| Failure::io(&name, &error);
        let require_raw = || match self.source_format {
            None | Some(Format::Raw) => Ok(()),
            Some(format) => Err(Failure::usage(
                format!("cannot read a {} image from {name}", format.name()),
                "save the image in a file, and import that",
            )),
        };
        if name.starts_with("nbd") && name.contains("://") {
            require_raw()?;
            let invalid = |error: UriError| Failure::usage(error.to_string(), "correct the URI");
            return name.parse().map(Place::Nbd).map_err(invalid);
        }
        let is_stdin = self.source == Path::new("-");
        let file = match is_stdin {
            true => std::io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(&self.source),
        };
        let mut file = file.map_err(io_error)?;
        let kind = file.metadata().map_err(io_error)?.file_type();
        if kind.is_dir() {
            return Err(Failure::usage(format!("{name} is a directory"), "give the path of an image"));
        }
        if is_stdin || !(kind.is_file() || kind.is_block_device()) {
            require_raw()?;
            let missing =
                || Failure::usage(format!("the length of {name} is unknown"), "give it with --size");
            let size = self.size.ok_or_else(missing)?;
            return Ok(Place::Raw(Source { name, size, reader: Reader::Stream(file) }));
        }
        let size = file.seek(SeekFrom::End(0)).map_err(io_error)?;
        let format = match self.source_format {
            Some(format) => format,
            // A guest controls the bytes of a device or of its raw file, so those never select a format.
            None if kind.is_file() && !self.is_named_raw() => {
                detect_format(&name, &Ends::read(&file, size).map_err(io_error)?)?
            }
            None => Format::Raw,
        };
        if format != Format::Raw {
            return Image::inspect(&self.source, format, self.allow_backing_files).map(Place::Image);
        }
        if self.source_format.is_none() && has_container_extension(&self.source) {
            return Err(Failure::usage(
                format!("{name} has no known image format, but its name suggests that it is not a raw image"),
                "unpack it first, or give its format with --source-format",
            ));
        }
        Ok(Place::Raw(Source { name, size, reader: Reader::Seekable(file) }))
    }

    fn source_size(&self, place: &Place) -> Result<u64> {
        match place {
            Place::Raw(source) => Ok(source.size),
            Place::Nbd(uri) => Client::query(uri, Settings::default()).map_err(|e| self.unreachable(&e)),
            Place::Image(image) => Ok(image.size),
        }
    }

    fn open(&self, place: Place) -> Result<(Source, Option<Process>)> {
        let (server, client) = match place {
            Place::Raw(source) => return Ok((source, None)),
            Place::Nbd(uri) => {
                (None, Client::connect(&uri, Settings::default()).map_err(|e| self.unreachable(&e))?)
            }
            Place::Image(image) => image.serve().map(|(server, client)| (Some(server), client))?,
        };
        Ok((
            Source { name: self.source_name(), size: client.size(), reader: Reader::Nbd(client.into()) },
            server,
        ))
    }

    fn unreachable(&self, error: &impl ToString) -> Failure {
        unreadable(&self.source_name(), error).fix("check the URI, and that the server is running")
    }

    fn volume_request(&self, source_size: u64) -> Result<v1::CreateVolumeRequest> {
        let size = self.size.unwrap_or(source_size);
        if size < source_size {
            let message = format!("{} does not fit into {}", self.source_name(), exact_size(size));
            return Err(Failure::new(ErrorCode::IMAGE_SIZE_MISMATCH, message)
                .with_exit(exit::USAGE)
                .cause(format!("its size is {}", exact_size(source_size)))
                .fix("give a larger --size, or omit it"));
        }
        Ok(v1::CreateVolumeRequest {
            // metad refuses a size that is too large.
            size: size.checked_next_multiple_of(VOLUME_SIZE_STEP).unwrap_or(size).max(VOLUME_SIZE_MIN),
            request_id: request_id(),
            ..self.volume.clone()
        })
    }
}

/// Makes a failure safe for a terminal. Its message and its cause may quote an image, QEMU or a foreign NBD server.
fn escape_controls(failure: Failure) -> Failure {
    let escape = |text: &str| {
        let mut escaped = String::new();
        for character in text.chars() {
            if character.is_control() {
                escaped.extend(character.escape_default());
            } else {
                escaped.push(character);
            }
        }
        escaped
    };
    Failure { message: escape(&failure.message), cause: escape(&failure.cause), ..failure }
}

/// Returns the format that the ends of the file `name` show, and refuses a file whose ends disagree.
fn detect_format(name: &str, ends: &Ends) -> Result<Format> {
    let Some(format) = Format::detect(ends) else { return Ok(Format::Raw) };

    // A guest writes the first sector of a fixed VHD, and may write the last sector of a qcow2 file. Neither end can
    // therefore overrule the other.
    if let Some(footer) = ends.footer()
        && footer != format.name()
    {
        return Err(Failure::usage(
            format!("{name} begins like a {} file, but ends like a {footer} file", format.name()),
            "give its real format with --source-format",
        ));
    }
    Ok(format)
}

/// Copies the source into the new volume and flushes it. Returns the number of bytes of data.
///
/// `check` runs as soon as the first bytes of the source are known, and with `true` once all are.
fn fill(
    cluster: &Cluster,
    volume: &str,
    source: Source,
    check: impl Fn(&Ends, bool) -> Result<()>,
) -> Result<u64> {
    let failed = local_nbd_error(volume);
    cluster.wait_until_ready(volume)?;
    let mut client = cluster.connect_locally(volume)?;
    // Only reading an image shows how much of it is zeroes.
    let mut space = Reservation::new(cluster, volume, 0);
    let mut ends = Ends::new(source.size);
    let mut has_head = false;
    let copied = source.copy(&*cluster.observer, |offset, data| {
        ends.note(offset, data);
        if !has_head && Ends::has_head_at(offset + data.len() as u64) {
            has_head = true;
            check(&ends, false)?;
        }
        space.take(data.len())?;
        let padded;
        let data = if data.len().is_multiple_of(SECTOR) {
            data
        } else {
            padded = [data, &[0; SECTOR][data.len() % SECTOR..]].concat();
            &padded
        };
        client.submit(Command::Write { offset, data, fua: false });
        drain(&mut client, QUEUE_DEPTH).map_err(failed)
    });
    let flushed = copied.and_then(|bytes| {
        check(&ends, true)?;
        drain(&mut client, 0).and_then(|()| client.flush()).map_err(failed)?;
        space.release();
        interrupt::check().map(|()| bytes)
    });
    client.disconnect();
    flushed
}
