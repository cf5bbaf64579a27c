//! Formatting drives and reading their superblocks.
//!
//! The `store` crate plans the layout and the writes, and this module executes the plan with blocking I/O.
//! Every request to format a drive ends here, where it is checked against the [definition](usage) of an unused device.

use event_loop::device::slices::{self, Reader};
use event_loop::device::{self, Access, DeviceError, Drive, growth, signature};
use os::devices::usage;
use os::helper::Refusal;
use proto::limits::{BLOCK, DRIVE_MIN};
use proto::text::format_size;
use proto::{ClusterId, DriveId, NodeId, PageBuf};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use store::event::Failure;
use store::format::superblock::Superblock;
use store::format::{FormatParams, FormatStep, mkfs};
use store::inspect::InspectError;
use store::layout::{Layout, LayoutError, SUPERBLOCK_PAGES};

/// Combined size in bytes of the two superblock copies at the start of a drive.
pub(super) const SUPERBLOCK_BYTES: u64 = 2 * SUPERBLOCK_PAGES * BLOCK as u64;
const _: () = assert!(2 * signature::SUPERBLOCK_OFFSETS[1] as u64 == SUPERBLOCK_BYTES);
/// Number of pages zeroed per write.
const ZERO_BATCH_PAGES: usize = 256;

/// The reason why a drive could not be formatted.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum FormatError {
    /// The device could not be opened or locked.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// A system call failed.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// The path does not exist, and no size was given for creating a file.
    #[error("{path}: does not exist. {}", .tool.new_file())]
    NoSize { path: PathBuf, tool: Tool },
    /// The path is the name of a device, but no such device exists.
    #[error("{0}: there is no such device. Choose a device that `blockctl drive list --available` offers")]
    NoDevice(PathBuf),
    /// The drive holds the data that `contents` describes, and formatting was not forced.
    #[error("{path}: contains {contents}. Nothing was changed. To overwrite it: {}", .tool.force())]
    Occupied { path: PathBuf, contents: String, tool: Tool },
    /// The request is valid, but the helper opens this device or file only if root on the host has made the request.
    #[error("{path}: {refusal}")]
    NeedsConsent { path: PathBuf, refusal: Refusal },
    /// The device has a user, or may have one. Force does not override this, because the user would overwrite the drive.
    #[error(
        "{path}: is {usage}. Nothing was changed, and --force does not override this. Choose a device that `blockctl \
         drive list --available` offers"
    )]
    Used { path: PathBuf, usage: String },
    /// No layout fits a drive of this size.
    #[error("{path}: unsupported size of {}. {}", format_size(*.size), size_remedy(*.source))]
    Layout { path: PathBuf, size: u64, source: LayoutError },
    /// The drive is too small for this many slices.
    #[error(
        "{path}: {} is too small for {slices} slices of at least {} each. Use fewer slices",
        format_size(*.size), format_size(DRIVE_MIN)
    )]
    TooManySlices { path: PathBuf, size: u64, slices: u8 },
}

fn size_remedy(error: LayoutError) -> String {
    match error {
        LayoutError::TooSmall => format!("Use a drive of at least {}", format_size(DRIVE_MIN)),
        _ => error.to_string(),
    }
}

/// The program that the operator used, so that error messages can suggest its options.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tool {
    /// `blockctl drive add`.
    Blockctl,
    /// `blockd format`.
    BlockdFormat,
}

impl Tool {
    const fn force(self) -> &'static str {
        match self {
            Tool::Blockctl => "blockctl drive add PATH --force=REASON",
            Tool::BlockdFormat => "blockd format --force",
        }
    }
    const fn new_file(self) -> &'static str {
        match self {
            Tool::Blockctl => "Check the path. `blockctl drive list --available` shows the unused devices",
            Tool::BlockdFormat => "To create a file, give its size: --size 10GiB",
        }
    }
}

/// Parameters of [`format()`].
#[derive(Clone, Debug)]
pub struct FormatOptions {
    /// The program that requested the format.
    pub tool: Tool,
    /// The cluster that will own the drive.
    pub cluster: ClusterId,
    /// The node that will own the drive.
    pub node: NodeId,
    /// Size in bytes of the file to create if the path does not exist.
    pub size: Option<u64>,
    /// Whether a new file gets all its space allocated now instead of being sparse.
    pub preallocate: bool,
    /// Whether to overwrite existing data.
    pub force: bool,
    /// The number of slices, from 1 to [`SLICES_MAX`](proto::limits::SLICES_MAX).
    pub slices: u8,
}

/// Description of a newly formatted drive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Formatted {
    /// The new, random drive id.
    pub drive: DriveId,
    /// Size of the drive in bytes.
    pub size: u64,
    /// Size of the journals of all slices in bytes.
    pub journal: u64,
    /// Number of extents that all slices have for data.
    pub extents: u64,
}

/// Opens the drive for formatting, creating a file if the path does not exist and `options` give a size.
/// Returns the drive with its size in bytes and the future layout of each slice.
///
/// # Errors
/// Fails if the drive is in use, is too small, or holds data without `force`.
pub(crate) fn prepare(path: &Path, options: &FormatOptions) -> Result<(File, u64, Layout), FormatError> {
    let failed = |source| FormatError::Io { path: path.into(), source };
    if !path.try_exists().map_err(failed)? {
        // A mistyped device must not become a file, which `/dev` would keep in memory.
        if path.starts_with("/dev") && !path.starts_with("/dev/shm") {
            return Err(FormatError::NoDevice(path.into()));
        }
        let size =
            options.size.ok_or_else(|| FormatError::NoSize { path: path.into(), tool: options.tool })?;
        layout(path, size, options.slices)?;
        device::create_file(path, size, options.preallocate).map_err(failed)?;
    }
    if let Some(usage) = os::helper::find_user(path) {
        return Err(FormatError::Used { path: path.into(), usage });
    }
    let drive = device::open(path, Access::ReadWrite, Duration::from_secs(1));
    let drive = drive.map_err(|error| explain_refusal(error, options))?;
    let size = drive.size;
    let layout = layout(path, size, options.slices)?;
    let file = File::from(drive.fd);
    if !options.force
        && let Some(contents) = existing_contents(path, &file, size).map_err(failed)?
    {
        return Err(FormatError::Occupied { path: path.into(), contents, tool: options.tool });
    }
    Ok((file, size, layout))
}

/// Converts the error of an open, which the helper may have refused.
fn explain_refusal(error: DeviceError, options: &FormatOptions) -> FormatError {
    let DeviceError::Io { path, source } = &error else { return error.into() };
    match Refusal::of(source) {
        Some(Refusal::NeedsConsent(Some(contents))) if !options.force => {
            FormatError::Occupied { path: path.clone(), contents: contents.clone(), tool: options.tool }
        }
        Some(refusal @ Refusal::NeedsConsent(_)) => {
            FormatError::NeedsConsent { path: path.clone(), refusal: refusal.clone() }
        }
        _ => error.into(),
    }
}

/// Formats the drive at `path`, creating a file if the path does not exist.
///
/// # Errors
/// Fails if the drive is in use, is too small, holds data without `force`, or cannot be written.
pub fn format(path: &Path, options: &FormatOptions) -> Result<Formatted, FormatError> {
    let failed = |source| FormatError::Io { path: path.into(), source };
    let (file, size, layout) = prepare(path, options)?;
    let random = os::random_u64().map_err(failed)?;
    let slices = options.slices;
    let id = if slices == 1 { DriveId(random) } else { DriveId::for_sliced(random) };
    let params =
        FormatParams { size, cluster: options.cluster, node: options.node, drive: id, journal: None };
    let steps = if slices == 1 { store::format(&params) } else { mkfs::format_sliced(&params, slices) };
    for step in steps.map_err(|source| FormatError::Layout { path: path.into(), size, source })? {
        execute_step(&file, step).map_err(failed)?;
    }
    let journal = u64::from(slices) * layout.journal_pages * BLOCK as u64;
    Ok(Formatted {
        drive: id,
        size,
        journal,
        extents: u64::from(slices) * u64::from(layout.usable_extents()),
    })
}

fn layout(path: &Path, size: u64, slices: u8) -> Result<Layout, FormatError> {
    let planned = if slices == 1 { Layout::for_size(size, None) } else { mkfs::slice_layout(size, slices) };
    planned.map_err(|source| match source {
        LayoutError::TooSmall if slices > 1 => FormatError::TooManySlices { path: path.into(), size, slices },
        _ => FormatError::Layout { path: path.into(), size, source },
    })
}

/// Describes the existing data on a drive, or returns `None` if it looks empty.
fn existing_contents(path: &Path, file: &File, size: u64) -> io::Result<Option<String>> {
    let contents = usage::contents(path, file, size)?;
    if contents != Some(signature::BLOCKD) {
        return Ok(contents.map(String::from));
    }
    Ok(Some(match read_superblock(file)? {
        Ok(found) => {
            let cluster = crate::state_dir::format_cluster(found.cluster);
            format!("a blockd drive ({}) of host {} in cluster {cluster}", found.drive, found.node)
        }
        Err(Failure::NoSuperblock) => "a blockd drive with damaged superblocks".into(),
        Err(failure) => format!("a blockd drive that this version cannot read ({failure})"),
    }))
}

/// Reads the newer of the two superblock copies. The outer error is an I/O error, and the inner one means
/// that no copy is usable.
pub fn read_superblock(file: &File) -> io::Result<Result<Superblock, Failure>> {
    newest_superblock(&Reader::at(file.try_clone()?, 0))
}

fn newest_superblock(file: &Reader) -> io::Result<Result<Superblock, Failure>> {
    Ok(newest_copy(file)?.map(|(_, superblock)| superblock))
}

/// Returns the newest superblock and the number of its copy. An I/O error counts only if no copy is valid.
fn newest_copy(file: &Reader) -> io::Result<Result<(u8, Superblock), Failure>> {
    // A copy in another format version may be longer than one page, but a bad sector behind a copy must not hide it.
    let pages = usize::try_from(SUPERBLOCK_PAGES).expect("a small constant");
    let read = &mut |offset: u64, _: u32| {
        file.read_pages(offset, pages).or_else(|_| file.read_pages(offset, 1)).map(PageBuf::freeze)
    };
    match store::inspect::superblock(read) {
        Ok(found) => Ok(Ok(found)),
        Err(InspectError::Format(failure)) => Ok(Err(failure)),
        Err(InspectError::Read(error)) => Err(error),
    }
}

/// The reason why a drive's superblock could not be read.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages explain the fields")]
pub enum SuperblockError {
    /// Reading failed.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "{path}: has {size} bytes, less than the {SUPERBLOCK_BYTES} that the superblocks need, so it is \
         truncated or is not a blockd drive. Nothing was changed. Check the path, or restore a complete copy"
    )]
    /// The drive is too small to hold the superblocks.
    Truncated { path: PathBuf, size: u64 },
    /// Neither copy is a valid superblock of a supported format.
    #[error("{path}: {source}. {}", remedy(.source))]
    Bad { path: PathBuf, source: Failure },
    #[error(
        "{path}: begins with slice {index} of drive {drive}, so it is only a part of that drive. Nothing was \
         changed. Use the path of the whole drive"
    )]
    /// The device begins with a slice other than the first.
    NotFirstSlice { path: PathBuf, drive: DriveId, index: u8 },
    #[error(
        "{path}: slice {index} of drive {drive} should begin at byte {offset}, which holds {found}. Nothing was \
         changed. The drive was partly overwritten; replace it (docs/guides/hosts-and-drives.md#replace-a-drive)"
    )]
    /// A slice is missing, or something else is in its place.
    BadSlice { path: PathBuf, drive: DriveId, index: u8, offset: u64, found: String },
}

/// Returns advice for the operator about a drive that cannot be mounted or has failed.
#[must_use]
pub fn remedy(failure: &Failure) -> &'static str {
    match failure {
        Failure::Foreign(_) => {
            "Nothing was changed. Check that the path names the intended disk. To adopt a drive from another \
             host of this cluster: blockctl drive add --no-format PATH"
        }
        Failure::NoSuperblock => {
            "Nothing was changed. Check that the path names the intended disk, because device names can \
             change at boot"
        }
        Failure::Shrunk { .. } => "Nothing was changed. Restore the device to its original size",
        Failure::UnsupportedVersion(_) => {
            "Nothing was changed. Only the build that wrote the drive can read it. Back up or export its volumes \
             with that build, and restore them with this one: see \"Move to a new cluster\" in \
             docs/guides/upgrade.md. To erase the drive: blockctl drive add PATH --force=REASON"
        }
        Failure::DuplicateId => {
            "The drive that was mounted first keeps serving. Remove the copy, or reformat it: blockctl \
             drive add PATH --force=REASON"
        }
        Failure::Removed => {
            "Remove the drive from the machine and from blockd.toml, or reformat it: blockctl drive add PATH \
             --force=REASON"
        }
        Failure::UnknownFeatures(_) => {
            "Nothing was changed. Run the blockd version that wrote it, or a newer one"
        }
        Failure::LogFull => {
            "This is a bug in blockd. Report it with the output of blockd inspect, and keep the drive until its \
             volumes are healthy again"
        }
        Failure::JournalLost | Failure::TableLost(_) | Failure::ChecksumsLost(_) | Failure::Inconsistent => {
            "Its data cannot be trusted. If volumes are unavailable after a power failure, keep the drive as it is \
             and run: blockctl recovery rescue --dry-run. If the other copies are healthy, replace the drive, or \
             reformat it: blockctl drive add PATH --force=REASON"
        }
        Failure::Io { .. } | Failure::Flush { .. } | Failure::Hung { .. } => {
            "Check the kernel log, and replace the drive if it keeps failing"
        }
    }
}

/// Reads the newer superblock copy of an open drive.
///
/// # Errors
/// Fails if the drive is too small, cannot be read, or has no valid superblock.
pub fn drive_superblock(drive: &Drive) -> Result<Superblock, SuperblockError> {
    let path = || drive.path.clone();
    if drive.size < SUPERBLOCK_BYTES {
        return Err(SuperblockError::Truncated { path: path(), size: drive.size });
    }
    let read = || newest_superblock(&Reader::new(drive)?);
    let found = read().map_err(|source| SuperblockError::Io { path: path(), source })?;
    found.map_err(|source| SuperblockError::Bad { path: path(), source })
}

/// Divides an open drive into its slices, each with its superblock. `first` is the drive's own superblock.
///
/// # Errors
/// Fails unless every slice is complete and in its place.
pub fn checked_slices(drive: Drive, first: &Superblock) -> Result<Vec<(Drive, Superblock)>, SuperblockError> {
    let path = drive.path.clone();
    let id = first.drive;
    if let Some(slice) = first.slice.filter(|slice| slice.index > 0) {
        return Err(SuperblockError::NotFirstSlice { path, drive: id.whole(|_| true), index: slice.index });
    }
    if drive.size < first.device_bytes() {
        let source = Failure::Shrunk { formatted: first.device_bytes(), current: drive.size };
        return Err(SuperblockError::Bad { path, source });
    }
    // An interrupted adoption leaves slices with different owners. Each store checks its own when it is mounted.
    let is_slice = |found: &Superblock, index| {
        Superblock { node: first.node, ..found.clone() }.is_slice_of(first, index)
    };
    let check = |(index, slice): (u8, Drive)| {
        let found = match drive_superblock(&slice) {
            Ok(found) if first.slice.is_none() || is_slice(&found, index) => {
                return within_device(slice, found);
            }
            Ok(found) => format!("the superblock of {}", found.drive),
            Err(SuperblockError::Bad { source: Failure::NoSuperblock, .. }) => "no superblock".into(),
            Err(error) => return Err(error),
        };
        Err(SuperblockError::BadSlice { path: path.clone(), drive: id, index, offset: slice.offset, found })
    };
    let slices =
        slices::split(drive, first).map_err(|source| SuperblockError::Io { path: path.clone(), source })?;
    (0..).zip(slices).map(check).collect()
}

/// Checks that the device still has the ranges by which a slice has grown, and counts them in the slice's size.
fn within_device(mut slice: Drive, found: Superblock) -> Result<(Drive, Superblock), SuperblockError> {
    if slice.reach < found.layout.end() {
        let [formatted, current] =
            [found.layout.end(), slice.reach].map(|bytes| slice.offset.saturating_add(bytes));
        return Err(SuperblockError::Bad {
            path: slice.path,
            source: Failure::Shrunk { formatted, current },
        });
    }
    slice.size = slice.size.max(growth::occupied(&found.layout));
    Ok((slice, found))
}

/// Durably makes `node` the owner of a drive or slice. The next mount treats it as after a power failure.
pub(crate) fn set_owner(slice: &Drive, node: NodeId) -> io::Result<()> {
    let reader = Reader::new(slice)?;
    let (current, old) = newest_copy(&reader)?.map_err(|failure| io::Error::other(failure.to_string()))?;
    let mut new = Superblock { node, trusted: false, boot_id: [0; 16], ..old };
    // The older copy goes first, so that a torn write never destroys the only current one.
    for slot in [1 - current, current] {
        new.sequence += 1;
        reader.file.write_all_at(new.encode().bytes(), reader.start + Layout::superblock(slot))?;
        reader.file.sync_data()?;
    }
    Ok(())
}

/// Executes one step of the plan. Zeroes are really written, even to a file, so that a journal write never
/// waits for the file system to allocate space. That would be slow and could fail.
fn execute_step(file: &File, step: FormatStep) -> io::Result<()> {
    match step {
        FormatStep::Zero { offset, length } => write_zeroes(file, offset, length),
        FormatStep::Write { offset, bytes } => file.write_all_at(bytes.bytes(), offset),
        FormatStep::Flush => file.sync_data(),
    }
}

fn write_zeroes(file: &File, mut offset: u64, length: u64) -> io::Result<()> {
    let zeroes = PageBuf::zeroed(ZERO_BATCH_PAGES);
    let end = offset + length;
    while offset < end {
        let n = usize::try_from(end - offset).map_or(zeroes.bytes().len(), |n| n.min(zeroes.bytes().len()));
        file.write_all_at(&zeroes.bytes()[..n], offset)?;
        offset += n as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::text::parse_size;

    fn options() -> FormatOptions {
        FormatOptions {
            tool: Tool::Blockctl,
            cluster: ClusterId(7),
            node: NodeId(3),
            size: Some(256 << 20),
            preallocate: false,
            force: false,
            slices: 1,
        }
    }

    fn slices_at(path: &Path) -> Result<Vec<(DriveId, u64)>, String> {
        let drive = device::open(path, Access::ReadOnly, Duration::from_secs(5)).unwrap();
        let slices = drive_superblock(&drive).and_then(|first| checked_slices(drive, &first));
        Ok(slices.map_err(|e| e.to_string())?.iter().map(|(slice, _)| (slice.id, slice.offset)).collect())
    }

    #[test]
    fn a_sliced_drive_is_refused_unless_every_slice_is_in_its_place() {
        const SLICE: u64 = 256 << 20;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        let sliced = FormatOptions { size: Some(2 * SLICE), slices: 2, ..options() };
        let too_many = format(&path, &FormatOptions { slices: 3, ..sliced.clone() });
        assert!(matches!(too_many, Err(FormatError::TooManySlices { .. })) && !path.exists());
        let old = format(&path, &sliced).unwrap().drive;
        assert_eq!(slices_at(&path), Ok(vec![(old, 0), (old.slice(1), SLICE)]));

        let file = File::options().read(true).write(true).open(&path).unwrap();
        let superblock_at = |offset| {
            let mut page = vec![0; BLOCK];
            file.read_exact_at(&mut page, offset).unwrap();
            page
        };
        let old_second = superblock_at(SLICE);
        // This is the state just before the last write of a format, and it needs no force.
        file.write_all_at(&[0; BLOCK], 0).unwrap();
        assert!(slices_at(&path).unwrap_err().contains("not a blockd drive"));
        let new = format(&path, &sliced).unwrap().drive;
        let first = superblock_at(0);
        let second = superblock_at(SLICE);
        for (pages, expected) in [
            ([&first, &old_second], format!("holds the superblock of {}", old.slice(1))),
            ([&first, &first], format!("holds the superblock of {new}")),
            ([&first, &vec![0; BLOCK]], format!("slice 1 of drive {new} should begin at byte {SLICE}")),
            ([&second, &first], format!("begins with slice 1 of drive {new}")),
        ] {
            file.write_all_at(pages[0], 0).and_then(|()| file.write_all_at(pages[1], SLICE)).unwrap();
            let error = slices_at(&path).unwrap_err();
            assert!(error.contains(&expected), "{error}");
        }
        file.write_all_at(&first, 0).and_then(|()| file.set_len(2 * SLICE - 4096)).unwrap();
        assert!(slices_at(&path).unwrap_err().contains("but was formatted with 536870912"));
    }

    #[test]
    fn formats_a_new_file_and_reformats_only_with_force() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        let f = format(&path, &options()).unwrap();
        assert_eq!((f.size, f.journal), (256 << 20, 4 << 20));
        let taken = std::fs::metadata(&path).unwrap().blocks() * 512;
        assert!(
            (4 << 20..8 << 20).contains(&taken),
            "only the superblocks and the journal are allocated: {taken}"
        );
        let drive = device::open(&path, Access::ReadOnly, Duration::ZERO).unwrap();
        let s = drive_superblock(&drive).unwrap();
        assert_eq!((s.cluster, s.node, s.drive), (ClusterId(7), NodeId(3), f.drive));
        drop(drive);
        let again = format(&path, &options()).unwrap_err().to_string();
        assert!(
            again.contains("To overwrite it: blockctl drive add PATH --force=REASON")
                && again.contains("contains a blockd drive")
                && again.contains("of host n3 in cluster 0"),
            "{again}"
        );
        let by_hand =
            format(&path, &FormatOptions { tool: Tool::BlockdFormat, ..options() }).unwrap_err().to_string();
        assert!(by_hand.ends_with("To overwrite it: blockd format --force"), "{by_hand}");
        let forced = format(&path, &FormatOptions { force: true, ..options() }).unwrap();
        assert_ne!(forced.drive, f.drive);
    }

    #[test]
    fn an_unreadable_sector_does_not_hide_an_intact_superblock() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        let formatted = format(&path, &options()).unwrap();
        // Reads beyond the end of a file fail, as those of a bad sector do.
        let file = File::options().read(true).write(true).open(&path).unwrap();
        file.set_len(BLOCK as u64).unwrap();
        assert_eq!(read_superblock(&file).unwrap().unwrap().drive, formatted.drive);
        file.write_all_at(&[0; BLOCK], 0).unwrap();
        assert!(read_superblock(&file).is_err(), "an unreadable drive must not look empty");
    }

    #[test]
    fn a_drive_with_an_unreadable_superblock_is_neither_offered_nor_formatted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        format(&path, &options()).unwrap();
        let file = File::options().read(true).write(true).open(&path).unwrap();
        let mut superblock = vec![0; BLOCK];
        file.read_exact_at(&mut superblock, 0).unwrap();
        let with_byte = |offset: usize, value: u8| {
            let mut page = superblock.clone();
            page[offset] = value;
            page
        };
        // The magic begins at byte 0, and the format number at byte 12.
        for (offset, page, expected) in [
            (0, with_byte(12, 1), "contains a blockd drive"),
            (0, with_byte(12, 200), "contains a blockd drive"),
            (Layout::superblock(1), with_byte(12, 200), "contains a blockd drive"),
            (Layout::superblock(1), with_byte(0, 0), "contains unrecognized data"),
            // Only the journal is left.
            (SUPERBLOCK_BYTES, vec![1; BLOCK], "contains unrecognized data"),
        ] {
            write_zeroes(&file, 0, SUPERBLOCK_BYTES).unwrap();
            file.write_all_at(&page, offset).unwrap();
            let listed = os::devices::inventory::at(&path).unwrap();
            assert!(listed.reason.is_some(), "{listed:?}");
            let error = format(&path, &options()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn force_does_not_format_a_device_that_has_a_user() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("vm-100-disk-0.raw");
        device::create_file(&path, DRIVE_MIN, false).unwrap();
        let forced = format(&path, &FormatOptions { force: true, ..options() });
        assert!(matches!(forced, Err(FormatError::Used { .. })), "{forced:?}");
    }

    #[test]
    fn existing_file_system_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk");
        let mut bytes = vec![0; 256 << 20];
        bytes[1080..1082].copy_from_slice(&[0x53, 0xef]);
        std::fs::write(&path, &bytes).unwrap();
        let e = format(&path, &options()).unwrap_err().to_string();
        assert!(e.contains("contains an ext2, ext3 or ext4 file system. Nothing was changed"), "{e}");
        assert!(std::fs::read(&path).unwrap() == bytes);
    }

    #[test]
    fn a_drive_in_use_or_too_small_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        let small = FormatOptions { size: Some(1 << 20), ..options() };
        assert!(matches!(format(&path, &small), Err(FormatError::Layout { .. })));
        assert!(!path.exists(), "no file was created");
        assert!(matches!(
            format(&path, &FormatOptions { size: None, ..options() }),
            Err(FormatError::NoSize { .. })
        ));
        format(&path, &options()).unwrap();
        let _held = device::open(&path, Access::ReadWrite, Duration::ZERO).unwrap();
        let forced = format(&path, &FormatOptions { force: true, ..options() });
        assert!(matches!(forced, Err(FormatError::Device(DeviceError::InUse { .. }))));
    }

    #[test]
    fn a_mistyped_device_does_not_become_a_file() {
        let path = Path::new("/dev/nvme9n9-mistyped");
        let refused = format(path, &FormatOptions { tool: Tool::BlockdFormat, ..options() });
        assert!(matches!(refused, Err(FormatError::NoDevice(_))), "{refused:?}");
        assert!(!path.exists());
    }

    #[test]
    fn truncated_drive_is_reported_with_its_size_and_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("drive");
        format(&path, &options()).unwrap();
        for size in [0, 4096, 100_000] {
            std::fs::File::options().write(true).open(&path).unwrap().set_len(size).unwrap();
            let drive = device::open(&path, Access::ReadOnly, Duration::ZERO).unwrap();
            let e = drive_superblock(&drive).unwrap_err().to_string();
            let has = format!("drive: has {} bytes, less than the 131072", size / 4096 * 4096);
            assert!(e.contains(&has) && e.contains("Check the path"), "{e}");
            let e = crate::tools::inspect::inspect(drive, 0).unwrap_err().to_string();
            assert!(e.contains(&has), "{e}");
        }
        // A drive that is large enough for the superblocks is judged by their contents.
        std::fs::write(&path, vec![0; 1 << 20]).unwrap();
        let drive = device::open(&path, Access::ReadOnly, Duration::ZERO).unwrap();
        let e = drive_superblock(&drive).unwrap_err().to_string();
        assert!(e.contains("not a blockd drive: no superblock. Nothing was changed."), "{e}");
    }

    #[test]
    fn sizes_are_binary_unless_they_say_otherwise() {
        for (text, want) in [
            ("4096", 4096),
            ("10GiB", 10 << 30),
            ("10G", 10 << 30),
            ("2Ki", 2048),
            ("1MB", 1_000_000),
            ("7B", 7),
        ] {
            assert_eq!(parse_size(text), Ok(want), "{text}");
        }
        for bad in ["", "G", "1X", "1Gx", "99999999T", "-1", "7b"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }
}
