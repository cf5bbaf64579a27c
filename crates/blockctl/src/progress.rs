//! Progress reports on stderr for commands that take long.
//!
//! A terminal gets a progress bar that is redrawn in place. Any other stderr, such as a log file, gets a
//! plain line every ten seconds. A command that finishes before the first interval reports nothing.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use proto::text::format_size;
use std::time::{Duration, Instant};

pub const REDRAW_INTERVAL: Duration = Duration::from_millis(500);
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The progress report of one operation. Dropping it clears the bar.
pub struct Progress {
    /// indicatif hides the bar if stderr is not a terminal.
    bar: ProgressBar,
    last_report: Instant,
}

impl Progress {
    pub fn new() -> Progress {
        let bar = ProgressBar::no_length().with_finish(ProgressFinish::AndClear);
        Progress { bar, last_report: Instant::now() }
    }

    /// Returns whether [`Progress::report`] would show anything now.
    pub fn is_due(&self) -> bool {
        self.last_report.elapsed() >= if self.bar.is_hidden() { LINE_INTERVAL } else { REDRAW_INTERVAL }
    }

    /// Reports that `done` of `total` units are complete, if a report is due. A `total` of 0 means unknown.
    pub fn report(&mut self, done: u64, total: u64, message: impl FnOnce() -> String) {
        if !self.is_due() {
            return;
        }
        self.last_report = Instant::now();
        if self.bar.is_hidden() {
            return eprintln!("{}", message());
        }
        let template = if total == 0 { "{spinner} {wide_msg}" } else { "{bar:20} {percent:>3}% {wide_msg}" };
        self.bar.set_style(ProgressStyle::with_template(template).expect("the template is valid"));
        self.bar.set_length(total);
        self.bar.set_position(done);
        self.bar.set_message(message());
    }

    /// Reports a transfer that has reached `offset` in a volume of `size` bytes and has moved `bytes` of
    /// data.
    pub fn report_transfer(&mut self, offset: u64, size: u64, bytes: u64) {
        let rate = bytes / self.bar.elapsed().as_secs().max(1);
        self.report(offset, size, || {
            let [offset, size, bytes, rate] = [offset, size, bytes, rate].map(format_size);
            format!("at {offset} of {size}, transferred {bytes} ({rate}/s)")
        });
    }
}
