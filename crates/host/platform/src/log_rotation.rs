//! Size-based rotation of a log file that is connected to stderr.
//!
//! `blockctl dev` runs the daemons without journald. It redirects their stderr to a file and sets a size
//! limit in the environment. When the file exceeds the limit, it is renamed with the extension `.old` and
//! logging continues in a new file.

use rustix::stdio::{dup2_stderr, dup2_stdout};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Environment variable that holds the maximum size of the log file, in bytes.
pub const LOG_MAX: &str = "BLOCKD_LOG_MAX";

/// A writer for stderr that rotates the underlying file if a limit is set.
#[derive(Debug, Default)]
pub struct Stderr {
    file: Option<LogFile>,
}

/// The file behind stderr, with its size limit and current length in bytes.
#[derive(Debug)]
struct LogFile {
    path: PathBuf,
    max: u64,
    len: u64,
}

impl Stderr {
    /// Enables rotation if [`LOG_MAX`] is set and stderr is a regular file.
    #[must_use]
    pub fn from_environment() -> Stderr {
        let max = std::env::var(LOG_MAX).ok().and_then(|t| t.parse().ok());
        Stderr { file: max.and_then(LogFile::behind_stderr) }
    }

    /// Writes one line. Errors are ignored because there is nowhere left to report them.
    pub fn write(&mut self, line: &[u8]) {
        let _ = io::stderr().write_all(line);
        if let Some(file) = &mut self.file {
            file.len += line.len() as u64;
            // If the rotation fails, it is retried after another `max` bytes.
            if file.len > file.max {
                let _ = file.rotate();
            }
        }
    }
}

impl LogFile {
    fn behind_stderr(max: u64) -> Option<LogFile> {
        let path = std::fs::read_link("/proc/self/fd/2").ok()?;
        let metadata = std::fs::metadata(&path).ok().filter(std::fs::Metadata::is_file)?;
        Some(LogFile { path, max, len: metadata.len() })
    }

    /// Redirects stderr to a new file. Stdout follows if it pointed to the same file.
    fn rotate(&mut self) -> io::Result<()> {
        self.len = 0;
        let shares_stdout = std::fs::read_link("/proc/self/fd/1").is_ok_and(|p| p == self.path);
        let file = rotate_file(&self.path)?;
        dup2_stderr(&file)?;
        if shares_stdout {
            dup2_stdout(&file)?;
        }
        Ok(())
    }
}

/// Renames the log file, replacing any earlier `.old` file, and creates an empty one in its place.
fn rotate_file(path: &Path) -> io::Result<File> {
    std::fs::rename(path, path.with_extension("old"))?;
    OpenOptions::new().create(true).append(true).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_one_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        for round in ["one", "two", "three"] {
            std::fs::write(&path, round).unwrap();
            rotate_file(&path).unwrap().write_all(b"new").unwrap();
            assert_eq!(std::fs::read_to_string(path.with_extension("old")).unwrap(), round);
            assert_eq!(std::fs::read_to_string(&path).unwrap(), "new");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}
