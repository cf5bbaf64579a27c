//! `explain`: the page of an error's code, or of one that `cluster status` shows, from docs/errors.md.

use crate::error::{CliError, exit};
use crate::output::Output;
use serde_json::json;

const PAGES: &str = include_str!("../../../../docs/reference/errors.md");

/// The text under `## E1203 ...`, or `## NODE_DOWN ...`.
fn page(code: &str) -> Option<(String, String)> {
    let head = format!("## {code} ");
    let start = PAGES.find(&head)?;
    let rest = &PAGES[start + 3..];
    let end = rest.find("\n## ").unwrap_or(rest.len());
    let (title, text) = rest[..end].split_once('\n')?;
    Some((title.to_owned(), text.trim().to_owned()))
}

pub fn run(code: &str) -> Result<Output, CliError> {
    let word = code.to_uppercase();
    let name = if word.starts_with(|c: char| c.is_ascii_digit()) { format!("E{word}") } else { word };
    let unknown = || {
        let fix = "blockctl explain E1203";
        CliError::new(
            1922,
            exit::NOT_FOUND,
            format!("no error has the code \"{code}\""),
            "codes look like E1203, or NODE_DOWN",
            fix,
        )
    };
    let is_code = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let (title, text) = page(&name).filter(|_| is_code).ok_or_else(unknown)?;
    let json = json!({"code": name, "title": title, "text": text});
    Ok(Output::new("explain/1", json, format!("{title}\n\n{text}\n")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Codes that blockctl, the dev cluster and metad's edge use.
    const OURS: &[u32] = &[
        1211, 1212, 1213, 1214, 1900, 1901, 1902, 1903, 1904, 1905, 1906, 1907, 1908, 1909, 1910, 1911, 1912,
        1913, 1914, 1920, 1921, 1922, 1923, 1924, 1930, 1931, 1940, 1941, 1942, 1943, 1944, 1945, 1950, 1951,
        1952, 1953, 1954, 1955, 1956, 1957, 1958, 1959, 1960, 1961, 1962, 1963, 1964, 1215, 1217, 1915, 1916,
        1917, 1925, 1926, 1946, 1970, 1971, 1972, 1973, 1974,
    ];
    /// Codes of `meta::AdminRefusal`.
    const METAS: &[u32] = &[
        1001, 1002, 1003, 1004, 1005, 1006, 1007, 1008, 1009, 1101, 1102, 1103, 1104, 1105, 1106, 1107, 1108,
        1109, 1110, 1201, 1202, 1203, 1204, 1205, 1206, 1207, 1208, 1209, 1210, 1218, 1501, 1502, 1503, 1504,
        1505, 1506, 1507, 1701, 1702,
    ];

    /// Codes of `cluster status`.
    const HEALTH: &[&str] = &[
        "CLOCK_APART",
        "DRIVE_BAD_BLOCKS",
        "DRIVE_DOWN",
        "DRIVE_FILLING",
        "DRIVE_FULL",
        "DRIVE_NEARLY_FULL",
        "DRIVE_STRANGER",
        "METAD_BEHIND",
        "METAD_DOWN",
        "METAD_FEW",
        "NODE_DOWN",
        "NODE_FLAPPING",
        "POLICY_LATE",
        "VOLUME_BELOW_MIN",
        "VOLUME_DEGRADED",
        "VOLUME_FOUND",
        "VOLUME_FROZEN",
        "VOLUME_UNAVAILABLE",
    ];

    #[test]
    fn every_code_has_a_page() {
        let errors = OURS.iter().chain(METAS).map(|n| format!("E{n}"));
        for code in errors.chain(HEALTH.iter().map(|c| (*c).to_owned())) {
            let (title, text) = page(&code).unwrap_or_else(|| panic!("{code} has no page"));
            assert!(title.len() > 8 && text.len() > 20, "{code}");
        }
    }

    #[test]
    fn codes_are_typed_in_any_way() {
        for code in ["E1203", "e1203", "1203"] {
            assert!(run(code).unwrap().text.starts_with("E1203 "));
        }
        assert!(run("drive_full").unwrap().text.starts_with("DRIVE_FULL "));
        assert_eq!(run("E9").unwrap_err().exit, exit::NOT_FOUND);
    }
}
