//! Size-based rotation of a log file that is connected to stderr.
//!
//! `blockctl dev` runs the daemons without journald. It redirects their stderr to a file and sets a size
//! limit in the environment. When the file exceeds the limit, it is renamed with the extension `.old` and
//! logging continues in a new file.

use rustix::stdio::{dup2_stderr, dup2_stdout};
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

/// Environment variable that holds the maximum size of the log file, in bytes.
pub const LOG_MAX: &str = "BLOCKD_LOG_MAX";

/// The file behind stderr, with its size limit and current length in bytes.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    max: u64,
    len: u64,
}

impl LogFile {
    /// Returns the file to rotate if [`LOG_MAX`] is set and stderr is a regular file.
    pub fn from_environment() -> Option<LogFile> {
        let max = std::env::var(LOG_MAX).ok()?.parse().ok()?;
        let path = std::fs::read_link("/proc/self/fd/2").ok()?;
        let metadata = std::fs::metadata(&path).ok().filter(std::fs::Metadata::is_file)?;
        Some(LogFile { path, max, len: metadata.len() })
    }

    /// Counts a line that was written to stderr, and rotates the file if it is full.
    pub fn count(&mut self, line: &str) {
        self.len += line.len() as u64;
        // If the rotation fails, it is retried after another `max` bytes.
        if self.len > self.max {
            let _ = self.rotate();
        }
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
    use std::io::Write;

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
