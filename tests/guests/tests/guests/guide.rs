//! Takes examples from the documentation, so that the tests run what a reader would copy.

use anyhow::{Context, Result};

/// Returns the first code block of `page` that contains `text`. The page's path starts in `docs`.
pub fn code_block(page: &str, text: &str) -> Result<String> {
    let markdown = std::fs::read_to_string(e2e::binaries::workspace_root().join("docs").join(page))?;
    let block = markdown.split("```").skip(1).step_by(2).find(|block| block.contains(text));
    let block = block.with_context(|| format!("{page} has no code block with `{text}`"))?;
    let (_language, code) = block.split_once('\n').context("the code block has only one line")?;
    Ok(code.trim().to_owned())
}
