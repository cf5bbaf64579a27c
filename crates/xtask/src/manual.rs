//! Builds the manual, which the package installs and the release's site shows.
//!
//! Each page exists twice: as the Markdown file that error messages cite, and beside it as mdBook's HTML.

use crate::publisher::Publisher;
use crate::tools;
use anyhow::{Context, Result, ensure};
use e2e::Run;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Replaces the contents of `dir`, an absolute path, with the manual. Fails if a link leads to a missing page.
pub fn build(dir: &Path, publisher: &Publisher) -> Result<()> {
    tools::command("mdbook")?.words("build --dest-dir").arg(dir).run()?;
    for page in Command::new("find").words(r"docs -name *.md -printf %P\n").run()?.lines() {
        fs::write(dir.join(page), fs::read(Path::new("docs").join(page))?)?;
    }
    for page in Command::new("find").arg(dir).words(r"-name *.html -printf %P\n").run()?.lines() {
        let html = correct_links(&fs::read_to_string(dir.join(page))?, dir, page, publisher)?;
        fs::write(dir.join(page), html)?;
    }
    Ok(())
}

/// Adapts the links of `page`, a file in `dir`. They are written for a reader of the source repository.
fn correct_links(html: &str, dir: &Path, page: &str, publisher: &Publisher) -> Result<String> {
    let to_workspace = "../".repeat(page.split('/').count());
    let mut parts = html.split("<a href=\"");
    let mut corrected = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (link, rest) = part.split_once('"').with_context(|| format!("a link in {page} has no end"))?;
        let attribute = if let Some(path) = link.strip_prefix(&to_workspace) {
            // mdBook changes the extension even of files outside the book.
            let path = path.replace(".html", ".md");
            match publisher.source_url(&path) {
                Some(url) => format!("href=\"{url}\""),
                None => format!("title=\"{path} in the source code\""),
            }
        } else if link.contains(':') || link.starts_with('#') {
            format!("href=\"{link}\"")
        } else {
            // mdBook renames these pages, but not the links to them.
            let link = link.replace("README.html", "index.html");
            let file = link.split('#').next().unwrap_or_default();
            ensure!(
                dir.join(page).with_file_name(file).exists(),
                "the manual's page {page} links to {file}, which was not built; add that page to docs/SUMMARY.md"
            );
            format!("href=\"{link}\"")
        };
        corrected += &format!("<a {attribute}{rest}");
    }
    Ok(corrected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_link_leads_to_a_missing_file() -> Result<()> {
        let dir = tempfile::tempdir()?;
        fs::create_dir(dir.path().join("guides"))?;
        fs::write(dir.path().join("index.html"), "")?;
        let correct = |link: &str| {
            correct_links(&format!("<a href=\"{link}\">"), dir.path(), "guides/a.html", &Publisher::default())
        };
        assert_eq!(correct("../README.html#top")?, "<a href=\"../index.html#top\">");
        assert_eq!(correct("../../README.html")?, "<a title=\"README.md in the source code\">");
        assert!(correct("b.html").is_err());
        Ok(())
    }
}
