//! Carries out one request in a thread of its own, and checks what the appliance returns for it.

use crate::Result;
use crate::appliance::{Appliance, Host, Outcome, misbehaved};
use crate::names::{escape, parse_path, unescape};
use crate::pool::{Lease, Pool};
use crate::protocol::{Entry, EntryKind, FailureKind, Reply, Request};
use crate::search::{Search, Step};
use errors::{ErrorCode, Failure};
use grpc::v1::{self, FilePart, PointDisks, PointKind, file_work};
use proto::text::parse_date;
use std::collections::BTreeSet;
use tokio::sync::mpsc;

/// The most entries in one listing.
const ENTRIES_MAX: u32 = 1_000_000;
/// The longest name in bytes. That of NTFS has 255 characters, of up to three bytes each.
const NAME_MAX: usize = 1024;
/// A search ends with the first version after this many points. The next one could take 16 more, and the limit is 64.
const READS_BEFORE_PAUSE: usize = 48;
/// The most notes in the result of a search.
const NOTES_MAX: usize = 16;
/// The end of the year 9999 in Unix seconds. Clients cannot format later times.
const TIME_MAX: u64 = 253_402_300_799;

/// The way to the client.
pub struct Response(pub mpsc::Sender<Result<FilePart>>);

impl Response {
    /// Waits until the part can be passed on. Fails if the client has gone.
    fn send(&self, part: FilePart) -> Result<()> {
        self.0.blocking_send(Ok(part)).map_err(|_| Failure::interrupted())
    }

    pub fn status(&self, text: impl Into<String>) -> Result<()> {
        self.send(FilePart { status: text.into(), ..FilePart::default() })
    }

    pub fn is_abandoned(&self) -> bool {
        self.0.is_closed()
    }

    /// Fails if the client has gone.
    pub fn check(&self) -> Result<()> {
        if self.is_abandoned() { Err(Failure::interrupted()) } else { Ok(()) }
    }
}

/// Carries out `work`, and sends all of its response.
pub fn run(host: &Host, pool: &Pool, work: &v1::FileWork, response: &Response) {
    let task = Task { host, pool, response };
    let end = match (&work.request, work.points.first()) {
        (Some(file_work::Request::List(request)), Some(point)) => task.list(request, point),
        (Some(file_work::Request::Get(request)), Some(point)) => task.get(request, point),
        (Some(file_work::Request::Versions(request)), Some(_)) => task.versions(request, &work.points),
        _ => Err(Failure::new(ErrorCode::NO_FILE_DAEMON, "blockd-files does not know this request")
            .fix("upgrade the package blockd-files")),
    };
    // This fails only if the client has gone.
    let _ = response.0.blocking_send(end.map(|end| FilePart { end: Some(end), ..FilePart::default() }));
}

struct Task<'a> {
    host: &'a Host,
    pool: &'a Pool,
    response: &'a Response,
}

/// A path at one point of a guest, for messages.
#[derive(Clone, Copy)]
struct Place<'a> {
    guest: &'a str,
    point: &'a PointDisks,
    path: &'a [u8],
}

type Finding = crate::search::Finding<Entry>;

impl Task<'_> {
    /// Makes a request to an appliance that has seen no other point. Returns the end of the response.
    fn call(
        &self,
        place: Place,
        request: &Request,
        receive: impl FnMut(Reply) -> Result<()>,
    ) -> Result<v1::FileEnd> {
        let mut lease = self.pool.lease(Some(place.point), self.response)?;
        let appliance = match &mut lease.appliance {
            Some(appliance) => appliance,
            vacant => {
                let mut appliance = Appliance::launch(self.host, place.point, self.response)?;
                self.response.status("Looking for the guest's file systems")?;
                place.accept(appliance.ask(&Request::Survey, self.response)?)?;
                vacant.insert(appliance)
            }
        };

        let mut notes = place.accept(appliance.call(request, self.response, receive)?)?;
        add_remedy(&mut notes, place.guest, &place.point.id);
        if !place.point.problem.is_empty() {
            notes.push(format!("Note on this point: {}", place.point.problem));
        }
        Ok(v1::FileEnd { point: place.point.id.clone(), notes, ..v1::FileEnd::default() })
    }

    fn list(&self, request: &v1::ListFilesRequest, point: &PointDisks) -> Result<v1::FileEnd> {
        let path = parse_path(&request.path)?;
        let limit = if request.limit == 0 { ENTRIES_MAX } else { request.limit.min(ENTRIES_MAX) };
        let mut listing = Listing { last_name: unescape(&request.after)?, room: limit, has_more: false };
        // One more entry shows whether the listing is complete.
        let list = Request::List {
            path: hex::encode(&path),
            after: hex::encode(&listing.last_name),
            limit: limit + 1,
        };

        let mut has_started = false;
        let end =
            self.call(Place { guest: &request.name, point, path: &path }, &list, |reply| match reply {
                Reply::Start(entry) if !has_started => {
                    has_started = true;
                    self.response.send(FilePart {
                        start: Some(describe(&entry, last_name(&path))),
                        ..FilePart::default()
                    })
                }
                Reply::Entries(entries) if has_started => {
                    self.response.send(FilePart { entries: listing.admit(&entries)?, ..FilePart::default() })
                }
                _ => Err(misbehaved("it has sent an unexpected reply")),
            })?;
        if !has_started {
            return Err(misbehaved("its reply is incomplete"));
        }

        let next = if listing.has_more { escape(&listing.last_name) } else { String::new() };
        Ok(v1::FileEnd { next, ..end })
    }

    fn get(&self, request: &v1::GetFileRequest, point: &PointDisks) -> Result<v1::FileEnd> {
        let path = parse_path(&request.path)?;
        let get = Request::Get { path: hex::encode(&path) };

        let mut download = Download::default();
        let end = self.call(Place { guest: &request.name, point, path: &path }, &get, |reply| {
            download.admit(&reply)?;
            self.response.send(match reply {
                Reply::Start(entry) => {
                    FilePart { start: Some(describe(&entry, last_name(&path))), ..FilePart::default() }
                }
                Reply::Data(data) => FilePart { data, ..FilePart::default() },
                _ => unreachable!("the download admits nothing else"),
            })
        })?;
        download.check_complete()?;
        Ok(end)
    }

    fn versions(&self, request: &v1::ListFileVersionsRequest, points: &[PointDisks]) -> Result<v1::FileEnd> {
        let path = parse_path(&request.path)?;
        let mut notes = Vec::new();
        if !request.seen_at.is_empty() && position_of(points, &request.seen_at).is_none() {
            notes.push(format!("The search does not cover {:.200}", escape(request.seen_at.as_bytes())));
        }
        let first = first_point(request, points)?;
        let seen_at = position_of(points, &request.seen_at).and_then(|index| index.checked_sub(first));
        let points = &points[first..];
        let mut search = Search::new(points.len(), seen_at);
        let mut prober =
            Prober { task: self, lease: self.pool.lease(None, self.response)?, notes: BTreeSet::new() };

        let mut searched = 0;
        let mut is_folder = false;
        loop {
            match search.next_step() {
                Step::Read(index) => {
                    let finding =
                        prober.read(Place { guest: &request.name, point: &points[index], path: &path })?;
                    is_folder |= matches!(finding, Finding::File(Entry { kind: EntryKind::Folder, .. }));
                    search.record(index, finding);
                    self.response.status(format!(
                        "Searching {} saved states, of which {} have been read",
                        points.len(),
                        search.reads()
                    ))?;
                }
                Step::Version(range) => {
                    searched = range.end() + 1;
                    let finding = search.state(*range.start());
                    let version = describe_version(&points[range], finding, last_name(&path));
                    self.response.send(FilePart { version: Some(version), ..FilePart::default() })?;
                    if search.reads() >= READS_BEFORE_PAUSE {
                        break;
                    }
                }
                Step::Done => break,
            }
        }

        let mut closed = Vec::from_iter(prober.notes.iter().take(NOTES_MAX).cloned());
        add_remedy(&mut closed, &request.name, "POINT");
        notes.extend(closed);
        if is_folder {
            notes.push(
                "This is a folder. Its versions show when its names have changed, but not its files".into(),
            );
        }
        Ok(v1::FileEnd {
            notes,
            next: points.get(searched).map(|point| point.id.clone()).unwrap_or_default(),
            points_read: u32::try_from(search.reads()).unwrap_or(u32::MAX),
            points_searched: u32::try_from(searched).unwrap_or(u32::MAX),
            ..v1::FileEnd::default()
        })
    }
}

/// Reads one file at many points of a guest, with one appliance for as long as that works.
struct Prober<'a> {
    task: &'a Task<'a>,
    lease: Lease<'a>,
    notes: BTreeSet<String>,
}

impl Prober<'_> {
    /// Fails only if no point can be read, because the client has gone or no appliance starts.
    fn read(&mut self, place: Place) -> Result<Finding> {
        match self.try_read(place) {
            Err(failure)
                if failure.code != ErrorCode::NO_FILE_DAEMON && !self.task.response.is_abandoned() =>
            {
                Ok(Finding::Unreadable(failure.cause))
            }
            result => result,
        }
    }

    fn try_read(&mut self, place: Place) -> Result<Finding> {
        let Task { host, response, .. } = *self.task;
        let is_switched = self
            .lease
            .appliance
            .as_mut()
            .is_some_and(|appliance| appliance.switch(host, place.point, response));
        if !is_switched {
            // The old appliance must free its memory first.
            self.lease.appliance = None;
            self.lease.appliance = Some(Appliance::launch(host, place.point, response)?);
        }
        let appliance = self.lease.appliance.as_mut().expect("it was switched or launched");
        self.notes.extend(place.accept(appliance.ask(&Request::Survey, response)?)?);

        let mut found = None;
        let outcome = appliance.call(
            &Request::Stat { path: hex::encode(place.path) },
            response,
            |reply| match reply {
                Reply::Start(entry) if found.is_none() && entry.stamp.len() <= NAME_MAX => {
                    found = Some(Entry { name: String::new(), ..entry });
                    Ok(())
                }
                _ => Err(misbehaved("it has sent an unexpected reply")),
            },
        )?;
        // A point with a problem may lack the very disk that has the file.
        if matches!(outcome, Outcome::Refused(FailureKind::NotFound, _)) && place.point.problem.is_empty() {
            return Ok(Finding::Absent);
        }
        place.accept(outcome)?;
        found.map(Finding::File).ok_or_else(|| misbehaved("its reply is incomplete"))
    }
}

impl Drop for Prober<'_> {
    fn drop(&mut self) {
        // The appliance has seen several points, so no download may use it.
        self.lease.appliance = None;
    }
}

impl Place<'_> {
    /// Returns the notes of a request that has succeeded, and otherwise explains its failure.
    fn accept(self, outcome: Outcome) -> Result<Vec<String>> {
        let (kind, cause) = match outcome {
            Outcome::Done(notes) => return Ok(notes),
            Outcome::Refused(kind, cause) => (kind, cause),
        };

        let Place { guest, point: PointDisks { id, problem, .. }, .. } = self;
        let path = escape(self.path);
        let not_found =
            Failure::new(ErrorCode::FILE_NOT_FOUND, format!("{guest} has no file {path} at point {id}"));
        let failure = match kind {
            FailureKind::NotFound => not_found.fix(format!(
                "search the other points for that path with: blockctl file versions {guest} PATH"
            )),
            FailureKind::Unrecognized => not_found
                .fix(format!("begin the path with one of the names in: blockctl file list {guest} {id} /")),
            FailureKind::NotAFile => Failure::usage(
                format!("{path} cannot be downloaded"),
                "choose a regular file, or a folder of one file system",
            ),
            FailureKind::Unmounted => Failure::new(
                ErrorCode::FILES_UNREADABLE,
                format!("{guest} lacks files of {path} at point {id}"),
            )
            .fix("look for those files in the place that the cause names, and download other folders singly"),
            FailureKind::Closed | FailureKind::Error => Failure::new(
                ErrorCode::FILES_UNREADABLE,
                format!("{path} of {guest} cannot be read at point {id}"),
            )
            .fix(format!("choose another point, or {}", remedy(guest, id))),
        };
        let causes = [cause.as_str(), problem].into_iter().filter(|cause| !cause.is_empty());
        Err(causes.fold(failure, Failure::cause))
    }
}

fn remedy(guest: &str, point: &str) -> String {
    format!("open a copy of the disks in a guest of its own: blockctl restore {guest} {point} --copy")
}

/// Adds the way around to the notes of an appliance, each of which names something that it cannot open.
fn add_remedy(notes: &mut Vec<String>, guest: &str, point: &str) {
    if !notes.is_empty() {
        notes.push(format!("For the files there, {}", remedy(guest, point)));
    }
}

/// Checks and bounds the entries of a folder.
struct Listing {
    last_name: Vec<u8>,
    /// The number of entries that the client still wants.
    room: u32,
    has_more: bool,
}

impl Listing {
    fn admit(&mut self, entries: &[Entry]) -> Result<Vec<v1::FileEntry>> {
        let mut admitted = Vec::new();
        for entry in entries {
            let name = hex::decode(&entry.name).unwrap_or_default();
            let is_name = name.len() <= NAME_MAX && !name.contains(&b'/') && name != b"." && name != b"..";
            // With a name out of order, a client that follows the pages might never reach the end.
            if !is_name || name <= self.last_name || self.has_more {
                return Err(misbehaved("the folder has an invalid name"));
            }

            if self.room == 0 {
                self.has_more = true;
            } else {
                self.room -= 1;
                admitted.push(describe(entry, &name));
                self.last_name = name;
            }
        }
        if entries.is_empty() { Err(misbehaved("its reply is empty")) } else { Ok(admitted) }
    }
}

/// Checks that a download has exactly the announced size.
#[derive(Default)]
struct Download {
    start: Option<Entry>,
    bytes: u64,
}

impl Download {
    fn admit(&mut self, reply: &Reply) -> Result<()> {
        match (reply, &self.start) {
            (Reply::Start(entry), None) if matches!(entry.kind, EntryKind::File | EntryKind::Folder) => {
                self.start = Some(entry.clone());
            }
            (Reply::Data(data), Some(entry)) if !data.is_empty() => {
                self.bytes += data.len() as u64;
                if entry.kind == EntryKind::File && self.bytes > entry.size {
                    return Err(misbehaved("the file is longer than its size"));
                }
            }
            _ => return Err(misbehaved("it has sent an unexpected reply")),
        }
        Ok(())
    }

    fn check_complete(&self) -> Result<()> {
        match &self.start {
            Some(Entry { kind: EntryKind::File, size, .. }) if self.bytes == *size => Ok(()),
            Some(Entry { kind: EntryKind::Folder, .. }) if self.bytes > 0 => Ok(()),
            _ => Err(misbehaved("the file is shorter than its size")),
        }
    }
}

fn last_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

fn describe(entry: &Entry, name: &[u8]) -> v1::FileEntry {
    let kind = match entry.kind {
        EntryKind::File => v1::FileKind::File,
        EntryKind::Folder => v1::FileKind::Folder,
        EntryKind::Link => v1::FileKind::Link,
        EntryKind::Other => v1::FileKind::Other,
    };
    let seconds = entry.modified.and_then(|seconds| u64::try_from(seconds).ok());
    v1::FileEntry {
        name: escape(name),
        kind: kind.into(),
        size_bytes: if entry.kind == EntryKind::File { entry.size } else { 0 },
        modified_ms: seconds.filter(|seconds| *seconds <= TIME_MAX).map(|seconds| seconds * 1000),
    }
}

/// Describes the version that the `points` have, of which there is at least one.
fn describe_version(points: &[PointDisks], finding: &Finding, name: &[u8]) -> v1::FileVersion {
    let newest = &points[0];
    let mut version = v1::FileVersion {
        point: newest.id.clone(),
        kind: newest.kind,
        last_ms: newest.last_ms,
        first_ms: points[points.len() - 1].first_ms,
        ..v1::FileVersion::default()
    };
    match finding {
        Finding::File(entry) => version.entry = Some(describe(entry, name)),
        Finding::Absent => {}
        // An empty problem would mean that the file does not exist.
        Finding::Unreadable(cause) if cause.is_empty() => {
            version.problem = "the file system cannot be read".into()
        }
        Finding::Unreadable(cause) => version.problem.clone_from(cause),
    }
    version
}

/// Returns the index of the point that `word` names.
fn position_of(points: &[PointDisks], word: &str) -> Option<usize> {
    let minute_ms = parse_date(word).ok();
    points.iter().position(|point| match (word, point.kind()) {
        ("latest-snapshot", PointKind::Snapshot) | ("latest-backup", PointKind::Backup) => true,
        (_, PointKind::Minute) => minute_ms.is_some_and(|ms| (point.first_ms..=point.last_ms).contains(&ms)),
        _ => point.id == word,
    })
}

/// Returns the index of the point with which a search begins.
fn first_point(request: &v1::ListFileVersionsRequest, points: &[PointDisks]) -> Result<usize> {
    if request.from.is_empty() {
        return Ok(0);
    }
    position_of(points, &request.from).ok_or_else(|| {
        let message = format!(
            "{} has no minute, snapshot or backup {:.200}",
            request.name,
            escape(request.from.as_bytes())
        );
        Failure::new(ErrorCode::UNKNOWN_GUEST_OR_POINT, message)
            .fix(format!("blockctl timeline {}", request.name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &[u8], size: u64) -> Entry {
        Entry {
            name: hex::encode(name),
            kind: EntryKind::File,
            size,
            modified: Some(i64::MAX),
            stamp: String::new(),
        }
    }

    #[test]
    fn a_listing_is_ordered_and_bounded_whatever_the_appliance_sends() {
        let admit = |names: &[&[u8]]| {
            let mut listing = Listing { last_name: b"a".to_vec(), room: 2, has_more: false };
            let entries = Vec::from_iter(names.iter().map(|name| file(name, 1)));
            listing.admit(&entries).ok().map(|admitted| (admitted.len(), listing.has_more))
        };
        assert_eq!(admit(&[b"b", b"c"]), Some((2, false)));
        assert_eq!(admit(&[b"b", b"c", b"d"]), Some((2, true)));

        let hostile: [&[&[u8]]; 6] =
            [&[], &[b"a"], &[b"c", b"b"], &[b"b/../x"], &[&[b'x'; 2000]], &[b"b", b"c", b"d", b"e"]];
        for names in hostile {
            assert_eq!(admit(names), None, "{names:?}");
        }
        assert_eq!(describe(&file(b"b", 1), b"b").modified_ms, None);
    }

    #[test]
    fn a_file_is_complete_only_with_exactly_its_size() {
        let is_complete = |replies: Vec<Reply>| {
            let mut download = Download::default();
            replies.iter().all(|reply| download.admit(reply).is_ok()) && download.check_complete().is_ok()
        };
        let start = |size| Reply::Start(file(b"f", size));
        let data = |len| Reply::Data(vec![0; len]);
        assert!(is_complete(vec![start(3), data(1), data(2)]));
        assert!(is_complete(vec![start(0)]));

        assert!(!is_complete(vec![]));
        assert!(!is_complete(vec![start(3), data(2)]));
        assert!(!is_complete(vec![start(3), data(4)]));
        assert!(!is_complete(vec![data(3), start(3)]));
        assert!(!is_complete(vec![start(3), data(2), start(2)]));
    }
}
