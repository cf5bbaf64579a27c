//! Dependencies point from the upper layers of the workspace to the lower ones. See `docs/internals/architecture.md`.

use anyhow::{Result, bail, ensure};
use e2e::binaries::{cargo, workspace_root};
use e2e::{Json, Run};
use std::path::Path;

/// The directories of each layer, from the lowest layer to the highest. A crate may use its own layer and lower ones.
const LAYERS: &[&[&str]] = &[
    &["crates/proto"],
    &["crates/engine"],
    &[
        "crates/control/errors",
        "crates/control/protection-rules",
        "crates/control/schedule",
        "crates/control/schema",
    ],
    &["crates/control/cluster", "crates/control/grpc", "crates/client"],
    &["crates/support"],
    &["crates/engine/event-loop", "crates/control"],
    &["crates/blockd", "crates/metad"],
    &["crates/addons", "crates/utilities"],
    &["crates/blockctl"],
    // Nothing in this layer ships.
    &["crates/xtask", "tests"],
];

fn layer_of(path: &str) -> Result<usize> {
    // The innermost directory that is listed decides.
    for directory in Path::new(path).strip_prefix(workspace_root())?.ancestors() {
        let is_listed =
            |directories: &&[&str]| directories.iter().any(|listed| directory == Path::new(listed));
        if let Some(layer) = LAYERS.iter().position(is_listed) {
            return Ok(layer);
        }
    }
    bail!("{path} is in no layer; add its directory to LAYERS")
}

#[test]
fn no_crate_depends_on_a_higher_layer() -> Result<()> {
    let metadata = cargo("metadata --no-deps --format-version 1").outcome()?.success()?.json()?;
    for package in metadata.list("packages")? {
        let manifest = package.string("manifest_path")?;
        let layer = layer_of(manifest)?;
        for dependency in package.list("dependencies")? {
            // Only the workspace's own crates have a path. Tests may use any of them.
            if let Some(path) = dependency["path"].as_str()
                && dependency["kind"] != "dev"
            {
                ensure!(layer_of(path)? <= layer, "{manifest} depends on {path}, which is in a higher layer");
            }
        }
    }
    Ok(())
}

/// A change to the program of an add-on must rebuild nothing else. What other programs need belongs in a library.
#[test]
fn no_crate_depends_on_the_program_of_an_add_on() -> Result<()> {
    let metadata = cargo("metadata --no-deps --format-version 1").outcome()?.success()?.json()?;
    let add_ons = workspace_root().join("crates/addons");
    let mut programs = Vec::new();
    for package in metadata.list("packages")? {
        let is_program = package.list("targets")?.iter().any(|target| target["kind"][0] == "bin");
        if is_program && Path::new(package.string("manifest_path")?).starts_with(&add_ons) {
            programs.push(package.string("name")?);
        }
    }
    ensure!(!programs.is_empty(), "{} has no programs", add_ons.display());

    for package in metadata.list("packages")? {
        for dependency in package.list("dependencies")? {
            let name = dependency.string("name")?;
            ensure!(!programs.contains(&name), "{} depends on the program {name}", package.string("name")?);
        }
    }
    Ok(())
}
