//! Dependencies point from the upper layers of the workspace to the lower ones. See `docs/internals/architecture.md`.

use crate::doc_links::files_below;
use anyhow::{Result, bail, ensure};
use e2e::binaries::{cargo, workspace_root};
use e2e::{Json, Run};
use std::fs;
use std::path::{Path, PathBuf};

/// The directories of each layer, from the lowest layer to the highest. A crate may use its own layer and lower ones.
const LAYERS: &[&[&str]] = &[
    &["crates/proto"],
    &["crates/engine"],
    &["crates/control/errors", "crates/control/schedule", "crates/control/schema"],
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

/// A feature's functions belong to its own module, so that their callers name the feature that they depend on.
#[test]
fn no_feature_adds_methods_to_the_core() -> Result<()> {
    for path in files_below(&workspace_root().join("crates/control/cluster/src/features"))? {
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

/// Returns the files in a folder of `cluster` without their tests, which may cross the boundary to build their states.
fn sources(folder: &str) -> Result<Vec<(PathBuf, String)>> {
    let root = workspace_root().join("crates/control/cluster/src").join(folder);
    let mut sources = Vec::new();
    for path in files_below(&root)? {
        if path.strip_prefix(&root)?.iter().any(|part| part == "tests" || part == "tests.rs") {
            continue;
        }
        let mut code = fs::read_to_string(&path)?;
        code.truncate(code.find("\nmod tests {").unwrap_or(code.len()));
        sources.push((path, code));
    }
    Ok(sources)
}

/// The core reaches the features only through its hooks, and through the forwarding methods in `state.rs` and `service.rs`.
#[test]
fn the_core_names_no_feature() -> Result<()> {
    for (path, code) in sources("core")? {
        ensure!(
            !code.contains("features::"),
            "{} names a feature; announce a `Fact`, or add a forwarding method to state.rs",
            path.display()
        );
    }
    Ok(())
}

/// The methods that a feature may call on a field of the core. Every other method counts as a write.
const READERS: &str =
    "contains contains_key date_of get is_empty is_none iter jumped_recently keys len range values wall_ms";

/// Returns the expressions in `code` that may change one of these fields of a variable named `state`.
fn writes(code: &str, fields: &[&str]) -> Vec<String> {
    // rustfmt breaks a long chain before its dots.
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let code = Vec::from_iter(lines.flat_map(str::split_whitespace)).join(" ").replace(" .", ".");
    let mut found = Vec::new();
    for (start, _) in code.match_indices("state.") {
        let (before, rest) = code.split_at(start);
        let end = rest.find(|c: char| !c.is_alphanumeric() && !"_.".contains(c)).unwrap_or(rest.len());
        let (chain, after) = rest.split_at(end);
        let mut names = Vec::from_iter(chain.split('.').skip(1));
        let method = if after.starts_with('(') { names.pop() } else { None };
        if !names.first().is_some_and(|field| fields.contains(field)) {
            continue;
        }
        let is_write = if let Some(method) = method {
            !READERS.split(' ').any(|reader| reader == method)
        } else {
            let operator = after.split_whitespace().next().unwrap_or_default();
            let is_assigned = operator.ends_with('=') && !["==", "!=", "<=", ">="].contains(&operator);
            is_assigned || before.trim_end_matches('*').ends_with("&mut ")
        };
        if is_write {
            found.push(chain.to_owned());
        }
    }
    found
}

/// The core keeps its rows, its index and its change log consistent. Rust cannot make a field read-only for other modules.
#[test]
fn no_feature_writes_to_a_table_of_the_core() -> Result<()> {
    let state = fs::read_to_string(workspace_root().join("crates/control/cluster/src/state.rs"))?;
    let declarations = state.lines().filter_map(|line| line.trim().strip_prefix("pub(crate) "));
    let names = declarations.filter_map(|line| line.split(' ').next()?.strip_suffix(':'));
    let fields = Vec::from_iter(names.filter(|name| *name != "features"));
    ensure!(fields.contains(&"volumes") && fields.contains(&"index"), "state.rs declares only {fields:?}");

    for (path, code) in sources("features")? {
        let path = path.display();
        for (start, _) in code.match_indices(": &mut MetaState") {
            let is_searched = code[..start].ends_with("state") || code[..start].ends_with('_');
            ensure!(is_searched, "{path} must name each mutable MetaState `state`, or this test misses it");
        }
        let found = writes(&code, &fields);
        ensure!(
            found.is_empty(),
            "{path} may change the core with {found:?}; call a method of MetaState, or add one in core/"
        );
    }
    Ok(())
}

#[test]
fn writes_are_distinguished_from_reads() {
    for (code, count) in [
        ("state.nodes.insert(id, row);", 1),
        ("let row = state\n    .nodes\n    // A comment.\n    .get_mut(&id);", 1),
        ("state.header.last_job += 1;", 1),
        ("*state.header =\n    header;", 1),
        ("swap(&mut state.nodes, &mut *state.header);", 2),
        ("state.nodes[&id].down == state.nodes.get(&other)?.down", 0),
        ("state.header.last_job >= 1 && state.nodes().last_key_value().is_some()", 0),
        ("state.features.keys.nodes.insert(id, row);", 0),
    ] {
        assert_eq!(writes(code, &["header", "nodes"]).len(), count, "{code}");
    }
}
