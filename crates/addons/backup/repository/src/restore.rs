//! Restoring a backup, in full or as the difference from another.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::backup::is_zero;
use crate::error::split_damage;
use crate::format::chunks::{Found, GROUP_CONCURRENCY};
use crate::format::index::{Counted, Ref, page_at};
use crate::format::patch::{Mask, PageEntry, Patch};
use crate::format::unique;
use crate::{
    BoxFuture, Control, Damage, Donors, Error, Manifest, Repository, Result, Source, blocking, lock, to_usize,
};

/// The number of index pages that are fetched together.
const PAGE_CONCURRENCY: usize = 8;
/// The granularity of the holes in a restored file, and of the differences that are written over known contents.
const HOLE_SIZE: usize = 64 << 10;

/// Where a backup is restored to. Calls run concurrently, never overlap, and stay within the backup's size.
pub trait Sink: Send + Sync {
    /// Writes at most one chunk.
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, io::Result<()>>;

    /// Makes a range read as zeros. It covers at most one index page, which is 1 GiB by default.
    fn zero(&self, offset: u64, length: u64) -> BoxFuture<'_, io::Result<()>>;

    /// Records that the backup has lost a range of at most one index page. The range must not keep its contents. Only a
    /// restore with [`RestoreOptions::skips_damaged`] calls this.
    fn lose(&self, _offset: u64, _length: u64) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { Err(io::Error::new(io::ErrorKind::Unsupported, "it cannot record lost data")) })
    }

    /// Makes all completed calls durable. It is called once, at the end.
    fn flush(&self) -> BoxFuture<'_, io::Result<()>>;
}

/// The previous contents of the sink, and the handling of damage. By default the sink must read as zeros, like a new
/// volume, and a damaged chunk fails the restore unless the repository has its content elsewhere.
#[derive(Clone, Default)]
pub struct RestoreOptions {
    /// The sink holds exactly this backup, so only the difference is written. If the sizes differ, resize the
    /// sink first; an added part must read as zeros. If this backup is gone or its index is damaged, the restore
    /// overwrites everything instead. After an interruption, finish with the same two backups or use `overwrite`.
    pub base: Option<String>,
    /// The sink's content is unknown, so every byte is written or zeroed. This overrides `base`.
    pub overwrite: bool,
    /// Resumes an interrupted restore at this offset. Take it from [`Progress::done`](crate::Progress::done), and
    /// flush the sink before you record it.
    pub start: u64,
    /// Reads the sink, whose content is unknown but probably similar. Each chunk that has the backup's hash is kept, and
    /// only the others are downloaded. A read that fails with [`io::ErrorKind::InvalidData`] counts as a difference. This
    /// overrides `base`.
    pub present: Option<Arc<dyn Source>>,
    /// The images in which the content of a damaged chunk is sought.
    pub donors: Option<Arc<dyn Donors>>,
    /// Whether data that is found nowhere is passed to [`Sink::lose`], instead of failing the restore.
    pub skips_damaged: bool,
}

/// Brings a range of the sink up to date.
enum Step {
    /// A group of chunks, which are read together.
    Write(Vec<Update>),
    Zero(Range<u64>),
    /// The index page of this range is unreadable.
    Lose(Range<u64>),
    /// Everything below this offset needs no further step.
    Reached(u64),
}

/// The data that one chunk of the sink needs.
struct Update {
    range: Range<u64>,
    entry: PageEntry,
    /// Set if the sink already has all blocks but those of this patch.
    blocks: Option<Arc<Patch>>,
    /// The sink's content, if it has been read.
    present: Option<Bytes>,
}

impl Update {
    fn objects(&self) -> Vec<Ref> {
        self.blocks.as_ref().map_or_else(|| self.entry.objects().collect(), |patch| vec![patch.object])
    }
}

/// Returns the runs in which `data` differs from `present`, each with its offset.
fn differences(data: &Bytes, present: &[u8]) -> Vec<(usize, Bytes)> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (index, (new, old)) in data.chunks(HOLE_SIZE).zip(present.chunks(HOLE_SIZE)).enumerate() {
        let start = index * HOLE_SIZE;
        match runs.last_mut() {
            _ if new == old => {}
            Some(last) if last.end == start => last.end += new.len(),
            _ => runs.push(start..start + new.len()),
        }
    }
    runs.into_iter().map(|run| (run.start, data.slice(run))).collect()
}

struct Restore<'a> {
    repository: &'a Repository,
    sink: &'a dyn Sink,
    options: &'a RestoreOptions,
    control: &'a Control,
    range: Range<u64>,
    root: Vec<Counted>,
    /// The index of the sink's content, if that is known.
    base: Option<Vec<Counted>>,
}

impl Repository {
    /// Restores a backup to a sink of at least its size, and flushes the sink. Every chunk is authenticated.
    /// Pin the backup first if a prune could delete it meanwhile.
    ///
    /// # Errors
    ///
    /// [`Error::NoSuchBackup`], [`Error::DamagedBackup`] and [`Error::Cancelled`], among others.
    pub async fn restore(
        &self,
        id: &str,
        sink: &dyn Sink,
        options: &RestoreOptions,
        control: &Control,
    ) -> Result<Manifest> {
        let work = Box::pin(async {
            let manifest = self.manifest(id).await?;
            control.start(manifest.size);
            let range = options.start.min(manifest.size)..manifest.size;
            control.update(|progress| progress.done = range.start);
            let root = self.load_root(&manifest, control).await?;
            let base = self.sink_index(options, control).await?;
            Restore { repository: self, sink, options, control, range, root, base }.run().await?;
            // Data that a prune has freed meanwhile is not damage, and must not pass for a restore with lost ranges.
            if control.progress().lost_objects > 0 && options.skips_damaged {
                self.manifest(id).await?;
            }
            Ok(manifest)
        });
        let result = control.run(work).await;
        self.attribute(id, result).await
    }

    /// Restores a backup to a new sparse file with mode 0600. The file gets its name only when it is complete.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the file exists, and the errors of [`Repository::restore`].
    pub async fn restore_to_file(&self, id: &str, file: &Path, control: &Control) -> Result<Manifest> {
        Ok(self.write_file(id, file, &RestoreOptions::default(), control).await?.0)
    }

    /// Like [`Repository::restore_to_file`], but leaves zeros where the backup is damaged.
    /// Returns these byte ranges in ascending order.
    pub async fn salvage_to_file(&self, id: &str, file: &Path, control: &Control) -> Result<Vec<Range<u64>>> {
        let options = RestoreOptions { skips_damaged: true, ..RestoreOptions::default() };
        Ok(self.write_file(id, file, &options, control).await?.1)
    }

    async fn write_file(
        &self,
        id: &str,
        file: &Path,
        options: &RestoreOptions,
        control: &Control,
    ) -> Result<(Manifest, Vec<Range<u64>>)> {
        let size = self.manifest(id).await?.size;
        let target = file.to_owned();
        let sink = blocking(move || FileSink::create(target, size)).await?;
        let manifest = self.restore(id, &sink, options, control).await?;
        let lost = join_ranges(lock(&sink.lost).clone());
        blocking(move || sink.publish()).await?;
        Ok((manifest, lost))
    }

    /// Reads a whole backup into memory. It is meant for those of [`Repository::backup_blob`].
    pub async fn read_blob(&self, id: &str) -> Result<Bytes> {
        const MAX_SIZE: u64 = 4 << 30;
        let reader = self.reader(id, None).await?;
        match usize::try_from(reader.size()) {
            Ok(size) if reader.size() <= MAX_SIZE => reader.read_at(0, size).await,
            _ => Err(Error::Invalid(format!("backup {id} is too large for memory. Restore it to a file"))),
        }
    }

    async fn sink_index(&self, options: &RestoreOptions, control: &Control) -> Result<Option<Vec<Counted>>> {
        match &options.base {
            _ if options.overwrite || options.present.is_some() => Ok(None),
            None => Ok(Some(Vec::new())),
            Some(id) => match self.usable_manifest(id).await? {
                Some(base) => Ok(split_damage(self.load_root(&base, control).await)?.ok()),
                None => Ok(None),
            },
        }
    }
}

impl Restore<'_> {
    async fn run(&self) -> Result<()> {
        let geometry = self.repository.geometry;
        let pages = self.range.start / geometry.page_span()..geometry.pages(self.range.end);
        // Each group of pages is fetched to the end. A request that waited for the chunks before it could time out.
        let plan = |group: Vec<u64>| try_join_all(group.into_iter().map(|number| self.plan(number)));
        let plans = stream::iter(pages).chunks(PAGE_CONCURRENCY).then(plan).boxed();
        let flatten =
            |plans: Vec<Vec<Step>>| stream::iter(plans.into_iter().flatten()).map(Ok::<Step, Error>);
        let steps = plans.map_ok(flatten).try_flatten().boxed();
        // Steps are reported in order, so that the progress is an offset from which a restore can resume.
        let mut offsets = steps.map_ok(|step| self.apply(step)).try_buffered(GROUP_CONCURRENCY).boxed();
        while let Some(offset) = offsets.try_next().await? {
            self.control.update(|progress| progress.done = progress.done.max(offset));
        }
        self.sink.flush().await.map_err(sink_error)
    }

    /// The steps for the range of one index page.
    async fn plan(&self, number: u64) -> Result<Vec<Step>> {
        let repository = self.repository;
        let geometry = self.repository.geometry;
        let start = number * geometry.page_span();
        let end = (start + geometry.page_span()).min(self.range.end);
        let new = page_at(&self.root, number).object;
        let old = self.base.as_ref().map(|base| page_at(base, number).object);
        if old.is_some_and(|old| old.id == new.id) {
            return Ok(vec![Step::Reached(end)]);
        }
        let old = match old {
            Some(old) => split_damage(repository.load_page(old, self.control).await)?.ok(),
            None => None,
        };
        let entries = match split_damage(repository.load_page(new, self.control).await)? {
            Ok(entries) => entries,
            Err(damage) if self.options.skips_damaged => {
                self.note_damage(&damage).await;
                return Ok(vec![Step::Lose(start.max(self.range.start)..end)]);
            }
            Err(damage) => return Err(Error::Damaged(damage)),
        };
        let allocated = match &self.options.present {
            Some(present) => {
                let parts = present.allocated(start..end).await.map_err(sink_error)?;
                Some(Mask::of_chunks(geometry, &(start..end), &parts))
            }
            None => None,
        };

        let mut steps = Vec::new();
        let group_length = repository.group_length(self.control);
        for (slot, entry) in entries.into_iter().enumerate() {
            let offset = start + slot as u64 * geometry.chunk_size;
            let range = offset..(offset + geometry.chunk_size).min(end);
            let is_equal = old.as_ref().is_some_and(|old| old[slot].identity().id == entry.identity().id);
            if is_equal || range.is_empty() || range.end <= self.range.start {
                continue;
            }
            if entry.is_zero() {
                match steps.last_mut() {
                    _ if allocated.as_ref().is_some_and(|allocated| allocated[slot].is_empty()) => {}
                    Some(Step::Zero(last)) if last.end == range.start => last.end = range.end,
                    _ => steps.push(Step::Zero(range)),
                }
                continue;
            }
            let blocks = old.as_ref().and_then(|old| entry.patch_over(&old[slot]));
            let update = Update { range, entry, blocks, present: None };
            match steps.last_mut() {
                Some(Step::Write(group)) if group.len() < group_length => group.push(update),
                _ => steps.push(Step::Write(vec![update])),
            }
        }
        steps.push(Step::Reached(end));
        Ok(steps)
    }

    /// Reduces an update to what the sink lacks now. Returns `None` if the sink has the chunk.
    async fn reduce(&self, mut update: Update) -> Result<Option<Update>> {
        let Some(present) = &self.options.present else { return Ok(Some(update)) };
        let Range { start, end } = update.range;
        let data = match present.read(start, to_usize(end - start)).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Ok(Some(update)),
            result => result.map_err(sink_error)?,
        };

        let (id, data) = self.repository.identify_chunk(data).await?;
        if update.entry.describes(&self.repository.keys, id, &data) {
            return Ok(None);
        }
        if id == update.entry.chunk.id {
            update.blocks.clone_from(&update.entry.patch);
        }
        update.present = Some(data);
        Ok(Some(update))
    }

    /// Returns the bytes to write, each with its offset in the chunk. `parts` are the outcomes for [`Update::objects`].
    async fn pieces(&self, update: &Update, parts: Vec<Found>) -> Result<Vec<(usize, Bytes)>> {
        let parts = parts.into_iter().map(|part| part.map(|part| part.data));
        let parts = parts.collect::<Result<Vec<_>, _>>().map_err(Error::Damaged)?;
        if let Some(patch) = &update.blocks {
            return patch.pieces(self.repository.geometry, &parts[0]);
        }
        let data = self.repository.assemble(update.entry.clone(), parts).await?;
        Ok(match &update.present {
            Some(present) => differences(&data, present),
            None => vec![(0, data)],
        })
    }

    async fn write(&self, update: Update, parts: Vec<Found>) -> Result<()> {
        let range = update.range.clone();
        let pieces = match split_damage(self.pieces(&update, parts).await)? {
            Ok(pieces) => pieces,
            Err(damage) => {
                self.note_damage(&damage).await;
                let donors = self.options.donors.as_deref();
                match self
                    .repository
                    .find_identical(&update.entry, range.clone(), donors, self.control)
                    .await?
                {
                    Some(data) => vec![(0, data)],
                    None if self.options.skips_damaged => return self.lose(range).await,
                    None => return Err(Error::Damaged(damage)),
                }
            }
        };

        for (within_chunk, mut data) in pieces {
            let offset = range.start + within_chunk as u64;
            // The last chunk may extend beyond the image.
            data.truncate(to_usize(range.end.saturating_sub(offset)));
            let length = data.len() as u64;
            if length > 0 {
                self.sink.write(offset, data).await.map_err(sink_error)?;
                self.control.update(|progress| progress.processed += length);
            }
        }
        Ok(())
    }

    async fn note_damage(&self, damage: &Damage) {
        self.control.update(|progress| progress.lost_objects += 1);
        self.repository.record_damage(damage).await;
    }

    async fn lose(&self, range: Range<u64>) -> Result<()> {
        self.sink.lose(range.start, range.end - range.start).await.map_err(sink_error)
    }

    /// Returns the offset at which the step ends.
    async fn apply(&self, step: Step) -> Result<u64> {
        match step {
            Step::Write(group) => {
                let end = group.last().map_or(0, |update| update.range.end);
                let reduced = try_join_all(group.into_iter().map(|update| self.reduce(update))).await?;
                let group = Vec::from_iter(reduced.into_iter().flatten());

                let objects = Vec::from_iter(group.iter().flat_map(Update::objects));
                let mut found = self.repository.load_chunks(&objects, self.control).await?.into_iter();
                let mut writes = Vec::new();
                for update in group {
                    let parts = Vec::from_iter(found.by_ref().take(update.objects().len()));
                    writes.push(self.write(update, parts));
                }
                try_join_all(writes).await.map(|_| end)
            }
            Step::Lose(range) => self.lose(range.clone()).await.map(|()| range.end),
            Step::Zero(range) => {
                self.sink.zero(range.start, range.end - range.start).await.map_err(sink_error)?;
                Ok(range.end)
            }
            Step::Reached(offset) => Ok(offset),
        }
    }
}

/// Sorts byte ranges, and joins those that touch or overlap.
#[must_use]
pub fn join_ranges(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    let mut joined: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => joined.push(range),
        }
    }
    joined
}

fn sink_error(error: io::Error) -> Error {
    Error::Sink { kind: error.kind(), reason: error.to_string() }
}

/// A new file under a temporary name. It is removed unless it is published.
struct FileSink {
    file: Arc<File>,
    temporary: PathBuf,
    target: PathBuf,
    lost: Mutex<Vec<Range<u64>>>,
}

impl FileSink {
    fn create(target: PathBuf, size: u64) -> Result<Self> {
        Self::check_absent(&target)?;
        let mut temporary = target.clone().into_os_string();
        temporary.push(format!(".{}.partial", &unique()[..8]));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&temporary);
        let file = file.map_err(|error| Self::error(&target, &error))?;
        let sink = Self { file: Arc::new(file), temporary: temporary.into(), target, lost: Mutex::default() };
        sink.file.set_len(size).map_err(|error| Self::error(&sink.target, &error))?;
        Ok(sink)
    }

    fn check_absent(target: &Path) -> Result<()> {
        match target.symlink_metadata() {
            Ok(_) => {
                Err(Error::Invalid(format!("{} exists. Remove it or choose another name", target.display())))
            }
            Err(_) => Ok(()),
        }
    }

    fn error(target: &Path, error: &io::Error) -> Error {
        Error::Sink { kind: error.kind(), reason: format!("{}: {error}", target.display()) }
    }

    fn publish(self) -> Result<()> {
        Self::check_absent(&self.target)?;
        let folder = self.target.parent().filter(|folder| !folder.as_os_str().is_empty());
        std::fs::rename(&self.temporary, &self.target)
            .and_then(|()| File::open(folder.unwrap_or(Path::new(".")))?.sync_all())
            .map_err(|error| Self::error(&self.target, &error))
    }

    fn spawn(
        &self,
        work: impl FnOnce(&File) -> io::Result<()> + Send + 'static,
    ) -> BoxFuture<'_, io::Result<()>> {
        let file = self.file.clone();
        Box::pin(
            async move { tokio::task::spawn_blocking(move || work(&file)).await.map_err(io::Error::other)? },
        )
    }
}

impl Drop for FileSink {
    fn drop(&mut self) {
        // A published file no longer has this name.
        let _ = std::fs::remove_file(&self.temporary);
    }
}

impl Sink for FileSink {
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.spawn(move |file| {
            let mut pieces = data.chunks(HOLE_SIZE).enumerate().filter(|(_, piece)| !is_zero(piece));
            pieces
                .try_for_each(|(index, piece)| file.write_all_at(piece, offset + (index * HOLE_SIZE) as u64))
        })
    }

    /// The file is new, so it already reads as zeros.
    fn zero(&self, _offset: u64, _length: u64) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    fn lose(&self, offset: u64, length: u64) -> BoxFuture<'_, io::Result<()>> {
        lock(&self.lost).push(offset..offset + length);
        Box::pin(async { Ok(()) })
    }

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        self.spawn(File::sync_all)
    }
}
