//! The README's second command does not compile again what the first one has built.

use anyhow::{Result, ensure};
use e2e::Run;
use e2e::binaries::{FEATURES_OF_TESTS, cargo};
use std::collections::BTreeSet;

/// Returns a line with the name, version and features of each library.
fn libraries(options: &str) -> Result<BTreeSet<String>> {
    let tree = cargo("tree --prefix none --format {p}:{f} --edges no-proc-macro").words(options).run()?;
    Ok(tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}

#[test]
fn libraries_have_the_same_features_in_the_demo_and_in_the_tests() -> Result<()> {
    let in_demo = libraries(&format!("--edges normal {FEATURES_OF_TESTS}"))?;
    let in_tests = libraries("--edges normal,dev --workspace")?;
    let different = Vec::from_iter(in_demo.difference(&in_tests));
    ensure!(
        different.is_empty(),
        "the tests enable more features of {different:?}; add them to FEATURES_OF_TESTS"
    );
    Ok(())
}
