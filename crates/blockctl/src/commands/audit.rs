//! `blockctl audit`: lists, exports and verifies the audit log.

use crate::prelude::*;
use crate::watch::{self, Stream};
use grpc::v1::ListAuditRequest;
use schema::audit::{Defect, Head, Record, Verifier};
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;

const COLUMNS: [&str; 8] = ["NUMBER", "TIME", "CALLER", "ADDRESS", "ACTION", "OBJECT", "RESULT", "DETAIL"];

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    #[command(visible_alias = "ls")]
    List(List),
    /// Write all records that the cluster retains as JSON lines, and print the log's head.
    ///
    /// Keep the head apart from the file. With it, `audit verify --head` proves later that the file is unchanged.
    #[command(after_help = examples!("audit export audit.jsonl", "audit export - | gzip > audit.jsonl.gz"))]
    Export {
        /// File to create, or `-` for standard output.
        file: PathBuf,
    },
    Verify(Verify),
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::List(args) => args.run(context).await,
            Command::Export { file } => export(context, &file).await,
            Command::Verify(args) => args.run(context).await,
        }
    }
}

/// A part of the log, and the state of the whole.
struct Log {
    records: Vec<Record>,
    head: Head,
    suppressed: u64,
}

async fn fetch(control: &Control, filter: ListAuditRequest) -> Result<Log> {
    let log = control.call(filter, Rpc::list_audit).await?;
    let head = log.head.parse().map_err(|_| damaged("the cluster's audit log", "its head is invalid"))?;
    Ok(Log { records: log.records.into_iter().map(Record::from).collect(), head, suppressed: log.suppressed })
}

fn damaged(subject: &str, cause: impl ToString) -> Failure {
    Failure::new(ErrorCode::AUDIT_LOG_DAMAGED, format!("Verification of {subject} has failed"))
        .cause(cause.to_string())
        .fix("compare it with another copy of the log; see docs/guides/users.md#the-audit-log")
}

/// List the newest records of the audit log.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "audit list",
    "audit list --caller user/ann --since 7d",
    "audit list --object lab/ --action DeleteVolume",
    "audit list --result denied --watch",
))]
pub struct List {
    /// Show only records of this caller, such as `user/ann`, `token/ci`, `root` or `anonymous`.
    #[arg(long)]
    caller: Option<String>,
    /// Show only this action, such as `DeleteVolume` or `AttachVolume`.
    #[arg(long)]
    action: Option<String>,
    /// Show only records that name this object or one of its snapshots. `PROJECT/` selects all volumes of a project.
    #[arg(long, value_name = "NAME")]
    object: Option<String>,
    /// Show only this result: `ok`, `denied`, or an error code such as `E1203`.
    #[arg(long)]
    result: Option<String>,
    /// Show only records that are at most this old.
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    since: Option<Duration>,
    /// Show only records with a higher number than this.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    after: u64,
    /// Show at most this many of the most recent records. With `--watch`, it does not limit the new ones.
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u32,
    /// Keep running, and append new records. In JSON, each record is an object on a line of its own.
    #[arg(long)]
    pub watch: bool,
}

fn to_json(record: &Record) -> Value {
    serde_json::from_str(&record.to_json()).expect("the line is JSON")
}

fn to_row(Record { number, entry, .. }: Record) -> [String; 8] {
    let schema::audit::Entry { time_ms, caller, address, action, object, detail, result } = entry;
    let row = [number.to_string(), format_date(time_ms), caller, address, action, object, result, detail];
    row.map(|cell| if cell.is_empty() { "-".into() } else { cell })
}

/// The columns have fixed widths, because later rows are not known yet.
fn to_line([number, time, caller, address, action, object, result, detail]: [String; 8]) -> String {
    format!(
        "{number:6}  {time:20}  {caller:16}  {address:15}  {action:16}  {object:16}  {result:6}  {detail}"
    )
}

impl List {
    async fn run(self, context: &Context) -> Result<Output> {
        let [caller, action, object, result] =
            [self.caller, self.action, self.object, self.result].map(Option::unwrap_or_default);
        let since_ms = self.since.map_or(0, |age| now_ms().saturating_sub(values::millis(age)));
        let filter = ListAuditRequest {
            after: self.after,
            limit: Some(self.limit),
            since_ms,
            caller,
            action,
            object,
            result,
        };
        if self.watch {
            return follow(context, filter).await;
        }
        let Log { records, head, suppressed } = fetch(&context.control()?, filter).await?;
        let json = json!({
            "records": Value::from_iter(records.iter().map(to_json)), "head": head.to_string(), "suppressed": suppressed,
        });
        let note = format!("\nDenials that are counted but not recorded yet: {suppressed}");
        Ok(Output::new(
            "audit.list/1",
            json,
            table(&COLUMNS, records.into_iter().map(to_row)) + &text_if(suppressed > 0, note),
        ))
    }
}

async fn follow(context: &Context, mut filter: ListAuditRequest) -> Result<Output> {
    let control = context.control()?.with_timeout(watch::REQUEST_TIMEOUT);
    let mut stream = Stream::new(context.format);
    if context.format == Format::Table {
        stream.write_line(&to_line(COLUMNS.map(String::from)));
    }
    loop {
        if let Some(Log { records, head, .. }) = stream.tolerate(fetch(&control, filter.clone()).await)? {
            filter.after = filter.after.max(head.length);
            filter.limit = None;
            for record in records {
                match context.format {
                    Format::Table => stream.write_line(&to_line(to_row(record))),
                    _ => stream.write_output(&Output::new("audit.record/1", to_json(&record), "")),
                }
            }
        }
        if !stream.pause(watch::INTERVAL).await {
            return Ok(Output::default());
        }
    }
}

async fn export(context: &Context, path: &Path) -> Result<Output> {
    let Log { records, head, .. } = fetch(&context.control()?, ListAuditRequest::default()).await?;
    let amount = count(records.len(), "record");
    if let Some(preview) = context.preview(&format!("export {amount} to {}", path.display())) {
        return Ok(preview);
    }
    let write = |output: &mut dyn Write| {
        let mut output = BufWriter::new(output);
        records
            .iter()
            .try_for_each(|record| writeln!(output, "{}", record.to_json()))
            .and_then(|()| output.flush())
    };
    if path == Path::new("-") {
        write(&mut std::io::stdout().lock()).map_err(|error| Failure::io("standard output", &error))?;
        eprintln!("Exported {amount}\nHead: {head}");
        return Ok(Output::default());
    }
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| write(&mut file).and_then(|()| file.sync_all()));
    written.map_err(|error| Failure::io(path.display(), &error))?;
    let json =
        json!({"file": path.display().to_string(), "records": records.len(), "head": head.to_string()});
    Ok(Output::new("audit.export/1", json, format!("Exported {amount} to {}\nHead: {head}", path.display())))
}

/// Check that no record was edited, removed or reordered, and that the log is not truncated.
///
/// Without a file, the cluster's own log is checked. A file, from `audit export` or from a metadata server's `audit_file`, must
/// hold all records that the cluster retains now, unless you give `--head` or `--partial`.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("audit verify", "audit verify audit.jsonl", "audit verify audit.jsonl.1 --partial"))]
pub struct Verify {
    /// File of JSON lines, or `-` for standard input.
    file: Option<PathBuf>,
    /// A head that `audit export` or `audit verify` has printed earlier. A file must end exactly there, and no cluster is
    /// needed. The cluster's own log must still contain that record.
    #[arg(long, value_name = "FIRST-LAST:HASH")]
    head: Option<Head>,
    /// Accept a file that holds only a part of the log. The cluster must still retain its last record.
    #[arg(long, requires = "file", conflicts_with = "head")]
    partial: bool,
}

impl Verify {
    async fn run(self, context: &Context) -> Result<Output> {
        let subject =
            self.file.as_ref().map_or("the cluster's audit log".into(), |path| path.display().to_string());
        let fail = |defect: Defect| damaged(&subject, defect);
        let verifier = match (&self.file, self.head) {
            (None, noted) => {
                let log = fetch(&context.control()?, ListAuditRequest::default()).await?;
                let mut verifier = Verifier::default();
                log.records.iter().try_for_each(|record| verifier.push(record)).map_err(fail)?;
                verifier.finish(&log.head).map_err(fail)?;
                if let Some(noted) = noted.filter(|noted| noted.length > 0) {
                    let defect = Defect::Truncated { last: log.head.length, expected: noted.length };
                    check_contains(&log, &noted, defect, &subject)?;
                    check_covered(&log.records, &noted, &subject)?;
                }
                verifier
            }
            (Some(path), Some(noted)) => {
                let verifier = read(path, &subject)?;
                verifier.finish(&noted).map_err(fail)?;
                verifier
            }
            (Some(path), None) => {
                let verifier = read(path, &subject)?;
                let own = verifier.head();
                let filter = ListAuditRequest { after: own.length.saturating_sub(1), ..Default::default() };
                let log = fetch(&context.control()?, filter).await?;
                if self.partial && own.length > 0 {
                    check_contains(
                        &log,
                        &own,
                        Defect::TooLong { last: own.length, expected: log.head.length },
                        &subject,
                    )?;
                } else {
                    verifier.finish(&log.head).map_err(|defect| match defect {
                        Defect::Truncated { .. } | Defect::StartMissing { .. } => fail(defect)
                            .fix("for an older export, give its --head; for one of several rotated files, add --partial"),
                        _ => fail(defect),
                    })?;
                }
                verifier
            }
        };
        let head = verifier.head();
        let records = verifier.records();
        let json = json!({"records": records, "head": head.to_string()});
        Ok(Output::new(
            "audit.verify/1",
            json,
            format!("Verified {} in {subject}\nHead: {head}", count(records, "record")),
        ))
    }
}

/// Fails if the chain from an earlier head ends at a later gap. A forger can append the record that vouches for such a
/// gap, and could then change every record before it.
fn check_covered(records: &[Record], noted: &Head, subject: &str) -> Result<()> {
    let mut verifier = Verifier::default();
    let mut covered = records.iter().take_while(|record| record.number <= noted.length);
    if covered.all(|record| verifier.push(record).is_ok()) && verifier.check_gaps().is_ok() {
        return Ok(());
    }
    Err(Failure::new(ErrorCode::AUDIT_RECORD_EXPIRED, format!("Cannot verify {subject}"))
        .cause("records were dropped after this head was printed, so it does not prove the older ones")
        .fix("verify the export that belongs to it: blockctl audit verify FILE --head HEAD"))
}

/// Checks that the cluster's log has the last record of `head`. `beyond` is the defect if the log ends before it.
fn check_contains(log: &Log, head: &Head, beyond: Defect, subject: &str) -> Result<()> {
    match log.records.iter().find(|record| record.number == head.length) {
        Some(record) if record.hash == head.hash => Ok(()),
        Some(_) => Err(damaged(subject, Defect::Rewritten(head.length))),
        None if head.length > log.head.length => Err(damaged(subject, beyond)),
        None => Err(Failure::new(ErrorCode::AUDIT_RECORD_EXPIRED, format!("Cannot verify {subject}"))
            .cause(format!("the cluster no longer retains record {}", head.length))
            .fix("verify a file together with its successors, as in: cat OLD NEW | blockctl audit verify -")),
    }
}

/// Checks the chain within a file.
fn read(path: &Path, subject: &str) -> Result<Verifier> {
    let io_error = |error| Failure::io(subject, &error);
    let input: Box<dyn BufRead> = match path == Path::new("-") {
        true => Box::new(std::io::stdin().lock()),
        false => Box::new(BufReader::new(File::open(path).map_err(io_error)?)),
    };
    let mut verifier = Verifier::default();
    for (line, number) in input.lines().zip(1_u64..) {
        let record = Record::from_json(&line.map_err(io_error)?);
        let checked = record.and_then(|record| verifier.push(&record).map_err(|defect| defect.to_string()));
        checked.map_err(|cause| damaged(subject, format!("line {number}: {cause}")))?;
    }
    verifier.check_gaps().map_err(|defect| damaged(subject, defect))?;
    Ok(verifier)
}

#[cfg(test)]
mod tests {
    use super::*;
    use schema::audit::{Entry, Retained};

    #[test]
    fn a_later_trim_cannot_vouch_for_an_earlier_head() {
        let mut head = Head::default();
        let mut records = Vec::from_iter((0..3).map(|_| head.append(Entry::default())));
        let noted = head;
        assert!(check_covered(&records, &noted, "log").is_ok());
        records.remove(1);
        let mut retained = Retained::default();
        records.iter().for_each(|record| retained.push(&record.hash));
        records.push(head.append(retained.entry(0)));
        assert!(check_covered(&records, &noted, "log").is_err());
        assert!(check_covered(&records, &head, "log").is_ok());
    }
}
