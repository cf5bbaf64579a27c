//! Generates Rust code from the `.proto` files. protox parses them, so the build does not need `protoc`.

use std::error::Error;

const FILES: &[&str] = &[
    "blockd/error.proto",
    "blockd/audit.proto",
    "blockd/records.proto",
    "blockd/telemetry.proto",
    "blockd/node.proto",
    "blockd/catalog.proto",
    "blockd/keys.proto",
    "blockd/pools.proto",
    "blockd/provisioning.proto",
    "blockd/cluster.proto",
    "blockd/access.proto",
    "blockd/raft.proto",
    "blockd/admin.proto",
    "blockd/devices.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_source_info(true);
    for file in FILES {
        compiler.open_file(file)?;
    }
    tonic_prost_build::configure().build_transport(true).compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
