//! Converts mount errors into the structured errors that blockctl displays.

use super::mount::MountError;
use crate::device::DeviceError;
use crate::tools::format::{FormatError, SuperblockError};
use api::v1::ErrorDetail;
use proto::exit;
use std::io;
use store::event::Failure;
use tonic::{Code, Status};

/// Returns the error code (see `docs/reference/errors.md`) and blockctl's exit code.
fn error_codes(error: &MountError) -> (u32, u8) {
    const IN_USE: (u32, u8) = (1970, exit::CONFLICT);
    const OCCUPIED: (u32, u8) = (1971, exit::PRECONDITION);
    const UNUSABLE: (u32, u8) = (1972, exit::PRECONDITION);
    const BROKEN: (u32, u8) = (1973, exit::FAILURE);
    let of_io = |e: &io::Error| match e.kind() {
        io::ErrorKind::NotFound => (1974, exit::NOT_FOUND),
        io::ErrorKind::PermissionDenied => (1912, exit::PERMISSION),
        _ => BROKEN,
    };
    let of_device = |e: &DeviceError| match e {
        DeviceError::Io { source, .. } => of_io(source),
        DeviceError::AlreadyClaimed { .. } | DeviceError::InUse { .. } => IN_USE,
        DeviceError::UnsupportedType(_) | DeviceError::NoDirectIo(_) => UNUSABLE,
    };
    let of_failure = |e: &Failure| if e.is_device_fault() { BROKEN } else { UNUSABLE };
    match error {
        MountError::Device(e) | MountError::Format(FormatError::Device(e)) => of_device(e),
        MountError::Io { source, .. }
        | MountError::Format(FormatError::Io { source, .. })
        | MountError::Superblock(SuperblockError::Io { source, .. }) => of_io(source),
        MountError::Format(FormatError::NoSize { .. }) => (1974, exit::NOT_FOUND),
        MountError::Format(FormatError::Occupied { .. }) => OCCUPIED,
        MountError::Format(FormatError::Layout { .. })
        | MountError::Superblock(SuperblockError::Truncated { .. }) => UNUSABLE,
        MountError::Superblock(SuperblockError::Bad { source, .. })
        | MountError::Failed { source, .. }
        | MountError::SliceFailed { source, .. } => of_failure(source),
        MountError::SlicesUnsupported(_) => (2910, exit::PRECONDITION),
        MountError::Format(FormatError::TooManySlices { .. }) => (2911, exit::PRECONDITION),
        MountError::Superblock(SuperblockError::NotFirstSlice { .. } | SuperblockError::BadSlice { .. }) => {
            (2912, exit::PRECONDITION)
        }
        MountError::Renamed { .. } => (1974, exit::NOT_FOUND),
        MountError::Slow { .. } => (1909, exit::UNKNOWN_OUTCOME),
        MountError::Stopping(_) => (1908, exit::UNREACHABLE),
        MountError::Removed(_) => (1110, exit::CONFLICT),
        MountError::State(_) => (1930, exit::FAILURE),
    }
}

/// Builds the gRPC status for `error`. The first sentence of its text becomes the message and the rest the
/// remedy.
pub fn refusal(error: &MountError) -> Status {
    let (code, exit_code) = error_codes(error);
    let text = error.to_string();
    let default_fix = match code {
        1974 => "check the path",
        1912 => "give the user that runs blockd read and write access to it",
        1970 | 1972 => "choose another block device or file",
        _ => "see blockd's log for details",
    };
    let (message, fix) = text.split_once(". ").unwrap_or((&text, default_fix));
    let fix = fix.strip_prefix("Remedy: ").unwrap_or(fix);
    let detail = ErrorDetail {
        code,
        message: message.into(),
        cause: String::new(),
        fix: fix.into(),
        leader: None,
        exit_code: exit_code.into(),
    };
    api::error::status(Code::FailedPrecondition, &detail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::format::Tool;
    use std::path::PathBuf;
    use std::time::Duration;

    #[test]
    fn each_cause_has_its_own_code_and_remedy() {
        let path = || PathBuf::from("/dev/x");
        let occupied =
            FormatError::Occupied { path: path(), contents: "swap space".into(), tool: Tool::Blockctl };
        let not_found = DeviceError::Io { path: path(), source: io::ErrorKind::NotFound.into() };
        let cases = [
            (
                MountError::from(occupied),
                1971,
                8,
                "Nothing was changed. To overwrite it: blockctl drive add --force=REASON",
            ),
            (not_found.into(), 1974, 3, "check the path"),
            (
                DeviceError::InUse { path: path(), waited: Duration::ZERO }.into(),
                1970,
                4,
                "stop the process that uses it (see lsof and lsblk), or choose another drive",
            ),
        ];
        for (error, code, exit, fix) in cases {
            let detail = api::error::detail(&refusal(&error)).unwrap();
            assert_eq!((detail.code, detail.exit_code, &*detail.fix), (code, exit, fix));
            assert!(detail.message.starts_with("/dev/x: "), "{}", detail.message);
        }
    }
}
