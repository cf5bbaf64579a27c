//! The explanation of every error code and health code.
//!
//! `blockctl explain` prints these entries, and `docs/reference/errors.md` is generated from them. The
//! catalog covers the codes of metad and blockd as well as those of `blockctl`. Codes are stable: never reuse
//! one.

/// Defines a list of entries. Each is written as a doc comment with the explanation, the code and the title.
macro_rules! entries {
    ($($(#[doc = $line:literal])+ $code:ident $title:literal)+) => {
        &[$(Entry { code: stringify!($code), title: $title, lines: &[$($line),+] }),+]
    };
}

mod errors;
mod health;

pub use errors::ERRORS;
pub use health::HEALTH;

use crate::error::{CliError, Result, exit};
use crate::output::Output;
use serde_json::json;

/// The explanation of one code.
pub struct Entry {
    /// The code as it is printed, such as `E1203` or `NODE_DOWN`.
    pub code: &'static str,
    pub title: &'static str,
    lines: &'static [&'static str],
}

impl Entry {
    /// Returns the explanation as Markdown.
    pub fn text(&self) -> String {
        self.lines.iter().map(|line| line.trim()).collect::<Vec<_>>().join("\n")
    }
}

/// Runs `blockctl explain`. The code is case-insensitive, and the `E` of an error code is optional.
pub fn explain(input: &str) -> Result<Output> {
    let code = input.to_uppercase();
    let matches = |entry: &&Entry| entry.code == code || entry.code == format!("E{code}");
    let Some(entry) = ERRORS.iter().chain(HEALTH).find(matches) else {
        return Err(CliError::new(1922, exit::NOT_FOUND, format!("unknown code \"{input}\""))
            .fix("give an error code such as E1203, or a health code such as NODE_DOWN"));
    };
    let (code, title, text) = (entry.code, entry.title, entry.text());
    let json = json!({"code": code, "title": title, "text": text});
    Ok(Output::new("explain/1", json, format!("{code}: {title}\n\n{text}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::Path;

    /// Numbers in the range of error codes that the sources use for other purposes, such as byte offsets.
    const NOT_ERROR_CODES: [&str; 4] = ["1024", "1080", "1500", "1536"];

    /// Returns the Rust code under `path`, without comments and tests.
    fn source_code(path: &Path) -> String {
        if path.file_stem().is_some_and(|name| name == "tests") {
            return String::new();
        }
        if path.is_dir() {
            return path.read_dir().unwrap().map(|entry| source_code(&entry.unwrap().path())).collect();
        }
        let text = std::fs::read_to_string(path).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        code.lines().flat_map(|line| [line.split("//").next().unwrap(), "\n"]).collect()
    }

    /// Codes are literals in the crates that raise them, so this test finds them by scanning the sources.
    #[test]
    fn the_catalog_lists_exactly_the_codes_that_can_be_raised() {
        let crates = [
            "api",
            "backup/backupd",
            "backup/repository",
            "blockctl",
            "blockd",
            "client",
            "cluster/backup",
            "cluster/meta",
            "metad",
            "ops/web",
        ];
        let parent = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let source = crates.map(|name| source_code(&parent.join(name).join("src"))).concat();
        // Dates, such as those in the help text, stay in one piece because `-` does not split words.
        let words = source.split(|c: char| !c.is_alphanumeric() && !"_-".contains(c));
        let errors = words
            .filter(|word| {
                word.parse::<u32>()
                    .is_ok_and(|number| (1001..2000).contains(&number) || (2100..3000).contains(&number))
            })
            .filter(|word| !NOT_ERROR_CODES.contains(word))
            .map(|word| format!("E{word}"));
        let health = source.split('"').filter(|literal| {
            let prefixes = [
                "BACKUP_",
                "CERTIFICATE_",
                "CLOCK_",
                "CLUSTER_",
                "DRILL_",
                "DRIVE_",
                "KEYS_",
                "KEY_",
                "LINK_",
                "METAD_",
                "NODE_",
                "POLICY_",
                "REPLICA_",
                "SNAPSHOT_",
                "STANDBY_",
                "STATE_DIR_",
                "TIER_",
                "VOLUME_",
            ];
            prefixes.iter().any(|prefix| literal.starts_with(prefix))
                && literal.chars().all(|c| c.is_ascii_uppercase() || c == '_')
        });
        let raised: BTreeSet<String> = errors.chain(health.map(String::from)).collect();
        let listed: BTreeSet<String> = ERRORS.iter().chain(HEALTH).map(|entry| entry.code.into()).collect();
        let (missing, unused): (Vec<_>, Vec<_>) =
            (raised.difference(&listed).collect(), listed.difference(&raised).collect());
        assert!(missing.is_empty() && unused.is_empty(), "no entry: {missing:?}; never raised: {unused:?}");
    }

    #[test]
    fn entries_are_sorted_unique_and_not_empty() {
        for entries in [ERRORS, HEALTH] {
            assert!(entries.is_sorted_by(|a, b| a.code < b.code));
            assert!(entries.iter().all(|entry| entry.title.len() > 8 && entry.text().len() > 20));
        }
    }

    #[test]
    fn codes_are_accepted_in_any_spelling() {
        for code in ["E1203", "e1203", "1203"] {
            assert!(explain(code).unwrap().text.starts_with("E1203: "));
        }
        assert!(explain("drive_full").unwrap().text.starts_with("DRIVE_FULL: "));
        assert_eq!(explain("E9").unwrap_err().exit, exit::NOT_FOUND);
    }
}
