//! Copies the records that this metad has applied to a file or to its own log, which is normally the journal.
//!
//! A file in the state directory holds the number of the last record that was copied. A restart therefore loses
//! nothing, and neither does a rotation of the output.

use crate::config::Config;
use crate::driver::Driver;
use schema::audit::Record;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);
/// The number of records in each interval. By default, journald drops what exceeds 10,000 messages in 30 seconds.
const BATCH: usize = 250;
/// This much of the end of a file contains its last line.
const TAIL_BYTES: u64 = 16 << 10;

#[derive(Clone)]
struct Mirror {
    state_dir: PathBuf,
    /// `None` for the daemon's log.
    file: Option<PathBuf>,
}

/// Runs the mirrors that `config` asks for.
pub async fn run(driver: &Driver, config: &Config) {
    let follow = async |is_on: bool, file| {
        if is_on {
            Mirror { state_dir: config.state_dir.clone(), file }.follow(driver).await;
        }
    };
    tokio::join!(
        follow(config.audit_to_log, None),
        follow(config.audit_file.is_some(), config.audit_file.clone())
    );
}

impl Mirror {
    fn cursor_file(&self) -> &'static str {
        if self.file.is_some() { "audit-file.cursor" } else { "audit-log.cursor" }
    }

    async fn follow(self, driver: &Driver) {
        let text = os::files::read_optional(&self.state_dir.join(self.cursor_file())).ok().flatten();
        let mut copied: u64 = text.and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        let mut has_failed = false;
        loop {
            tokio::time::sleep(os::until_tick(INTERVAL)).await;
            let read = driver.read(move |state| {
                let newer = state.audit_records().range(copied.saturating_add(1)..);
                Vec::from_iter(newer.take(BATCH).map(|(_, record)| Record::from(record.clone())))
            });
            let Ok(records) = read.await else { return };
            let (Some(last), mirror) = (records.last().map(|record| record.number), self.clone()) else {
                continue;
            };
            let result = tokio::task::spawn_blocking(move || mirror.copy(&records, last)).await;
            match result.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => {
                    copied = last;
                    has_failed = false;
                }
                Err(_) if has_failed => {}
                Err(error) => {
                    tracing::error!(%error, file = ?self.file, "cannot copy the audit log; retrying every second");
                    has_failed = true;
                }
            }
        }
    }

    fn copy(&self, records: &[Record], last: u64) -> io::Result<()> {
        match &self.file {
            Some(path) => append(path, records)?,
            None => records
                .iter()
                .for_each(|record| tracing::info!(target: "audit", record = record.to_json(), "audit")),
        }
        os::files::replace(&self.state_dir, self.cursor_file(), format!("{last}\n"))
    }
}

/// Appends the records that the file lacks. It is opened each time, so that logrotate can rename it.
fn append(path: &Path, records: &[Record]) -> io::Result<()> {
    let mut file = OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path)?;
    // An earlier attempt may have failed halfway, or before it stored the cursor.
    let (last, partial) = tail(&file)?;
    let present =
        records.iter().position(|record| Some(record) == last.as_ref()).map_or(0, |index| index + 1);
    let text: String = records[present..].iter().map(|record| record.to_json() + "\n").collect();
    file.write_all(text.as_bytes().strip_prefix(&partial[..]).unwrap_or(text.as_bytes()))?;
    file.sync_data()
}

/// Returns the file's last complete record, and the bytes that follow its last line break.
fn tail(file: &File) -> io::Result<(Option<Record>, Vec<u8>)> {
    let length = file.metadata()?.len();
    let mut bytes = vec![0; usize::try_from(length.min(TAIL_BYTES)).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, length.saturating_sub(TAIL_BYTES))?;
    let mut lines = bytes.rsplit(|byte| *byte == b'\n');
    let partial = lines.next().unwrap_or_default().to_vec();
    Ok((lines.next().and_then(|line| Record::from_json(str::from_utf8(line).ok()?).ok()), partial))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupted_append_is_completed_without_duplicates() {
        let dir = tempfile::tempdir().unwrap();
        let mut head = schema::audit::Head::default();
        let path = dir.path().join("audit.jsonl");
        let records = [(); 3].map(|()| head.append(schema::audit::Entry::default()));
        let whole: String = records.iter().map(|record| record.to_json() + "\n").collect();
        let line = whole.len() / 3;
        for written in [0, 7, line - 1, line, line + 7, whole.len()] {
            std::fs::write(&path, &whole[..written]).unwrap();
            append(&path, &records).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), whole, "after {written} bytes");
        }
    }
}
