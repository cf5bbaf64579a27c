//! The release notes: where to get the release, the results of the suites, and the newest section of the changelog.

use super::VERSION;
use crate::publisher::Publisher;
use anyhow::{Context, Result};

const CHECK_SIGNATURE: &str = "gpg --import blockd.asc\ngpg --verify SHA256SUMS.asc SHA256SUMS\n";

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
    let origin = if is_final {
        origin(publisher)
    } else {
        "**This is a draft.** Its signatures are from a throwaway key, and do not show who built it.".into()
    };
    let is_signed = !is_final || publisher.signing_key.is_some();
    let check_signature = if is_signed { CHECK_SIGNATURE } else { "" };
    let notes = format!(
        "# blockd {VERSION}\n\n{origin}\n\n\
         To check downloaded files:\n\n\
         ```sh\n{check_signature}sha256sum --check --ignore-missing SHA256SUMS\n```\n\n\
         To try blockd without root, on Linux with the C library of Debian 12 or a newer one:\n\n\
         ```sh\ntar -xf blockd_*_amd64.tar.gz\nblockd-*/blockctl demo\n```\n\n\
         Read the [known limits](docs/reference/limits.md), and then [install](docs/guides/installation.md) or \
         [upgrade](docs/guides/upgrade.md). [Kubernetes](docs/guides/kubernetes.md#install-the-driver) needs the \
         chart `blockd-csi-{VERSION}.tgz`. Its image is also here as a file, `blockd-csi_{VERSION}_amd64.tar`.\n\n\
         ## Tests\n\n\
         The source of this release is `{source}`. These are the results of `cargo xtask verify --all`. The suites run \
         only on amd64. Files for arm64, if there are any, have passed only the demo.\n\n```text\n{table}```\n\n\
         ## Changes\n{changes}"
    );
    let manual = publisher.source_url("docs").unwrap_or_else(|| "../site".into());
    Ok(notes.replace("](docs/", &format!("]({manual}/")))
}

/// Lists the addresses and the key of a final release.
fn origin(publisher: &Publisher) -> String {
    let mut lines = Vec::new();
    lines.push(match &publisher.signing_key {
        Some(key) => format!("- Fingerprint of the signing key: `{key}`"),
        None => {
            "- **This release is not signed**, and so has no APT repository. Its checksums detect a damaged \
                 download, but not a forged one."
                .into()
        }
    });
    if let Some(site) = &publisher.site {
        lines.push(format!("- Site, with the manual and the APT repository: {site}"));
        lines.push(format!("- Helm repository: {site}/charts"));
    }
    if let Some(image) = &publisher.image {
        lines.push(format!("- Image: `{image}:{VERSION}`"));
    }
    if let Some(policy) = publisher.source_url("SECURITY.md") {
        lines.push(format!("- How to report a vulnerability: {policy}"));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHANGELOG: &str = "# Changelog\n\n## 2\n\n### Added\n\n[new](docs/README.md)\n\n## 1\n\nolder\n";

    #[test]
    fn a_draft_says_so_and_has_the_results_and_only_the_newest_changes() {
        let notes = compose(&Publisher::default(), false, "abc", "faults FAILED\n", CHANGELOG).unwrap();
        for text in ["This is a draft", "faults FAILED", "[new]("] {
            assert!(notes.contains(text), "{notes}");
        }
        assert!(!notes.contains("older") && !notes.contains("](docs/"), "{notes}");
    }

    #[test]
    fn only_a_release_with_a_key_asks_to_check_a_signature() {
        let unsigned = compose(&Publisher::default(), true, "abc", "", CHANGELOG).unwrap();
        assert!(unsigned.contains("is not signed") && unsigned.contains("sha256sum --check"), "{unsigned}");
        assert!(!unsigned.contains("gpg") && !unsigned.contains("http"), "{unsigned}");

        let publisher = Publisher { signing_key: Some("0123ABCD".into()), ..Publisher::default() };
        let signed = compose(&publisher, true, "abc", "", CHANGELOG).unwrap();
        assert!(signed.contains("`0123ABCD`") && signed.contains("gpg --verify"), "{signed}");
    }
}
