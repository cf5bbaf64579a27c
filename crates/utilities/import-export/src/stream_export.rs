//! `snapshot export`: writes a snapshot, or its changes since a base snapshot, as a stream.
//!
//! An existing file is only touched with `--resume`, and only if it holds the start of the same stream. Any
//! file that a failed export leaves behind can be resumed.

use crate::cluster::{Cluster, check_comparable, nbd_error, next_read, ranges_with_flag, windows};
use crate::input::invalid_stream;
use crate::stream::{Begin, End, Item, Reader, ResumePoint, SnapshotRef, Writer};
use crate::{Ranges, Result, compare};
use client::control::Rpc;
use client::nbd_client::{Client, Error};
use errors::{ErrorCode, Failure, exit};
use grpc::v1::{self, SnapshotName};
use nbd::client::Command;
use nbd::wire::allocation;
use proto::limits::BLOCK;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The size of one NBD read, which equals the largest payload of a frame.
const READ_BYTES: u64 = crate::stream::PAYLOAD_MAX as u64;
/// The number of reads in flight.
const QUEUE_DEPTH: usize = 8;
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Shorter runs of zeroes within data are exported as data, in bytes.
const ZERO_RUN_MIN: usize = 64 << 10;

/// Exports the snapshot `name` to `path`, or to stdout if that is `-`. With a `base`, the stream is
/// incremental. Returns the stream's totals, or `None` in a dry run and if the file is already complete.
///
/// # Errors
///
/// Fails if the file exists, unless `resume` is set and it holds the start of the same stream.
pub fn export(
    cluster: &Cluster,
    name: &SnapshotName,
    base: Option<&SnapshotName>,
    path: &Path,
    resume: bool,
) -> Result<Option<End>> {
    let snapshot = cluster.snapshot(name)?;
    let base = base.map(|base| cluster.snapshot(base)).transpose()?;
    base.as_ref().map(|base| check_comparable(base, &snapshot)).transpose()?;
    let volume = cluster.volume(&name.volume)?;
    let header = stream_header(cluster, volume.chunk_bytes, &snapshot, base.as_ref())?;
    if cluster.dry_run {
        Sink::check(path, resume, &header)?;
        return cluster.query(&name.to_string()).map(|()| None);
    }
    let mut sink = Sink::open(path, resume, &header, !volume.key.is_empty())?;
    let file = path.display().to_string();
    let to_stdout = sink.file.is_none();
    let destination = if to_stdout { "standard output" } else { &file };
    cluster.warn_of_plaintext(&volume, destination);
    let Some(writer) = sink.writer(&header)? else { return Ok(None) };
    let snapshots: Vec<_> = [&snapshot].into_iter().chain(&base).collect();
    let source = Source::connect(cluster, name, &header, &snapshots);
    source.and_then(|source| source.copy(cluster, writer, &mut sink)).map(Some).map_err(|error| {
        let error = if sink.failed { error } else { cluster.diagnose(&snapshots, error) };
        let is_resumable = !to_stdout && error.fix.is_empty();
        if is_resumable { error.fix("run the same command with --resume") } else { error }
    })
}

fn stream_header(
    cluster: &Cluster,
    chunk_bytes: u64,
    snapshot: &v1::Snapshot,
    base: Option<&v1::Snapshot>,
) -> Result<Begin> {
    let name = SnapshotName::of(snapshot);

    let point = |snapshot: &v1::Snapshot| SnapshotRef {
        name: SnapshotName::of(snapshot).snapshot,
        id: hex::encode(&snapshot.id),
        created_ms: snapshot.created_ms,
    };
    Ok(Begin {
        format: crate::stream::FORMAT,
        requires: Vec::new(),
        cluster: cluster.call(v1::StatusRequest {}, Rpc::status)?.name,
        volume: name.volume,
        size: snapshot.size,
        chunk_shift: u8::try_from(chunk_bytes.trailing_zeros()).expect("a u64 has at most 64 zero bits"),
        from: base.map(point),
        to: point(snapshot),
    })
}

/// The part of the stream that the destination already holds.
enum Existing {
    Nothing,
    /// The stream up to the end of an intact frame.
    Prefix(ResumePoint),
    Complete,
}

/// The destination of the stream.
struct Sink {
    /// `None` stands for stdout.
    file: Option<File>,
    name: String,
    existing: Existing,
    /// Whether a write failed, in which case the cluster is not the cause of the error.
    failed: bool,
}

impl Sink {
    /// Fails as [`Sink::open`] would, but leaves the destination unchanged.
    fn check(path: &Path, resume: bool, header: &Begin) -> Result<()> {
        if path == Path::new("-") {
            Sink::open(path, resume, header, false).map(drop)
        } else if resume && path.exists() {
            let file = File::options().read(true).write(true).open(path);
            scan_existing(&mut file.map_err(|error| open_error(path, &error))?, path, header).map(drop)
        } else {
            check_creatable(path).map_err(|error| open_error(path, &error))
        }
    }

    /// Opens the destination. With `resume`, truncates the file after its last intact frame. Only its owner
    /// can read a new file that `is_private`.
    fn open(path: &Path, resume: bool, header: &Begin, is_private: bool) -> Result<Sink> {
        let name = path.display().to_string();
        let mut sink = Sink { file: None, name, existing: Existing::Nothing, failed: false };
        if path == Path::new("-") {
            let error = Failure::usage("cannot resume an export to standard output", "export to a file");
            return if resume { Err(error) } else { Ok(sink) };
        }
        let io_error = |error| open_error(path, &error);
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .create_new(!resume)
            .mode(if is_private { 0o600 } else { 0o666 })
            .open(path);
        let mut file = file.map_err(io_error)?;
        if resume {
            let (intact_bytes, existing) = scan_existing(&mut file, path, header)?;
            file.set_len(intact_bytes)
                .and_then(|()| file.seek(SeekFrom::Start(intact_bytes)))
                .map_err(io_error)?;
            sink.existing = existing;
        }
        Ok(Sink { file: Some(file), ..sink })
    }

    /// Returns a writer that continues the stream, or `None` if the stream is already complete.
    fn writer(&mut self, header: &Begin) -> Result<Option<Writer>> {
        match &self.existing {
            Existing::Complete => Ok(None),
            Existing::Prefix(position) => Ok(Some(Writer::resume(header, position))),
            Existing::Nothing => {
                let mut buffer = Vec::new();
                let writer = Writer::begin(&mut buffer, header);
                self.write(&mut buffer).map(|()| Some(writer))
            }
        }
    }

    /// Writes `buffer` and clears it.
    fn write(&mut self, buffer: &mut Vec<u8>) -> Result<()> {
        let result = match &mut self.file {
            Some(file) => file.write_all(buffer),
            None => std::io::stdout().write_all(buffer),
        };
        buffer.clear();
        self.note_failure(result)
    }

    fn sync(&mut self) -> Result<()> {
        self.note_failure(self.file.as_ref().map_or_else(|| std::io::stdout().flush(), File::sync_all))
    }

    fn note_failure(&mut self, result: std::io::Result<()>) -> Result<()> {
        self.failed |= result.is_err();
        result.map_err(|error| Failure::io(&self.name, &error))
    }
}

fn open_error(path: &Path, error: &std::io::Error) -> Failure {
    match (error.kind(), Failure::io(path.display(), error)) {
        (ErrorKind::AlreadyExists, error) => error.fix("continue it with --resume, or choose another file"),
        (_, error) => error,
    }
}

/// Determines how much of the stream with `header` a file holds, and the length of that part in bytes.
fn scan_existing(file: &mut File, path: &Path, header: &Begin) -> Result<(u64, Existing)> {
    let mut reader = Reader::new();
    let mut buffer = vec![0; 1 << 20];
    let mut header_matches = false;
    let mut complete = false;
    'file: loop {
        let len = file.read(&mut buffer).map_err(|error| Failure::io(path.display(), &error))?;
        let mut input = &buffer[..len];
        loop {
            match reader.next(&mut input) {
                Ok(Some(Item::Begin(found))) if *found == *header => header_matches = true,
                Ok(Some(Item::Begin(_))) => {
                    let message = format!("cannot resume {}: it holds a different stream", path.display());
                    return Err(Failure::new(ErrorCode::INVALID_STREAM, message)
                        .with_exit(exit::CONFLICT)
                        .fix("choose another file"));
                }
                Ok(Some(item)) => complete |= matches!(item, Item::End(_)),
                Ok(None) if len > 0 => break,
                // A file that is not a stream at all must not be overwritten.
                Err(error) if !header_matches => {
                    let cause = format!("{} was left unchanged", path.display());
                    return Err(invalid_stream(&error).cause(cause).fix("choose another file"));
                }
                // This is the end of the file, or a damaged frame that will be rewritten.
                Ok(None) | Err(_) => break 'file,
            }
        }
    }
    let position = reader.resume_point();
    Ok(match (header_matches, complete) {
        (false, _) => (0, Existing::Nothing),
        (true, false) => (position.bytes, Existing::Prefix(position)),
        (true, true) => (position.bytes, Existing::Complete),
    })
}

/// The NBD connection from which a snapshot is exported.
struct Source {
    export: String,
    size: u64,
    /// Provides the data and the location of holes.
    data: Client,
    /// The changed ranges of an incremental export.
    changes: Option<Ranges>,
}

impl Source {
    /// `snapshots` holds the snapshot `name`, followed by the base of an incremental export.
    fn connect(
        cluster: &Cluster,
        name: &SnapshotName,
        header: &Begin,
        snapshots: &[&v1::Snapshot],
    ) -> Result<Source> {
        let export = name.to_string();
        let data = cluster.connect(&export)?;
        let changes =
            snapshots.get(1).map(|base| compare::changes(cluster, base, snapshots[0])).transpose()?;
        cluster.check_unchanged(snapshots)?;
        Ok(Source { export, size: header.size, data, changes })
    }

    /// Writes the rest of the stream, from the writer's position to the end, and returns the stream's totals.
    fn copy(mut self, cluster: &Cluster, mut writer: Writer, sink: &mut Sink) -> Result<End> {
        let mut buffer = Vec::new();
        let resume_offset = writer.position();
        for window in windows(self.size).filter(|(offset, len)| offset + len > resume_offset) {
            let whole = Ranges::single(window.0, window.1);
            let changed = self.changes.as_ref().map(|changes| whole.intersection(changes));
            if changed.as_ref().is_some_and(|changed| changed.bytes() == 0) {
                continue;
            }
            let holes = ranges_with_flag(&mut self.data, &self.export, window, allocation::ZERO)?;
            // In a full stream, ranges that are left out are zero.
            let wanted = changed.unwrap_or_else(|| whole.without(&holes));
            let wanted = wanted.without(&Ranges::single(0, resume_offset));
            for batch in pieces(&wanted, &holes).chunks(QUEUE_DEPTH) {
                let data = self.read(batch).map_err(nbd_error(&self.export))?;
                for piece in batch {
                    match data.get(&piece.offset) {
                        Some(bytes) => encode_data(&mut writer, &mut buffer, piece.offset, bytes),
                        None => writer.zero(&mut buffer, piece.offset, piece.len),
                    }
                    sink.write(&mut buffer)?;
                }
                cluster.observer.progress(writer.position(), self.size, writer.totals().data);
            }
        }
        let totals = writer.totals();
        writer.end(&mut buffer);
        sink.write(&mut buffer)?;
        sink.sync()?;
        Ok(totals)
    }

    /// Reads the pieces that are not holes concurrently, and returns their data by offset.
    fn read(&mut self, pieces: &[Piece]) -> Result<BTreeMap<u64, Vec<u8>>, Error> {
        let mut offsets = BTreeMap::new();
        let mut data = BTreeMap::new();
        for &Piece { offset, len, .. } in pieces.iter().filter(|piece| !piece.hole) {
            let len = u32::try_from(len).expect("a data piece has at most READ_BYTES");
            offsets.insert(self.data.submit(Command::Read { offset, len, dont_fragment: false }), offset);
        }
        self.data.send()?;
        let deadline = Instant::now() + READ_TIMEOUT;
        while data.len() < offsets.len() {
            let (cookie, bytes) = next_read(&mut self.data, deadline)?;
            data.insert(offsets[&cookie], bytes);
        }
        Ok(data)
    }
}

/// Appends the frames for `bytes` at `offset` to `buffer`. Long runs of zeroes become zero frames.
fn encode_data(writer: &mut Writer, buffer: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let mut start = 0;
    for (len, is_zero) in zero_runs(bytes) {
        if is_zero {
            writer.zero(buffer, offset + start as u64, len as u64);
        } else {
            writer.data(buffer, offset + start as u64, &bytes[start..start + len]);
        }
        start += len;
    }
}

/// Splits `bytes` into alternating runs of data blocks and zero blocks, each as its length and whether it is
/// zero. Runs of zeroes below [`ZERO_RUN_MIN`] count as data, unless all of `bytes` is zero.
pub fn zero_runs(bytes: &[u8]) -> Vec<(usize, bool)> {
    fn merge(runs: impl Iterator<Item = (usize, bool)>) -> Vec<(usize, bool)> {
        let runs: Vec<_> = runs.collect();
        let groups = runs.chunk_by(|a, b| a.1 == b.1);
        groups.map(|group| (group.iter().map(|(len, _)| len).sum(), group[0].1)).collect()
    }
    let runs = merge(bytes.chunks(BLOCK).map(|block| (block.len(), *block == [0; BLOCK][..block.len()])));
    merge(runs.into_iter().map(|(len, is_zero)| (len, is_zero && len >= ZERO_RUN_MIN.min(bytes.len()))))
}

/// A unit of the export: a hole of any length, or at most [`READ_BYTES`] of data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Piece {
    offset: u64,
    len: u64,
    hole: bool,
}

/// Splits `wanted` into pieces, in ascending order.
fn pieces(wanted: &Ranges, holes: &Ranges) -> Vec<Piece> {
    let mut pieces: Vec<_> =
        wanted.intersection(holes).iter().map(|(offset, len)| Piece { offset, len, hole: true }).collect();
    for (mut offset, len) in wanted.without(holes).iter() {
        let end = offset + len;
        while offset < end {
            // Split at fixed offsets, so that a resumed export reads the same pieces as an uninterrupted one.
            let piece_end = (offset + 1).next_multiple_of(READ_BYTES).min(end);
            pieces.push(Piece { offset, len: piece_end - offset, hole: false });
            offset = piece_end;
        }
    }
    pieces.sort_by_key(|piece| piece.offset);
    pieces
}

/// Checks, for a dry run, that a new file can be created at `path`.
pub fn check_creatable(path: &Path) -> std::io::Result<()> {
    if path.symlink_metadata().is_ok() {
        return Err(rustix::io::Errno::EXIST.into());
    }
    Ok(rustix::fs::access(directory_of(path), rustix::fs::Access::WRITE_OK)?)
}

/// Returns the directory that contains `path`, which may be a bare file name.
pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_ordered_and_split_at_fixed_offsets() {
        let mut wanted = Ranges::default();
        let mut holes = Ranges::default();
        wanted.push(READ_BYTES - 4096, 3 * READ_BYTES);
        holes.push(0, READ_BYTES);
        holes.push(2 * READ_BYTES, 8192);
        let all: Vec<_> =
            pieces(&wanted, &holes).iter().map(|piece| (piece.offset, piece.len, piece.hole)).collect();
        assert_eq!(
            all,
            [
                (READ_BYTES - 4096, 4096, true),
                (READ_BYTES, READ_BYTES, false),
                (2 * READ_BYTES, 8192, true),
                (2 * READ_BYTES + 8192, READ_BYTES - 8192, false),
                (3 * READ_BYTES, READ_BYTES - 4096, false),
            ]
        );
    }

    #[test]
    fn a_resumed_export_equals_an_uninterrupted_one() {
        let point = SnapshotRef { name: "s".into(), id: "0".repeat(32), created_ms: 1 };
        let header = Begin {
            format: crate::stream::FORMAT,
            requires: vec![],
            cluster: "lab".into(),
            volume: "v".into(),
            size: 1 << 24,
            chunk_shift: 28,
            from: None,
            to: point,
        };
        let finish_stream = |mut writer: Writer, out: &mut Vec<u8>| {
            for i in (writer.position() / 8192)..20 {
                writer.data(out, i * 8192, &[u8::try_from(i).unwrap(); 4096]);
                writer.zero(out, i * 8192 + 4096, 4096);
            }
            writer.end(out);
        };
        let mut complete = vec![];
        let writer = Writer::begin(&mut complete, &header);
        finish_stream(writer, &mut complete);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let resumed = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            Sink::open(&path, true, &header, false)
        };
        for len in (0..complete.len()).step_by(7) {
            let mut sink = resumed(&complete[..len]).unwrap();
            let mut writer = sink.writer(&header).unwrap().unwrap();
            let mut out = vec![];
            // The file ended between a data frame and the zero frame that follows it.
            if writer.position() % 8192 != 0 {
                let at = writer.position();
                writer.zero(&mut out, at, 4096);
            }
            finish_stream(writer, &mut out);
            sink.write(&mut out).unwrap();
            assert!(std::fs::read(&path).unwrap() == complete, "truncated to {len}");
        }
        assert!(
            resumed(&complete).unwrap().writer(&header).unwrap().is_none(),
            "the file is already complete"
        );
        // A file with other contents is never overwritten.
        assert_eq!(resumed(b"something else altogether").err().unwrap().code, ErrorCode::INVALID_STREAM);
        assert_eq!(std::fs::read(&path).unwrap(), b"something else altogether");
        std::fs::write(&path, &complete).unwrap();
        let other = Begin { volume: "w".into(), ..header.clone() };
        assert_eq!(Sink::open(&path, true, &other, false).err().unwrap().exit, exit::CONFLICT);
        assert!(Sink::open(&path, false, &header, false).err().unwrap().fix.contains("--resume"));
        assert!(std::fs::read(&path).unwrap() == complete);
    }

    #[test]
    fn only_long_runs_of_zeroes_become_zero_frames() {
        assert_eq!(zero_runs(&[0; 4096]), [(4096, true)]);
        let mut bytes = vec![1; 4096];
        bytes.extend(vec![0; 4096]);
        bytes.extend(vec![1; 4096]);
        assert_eq!(zero_runs(&bytes), [(12_288, false)]);
        bytes.extend(vec![0; 65_536]);
        assert_eq!(zero_runs(&bytes), [(12_288, false), (65_536, true)]);
    }
}
