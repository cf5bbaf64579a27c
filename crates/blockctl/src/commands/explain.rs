//! `blockctl explain`: prints the explanation of an error code or a health code.

use crate::prelude::*;
use errors::{ErrorCode, Explanation, health_codes};

/// Runs `blockctl explain`. The code is case-insensitive, and the `E` of an error code is optional.
pub fn explain(input: &str) -> Result<Output> {
    let code = input.to_uppercase();
    let matches = |entry: &&Explanation| entry.code == code || entry.code == format!("E{code}");
    let Some(entry) = ErrorCode::explanations().chain(health_codes::EXPLANATIONS).find(matches) else {
        return Err(Failure::new(ErrorCode::UNKNOWN_CODE, format!("unknown code \"{input}\""))
            .fix("give an error code such as E1203, or a health code such as HOST_DOWN"));
    };
    let code = entry.code;
    let title = entry.title;
    let text = entry.text();
    let json = json!({"code": code, "title": title, "text": text});
    Ok(Output::new("explain/1", json, format!("{code}: {title}\n\n{text}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use errors::exit;

    #[test]
    fn codes_are_accepted_in_any_spelling() {
        for code in ["E1203", "e1203", "1203"] {
            assert!(explain(code).unwrap().text.starts_with("E1203: "));
        }
        assert!(explain("drive_full").unwrap().text.starts_with("DRIVE_FULL: "));
        assert_eq!(explain("E9").unwrap_err().exit, exit::NOT_FOUND);
    }
}
