//! The release notes: where to get the release, the results of the suites, and the newest section of the changelog.

use super::VERSION;
use crate::publisher::Publisher;
use anyhow::{Context, Result};

/// Returns the notes as Markdown. `source` identifies the commit, and `table` has the results of the suites.
pub fn compose(
    publisher: &Publisher,
    is_final: bool,
    source: &str,
    table: &str,
    changelog: &str,
) -> Result<String> {
    let section = changelog.split("\n## ").nth(1).and_then(|section| section.split_once('\n'));
    let (_, changes) = section.context("CHANGELOG.md has no section; add one for this version")?;
    let Publisher { site, image, signing_key, security_contact, .. } = publisher;
    let origin = if is_final {
        format!(
            "- Site, with the manual and the APT repository: {site}\n\
             - Helm repository: {site}/charts\n\
             - Image: `{image}:{VERSION}`\n\
             - Fingerprint of the signing key: `{signing_key}`\n\
             - Private reports of vulnerabilities: {security_contact}"
        )
    } else {
        "**This is a draft.** Its signatures are from a throwaway key, and do not show who built it.".into()
    };
    let notes = format!(
        "# blockd {VERSION}\n\n{origin}\n\n\
         Read the [known limits](docs/reference/limits.md), and then [install](docs/guides/installation.md) or \
         [upgrade](docs/guides/upgrade.md). To check downloaded files:\n\n\
         ```sh\ngpg --import blockd.asc\ngpg --verify SHA256SUMS.asc SHA256SUMS\n\
         sha256sum --check --ignore-missing SHA256SUMS\n```\n\n\
         ## Tests\n\n\
         The source of this release is `{source}`. These are the results of `cargo xtask verify --all`. The suites run \
         only on amd64.\n\n```text\n{table}```\n\n\
         ## Changes\n{changes}"
    );
    let manual = publisher.source_url("docs").unwrap_or_else(|| "../site".into());
    Ok(notes.replace("](docs/", &format!("]({manual}/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_draft_says_so_and_has_the_results_and_only_the_newest_changes() {
        let changelog = "# Changelog\n\n## 2\n\n### Added\n\n[new](docs/README.md)\n\n## 1\n\nolder\n";
        let notes = compose(&Publisher::load().unwrap(), false, "abc", "faults FAILED\n", changelog).unwrap();
        for text in ["This is a draft", "faults FAILED", "[new]("] {
            assert!(notes.contains(text), "{notes}");
        }
        assert!(!notes.contains("older") && !notes.contains("](docs/"), "{notes}");
    }
}
