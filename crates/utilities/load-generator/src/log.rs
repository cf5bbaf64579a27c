//! The load generator's log: one line per event, in the order in which the generator observed them.
//!
//! ```text
//! R <unix ns> <run> <size>       A run begins. Later times <t> are nanoseconds since then.
//! C <t>                          The client connected.
//! S <t> <seq> <off> <len> <fua>  A write is about to be sent.
//! A <t> <seq>                    The write was acknowledged.
//! E <t> <seq> <errno>            The write failed, so its outcome is unknown.
//! F <t> <n>                      A flush is about to be sent.
//! D <t> <n>                      The flush completed.
//! X <t> <n> <errno>              The flush failed.
//! L <t>                          The connection was lost. Requests in flight have unknown outcomes.
//! Z <t>                          The run ended normally.
//! ```
//!
//! Several runs can append to one log. If a run was killed, its last line may be truncated.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// The first line of every log: the format's name and version.
const HEADER: &str = "blockd-load 1";

/// One event. The module's documentation describes each kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Line {
    Run { unix_ns: u64, run: u64, size: u64 },
    Connected,
    Sent { sequence: u64, offset: u64, len: u64, fua: bool },
    Acknowledged { sequence: u64 },
    Failed { sequence: u64, errno: u64 },
    FlushSent { number: u64 },
    FlushDone { number: u64 },
    FlushFailed { number: u64, errno: u64 },
    Disconnected,
    End,
}

/// Appends events to a log. They are buffered until [`Writer::sync`].
pub struct Writer {
    file: File,
    buffer: Vec<u8>,
    start: Instant,
}

impl Writer {
    /// Opens or creates the log, and records the start of run `run` on a volume of `size` bytes.
    pub fn begin(path: &Path, run: u64, size: u64) -> io::Result<Writer> {
        let mut file = OpenOptions::new().read(true).append(true).create(true).open(path)?;
        let mut buffer = Vec::new();
        let len = file.metadata()?.len();
        if len == 0 {
            buffer.extend_from_slice(format!("{HEADER}\n").as_bytes());
        } else {
            let mut last = [0];
            file.seek(SeekFrom::Start(len - 1))?;
            file.read_exact(&mut last)?;
            if last != *b"\n" {
                // The last line is truncated. Make it invalid, so that a truncated number is not read as a
                // smaller one.
                buffer.extend_from_slice(b"~\n");
            }
        }
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let unix_ns = u64::try_from(since.as_nanos()).unwrap_or(0);
        buffer.extend_from_slice(format!("R {unix_ns} {run:x} {size}\n").as_bytes());
        let mut writer = Writer { file, buffer, start: Instant::now() };
        writer.sync()?;
        Ok(writer)
    }
    pub fn append(&mut self, line: Line) {
        let time = self.start.elapsed().as_nanos();
        let buffer = &mut self.buffer;
        let written = match line {
            Line::Run { .. } => unreachable!("`begin` writes the start of a run"),
            Line::Connected => writeln!(buffer, "C {time}"),
            Line::Sent { sequence, offset, len, fua } => {
                writeln!(buffer, "S {time} {sequence} {offset} {len} {}", u8::from(fua))
            }
            Line::Acknowledged { sequence } => writeln!(buffer, "A {time} {sequence}"),
            Line::Failed { sequence, errno } => writeln!(buffer, "E {time} {sequence} {errno}"),
            Line::FlushSent { number } => writeln!(buffer, "F {time} {number}"),
            Line::FlushDone { number } => writeln!(buffer, "D {time} {number}"),
            Line::FlushFailed { number, errno } => writeln!(buffer, "X {time} {number} {errno}"),
            Line::Disconnected => writeln!(buffer, "L {time}"),
            Line::End => writeln!(buffer, "Z {time}"),
        };
        written.expect("writing to a Vec cannot fail");
    }
    /// Writes the buffered events to the file. They then survive the death of this process, but not a power
    /// failure.
    pub fn sync(&mut self) -> io::Result<()> {
        self.file.write_all(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }
}

/// A log that could not be read.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// Reading the file failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The file does not start with the log's header.
    #[error("the file was not written by blockctl load")]
    NotALog,
    /// The line with this number is invalid.
    #[error("line {0} is invalid")]
    Line(u64),
}

/// Reads a log and calls `each` with every event and its line number.
pub fn read(path: &Path, mut each: impl FnMut(u64, Line)) -> Result<(), LogError> {
    let mut input = BufReader::with_capacity(1 << 20, File::open(path)?);
    let mut text = String::new();
    input.read_line(&mut text)?;
    if text.trim_end() != HEADER {
        return Err(LogError::NotALog);
    }
    let mut number = 1;
    // An invalid line is tolerated only at the end of a run, where a kill may have truncated it.
    let mut invalid_line = None;
    loop {
        text.clear();
        if input.read_line(&mut text)? == 0 {
            return Ok(());
        }
        number += 1;
        let is_terminated = text.ends_with('\n');
        let line = if is_terminated { parse(text.trim_end()) } else { None };
        match (line, invalid_line) {
            (Some(line), None) => each(number, line),
            (Some(line @ Line::Run { .. }), Some(_)) => {
                invalid_line = None;
                each(number, line);
            }
            (_, Some(bad)) => return Err(LogError::Line(bad)),
            (None, None) => invalid_line = Some(number),
        }
    }
}

fn parse(text: &str) -> Option<Line> {
    let mut words = text.split(' ');
    let kind = words.next()?;
    if kind == "R" {
        let unix_ns = words.next()?.parse().ok()?;
        let run = u64::from_str_radix(words.next()?, 16).ok()?;
        let size = words.next()?.parse().ok()?;
        return words.next().is_none().then_some(Line::Run { unix_ns, run, size });
    }
    let mut number = || words.next()?.parse::<u64>().ok();
    number()?; // The timestamp is only for people and plots.
    let line = match kind {
        "C" => Line::Connected,
        "S" => Line::Sent { sequence: number()?, offset: number()?, len: number()?, fua: number()? != 0 },
        "A" => Line::Acknowledged { sequence: number()? },
        "E" => Line::Failed { sequence: number()?, errno: number()? },
        "F" => Line::FlushSent { number: number()? },
        "D" => Line::FlushDone { number: number()? },
        "X" => Line::FlushFailed { number: number()?, errno: number()? },
        "L" => Line::Disconnected,
        "Z" => Line::End,
        _ => return None,
    };
    words.next().is_none().then_some(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(path: &Path) -> Result<Vec<Line>, LogError> {
        let mut lines = Vec::new();
        read(path, |_, line| lines.push(line)).map(|()| lines)
    }

    #[test]
    fn events_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let lines = [
            Line::Connected,
            Line::Sent { sequence: 1, offset: 4096, len: 8192, fua: true },
            Line::FlushSent { number: 1 },
            Line::Acknowledged { sequence: 1 },
            Line::Failed { sequence: 2, errno: 5 },
            Line::FlushDone { number: 1 },
            Line::FlushFailed { number: 2, errno: 5 },
            Line::Disconnected,
            Line::End,
        ];
        let mut writer = Writer::begin(&path, 0xabc, 1 << 20).unwrap();
        lines.iter().for_each(|l| writer.append(*l));
        writer.sync().unwrap();
        let got = read_all(&path).unwrap();
        assert!(matches!(got[0], Line::Run { run: 0xabc, size: 1_048_576, .. }));
        assert_eq!(got[1..], lines);
    }

    #[test]
    fn a_truncated_line_is_tolerated_only_at_the_end_of_a_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let write = |text: &str| std::fs::write(&path, format!("{HEADER}\nR 1 a 4096\n{text}")).unwrap();
        write("S 5 1 0 4096 0\nA 6");
        assert_eq!(read_all(&path).unwrap().len(), 2);
        let mut second_run = Writer::begin(&path, 0xb, 4096).unwrap();
        second_run.append(Line::End);
        second_run.sync().unwrap();
        assert_eq!(read_all(&path).unwrap().len(), 4);
        write("S 5 1 0 40\nA 6 1\n");
        assert!(matches!(read_all(&path), Err(LogError::Line(3))));
        write("A 6 1 1\nA 6 1\n");
        assert!(matches!(read_all(&path), Err(LogError::Line(3))));
        std::fs::write(&path, "something else\n").unwrap();
        assert!(matches!(read_all(&path), Err(LogError::NotALog)));
    }

    #[test]
    fn a_truncated_number_is_not_read_as_a_smaller_one() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        std::fs::write(&path, format!("{HEADER}\nR 1 a 4096\nS 5 12 0 4096 0\nA 6 1")).unwrap();
        assert_eq!(read_all(&path).unwrap().len(), 2);
        // Appending a run terminates the truncated line, which must not make it valid.
        Writer::begin(&path, 0xb, 4096).unwrap();
        let lines = read_all(&path).unwrap();
        assert!(!lines.contains(&Line::Acknowledged { sequence: 1 }), "{lines:?}");
    }
}
