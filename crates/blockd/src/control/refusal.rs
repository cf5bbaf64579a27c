//! Converts mount errors into the structured errors that blockctl displays.

use super::mount::OpenError;
use crate::device::DeviceError;
use crate::tools::format::{FormatError, SuperblockError};
use api::v1::ErrorDetail;
use std::io;
use store::event::Failure;
use tonic::{Code, Status};

/// Returns the error code (see `docs/reference/errors.md`) and blockctl's exit code.
fn number(error: &OpenError) -> (u32, u32) {
    const IN_USE: (u32, u32) = (1970, 4);
    const OCCUPIED: (u32, u32) = (1971, 8);
    const UNFIT: (u32, u32) = (1972, 8);
    const BROKEN: (u32, u32) = (1973, 1);
    let of_io = |e: &io::Error| match e.kind() {
        io::ErrorKind::NotFound => (1974, 3),
        io::ErrorKind::PermissionDenied => (1912, 6),
        _ => BROKEN,
    };
    let of_device = |e: &DeviceError| match e {
        DeviceError::Io { source, .. } => of_io(source),
        DeviceError::Ours { .. } | DeviceError::InUse { .. } => IN_USE,
        DeviceError::Kind(_) | DeviceError::NoDirect(_) => UNFIT,
    };
    let of_failure = |e: &Failure| match e {
        Failure::Io { .. } | Failure::Flush { .. } => BROKEN,
        _ => UNFIT,
    };
    match error {
        OpenError::Device(e) | OpenError::Format(FormatError::Device(e)) => of_device(e),
        OpenError::Io { source, .. }
        | OpenError::Format(FormatError::Io { source, .. })
        | OpenError::Superblock(SuperblockError::Io { source, .. }) => of_io(source),
        OpenError::Format(FormatError::NoSize { .. }) => (1974, 3),
        OpenError::Format(FormatError::Occupied { .. }) => OCCUPIED,
        OpenError::Format(FormatError::Layout { .. })
        | OpenError::Superblock(SuperblockError::Cut { .. }) => UNFIT,
        OpenError::Superblock(SuperblockError::Bad { source, .. }) | OpenError::Failed { source, .. } => {
            of_failure(source)
        }
        OpenError::Slow { .. } => (1909, 21),
        OpenError::Stopping(_) => (1908, 20),
        OpenError::Removed(_) => (1110, 4),
        OpenError::State(_) => (1930, 1),
    }
}

/// Builds the gRPC status for `error`. The first sentence of its text becomes the message and the rest the
/// remedy.
pub fn refusal(error: &OpenError) -> Status {
    let (code, exit) = number(error);
    let text = error.to_string();
    let (what, fix) =
        text.split_once(". ").unwrap_or((&text, "blockd's log says more (journalctl -u blockd)"));
    let fix = fix.strip_prefix("Remedy: ").unwrap_or(fix);
    let detail =
        ErrorDetail { code, message: what.into(), cause: String::new(), fix: fix.into(), leader: None, exit };
    api::error::status(Code::FailedPrecondition, &detail)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::format::Tool;
    use std::path::PathBuf;
    use std::time::Duration;

    #[test]
    fn causes_are_told_apart_and_say_what_helps() {
        let path = || PathBuf::from("/dev/x");
        let occupied =
            FormatError::Occupied { path: path(), what: "swap space".into(), tool: Tool::Blockctl };
        let gone = DeviceError::Io { path: path(), source: io::ErrorKind::NotFound.into() };
        let cases = [
            (
                OpenError::from(occupied),
                1971,
                8,
                "Nothing was changed. To destroy it: blockctl drive add --force=REASON",
            ),
            (gone.into(), 1974, 3, "blockd's log says more (journalctl -u blockd)"),
            (
                DeviceError::InUse { path: path(), waited: Duration::ZERO }.into(),
                1970,
                4,
                "stop what uses it (lsof, lsblk), or name another drive",
            ),
        ];
        for (error, code, exit, fix) in cases {
            let detail = api::error::detail(&refusal(&error)).unwrap();
            assert_eq!((detail.code, detail.exit, &*detail.fix), (code, exit, fix));
            assert!(detail.message.starts_with("/dev/x: "), "{}", detail.message);
        }
    }
}
