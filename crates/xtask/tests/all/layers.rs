//! Dependencies point from the upper layers of the workspace to the lower ones. See `docs/internals/architecture.md`.

use crate::doc_links::files_below;
use anyhow::{Context, Result, ensure};
use e2e::binaries::{cargo, workspace_root};
use e2e::{Json, Run};
use std::fs;
use std::path::Path;

/// The directories of each layer, from the lowest layer to the highest. A crate may use its own layer and lower ones.
const LAYERS: &[&[&str]] = &[
    &["crates/proto"],
    &["crates/engine"],
    &["crates/api/errors", "crates/api/schedule", "crates/api/schema"],
    &["crates/cluster", "crates/api/transport", "crates/client"],
    &["crates/host"],
    &["crates/ops", "crates/backup"],
    &["crates/blockd", "crates/metad", "crates/blockctl", "crates/csi"],
    // Nothing in this layer ships.
    &["crates/xtask", "tests"],
];

fn layer_of(path: &str) -> Result<usize> {
    let contains = |directory: &&str| Path::new(path).starts_with(workspace_root().join(directory));
    let layer = LAYERS.iter().position(|directories| directories.iter().any(contains));
    layer.with_context(|| format!("{path} is in no layer; add its directory to LAYERS"))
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

/// A feature's functions belong to its own module, so that their callers name the feature that they depend on.
#[test]
fn no_feature_adds_methods_to_the_core() -> Result<()> {
    for path in files_below(&workspace_root().join("crates/cluster/src/features"))? {
        let text = fs::read_to_string(&path)?;
        for shared in ["MetaState", "Core", "Service"] {
            ensure!(
                !text.contains(&format!("impl {shared} {{")),
                "{} adds methods to {shared}; write functions that take it as an argument",
                path.display()
            );
        }
    }
    Ok(())
}

/// The core reaches the features only through its hooks, and through the forwarding methods in `state.rs` and `service.rs`.
#[test]
fn the_core_names_no_feature() -> Result<()> {
    let core = workspace_root().join("crates/cluster/src/core");
    for path in files_below(&core)? {
        // Tests need the features' commands in order to create volumes and snapshots.
        if path.strip_prefix(&core)?.iter().any(|part| part == "tests" || part == "tests.rs") {
            continue;
        }
        let text = fs::read_to_string(&path)?;
        let mut code = text.lines().take_while(|line| *line != "mod tests {");
        ensure!(
            !code.any(|line| line.contains("features::")),
            "{} names a feature; announce a `Fact`, or add a forwarding method to state.rs",
            path.display()
        );
    }
    Ok(())
}
