//! `volume import`: creates a volume from a disk image. If the import fails, the volume is deleted.

use super::image::{Reader, Source, unreadable};
use super::image_formats::{Format, Image, Server};
use super::import::{QUEUE_DEPTH, drain};
use super::{CONTROL_TIMEOUT, Cluster, interrupt, local_nbd_error};
use crate::admin::LocalNode;
use crate::commands::key::export_reminder;
use crate::commands::volume::wait_for;
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result, exit};
use crate::output::{Output, exact_size};
use api::v1;
use client::control::{Rpc, request_id};
use client::nbd_client::{Client, Settings};
use client::uri::{Uri, UriError};
use nbd::client::Command;
use proto::limits::{SECTOR, VOLUME_SIZE_MIN, VOLUME_SIZE_STEP};
use proto::text::{format_size, parse_size};
use serde_json::json;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// Create a volume from a disk image, a block device or an NBD export.
///
/// Holes and zeroes take no space in the volume. The source must not change meanwhile. If the import fails or is
/// interrupted, the volume is deleted. Formats other than raw need QEMU's tools.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume import debian-13-genericcloud-amd64.qcow2 template --size 20GiB",
    "volume import /dev/pve/vm-100-disk-0 web",
    "volume import nbd://old-host/disk web",
    "volume import - web --size 8GiB",
))]
pub struct ImportImage {
    /// Image file, block device, NBD URI, or - for a raw image on standard input.
    source: PathBuf,
    /// Name of the new volume.
    name: String,
    /// Size of the volume, at least that of the source. For a pipe, this is required and must be the exact length of
    /// the image [default: the source's size, rounded up to 512 bytes]
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// Number of replicas, from 1 to 5 [default: as in `volume create`]
    #[arg(long, value_name = "N")]
    copies: Option<u32>,
    #[command(flatten)]
    config: crate::commands::volume::ConfigOptions,
    /// Format of the source [default: detected for regular files whose names do not end in .raw, and otherwise raw]
    #[arg(long, value_enum, value_name = "FORMAT")]
    source_format: Option<Format>,
    /// Also read the files that the image refers to, such as its backing file. Use this only for images that you
    /// trust, because an image can name any file on this host.
    #[arg(long)]
    allow_backing_files: bool,
    #[command(flatten)]
    local: LocalNode,
}

/// A source that has been checked. Nothing is connected yet, because that would attach a source in blockd.
enum Located {
    Raw(Source),
    Nbd(Uri),
    Image(Image, Format),
}

impl ImportImage {
    pub fn run(self, context: &Context) -> Result<Output> {
        interrupt::install()?;
        let located = self.locate()?;
        let format = if let Located::Image(_, format) = located { format } else { Format::Raw };
        let cluster = Cluster::local(context, &self.local)?;
        let (name, from) = (&self.name, self.source_name());
        if context.dry_run {
            let request = self.volume_request(self.source_size(&located)?)?;
            let change = context
                .change(&format!("create volume {name} ({}) from {from}", exact_size(request.size)))?;
            cluster.runtime.block_on(change.send(request, Rpc::create_volume))?;
            return Ok(change.preview());
        }
        let (source, _server) = self.open(located)?;
        interrupt::defer();
        // If this fails, nothing must be deleted: the name may belong to an existing volume.
        let created = self.volume_request(source.size).and_then(|request| {
            let size = request.size;
            cluster.call(request, Rpc::create_volume).map(|_| size)
        });
        let size = match created {
            Ok(size) => size,
            Err(error) => {
                source.close();
                return Err(error);
            }
        };
        let data_bytes =
            fill(&cluster, name, source).map_err(|error| cluster.delete_incomplete(name, error))?;
        let json = json!({
            "name": name, "source": from, "format": format.name(), "size_bytes": size, "data_bytes": data_bytes,
        });
        let (size, data) = (exact_size(size), format_size(data_bytes));
        let text = format!("Imported {from} ({}) as volume {name} ({size}, {data} of data)", format.name());
        let reminder = export_reminder(&cluster.volume(name).unwrap_or_default());
        Ok(Output::new("volume.import/1", json, text + &reminder))
    }

    fn source_name(&self) -> String {
        if self.source == Path::new("-") {
            "standard input".into()
        } else {
            self.source.display().to_string()
        }
    }

    fn locate(&self) -> Result<Located> {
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
            return name.parse().map(Located::Nbd).map_err(invalid);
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
            return Ok(Located::Raw(Source { name, size, reader: Reader::Stream(file) }));
        }
        let format = match self.source_format {
            Some(format) => format,
            None if kind.is_file() => Format::detect(&self.source, &file).map_err(io_error)?,
            None => Format::Raw,
        };
        if format != Format::Raw {
            return Ok(Located::Image(
                Image::inspect(&self.source, format, self.allow_backing_files)?,
                format,
            ));
        }
        if self.source_format.is_none() && super::image_formats::has_container_extension(&self.source) {
            return Err(Failure::usage(
                format!("{name} has no known image format, but its name suggests that it is not a raw image"),
                "unpack it first, or give its format with --source-format",
            ));
        }
        let size = file.seek(SeekFrom::End(0)).map_err(io_error)?;
        Ok(Located::Raw(Source { name, size, reader: Reader::Seekable(file) }))
    }

    fn source_size(&self, located: &Located) -> Result<u64> {
        match located {
            Located::Raw(source) => Ok(source.size),
            Located::Nbd(uri) => Client::query(uri, Settings::default()).map_err(|e| self.unreachable(&e)),
            Located::Image(image, _) => Ok(image.size),
        }
    }

    fn open(&self, located: Located) -> Result<(Source, Option<Server>)> {
        let (server, client) = match located {
            Located::Raw(source) => return Ok((source, None)),
            Located::Nbd(uri) => {
                (None, Client::connect(&uri, Settings::default()).map_err(|e| self.unreachable(&e))?)
            }
            Located::Image(image, _) => image.serve().map(|(server, client)| (Some(server), client))?,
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
            name: self.name.clone(),
            // metad refuses a size that is too large.
            size: size.checked_next_multiple_of(VOLUME_SIZE_STEP).unwrap_or(size).max(VOLUME_SIZE_MIN),
            copies: self.copies.unwrap_or(0),
            config: self.config.to_api()?,
            request_id: request_id(),
            ..Default::default()
        })
    }
}

/// Copies the source into the new volume and flushes it. Returns the number of bytes of data.
fn fill(cluster: &Cluster, volume: &str, source: Source) -> Result<u64> {
    let failed = local_nbd_error(volume);
    let ready =
        cluster.runtime.block_on(wait_for(&cluster.control, volume, v1::WaitFor::Ready, CONTROL_TIMEOUT));
    let mut client = match ready.and_then(|_| cluster.connect_locally(volume)) {
        Ok(client) => client,
        Err(error) => {
            source.close();
            return Err(error);
        }
    };
    let copied = source.copy(|offset, data| {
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
        drain(&mut client, 0).and_then(|()| client.flush()).map_err(failed)?;
        interrupt::check().map(|()| bytes)
    });
    client.disconnect();
    flushed
}
