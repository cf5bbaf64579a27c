//! Tells patterns for the names of volumes from patterns that were written for files.

/// Checks that `pattern` is meant for the names of volumes, or for `VOLUME@SNAPSHOT` if `snapshots` is set.
///
/// A rule that was written to delete the files `*.tmp` must not delete a whole volume whose name happens to match.
///
/// # Errors
///
/// Returns a clause that says what is wrong, and what to write instead.
pub fn check_pattern(pattern: &str, snapshots: bool) -> Result<(), String> {
    let has_extension = pattern.rsplit_once('.').is_some_and(|(stem, end)| {
        let is_word = end.chars().all(char::is_alphanumeric) && end.contains(char::is_alphabetic);
        (is_word && stem.contains(['*', '?'])) || (end == "*" && stem.ends_with('*'))
    });
    let is_path = pattern.matches('/').count() > 1
        || pattern.split('/').any(|part| part.is_empty() || part.starts_with('.'));
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./*?".contains(c) || (snapshots && c == '@');
    let fault = if pattern.is_empty() || !pattern.chars().all(is_allowed) {
        "cannot match any name, because only * and ? are wildcards"
    } else if is_path || pattern.contains("**") {
        "describes directories, but blockd cannot see the files in a volume"
    } else if has_extension {
        "ends in a file extension, but blockd cannot see the files in a volume"
    } else {
        return Ok(());
    };
    let examples = if snapshots {
        "snapshots, write VOLUME@* or *@PREFIX-*"
    } else {
        "volumes, write PROJECT/* or PREFIX-*"
    };
    Err(format!("the pattern {pattern:?} {fault}; to select whole {examples}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_for_files_are_refused() {
        for pattern in
            "tmp/**/* tmp/** ** a/b/* /tmp* tmp/ ./* *.log data/*.parquet *.7z *.* v[12] *@s".split(' ')
        {
            assert!(check_pattern(pattern, false).is_err(), "{pattern}");
        }
        for pattern in "* tmp/* */db-? pve.* *.vm-100-disk-0 disk.img *-24.04 *.prod*".split(' ') {
            assert_eq!(check_pattern(pattern, false), Ok(()));
        }
        assert_eq!(check_pattern("*@v1.2", true), Ok(()));
    }
}
