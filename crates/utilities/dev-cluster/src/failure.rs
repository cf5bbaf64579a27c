//! Gives each [`DevError`] its code, cause and remedy.

use crate::error::DevError;
use errors::{ErrorCode, Failure, exit};

impl From<DevError> for Failure {
    fn from(error: DevError) -> Failure {
        let message = error.to_string();
        let new = |code| Failure::new(code, message);
        match error {
            DevError::Io { source, .. } => new(ErrorCode::DEV_OS_ERROR)
                .with_exit(exit::for_io(&source))
                .fix("check that the directory exists, is writable and has free space, or use another --dir"),
            DevError::NoCluster(dir) => new(ErrorCode::DEV_NO_CLUSTER)
                .cause("cluster.json does not exist")
                .fix(format!("blockctl --dir {} dev up", dir.display())),
            DevError::Incomplete(dir) => new(ErrorCode::DEV_INCOMPLETE)
                .cause("another dev up is still creating it, has failed, or was killed")
                .fix(format!("blockctl --dir {} dev down --wipe", dir.display())),
            DevError::NotEmpty(_) => new(ErrorCode::DEV_NOT_EMPTY).fix("use a new or empty --dir"),
            DevError::SocketPathTooLong { .. } => {
                new(ErrorCode::DEV_PATH_TOO_LONG).fix("use a shorter --dir, for example under /tmp")
            }
            DevError::NoSpace { .. } => new(ErrorCode::DEV_NO_SPACE)
                .cause("formatting writes each drive's journal in full")
                .fix("free some space, or lower --hosts or --drive-size"),
            DevError::SizeMismatch { .. } => new(ErrorCode::DEV_SIZE_MISMATCH)
                .cause("these values are fixed when the cluster is created")
                .fix("omit --hosts and --drive-size, or delete the cluster with dev down --wipe"),
            DevError::MissingProgram(_) => new(ErrorCode::DEV_MISSING_PROGRAM)
                .cause("the program must be in the same directory as blockctl")
                .fix("cargo build -p blockd -p metad -p blockctl -p backupd"),
            DevError::UnknownDaemon { .. } => new(ErrorCode::DEV_UNKNOWN_DAEMON).fix("blockctl dev status"),
            DevError::Exited { log, tail, .. } => new(ErrorCode::DEV_EXITED)
                .cause(format!("its log ends with:\n{tail}"))
                .fix(format!("less {}", log.display())),
            DevError::NotReady { log, .. } => {
                new(ErrorCode::DEV_NOT_READY).fix(format!("less {}", log.display()))
            }
            DevError::StillRunning { pid, .. } => new(ErrorCode::DEV_STILL_RUNNING)
                .cause("it may be blocked in a system call")
                .fix(format!("cat /proc/{pid}/stack")),
            DevError::NoLeader => new(ErrorCode::DEV_NO_LEADER)
                .cause("an election is in progress, or a majority of the metadata servers is down")
                .fix("blockctl dev start all"),
            DevError::Format { .. } => {
                new(ErrorCode::DEV_FORMAT_FAILED).fix("correct the problem and run dev up again")
            }
            DevError::Damaged(path) => new(ErrorCode::DEV_DAMAGED)
                .cause("it was edited or only partly written")
                .fix(format!("inspect {}", path.display())),
            DevError::Unsuitable(unmet) => new(ErrorCode::DEV_UNSUITABLE).fix(unmet.remedy),
            DevError::Creation { dir, error } => {
                Failure::from(*error).cause(format!("the daemons' logs are kept as {}/*/log", dir.display()))
            }
            DevError::Control(error) => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denied_access_to_a_file_exits_with_the_permission_code() {
        let denied = std::io::Error::from_raw_os_error(13);
        assert_eq!(Failure::io("x", &denied).exit, exit::PERMISSION);
        assert_eq!(Failure::from(DevError::Io { path: "x".into(), source: denied }).exit, 6);
    }
}
