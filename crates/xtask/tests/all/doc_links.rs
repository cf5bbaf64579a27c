//! References into the documentation resolve, both from Markdown files and from source files.
//!
//! Links to other sites are not checked.

use anyhow::Result;
use e2e::binaries::{target_dir, workspace_root};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns all files below `dir`, except for build output, npm's packages and git's own files.
fn files_below(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_file() {
            files.push(path);
        } else if path.is_dir()
            && !path.ends_with(".git")
            && !path.ends_with("node_modules")
            && !path.ends_with("target")
            && path != target_dir()
        {
            files.extend(files_below(&path)?);
        }
    }
    Ok(files)
}

fn is_markdown(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

fn parse(markdown: &str) -> Parser<'_> {
    Parser::new_ext(markdown, Options::ENABLE_TABLES | Options::ENABLE_FOOTNOTES)
}

/// Returns the anchors that GitHub and mdBook generate for the headings of a document.
fn anchors(markdown: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    let mut heading = String::new();
    for event in parse(markdown) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                let mut base = heading.to_lowercase().replace(' ', "-");
                base.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
                // Repeated headings are numbered.
                let mut anchor = base.clone();
                let mut repeats = 0;
                while !anchors.insert(anchor) {
                    repeats += 1;
                    anchor = format!("{base}-{repeats}");
                }
            }
            _ => {}
        }
    }
    anchors
}

/// Returns the `path#anchor` references to pages below `docs/` in a source file's text. Patterns with
/// wildcards or placeholders are not references.
fn documentation_references(source: &str) -> impl Iterator<Item = &str> {
    let words = source.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-#".contains(c));
    let paths = words.map(|word| word.trim_start_matches(['.', '/']).trim_end_matches('.'));
    paths.filter(|path| path.starts_with("docs/") && (path.ends_with(".md") || path.contains(".md#")))
}

/// Returns whether `link` resolves. Its path is relative to `base_dir`; an empty path means `source` itself.
fn resolves(source: &Path, base_dir: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { source.to_owned() } else { base_dir.join(path) };
    if anchor.is_empty() || !is_markdown(&target) {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|markdown| anchors(&markdown).contains(anchor))
}

fn assert_none_broken(broken: &BTreeSet<String>) {
    let list = Vec::from_iter(broken.iter().map(String::as_str)).join("\n");
    assert!(broken.is_empty(), "{} references do not resolve:\n{list}", broken.len());
}

#[test]
fn relative_links_in_markdown_files_resolve() -> Result<()> {
    let mut broken = BTreeSet::new();
    for file in files_below(workspace_root())?.iter().filter(|file| is_markdown(file)) {
        let dir = file.parent().expect("a file is in a directory");
        for event in parse(&fs::read_to_string(file)?) {
            if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
                && !dest_url.contains([':', '@'])
                && !resolves(file, dir, &dest_url)
            {
                broken.insert(format!("{}: {dest_url}", file.strip_prefix(workspace_root())?.display()));
            }
        }
    }
    assert_none_broken(&broken);
    Ok(())
}

#[test]
fn documentation_pages_named_in_source_files_exist() -> Result<()> {
    let mut broken = BTreeSet::new();
    for file in files_below(workspace_root())?.iter().filter(|file| !is_markdown(file)) {
        // Binary files, such as the fuzzers' inputs, hold no references.
        let Ok(source) = fs::read_to_string(file) else { continue };
        for reference in documentation_references(&source).filter(|r| !resolves(file, workspace_root(), r)) {
            broken.insert(format!("{}: {reference}", file.strip_prefix(workspace_root())?.display()));
        }
    }
    assert_none_broken(&broken);
    Ok(())
}

#[test]
fn anchors_follow_githubs_rules() {
    let found = anchors("# Reads and `leases`\n\ntext\n\n## E1203: in use?\n\n## Reads and leases\n");
    assert_eq!(Vec::from_iter(found), ["e1203-in-use", "reads-and-leases", "reads-and-leases-1"]);
}

#[test]
fn references_are_found_inside_prose() {
    let source = "// See `DIR/a/b.md#c-d`, DIR/*.md and (DIR/e.md). Also DIR/f.md.".replace("DIR", "docs");
    let found = Vec::from_iter(documentation_references(&source).map(|path| &path["docs/".len()..]));
    assert_eq!(found, ["a/b.md#c-d", "e.md", "f.md"]);
}
