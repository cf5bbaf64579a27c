//! `blockctl file`. See `docs/guides/files.md`.
//!
//! Everything in a response comes from a guest's disk, and may be hostile. Names arrive escaped, so they are safe to
//! print, but none of them ever becomes a local path. A download gets its name only when it is known to be complete.

use super::restore::parse_point;
use crate::prelude::*;
use crate::progress::Progress;
use proto::text::format_minute;
use std::borrow::Cow;
use std::io::{IsTerminal, Write};
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

/// The longest wait for a part of a response. The leader itself reports a silent daemon after half this time.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    #[command(visible_alias = "ls")]
    List(List),
    Get(Get),
    Versions(Versions),
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::List(args) => args.run(context).await,
            Command::Get(args) => args.run(context).await,
            Command::Versions(args) => args.run(context).await,
        }
    }
}

/// The arguments that select a point.
#[derive(clap::Args, Debug)]
struct Source {
    /// Name of a guest or of one disk, or the number or name of a guest in Proxmox VE. It need not exist any more.
    guest: String,
    /// A point from `timeline`, latest-snapshot, latest-backup, trash, or a minute: 14:32, 2026-11-22T14:32 or
    /// "20 minutes ago". Times are in this machine's time zone, unless they end in Z, UTC or an offset such as +01:00.
    #[arg(value_parser = parse_point)]
    point: String,
}

/// List a folder as it was at a minute, a snapshot or a backup, or in the trash.
///
/// The paths of a Linux guest or a container are its own. Other file systems appear in / with names such as
/// `scsi1-part2:` or `C:`. Unprintable bytes in a name are shown as `\xNN`, and a path accepts them in that form.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("file list 100 14:32 /etc", "file list mail latest-backup"))]
pub struct List {
    #[command(flatten)]
    source: Source,
    /// Path of a folder or a file in the guest.
    #[arg(default_value = "/")]
    path: String,
}

impl List {
    async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let guest = crate::guests::resolve(&control, &self.source.guest).await?;
        let path = absolute(&self.path);
        let mut request = v1::ListFilesRequest {
            name: guest.clone(),
            point: self.source.point,
            path: path.clone(),
            ..Default::default()
        };

        let mut entries = Vec::new();
        let mut notes = Vec::new();
        let start = loop {
            let mut response = Response::new(control.call(request.clone(), Rpc::list_files).await?);
            let start = response.start().await?;
            let end = loop {
                let part = response.next().await?;
                entries.extend(part.entries);
                if let Some(end) = part.end {
                    break end;
                }
            };
            for note in end.notes {
                if !notes.contains(&note) {
                    notes.push(note);
                }
            }

            // A word such as `latest-backup` could mean another point by the time of the next request.
            request.point = end.point;
            if end.next.is_empty() {
                break start;
            }
            if end.next == request.after {
                return Err(broken("the listing does not advance"));
            }
            request.after = end.next;
        };

        print_notes(context, &notes);
        let text = listing_text(&start, &entries);
        let json = json!({
            "guest": guest, "point": request.point, "path": path, "entry": json::of(&start),
            "entries": Vec::from_iter(entries.iter().map(json::of)), "notes": notes,
        });
        Ok(Output::new("file.list/1", json, text))
    }
}

fn listing_text(start: &v1::FileEntry, entries: &[v1::FileEntry]) -> String {
    let shown = if is_folder(start) { entries } else { std::slice::from_ref(start) };
    if shown.is_empty() {
        return "The folder is empty".into();
    }
    let row = |entry: &v1::FileEntry| {
        [size_text(entry), modified_text(entry), entry.name.clone() + &text_if(is_folder(entry), "/")]
    };
    // In the last column, one long name does not widen all rows.
    table(&["SIZE", "MODIFIED", "NAME"], shown.iter().map(row))
}

/// Download a file, or a folder as a tar archive.
///
/// The download gets its name only when it is complete, and never overwrites a file. Only you can read it. Nothing is
/// unpacked, and nothing is written into the guest. The audit log records each download.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "file get 100 14:32 /etc/app.conf",
    "file get mail latest-backup /var/mail --output mail.tar",
    "file get 100 @monday /etc/fstab --output - | less",
))]
pub struct Get {
    #[command(flatten)]
    source: Source,
    /// Path of a file or a folder in the guest.
    path: String,
    /// File to create, or - for standard output [default: the last part of PATH, with .tar for a folder]
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
}

impl Get {
    async fn run(self, context: &Context) -> Result<Output> {
        let is_piped = self.output.as_deref() == Some(Path::new("-"));
        if is_piped && std::io::stdout().is_terminal() {
            return Err(Failure::usage(
                "a guest's file is not written to a terminal, because it could contain control sequences",
                "give --output a file, or pipe the output into a program such as less",
            ));
        }
        if !is_piped && let Some(output) = &self.output {
            check_absent(output)?;
        }

        let control = context.control()?;
        let guest = crate::guests::resolve(&control, &self.source.guest).await?;
        let (name, point, path) = (guest.clone(), self.source.point, absolute(&self.path));
        let parts = if context.dry_run {
            // A listing also finds the file, and is not audited as a download.
            let request =
                v1::ListFilesRequest { name, point, path: path.clone(), after: String::new(), limit: 1 };
            control.call(request, Rpc::list_files).await?
        } else {
            control.call(v1::GetFileRequest { name, point, path: path.clone() }, Rpc::get_file).await?
        };
        let mut response = Response::new(parts);
        let start = response.start().await?;

        let file = self.output.unwrap_or_else(|| default_name(&path, is_folder(&start)).into());
        if !is_piped {
            check_absent(&file)?;
        }
        let destination = if is_piped { "standard output".into() } else { file.display().to_string() };
        if let Some(preview) = context.preview(&format!("download {path} of {guest} to {destination}")) {
            return Ok(preview);
        }

        if is_piped {
            let (_, end) = response.copy(&start, &mut std::io::stdout(), &destination).await?;
            print_notes(context, &end.notes);
            return Ok(Output::default());
        }
        let (bytes, end) = response.save(&start, &file).await?;
        print_notes(context, &end.notes);
        let text = format!(
            "Saved {path} of {guest} at {} as {destination} ({})",
            localize(&end.point),
            format_size(bytes)
        );
        let json = json!({
            "guest": guest, "point": end.point, "path": path, "entry": json::of(&start),
            "file": destination, "bytes": bytes, "notes": end.notes,
        });
        Ok(Output::new("file.get/1", json, text))
    }
}

/// Returns the local name for the `path` that the user has typed.
fn default_name(path: &str, is_folder: bool) -> String {
    let name = Path::new(path).file_name().and_then(|name| name.to_str()).unwrap_or("files");
    // tar would take `C:.tar` for an archive on the host `C`.
    if is_folder { format!("{}.tar", name.trim_end_matches(':')) } else { name.into() }
}

fn check_absent(file: &Path) -> Result<()> {
    // Unlike `exists`, this also finds a link that leads nowhere.
    if file.symlink_metadata().is_ok() { Err(already_exists(file)) } else { Ok(()) }
}

fn already_exists(file: &Path) -> Failure {
    Failure::new(ErrorCode::FILE_EXISTS, format!("{} already exists", file.display()))
        .cause("a download never overwrites a file")
        .fix("choose another name with --output")
}

/// Show when a file has changed, with a point for each version.
///
/// The search covers the minutes, snapshots and backups, but reads only some of them. It misses a change that was undone
/// between two of the points that it reads, such as a file that came and went.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "file versions 100 /etc/app.conf",
    "file versions 100 /tmp/report.odt --seen-at 14:32",
))]
pub struct Versions {
    /// Name of a guest or of one disk, or the number or name of a guest in Proxmox VE. It need not exist any more.
    guest: String,
    /// Path of a file in the guest.
    path: String,
    /// Search only this point and older ones [default: the newest point]
    #[arg(long, value_name = "POINT", value_parser = parse_point)]
    from: Option<String>,
    /// A point that is known to have the file. The search reads it in any case.
    #[arg(long, value_name = "POINT", value_parser = parse_point)]
    seen_at: Option<String>,
}

impl Versions {
    async fn run(self, context: &Context) -> Result<Output> {
        let control = context.control()?;
        let guest = crate::guests::resolve(&control, &self.guest).await?;
        let path = absolute(&self.path);
        let request = v1::ListFileVersionsRequest {
            name: guest.clone(),
            path: path.clone(),
            seen_at: self.seen_at.unwrap_or_default(),
            from: self.from.unwrap_or_default(),
        };

        let mut response = Response::new(control.call(request, Rpc::list_file_versions).await?);
        let mut versions = Vec::new();
        let end = loop {
            let part = response.next().await?;
            versions.extend(part.version);
            if let Some(end) = part.end {
                break end;
            }
        };

        let text = versions_text(&guest, &path, &versions, &end);
        let json = json!({
            "guest": guest, "path": path, "versions": Vec::from_iter(versions.iter().map(json::of)),
            "points_read": end.points_read, "points_searched": end.points_searched,
            "next": (!end.next.is_empty()).then_some(&end.next), "notes": end.notes,
        });
        Ok(Output::new("file.versions/1", json, text))
    }
}

fn version_row(version: &v1::FileVersion) -> [String; 6] {
    let minute = |time_ms: u64| localize(&format_minute(time_ms));
    let note = match &version.entry {
        Some(_) => String::new(),
        None if version.problem.is_empty() => "does not exist".into(),
        None => localize(&version.problem),
    };
    [
        localize(&version.point),
        minute(version.first_ms),
        minute(version.last_ms),
        version.entry.as_ref().map(size_text).unwrap_or_default(),
        version.entry.as_ref().map(modified_text).unwrap_or_default(),
        note,
    ]
}

fn versions_text(guest: &str, path: &str, versions: &[v1::FileVersion], end: &v1::FileEnd) -> String {
    let header = ["POINT", "FROM", "TO", "SIZE", "MODIFIED", "NOTES"];
    let mut lines = vec![table(&header, versions.iter().map(version_row)), String::new()];
    let caveat = text_if(
        end.points_read < end.points_searched,
        "; a change that was undone between two of them is not shown",
    );
    lines.push(format!("Read {} of {}{caveat}", end.points_read, count(end.points_searched, "point")));
    lines.extend(end.notes.iter().map(|note| format!("Note: {}", localize(note))));

    let (guest, path) = (quoted(guest), quoted(path));
    if !end.next.is_empty() {
        let next = quoted(&localize(&end.next));
        lines.push(format!(
            "To search older points, run: blockctl file versions {guest} {path} --from {next}"
        ));
    }

    // The newest version is usually the one that the user wants to replace.
    let previous = versions.iter().skip(1).find(|version| version.entry.is_some());
    let newest = versions.first().filter(|version| version.entry.is_some());
    if let Some(version) = previous.or(newest) {
        let which = if previous.is_some() { "the previous version" } else { "this version" };
        let point = quoted(&localize(&version.point));
        lines.push(format!("To download {which}, run: blockctl file get {guest} {point} {path}"));
    } else if versions.iter().any(|version| !version.problem.is_empty()) {
        lines.push("The file was not found in the points that could be read. It may be in the others".into());
    } else {
        lines.push("The file was not found. Check its path, or give --seen-at a point that has it".into());
    }
    lines.join("\n")
}

/// A response that is arriving, with its progress report.
struct Response<S> {
    parts: S,
    progress: Progress,
    /// The host's latest status. The parts that follow a status do not repeat it.
    status: String,
}

impl<S: Stream<Item = Result<v1::FilePart, Status>> + Unpin> Response<S> {
    fn new(parts: S) -> Response<S> {
        Response { parts, progress: Progress::new(), status: String::new() }
    }

    /// Returns the next part. The caller stops at the part with `end`, so the end of the stream is an error.
    async fn next(&mut self) -> Result<v1::FilePart> {
        let part = match tokio::time::timeout(SILENCE_TIMEOUT, self.parts.next()).await {
            Ok(Some(Ok(part))) => part,
            Ok(Some(Err(status))) => {
                return Err(match grpc::error::detail(&status) {
                    Some(detail) => Failure::from(detail),
                    None => broken(&grpc::error::root_cause(&status)),
                });
            }
            Ok(None) => return Err(broken("the cluster ended the response early")),
            Err(_) => return Err(broken("the cluster has stopped responding")),
        };

        if !part.status.is_empty() || part.start.is_some() {
            self.status = localize(&part.status);
        }
        if !self.status.is_empty() && part.data.is_empty() {
            self.progress.report(0, 0, || self.status.clone());
        }
        Ok(part)
    }

    /// Waits for the file or folder that the path leads to.
    async fn start(&mut self) -> Result<v1::FileEntry> {
        loop {
            let part = self.next().await?;
            if let Some(start) = part.start {
                return Ok(start);
            }
            if part.end.is_some() || !part.data.is_empty() || !part.entries.is_empty() {
                return Err(broken("the beginning of the response is missing"));
            }
        }
    }

    /// Writes the data of `start` to `output`, and returns its length. Fails unless the data is complete.
    async fn copy(
        mut self,
        start: &v1::FileEntry,
        output: &mut impl Write,
        destination: &str,
    ) -> Result<(u64, v1::FileEnd)> {
        let io_error = |error: std::io::Error| Failure::io(destination, &error);
        // The length of an archive is not known in advance.
        let expected = (!is_folder(start)).then_some(start.size_bytes);
        let mut bytes = 0;
        let end = loop {
            let part = self.next().await?;
            bytes += part.data.len() as u64;
            if expected.is_some_and(|size| bytes > size) {
                return Err(broken("more data has arrived than the file has"));
            }
            output.write_all(&part.data).map_err(io_error)?;
            if let Some(end) = part.end {
                break end;
            }

            self.progress.report(bytes, expected.unwrap_or(0), || {
                let total = expected.map(|size| format!(" of {}", format_size(size))).unwrap_or_default();
                format!("received {}{total}", format_size(bytes))
            });
        };

        if let Some(size) = expected
            && bytes != size
        {
            return Err(broken(&format!("only {bytes} of {size} bytes have arrived")));
        }
        output.flush().map_err(io_error)?;
        Ok((bytes, end))
    }

    /// Like [`Response::copy`], into a new `file` that appears only when it is complete.
    async fn save(self, start: &v1::FileEntry, file: &Path) -> Result<(u64, v1::FileEnd)> {
        let io_error = |error: std::io::Error| Failure::io(file.display(), &error);
        let directory = import_export::directory_of(file);

        // The temporary file has mode 0600. It is removed when it is dropped, as also happens after Ctrl-C.
        let mut partial = tempfile::Builder::new()
            .prefix(".blockctl-")
            .suffix(".part")
            .tempfile_in(directory)
            .map_err(io_error)?;
        let copied = self.copy(start, &mut partial, &file.display().to_string()).await?;
        partial.as_file().sync_all().map_err(io_error)?;

        partial.persist_noclobber(file).map_err(|failed| match failed.error.kind() {
            std::io::ErrorKind::AlreadyExists => already_exists(file),
            _ => io_error(failed.error),
        })?;
        std::fs::File::open(directory).and_then(|directory| directory.sync_all()).map_err(io_error)?;
        Ok(copied)
    }
}

fn broken(cause: &str) -> Failure {
    Failure::new(ErrorCode::FILE_TRANSFER_BROKEN, "the reading of files was interrupted")
        .cause(cause)
        .fix("run the command again")
}

/// Prints the notes on standard error. In the other formats, programs parse that, and the result has the notes.
fn print_notes(context: &Context, notes: &[String]) {
    if context.format == Format::Table {
        for note in notes {
            eprintln!("Note: {}", localize(note));
        }
    }
}

fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.into() } else { format!("/{path}") }
}

/// Quotes a word for the shell, if it needs that.
fn quoted(word: &str) -> String {
    shlex::try_quote(word).map_or_else(|_| word.escape_debug().to_string(), Cow::into_owned)
}

fn is_folder(entry: &v1::FileEntry) -> bool {
    entry.kind() == v1::FileKind::Folder
}

fn size_text(entry: &v1::FileEntry) -> String {
    match entry.kind() {
        v1::FileKind::File => format_size(entry.size_bytes),
        v1::FileKind::Link => "link".into(),
        v1::FileKind::Other => "special".into(),
        v1::FileKind::Folder | v1::FileKind::Unspecified => String::new(),
    }
}

fn modified_text(entry: &v1::FileEntry) -> String {
    entry.modified_ms.map(format_date).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    type Part = Result<v1::FilePart, Status>;

    fn entry(name: &str, kind: v1::FileKind, size_bytes: u64) -> v1::FileEntry {
        v1::FileEntry { name: name.into(), kind: kind.into(), size_bytes, modified_ms: None }
    }

    fn data(text: &str) -> Part {
        Ok(v1::FilePart { data: text.into(), ..Default::default() })
    }

    fn end() -> Part {
        Ok(v1::FilePart { end: Some(v1::FileEnd::default()), ..Default::default() })
    }

    /// Saves a file of four bytes, or a folder.
    async fn save(kind: v1::FileKind, parts: Vec<Part>, file: &Path) -> Result<u64> {
        let response = Response::new(tokio_stream::iter(parts));
        Ok(response.save(&entry("../evil", kind, 4), file).await?.0)
    }

    fn version(point: &str, size: Option<u64>, problem: &str) -> v1::FileVersion {
        let entry = size.map(|size| entry("a", v1::FileKind::File, size));
        v1::FileVersion { point: point.into(), entry, problem: problem.into(), ..Default::default() }
    }

    #[tokio::test]
    async fn a_complete_download_gets_its_name_and_is_private() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a");
        let parts = vec![data("ab"), Ok(v1::FilePart::default()), data("cd"), end()];
        assert_eq!(save(v1::FileKind::File, parts, &file).await, Ok(4));
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "abcd");
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(directory.path().read_dir().unwrap().count(), 1);
    }

    #[tokio::test]
    async fn an_incomplete_download_leaves_nothing() {
        for (kind, parts) in [
            (v1::FileKind::File, vec![data("abc"), end()]),
            (v1::FileKind::File, vec![data("abcde"), end()]),
            (v1::FileKind::File, vec![data("abcd")]),
            (v1::FileKind::File, vec![data("abcd"), Err(Status::unavailable("connection reset"))]),
            (v1::FileKind::Folder, vec![data("abcd")]),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let failure = save(kind, parts, &directory.path().join("a")).await.unwrap_err();
            assert_eq!(failure.code, ErrorCode::FILE_TRANSFER_BROKEN);
            assert_eq!(directory.path().read_dir().unwrap().count(), 0);
        }
    }

    #[tokio::test]
    async fn a_file_that_has_appeared_meanwhile_is_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a");
        std::fs::write(&file, "mine").unwrap();
        let failure = save(v1::FileKind::Folder, vec![data("tar"), end()], &file).await.unwrap_err();
        assert_eq!(failure.code, ErrorCode::FILE_EXISTS);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "mine");
        assert_eq!(directory.path().read_dir().unwrap().count(), 1);
    }

    #[test]
    fn the_default_name_is_in_the_current_directory() {
        assert_eq!(default_name("/etc/app.conf", false), "app.conf");
        for (path, name) in
            [("/etc/", "etc.tar"), ("/", "files.tar"), ("/a/..", "files.tar"), ("/C:", "C.tar")]
        {
            assert_eq!(default_name(path, true), name);
        }
    }

    #[test]
    fn a_listing_marks_folders_and_shows_a_file_by_itself() {
        let folder = entry("etc", v1::FileKind::Folder, 0);
        let link = entry("bin", v1::FileKind::Link, 0);
        let text = listing_text(&folder, &[link, folder.clone()]);
        assert_eq!(text, "SIZE  MODIFIED  NAME\nlink  -         bin\n-     -         etc/");
        assert_eq!(listing_text(&folder, &[]), "The folder is empty");
        assert!(listing_text(&entry("fstab", v1::FileKind::File, 1024), &[]).ends_with("fstab"));
    }

    #[test]
    fn versions_end_with_commands_that_can_be_pasted() {
        let versions = [
            version("@d", Some(1), ""),
            version("@c", None, ""),
            version("@b", None, "it is damaged"),
            version("@a", Some(2), ""),
        ];
        let end =
            v1::FileEnd { next: "@z".into(), points_read: 24, points_searched: 360, ..Default::default() };
        let path = r"/it's $a\x0a";
        let text = versions_text("web", path, &versions, &end);
        for expected in ["does not exist", "it is damaged", "Read 24 of 360 points; a change", "--from @z"] {
            assert!(text.contains(expected), "{text}");
        }
        let command = text.rsplit("run: ").next().unwrap();
        assert_eq!(shlex::split(command).unwrap(), ["blockctl", "file", "get", "web", "@a", path]);

        assert!(versions_text("web", "/a", &versions[..2], &end).ends_with("web @d /a"));
        assert!(versions_text("web", "/a", &versions[1..3], &end).contains("was not found"));
    }
}
