//! The structure of volume names.
//!
//! A volume is called `VOLUME` or `PROJECT/VOLUME`. Neither part contains a slash, and neither begins with a dot, so a
//! name is also a safe relative path.

use crate::limits::NAME_MAX;

/// Returns the project of a volume or snapshot, or `None` if it is outside any project.
#[must_use]
pub fn project_of(name: &str) -> Option<&str> {
    name.split_once('/').map(|(project, _)| project)
}

/// Returns a volume's name as a single file name. The slash becomes a plus sign, which names cannot contain.
#[must_use]
pub fn to_file_name(name: &str) -> String {
    name.replace('/', "+")
}

/// The reason why a name is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum NameError {
    /// The name has no characters.
    #[error("the name is empty")]
    Empty,
    /// The name exceeds [`NAME_MAX`] bytes.
    #[error("the name is longer than {NAME_MAX} bytes")]
    TooLong,
    /// The name contains a character that is not allowed.
    #[error("a name may contain only letters, digits, '-', '_' and '.'")]
    Character,
    /// The name would look like a command-line option or a relative path.
    #[error("a name must not begin with '-' or '.'")]
    First,
}

/// Checks the name of any object. For a volume, that is the part after its project.
///
/// # Errors
///
/// Returns the first rule that the name breaks.
pub fn check(name: &str) -> Result<(), NameError> {
    if name.is_empty() {
        Err(NameError::Empty)
    } else if name.len() > NAME_MAX {
        Err(NameError::TooLong)
    } else if !name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.')) {
        Err(NameError::Character)
    } else if name.starts_with(['-', '.']) {
        Err(NameError::First)
    } else {
        Ok(())
    }
}
