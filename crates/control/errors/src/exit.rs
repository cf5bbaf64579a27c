//! The exit codes of `blockctl`. Scripts rely on them, and metad and blockd send them in their error details.

/// The operation failed, and may succeed if it is retried.
pub const FAILURE: u8 = 1;
/// An argument is invalid.
pub const USAGE: u8 = 2;
/// The object does not exist.
pub const NOT_FOUND: u8 = 3;
/// The object already exists, or was modified concurrently.
pub const CONFLICT: u8 = 4;
/// The object's current state does not allow the operation.
pub const STATE: u8 = 5;
/// Access was denied, a token is wrong, or the object is protected.
pub const PERMISSION: u8 = 6;
/// A capacity limit or quota has been reached.
pub const FULL: u8 = 7;
/// The cluster does not meet a precondition, such as having enough nodes.
pub const PRECONDITION: u8 = 8;
/// No metad leader, or no blockd, could be reached.
pub const UNREACHABLE: u8 = 20;
/// The request may or may not have been executed.
pub const UNKNOWN_OUTCOME: u8 = 21;
/// The command received SIGINT or SIGTERM.
pub const INTERRUPTED: u8 = 130;

/// Returns the exit code for an error of the operating system.
pub fn for_io(error: &std::io::Error) -> u8 {
    if error.kind() == std::io::ErrorKind::PermissionDenied { PERMISSION } else { FAILURE }
}
