//! Restoring a backup, in full or as the difference from another.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::backup::is_zero;
use crate::error::split_damage;
use crate::format::chunks::GROUP_CONCURRENCY;
use crate::format::index::{Counted, Ref, page_at};
use crate::format::patch::{PageEntry, Patch};
use crate::format::unique;
use crate::{BoxFuture, Control, Error, Manifest, Repository, Result, blocking, to_usize};

/// The number of index pages that are fetched together.
const PAGE_CONCURRENCY: usize = 8;
/// The granularity of the holes in a restored file.
const HOLE_SIZE: usize = 64 << 10;

/// Where a backup is restored to. Calls run concurrently, never overlap, and stay within the backup's size.
pub trait Sink: Send + Sync {
    /// Writes at most one chunk.
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, io::Result<()>>;

    /// Makes a range read as zeros. It covers at most one index page, which is 1 GiB by default.
    fn zero(&self, offset: u64, length: u64) -> BoxFuture<'_, io::Result<()>>;

    /// Makes all completed calls durable. It is called once, at the end.
    fn flush(&self) -> BoxFuture<'_, io::Result<()>>;
}

/// The previous contents of the sink. By default it must read as zeros, like a new volume.
#[derive(Debug, Clone, Default)]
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
}

/// Brings a range of the sink up to date.
enum Step {
    /// A group of chunks, which are read together.
    Write(Vec<(Range<u64>, Update)>),
    Zero(Range<u64>),
    /// Everything below this offset needs no further step.
    Reached(u64),
}

/// The data that one chunk of the sink needs.
enum Update {
    Whole(PageEntry),
    /// The sink already has all other blocks.
    Blocks(Arc<Patch>),
}

impl Update {
    fn objects(&self) -> Vec<Ref> {
        match self {
            Self::Whole(entry) => entry.objects().collect(),
            Self::Blocks(patch) => vec![patch.object],
        }
    }
}

struct Restore<'a> {
    repository: &'a Repository,
    sink: &'a dyn Sink,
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
            Restore { repository: self, sink, control, range, root, base }.run().await?;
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
        let size = self.manifest(id).await?.size;
        let target = file.to_owned();
        let sink = blocking(move || FileSink::create(target, size)).await?;
        let manifest = self.restore(id, &sink, &RestoreOptions::default(), control).await?;
        blocking(move || sink.publish()).await?;
        Ok(manifest)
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
            _ if options.overwrite => Ok(None),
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
        let mut steps = Vec::new();
        let group_length = repository.group_length(self.control);
        for (slot, entry) in repository.load_page(new, self.control).await?.into_iter().enumerate() {
            let offset = start + slot as u64 * geometry.chunk_size;
            let range = offset..(offset + geometry.chunk_size).min(end);
            let present = old.as_ref().is_some_and(|old| old[slot].identity().id == entry.identity().id);
            if present || range.is_empty() || range.end <= self.range.start {
                continue;
            }
            if entry.is_zero() {
                match steps.last_mut() {
                    Some(Step::Zero(last)) if last.end == range.start => last.end = range.end,
                    _ => steps.push(Step::Zero(range)),
                }
                continue;
            }
            let patch = old.as_ref().and_then(|old| entry.patch_over(&old[slot]));
            let update = patch.map_or(Update::Whole(entry), Update::Blocks);
            match steps.last_mut() {
                Some(Step::Write(group)) if group.len() < group_length => group.push((range, update)),
                _ => steps.push(Step::Write(vec![(range, update)])),
            }
        }
        steps.push(Step::Reached(end));
        Ok(steps)
    }

    /// `parts` are the contents of [`Update::objects`].
    async fn write(&self, range: Range<u64>, update: Update, parts: Vec<Bytes>) -> Result<u64> {
        let pieces = match update {
            Update::Whole(entry) => vec![(0, self.repository.assemble(entry, parts).await?)],
            Update::Blocks(patch) => patch.pieces(self.repository.geometry, &parts[0])?,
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
        Ok(range.end)
    }

    /// Returns the offset at which the step ends.
    async fn apply(&self, step: Step) -> Result<u64> {
        match step {
            Step::Write(group) => {
                let objects = Vec::from_iter(group.iter().flat_map(|(_, update)| update.objects()));
                let mut found = self.repository.load_chunks(&objects, self.control).await?.into_iter();
                let mut writes = Vec::new();
                for (range, update) in group {
                    let mut parts = Vec::new();
                    for part in found.by_ref().take(update.objects().len()) {
                        parts.push(part.map_err(Error::Damaged)?.data);
                    }
                    writes.push(self.write(range, update, parts));
                }
                Ok(try_join_all(writes).await?.pop().unwrap_or(0))
            }
            Step::Zero(range) => {
                self.sink.zero(range.start, range.end - range.start).await.map_err(sink_error)?;
                Ok(range.end)
            }
            Step::Reached(offset) => Ok(offset),
        }
    }
}

fn sink_error(error: io::Error) -> Error {
    Error::Sink { kind: error.kind(), reason: error.to_string() }
}

/// A new file under a temporary name. It is removed unless it is published.
struct FileSink {
    file: Arc<File>,
    temporary: PathBuf,
    target: PathBuf,
}

impl FileSink {
    fn create(target: PathBuf, size: u64) -> Result<Self> {
        Self::check_absent(&target)?;
        let mut temporary = target.clone().into_os_string();
        temporary.push(format!(".{}.partial", &unique()[..8]));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&temporary);
        let file = file.map_err(|error| Self::error(&target, &error))?;
        let sink = Self { file: Arc::new(file), temporary: temporary.into(), target };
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

    fn flush(&self) -> BoxFuture<'_, io::Result<()>> {
        self.spawn(File::sync_all)
    }
}
