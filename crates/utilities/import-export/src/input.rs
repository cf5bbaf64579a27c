//! The input of an import.
//!
//! A stream is read twice: once to validate all of it, and once to apply it. Input that cannot be rewound,
//! such as a pipe, is first copied to an unlinked temporary file.

use crate::cluster::parse_snapshot_id;
use crate::stream::{Begin, Item, Reader, StreamError};
use crate::{Ranges, Result, interrupt};
use errors::{ErrorCode, Failure};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

const BUFFER_BYTES: usize = 1 << 20;

/// A stream that has been read to its end without an error.
pub struct ValidatedStream {
    file: File,
    /// The first frame, which names the snapshots.
    pub header: Begin,
    /// The ranges of the volume that the stream writes or zeroes.
    pub ranges: Ranges,
    /// The bytes of data in the stream, without its zeroes.
    pub data_bytes: u64,
}

pub fn invalid_stream(error: &StreamError) -> Failure {
    let fix = match error {
        StreamError::Magic => "check the file; for a disk image, use `blockctl volume import`",
        _ => "export the snapshot again",
    };
    Failure::new(ErrorCode::INVALID_STREAM, format!("invalid snapshot stream: {error}")).fix(fix)
}

impl ValidatedStream {
    /// Reads and validates the stream at `path`, or on stdin if that is `-`.
    pub fn open(path: &Path) -> Result<ValidatedStream> {
        let io_error = |error| Failure::io(path.display(), &error);
        let file = if path == Path::new("-") {
            spool(&mut std::io::stdin().lock())?
        } else {
            let mut file = File::open(path).map_err(io_error)?;
            if file.metadata().map_err(io_error)?.is_file() { file } else { spool(&mut file)? }
        };
        let mut header = None;
        let mut ranges = Ranges::default();
        let mut data_bytes = 0;
        read_items(&file, |item| {
            match item {
                Item::Begin(begin) => header = Some(*begin),
                Item::Data { offset, bytes } => {
                    ranges.push(offset, bytes.len() as u64);
                    data_bytes += bytes.len() as u64;
                }
                Item::Zero { offset, length } => ranges.push(offset, length),
                Item::End(_) => {}
            }
            Ok(())
        })?;
        let header = header.expect("a complete stream starts with a header");
        let ids_are_valid =
            [&header.to].into_iter().chain(&header.from).all(|point| parse_snapshot_id(&point.id).is_some());
        if !ids_are_valid || !(12..64).contains(&header.chunk_shift) {
            return Err(invalid_stream(&StreamError::Malformed(0, "invalid snapshot ID or chunk size")));
        }
        // Messages quote these names, and no cluster accepts a name with a control character.
        let base = header.from.as_ref().map_or("", |from| &from.name);
        if [&header.volume, &header.to.name, base].iter().any(|name| name.contains(char::is_control)) {
            return Err(invalid_stream(&StreamError::Malformed(0, "a name has a control character")));
        }
        Ok(ValidatedStream { file, header, ranges, data_bytes })
    }

    /// Reads the stream again. Checksums are verified again too, in case the file has changed.
    pub fn for_each_item(&self, handle: impl FnMut(Item) -> Result<()>) -> Result<()> {
        read_items(&self.file, handle)
    }
}

fn read_items(mut file: &File, mut handle: impl FnMut(Item) -> Result<()>) -> Result<()> {
    let io_error = |error| Failure::io("the stream", &error);
    file.seek(SeekFrom::Start(0)).map_err(io_error)?;
    let mut reader = Reader::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let len = file.read(&mut buffer).map_err(io_error)?;
        if len == 0 {
            return reader.finish().map_err(|error| invalid_stream(&error));
        }
        let mut input = &buffer[..len];
        while let Some(item) = reader.next(&mut input).map_err(|error| invalid_stream(&error))? {
            handle(item)?;
        }
        interrupt::check()?;
    }
}

/// Copies `input` to a temporary file that has no name, so that it disappears when this process exits.
fn spool(input: &mut dyn Read) -> Result<File> {
    let io_error = |error| Failure::io(std::env::temp_dir().display(), &error);
    let mut file = tempfile::tempfile().map_err(io_error)?;
    std::io::copy(input, &mut file).map_err(io_error)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::{SnapshotRef, Writer};
    use std::io::Write;

    fn sample(volume: &str) -> Vec<u8> {
        let point = |n: u8| SnapshotRef { name: "s".into(), id: format!("{n:032x}"), created_ms: 1 };
        let begin = Begin {
            format: crate::stream::FORMAT,
            requires: vec![],
            cluster: "lab".into(),
            volume: volume.into(),
            size: 1 << 20,
            chunk_shift: 28,
            from: Some(point(1)),
            to: point(2),
        };
        let mut out = vec![];
        let mut writer = Writer::begin(&mut out, &begin);
        writer.data(&mut out, 4096, &[7; 8192]);
        writer.zero(&mut out, 12_288, 4096);
        writer.data(&mut out, 65_536, &[9; 4096]);
        writer.end(&mut out);
        out
    }

    fn open(bytes: &[u8]) -> Result<ValidatedStream> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        File::create(&path).unwrap().write_all(bytes).unwrap();
        ValidatedStream::open(&path)
    }

    #[test]
    fn an_intact_stream_can_be_reread_and_a_damaged_one_is_refused() {
        let bytes = sample("v");
        let stream = open(&bytes).unwrap();
        assert_eq!(stream.ranges.iter().collect::<Vec<_>>(), [(4096, 12_288), (65_536, 4096)]);
        let mut count = 0;
        stream
            .for_each_item(|_| {
                count += 1;
                Ok(())
            })
            .unwrap();
        assert_eq!((count, stream.header.to.id.as_str()), (5, "00000000000000000000000000000002"));
        for len in 0..bytes.len() {
            assert_eq!(open(&bytes[..len]).err().unwrap().code, ErrorCode::INVALID_STREAM);
        }
        for offset in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[offset] ^= 1;
            assert_eq!(open(&flipped).err().unwrap().code, ErrorCode::INVALID_STREAM, "byte {offset}");
        }
    }

    #[test]
    fn a_name_with_a_control_character_is_refused() {
        assert_eq!(open(&sample("\x1b[2J")).err().unwrap().code, ErrorCode::INVALID_STREAM);
    }

    #[test]
    fn piped_input_is_spooled_to_a_file() {
        let mut file = spool(&mut &b"abc"[..]).unwrap();
        file.seek(SeekFrom::Start(0)).unwrap();
        let mut text = String::new();
        file.read_to_string(&mut text).unwrap();
        assert_eq!(text, "abc");
    }
}
