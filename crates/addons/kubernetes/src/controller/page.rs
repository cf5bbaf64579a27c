//! Splits lists into pages.
//!
//! A token holds the last id of the previous page, so no entry is skipped if others are deleted in between.

use crate::Result;
use tonic::Status;

const TOKEN_PREFIX: &str = "after:";

/// Returns the entries that follow `token`, sorted by their ids, and the token for the next page.
pub fn select<T>(mut entries: Vec<(String, T)>, token: &str, max_entries: i32) -> Result<(Vec<T>, String)> {
    let limit =
        usize::try_from(max_entries).map_err(|_| Status::invalid_argument("max_entries is negative"))?;
    if !token.is_empty() {
        let invalid = || Status::aborted(format!("the token {token} is invalid; list again without a token"));
        let after = token.strip_prefix(TOKEN_PREFIX).ok_or_else(invalid)?;
        entries.retain(|(id, _)| id.as_str() > after);
    }
    entries.sort_by(|(a, _), (b, _)| a.cmp(b));
    let mut next = String::new();
    if limit > 0 && entries.len() > limit {
        entries.truncate(limit);
        next = format!("{TOKEN_PREFIX}{}", entries[limit - 1].0);
    }
    Ok((entries.into_iter().map(|(_, entry)| entry).collect(), next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleting_a_listed_entry_does_not_shift_the_next_page() {
        let entries = |ids: &str| ids.chars().map(|id| (id.to_string(), id)).collect();
        let (first, token) = select(entries("dbca"), "", 2).unwrap();
        assert_eq!(first, ['a', 'b']);
        assert_eq!(select(entries("dca"), &token, 2).unwrap(), (vec!['c', 'd'], String::new()));
        assert_eq!(select(entries("a"), "b", 0).unwrap_err().code(), tonic::Code::Aborted);
    }
}
