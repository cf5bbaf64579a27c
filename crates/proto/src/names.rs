//! The structure of volume names.
//!
//! A volume is called `VOLUME` or `PROJECT/VOLUME`. Neither part contains a slash, and neither begins with a dot, so a
//! name is also a safe relative path.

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

/// Reverses [`to_file_name`].
#[must_use]
pub fn from_file_name(file_name: &str) -> String {
    file_name.replace('+', "/")
}
