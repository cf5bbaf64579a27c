//! Structured logging to stderr, one event per line, as logfmt or JSON.
//!
//! Each log statement has its own rate limit, so a flood of one message cannot hide the others. The next line
//! that a statement emits reports the number of dropped lines in the field `suppressed`.
//!
//! A node ID that is logged with `%` in the field `node` or `peer` is replaced by the node's name, once
//! [`set_node_names`] has supplied it.
//!
//! If stderr leads to the journal, each line starts with its priority, so that `journalctl --priority` can select it.
//!
//! A write to stderr blocks when the disk of the log file or of the journal hangs. Daemons on which other hosts depend
//! therefore call [`write_in_background`].

use crate::LogFormat;
use crate::locked;
use crate::log_rotation::LogFile;
use chrono::{DateTime, SecondsFormat};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt::Write as _;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::{ParseError, Targets};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::{Layer, Registry, reload};

/// Number of lines that one log statement may emit in a burst.
const BURST: u32 = 20;
/// Sustained number of lines per second for one log statement.
const PER_SECOND: u32 = 5;

/// The names of the cluster's nodes, by their displayed IDs.
static NODE_NAMES: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// The number of lines that [`recent`] returns at most.
const RECENT_LINES: usize = 2000;
static RECENT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// The number of lines that can wait for the background thread. Further ones reach only [`recent`].
const QUEUE_LINES: usize = 1024;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
static QUEUE: OnceLock<mpsc::SyncSender<String>> = OnceLock::new();
/// The number of lines that are queued or being written.
static UNWRITTEN: AtomicUsize = AtomicUsize::new(0);
/// The number of lines that have found the queue full, and are not reported yet.
static DROPPED: AtomicUsize = AtomicUsize::new(0);
static FILE: Mutex<Option<LogFile>> = Mutex::new(None);

/// Leaves all further writes to a thread, so that logging never blocks. Call [`flush`] before the process exits.
///
/// # Errors
/// Fails if the thread cannot be started.
pub fn write_in_background() -> std::io::Result<()> {
    let (queue, lines) = mpsc::sync_channel::<String>(QUEUE_LINES);
    std::thread::Builder::new().name("log".into()).spawn(move || {
        for line in lines {
            write_line(&line);
            if UNWRITTEN.fetch_sub(1, Ordering::SeqCst) == 1 && DROPPED.load(Ordering::SeqCst) > 0 {
                let count = DROPPED.swap(0, Ordering::SeqCst);
                tracing::warn!(count, "log lines were dropped because the log did not accept them in time");
            }
        }
    })?;
    QUEUE.get_or_init(|| queue);
    Ok(())
}

/// Waits for up to a second until the background thread has written all lines.
pub fn flush() {
    let started = Instant::now();
    while UNWRITTEN.load(Ordering::SeqCst) > 0 && started.elapsed() < FLUSH_TIMEOUT {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn submit_line(line: String) {
    let Some(queue) = QUEUE.get() else { return write_line(&line) };
    UNWRITTEN.fetch_add(1, Ordering::SeqCst);
    if queue.try_send(line).is_err() {
        DROPPED.fetch_add(1, Ordering::SeqCst);
        UNWRITTEN.fetch_sub(1, Ordering::SeqCst);
    }
}

fn write_line(line: &str) {
    let mut file = locked(&FILE);
    // Errors are ignored because there is nowhere left to report them.
    let _ = std::io::stderr().write_all(line.as_bytes());
    file.iter_mut().for_each(|file| file.count(line));
}

/// Returns the most recent lines of this process's log, oldest first, for support bundles.
#[must_use]
pub fn recent() -> String {
    RECENT.lock().map(|lines| lines.iter().map(String::as_str).collect()).unwrap_or_default()
}

/// Sets the names under which nodes appear in the log. Each item is a displayed ID, such as `n2`, and a name.
pub fn set_node_names(names: impl IntoIterator<Item = (String, String)>) {
    *locked(&NODE_NAMES) = names.into_iter().collect();
}

/// A handle that changes the log filter of the running process.
#[derive(Clone)]
pub struct FilterHandle(reload::Handle<Targets, Registry>);

impl FilterHandle {
    /// Replaces the filter. An invalid filter is ignored, since loading the configuration has already
    /// validated it.
    pub fn set(&self, filter: &str) {
        if let Ok(filter) = parse_filter(filter) {
            let _ = self.0.reload(filter);
        }
    }
}

/// Parses a filter in the syntax of [`Targets`], such as `info,openraft=off`. Spaces and empty items are ignored.
pub(crate) fn parse_filter(filter: &str) -> Result<Targets, ParseError> {
    let items = Vec::from_iter(filter.split(',').map(str::trim).filter(|item| !item.is_empty()));
    items.join(",").parse()
}

/// Installs the process-wide logger. `filter` uses the syntax of [`Targets`].
pub fn start(filter: &str, format: LogFormat) -> FilterHandle {
    let (filter, handle) = reload::Layer::new(parse_filter(filter).unwrap_or_default());
    let layer = LineLayer { format, is_journal: is_journal(), limits: Mutex::default() };
    *locked(&FILE) = LogFile::from_environment();
    let subscriber = Registry::default().with(filter).with(layer);
    // This fails only if a logger is already installed, which happens in tests. That logger stays in place.
    let _ = tracing::subscriber::set_global_default(subscriber);
    FilterHandle(handle)
}

/// Returns whether stderr leads to the journal. A process whose stderr was redirected inherits the variable too, so
/// systemd.exec(5) asks for this comparison.
fn is_journal() -> bool {
    let (Ok(stream), Ok(stderr)) = (std::env::var("JOURNAL_STREAM"), std::fs::metadata("/proc/self/fd/2"))
    else {
        return false;
    };
    stream == format!("{}:{}", stderr.dev(), stderr.ino())
}

/// Returns the prefix from sd-daemon(3), which journald removes from the line.
fn priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

/// The tracing layer that rate-limits, formats and writes events.
struct LineLayer {
    format: LogFormat,
    is_journal: bool,
    limits: Mutex<HashMap<tracing::callsite::Identifier, RateLimit>>,
}

/// The token bucket of one log statement.
struct RateLimit {
    tokens: u32,
    since: Instant,
    suppressed: u64,
}

impl RateLimit {
    fn new(now: Instant) -> RateLimit {
        RateLimit { tokens: BURST, since: now, suppressed: 0 }
    }
    /// Returns `None` if the line must be dropped, and otherwise the number of lines dropped since the last
    /// one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        let ticks = (now - self.since).as_millis() * u128::from(PER_SECOND) / 1000;
        if ticks > 0 {
            self.tokens =
                u32::try_from(ticks).map_or(BURST, |ticks| self.tokens.saturating_add(ticks).min(BURST));
            self.since = now;
        }
        if self.tokens == 0 {
            self.suppressed += 1;
            return None;
        }
        self.tokens -= 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl<S: Subscriber> Layer<S> for LineLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let now = Instant::now();
        let callsite = event.metadata().callsite();
        let suppressed = locked(&self.limits).entry(callsite).or_insert(RateLimit::new(now)).admit(now);
        let Some(suppressed) = suppressed else { return };
        let mut fields = Fields::default();
        event.record(&mut fields);
        if suppressed > 0 {
            fields.rest.push(("suppressed", suppressed.to_string()));
        }
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        let line = match self.format {
            LogFormat::Logfmt => logfmt(since, event.metadata(), &fields),
            LogFormat::Json => json(since, event.metadata(), &fields),
        };
        let prefix = if self.is_journal { priority(*event.metadata().level()) } else { "" };
        submit_line([prefix, line.as_str()].concat());
        let mut recent = locked(&RECENT);
        if recent.len() == RECENT_LINES {
            recent.pop_front();
        }
        recent.push_back(line);
    }
}

#[derive(Default)]
struct Fields {
    message: String,
    rest: Vec<(&'static str, String)>,
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, value.to_string());
    }
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let value = format!("{value:?}");
        let names = matches!(field.name(), "node" | "peer").then(|| NODE_NAMES.lock().ok()).flatten();
        self.push(field, names.and_then(|names| names.get(&value).cloned()).unwrap_or(value));
    }
}

impl Fields {
    fn push(&mut self, field: &Field, value: String) {
        if field.name() == "message" {
            self.message = value;
        } else {
            self.rest.push((field.name(), value));
        }
    }
}

/// Formats a time since the Unix epoch as RFC 3339 in UTC, with milliseconds.
fn timestamp(since: Duration) -> String {
    (DateTime::UNIX_EPOCH + since).to_rfc3339_opts(SecondsFormat::Millis, true)
}

fn logfmt(since: Duration, meta: &Metadata<'_>, fields: &Fields) -> String {
    let level = meta.level().as_str().to_lowercase();
    let mut line = format!(
        "ts={} level={level} target={} msg={}",
        timestamp(since),
        meta.target(),
        quoted(&fields.message)
    );
    for (name, value) in &fields.rest {
        let value = if is_bare(value) { value.clone() } else { quoted(value) };
        let _ = write!(line, " {name}={value}");
    }
    line.push('\n');
    line
}

/// Returns whether a logfmt value can be written without quotes.
fn is_bare(value: &str) -> bool {
    !value.is_empty() && value.chars().all(|c| c.is_ascii_graphic() && c != '"' && c != '=' && c != '\\')
}

fn quoted(value: &str) -> String {
    serde_json::Value::from(value).to_string()
}

fn json(since: Duration, meta: &Metadata<'_>, fields: &Fields) -> String {
    let mut map = serde_json::Map::new();
    let mut put = |k: &str, v: String| map.insert(k.into(), v.into());
    put("ts", timestamp(since));
    put("level", meta.level().as_str().to_lowercase());
    put("target", meta.target().into());
    put("msg", fields.message.clone());
    for (name, value) in &fields.rest {
        put(name, value.clone());
    }
    serde_json::Value::Object(map).to_string() + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_rfc_3339_with_milliseconds() {
        assert_eq!(timestamp(Duration::ZERO), "1970-01-01T00:00:00.000Z");
        assert_eq!(timestamp(Duration::from_millis(951_827_696_789)), "2000-02-29T12:34:56.789Z");
        assert_eq!(timestamp(Duration::from_secs(1_795_258_800)), "2026-11-21T11:00:00.000Z");
    }

    #[test]
    fn repeated_lines_are_suppressed_and_counted() {
        let start = Instant::now();
        let mut limit = RateLimit::new(start);
        let shown = (0..100).filter(|_| limit.admit(start).is_some()).count();
        assert_eq!(shown, 20);
        assert_eq!(limit.admit(start + Duration::from_secs(1)), Some(80));
        assert_eq!((0..100).filter(|_| limit.admit(start + Duration::from_secs(1)).is_some()).count(), 4);
    }

    #[test]
    fn values_with_spaces_are_quoted() {
        assert!(is_bare("n3") && is_bare("/dev/nvme0n1"));
        assert!(!is_bare("") && !is_bare("a b") && !is_bare("a=b"));
        assert_eq!(quoted("a \"b\"\n"), r#""a \"b\"\n""#);
    }
}
