//! The Rust code that is generated from the `.proto` files is current.
//!
//! That code is committed, so that a build needs no generator. After changing a `.proto` file, run
//! `UPDATE_GENERATED=1 cargo test -p xtask generated`. The test is in this package because it must compile while the
//! generated code is out of date.

use anyhow::{Context, Result, ensure};
use e2e::binaries::workspace_root;
use std::fs;

/// Compiles the files in `directory`, below the `proto` directory of `package`, and compares the result with the
/// package's `generated` directory.
fn check(package: &str, directory: &str) -> Result<()> {
    let package = workspace_root().join(package);
    let root = package.join("proto");
    let entries = fs::read_dir(root.join(directory))?;
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.sort();
    // protox parses the files, so nobody needs to install `protoc`.
    let mut compiler = protox::Compiler::new([root])?;
    compiler.include_source_info(true).open_files(files)?;
    let output = tempfile::tempdir()?;
    tonic_prost_build::configure().out_dir(output.path()).compile_fds(compiler.file_descriptor_set())?;

    let generated = fs::read_dir(output.path())?.next().context("no code was generated")??;
    let code = fs::read(generated.path())?;
    let committed = package.join("generated").join(generated.file_name());
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(&committed, &code)?;
    }
    ensure!(
        fs::read(&committed)? == code,
        "{} is out of date; run `UPDATE_GENERATED=1 cargo test -p xtask generated`",
        committed.display()
    );
    Ok(())
}

#[test]
fn the_generated_code_of_the_api_is_current() -> Result<()> {
    check("crates/api", "blockd")
}

#[test]
fn the_generated_code_of_the_csi_driver_is_current() -> Result<()> {
    check("crates/csi", "")
}
