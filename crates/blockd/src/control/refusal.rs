//! Converts mount errors into the structured errors that blockctl displays.

use super::mount::MountError;
use crate::tools::format::{FormatError, SuperblockError};
use errors::ErrorCode;
use event_loop::device::DeviceError;
use std::io;
use store::event::Failure;
use tonic::Status;

fn error_code(error: &MountError) -> ErrorCode {
    let of_io = |e: &io::Error| match e.kind() {
        io::ErrorKind::NotFound => ErrorCode::DRIVE_NOT_FOUND,
        io::ErrorKind::PermissionDenied => ErrorCode::PERMISSION_DENIED,
        _ => ErrorCode::DRIVE_IO_ERROR,
    };
    let of_device = |e: &DeviceError| match e {
        DeviceError::Io { source, .. } => of_io(source),
        DeviceError::AlreadyClaimed { .. } | DeviceError::InUse { .. } => ErrorCode::DRIVE_IN_USE,
        DeviceError::UnsupportedType(_) | DeviceError::NoDirectIo(_) => ErrorCode::DRIVE_UNUSABLE,
    };
    let of_failure =
        |e: &Failure| if e.is_device_fault() { ErrorCode::DRIVE_IO_ERROR } else { ErrorCode::DRIVE_UNUSABLE };
    match error {
        MountError::Device(e) | MountError::Format(FormatError::Device(e)) => of_device(e),
        MountError::Io { source, .. }
        | MountError::Format(FormatError::Io { source, .. })
        | MountError::Superblock(SuperblockError::Io { source, .. }) => of_io(source),
        MountError::Format(FormatError::NoSize { .. } | FormatError::NoDevice(_)) => {
            ErrorCode::DRIVE_NOT_FOUND
        }
        MountError::Format(FormatError::NeedsConsent { .. }) => ErrorCode::PERMISSION_DENIED,
        MountError::Format(FormatError::Used { .. }) => ErrorCode::DRIVE_IN_USE,
        MountError::Format(FormatError::Occupied { .. }) => ErrorCode::DRIVE_NOT_EMPTY,
        MountError::Format(FormatError::Layout { .. })
        | MountError::InMemory(_)
        | MountError::Superblock(SuperblockError::Truncated { .. }) => ErrorCode::DRIVE_UNUSABLE,
        MountError::Superblock(SuperblockError::Bad { source, .. })
        | MountError::Failed { source, .. }
        | MountError::SliceFailed { source, .. } => of_failure(source),
        MountError::Format(FormatError::TooManySlices { .. }) => ErrorCode::TOO_MANY_SLICES,
        MountError::Superblock(SuperblockError::NotFirstSlice { .. } | SuperblockError::BadSlice { .. }) => {
            ErrorCode::SLICE_MISSING
        }
        MountError::Renamed { .. } | MountError::OtherDevice(_) => ErrorCode::DRIVE_NOT_FOUND,
        MountError::NotRetried(_) => ErrorCode::DRIVE_IO_ERROR,
        MountError::Slow { .. } => ErrorCode::TIMEOUT,
        MountError::Stopping(_) => ErrorCode::BLOCKD_UNREACHABLE,
        MountError::Removed(_) => ErrorCode::DRIVE_REMOVED,
        MountError::State(_) => ErrorCode::OS_ERROR,
        MountError::AdoptionRefused(_) => ErrorCode::DRIVE_ON_OTHER_NODE,
        MountError::AdoptionUndecided { .. } => ErrorCode::NO_LEADER,
    }
}

/// Builds the gRPC status for `error`. The first sentence of its text becomes the message and the rest the
/// remedy.
pub fn refusal(error: &MountError) -> Status {
    if let MountError::AdoptionRefused(status) = error {
        return Status::clone(status);
    }
    let code = error_code(error);
    let text = error.to_string();
    let default_fix = match code {
        ErrorCode::DRIVE_NOT_FOUND => "check the path",
        ErrorCode::PERMISSION_DENIED => {
            "let the user that runs blockd, normally blockd-node, enter its directories"
        }
        ErrorCode::DRIVE_IN_USE | ErrorCode::DRIVE_UNUSABLE => "choose another block device or file",
        _ => "see blockd's log for details",
    };
    let (message, fix) = text.split_once(". ").unwrap_or((&text, default_fix));
    let fix = fix.strip_prefix("Remedy: ").unwrap_or(fix);
    grpc::error::refusal(errors::Failure::new(code, message).fix(fix))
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
                ErrorCode::DRIVE_NOT_EMPTY,
                8,
                "Nothing was changed. To overwrite it: blockctl drive add PATH --force=REASON",
            ),
            (not_found.into(), ErrorCode::DRIVE_NOT_FOUND, 3, "check the path"),
            (
                DeviceError::InUse { path: path(), waited: Duration::ZERO }.into(),
                ErrorCode::DRIVE_IN_USE,
                4,
                "stop the process that uses it (see lsof and lsblk), or choose another drive",
            ),
        ];
        for (error, code, exit, fix) in cases {
            let detail = grpc::error::detail(&refusal(&error)).unwrap();
            assert_eq!((detail.error_code(), detail.exit_code, &*detail.fix), (code, exit, fix));
            assert!(detail.message.starts_with("/dev/x: "), "{}", detail.message);
        }
    }
}
