//! Keeps the crates few and small, and their modules free of large import circles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The text of each module without its tests, by its path, such as `crate::state::rows`.
type Modules = BTreeMap<String, String>;

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    dir.read_dir().into_iter().flatten().map(|entry| entry.expect("the directory is readable").path())
}

fn crates(dir: &Path) -> Vec<PathBuf> {
    if dir.join("Cargo.toml").exists() {
        vec![dir.into()]
    } else {
        entries(dir).flat_map(|dir| crates(&dir)).collect()
    }
}

fn modules(dir: &Path, parent: &str) -> Modules {
    let mut all = Modules::new();
    for path in entries(dir) {
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let name = if stem == "mod" || stem == "lib" { parent.into() } else { format!("{parent}::{stem}") };
        if stem.ends_with("tests") {
            continue;
        } else if path.is_dir() {
            all.extend(modules(&path, &name));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).expect("the source is readable");
            all.insert(name, text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default().into());
        }
    }
    all
}

/// Returns the absolute paths in a module's declarations that begin with `keyword`.
fn imports(all: &Modules, module: &str, keyword: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for rest in all[module].split(&format!("\n{keyword} ")).skip(1) {
        let tree = rest.split(';').next().unwrap_or_default();
        let (prefix, names) = tree.split_once('{').unwrap_or(("", tree));
        for name in names.split([',', '}']).filter_map(|name| name.split_whitespace().next()) {
            let mut path = Vec::from_iter(module.split("::"));
            for segment in prefix.split_terminator("::").chain(name.split("::")) {
                match segment {
                    "crate" => path.truncate(1),
                    "super" => path.truncate(path.len() - 1),
                    "self" => {}
                    _ => path.push(segment),
                }
            }
            paths.push(path.join("::"));
        }
    }
    paths
}

/// Returns the module that defines the item at `path`, unless that is in another crate.
fn definer(all: &Modules, path: &str) -> Option<String> {
    if all.contains_key(path) {
        return Some(path.into());
    }
    let (module, name) = path.rsplit_once("::").filter(|(module, _)| all.contains_key(*module))?;
    let mut exports =
        ["pub use", "pub(crate) use"].into_iter().flat_map(|keyword| imports(all, module, keyword));
    let original = exports.find(|export| export != path && export.rsplit("::").next() == Some(name));
    original.map_or(Some(module.into()), |original| definer(all, &original))
}

fn largest_circle(all: &Modules) -> Vec<&String> {
    let direct = |module| {
        BTreeSet::from_iter(imports(all, module, "use").iter().filter_map(|path| definer(all, path)))
    };
    let mut reached = BTreeMap::from_iter(all.keys().map(|module| (module, direct(module))));
    // Warshall's algorithm for the transitive closure.
    for via in all.keys() {
        let onward = reached[via].clone();
        reached.values_mut().filter(|set| set.contains(via)).for_each(|set| set.extend(onward.clone()));
    }
    let circle =
        |a: &String| Vec::from_iter(all.keys().filter(|b| reached[a].contains(*b) && reached[b].contains(a)));
    all.keys().map(circle).max_by_key(Vec::len).unwrap_or_default()
}

#[test]
fn the_crates_are_few_and_small() {
    let all = crates(&e2e::binaries::workspace_root().join("crates"));
    assert!(all.iter().filter(|dir| !dir.ends_with("xtask")).count() <= 26, "merge some of {all:#?}");
    for dir in all {
        let lines: usize = modules(&dir.join("src"), "crate").values().map(|text| text.lines().count()).sum();
        assert!((1..=15_000).contains(&lines), "{} has {lines} lines without its tests", dir.display());
    }
}

#[test]
fn no_import_circle_has_more_than_five_files() {
    for dir in
        ["crates", "tests"].into_iter().flat_map(|dir| crates(&e2e::binaries::workspace_root().join(dir)))
    {
        let all = modules(&dir.join("src"), "crate");
        let circle = largest_circle(&all);
        assert!(circle.len() <= 5, "in {}, these modules import each other: {circle:#?}", dir.display());
    }
}

#[test]
fn a_circle_is_found_through_relative_paths_and_reexports() {
    let sources = [
        ("crate", "\npub use a::A;"),
        ("crate::a", "\nuse super::b::{self, B};"),
        ("crate::b", "\nuse c::C;"),
        ("crate::b::c", "\nuse crate::{A, d::D};"),
        ("crate::d", "\nuse std::fmt;"),
    ];
    let all = sources.map(|(name, text)| (name.into(), text.into())).into();
    assert_eq!(largest_circle(&all), ["crate::a", "crate::b", "crate::b::c"]);
}
