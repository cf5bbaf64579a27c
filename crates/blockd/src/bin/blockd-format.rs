//! `blockd-format`: formats a drive for one node of a cluster and prints the result as JSON.

use anyhow::Context;
use blockd::config::parse_cluster;
use blockd::tools::format::{Tool, Wish, format, parse_size};
use clap::Parser;
use proto::{ClusterId, NodeId};
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Parser)]
#[command(name = "blockd-format", version, about = "Formats a drive for blockd")]
struct Arguments {
    /// Block device or file to format. A missing file is created if --size is given.
    path: PathBuf,
    /// Cluster id, 32 hexadecimal digits.
    #[arg(long, value_parser = |t: &str| parse_cluster(t).map_err(|e| e.to_string()))]
    cluster: ClusterId,
    /// Id of the node that will own the drive.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    node: u32,
    /// Size of the file to create, such as 10GiB. Ignored if PATH exists.
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// Allocate all space of a new file now instead of creating a sparse file.
    #[arg(long)]
    preallocate: bool,
    /// Overwrite existing data on the drive. That data is lost.
    #[arg(long)]
    force: bool,
}

fn main() -> ExitCode {
    daemon::finish(run())
}

fn run() -> anyhow::Result<ExitCode> {
    let a = Arguments::parse();
    let wish = Wish {
        tool: Tool::BlockdFormat,
        cluster: a.cluster,
        node: NodeId(a.node),
        size: a.size,
        preallocate: a.preallocate,
        force: a.force,
    };
    let done = format(&a.path, &wish).context("nothing was formatted")?;
    let report = serde_json::json!({
        "schema": "drive.format/1",
        "path": a.path.display().to_string(),
        "drive": done.drive.0,
        "size": done.size,
        "journal": done.journal,
        "extents": done.extents,
    });
    println!("{report}");
    Ok(ExitCode::SUCCESS)
}
