//! `blockd format`: formats a drive for one node of a cluster and prints the result as JSON.

use anyhow::Context;
use blockd::state_dir::parse_cluster;
use blockd::tools::format::{FormatOptions, Tool, format};
use proto::limits::SLICES_MAX;
use proto::text::parse_typed_size;
use proto::{ClusterId, NodeId};
use std::path::PathBuf;
use std::process::ExitCode;

const EXAMPLES: &str = "Examples:
  blockd format /dev/nvme0n1 --cluster 5f0c9d2e7a4b4c1d8e3f6a7b8c9d0e1f --host 3
  blockd format drive.img --size 10GiB --cluster 5f0c9d2e7a4b4c1d8e3f6a7b8c9d0e1f --host 3

On a running host, `blockctl drive add` formats and mounts a drive in one step.";

#[derive(clap::Args)]
#[command(about = "Format a drive for blockd", after_help = EXAMPLES)]
pub struct Arguments {
    /// Block device or file to format. A missing file is created if --size is given.
    path: PathBuf,
    /// Cluster id, 32 hexadecimal digits.
    #[arg(long, value_parser = parse_cluster)]
    cluster: ClusterId,
    /// Id of the host that will own the drive.
    #[arg(long = "host", value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    node: u32,
    /// Size of the file to create, such as 10GiB. Ignored if PATH exists.
    #[arg(long, value_parser = parse_typed_size)]
    size: Option<u64>,
    /// Allocate all space of a new file now instead of creating a sparse file.
    #[arg(long)]
    preallocate: bool,
    /// Overwrite existing data on the drive. That data is lost.
    #[arg(long)]
    force: bool,
    /// Divide the drive into this many slices, so that as many shards can serve it.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=i64::from(SLICES_MAX)))]
    slices: u8,
}

pub fn run(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let options = FormatOptions {
        tool: Tool::BlockdFormat,
        cluster: arguments.cluster,
        node: NodeId(arguments.node),
        size: arguments.size,
        preallocate: arguments.preallocate,
        force: arguments.force,
        slices: arguments.slices,
    };
    let formatted = format(&arguments.path, &options).context("cannot format the drive")?;
    let report = serde_json::json!({
        "schema": "drive.format/1",
        "path": arguments.path.display().to_string(),
        "drive": formatted.drive.to_string(),
        "size": formatted.size,
        "slices": arguments.slices,
        "journal": formatted.journal,
        "extents": formatted.extents,
    });
    println!("{report}");
    Ok(ExitCode::SUCCESS)
}
