//! `--watch`: repeats a request until the user interrupts the command or closes its output.
//!
//! The absence of a leader does not end a watch, because that is when it is needed most. No terminal mode is changed,
//! so nothing has to be restored when the process is stopped or killed.

use crate::context::Context;
use crate::error::{Failure, Result, exit};
use crate::output::{Format, Output, now_ms, time_of_day};
use client::control::{Control, Rpc, RpcResult};
use client::follow::Follower;
use crossterm::cursor::MoveTo;
use crossterm::terminal::{Clear, ClearType};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::Value;
use std::io::{IsTerminal, Write};
use std::time::Duration;

/// The pause between two requests.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two messages of a stream. The leader sets the pace, so this only limits the rate of retries.
pub const STREAM_PAUSE: Duration = Duration::from_millis(50);
/// How long a request goes without a leader before the watch reports that. It allows for one unresponsive metad.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// Returns whether `error` ends by itself when the metads have a leader again.
pub fn is_transient(error: &Failure) -> bool {
    matches!(error.exit, exit::UNREACHABLE | exit::UNKNOWN_OUTCOME)
}

/// Returns the output of `fetch`. With `watch`, it instead calls `fetch` every `interval` and shows each result.
pub async fn show(
    context: &Context,
    watch: bool,
    interval: Duration,
    mut fetch: impl AsyncFnMut(&Control) -> Result<Output>,
) -> Result<Output> {
    let control = context.control()?;
    if !watch {
        return fetch(&control).await;
    }
    let control = control.with_timeout(REQUEST_TIMEOUT);
    if context.format == Format::Table && std::io::stdout().is_terminal() {
        return redraw(interval, async || fetch(&control).await).await;
    }
    let mut stream = Stream::new(context.format);
    let mut previous = None;
    loop {
        let current = stream.tolerate(fetch(&control).await)?;
        if let Some(output) = &current
            && previous.as_ref().is_none_or(|previous| has_changed(previous, output, context.format))
        {
            stream.write_output(output);
        }
        previous = current;
        if !stream.pause(interval).await {
            return Ok(Output::default());
        }
    }
}

/// Returns the output that `format` makes of the response of `read`. With `watch`, it instead shows the output for each
/// message of `stream`.
pub async fn follow<R: Copy, T: Default>(
    context: &Context,
    watch: bool,
    stream: impl AsyncFn(&mut Rpc, R) -> RpcResult<tonic::Streaming<T>>,
    read: impl AsyncFn(&mut Rpc, R) -> RpcResult<T>,
    request: R,
    format: impl AsyncFn(&Control, T) -> Result<Output>,
) -> Result<Output> {
    let mut follower = Follower::default();
    let fetch = async |control: &Control| {
        let message = match watch {
            true => follower.skip_backlog().next(control, request, &stream, &read).await?,
            false => control.call(request, &read).await?,
        };
        format(control, message).await
    };
    show(context, watch, STREAM_PAUSE, fetch).await
}

/// Text contains ages, which change even if nothing happens, and JSON contains details that the text omits.
fn has_changed(before: &Output, after: &Output, format: Format) -> bool {
    // The action and the plan of a health check may contain a countdown.
    let facts = |output: &Output| {
        let mut json = output.json.clone();
        let checks = json.get_mut("checks").and_then(Value::as_array_mut).into_iter().flatten();
        for check in checks {
            check["action"] = Value::Null;
            check["plan"] = Value::Null;
        }
        for problem in json.get_mut("problems").and_then(Value::as_array_mut).into_iter().flatten() {
            *problem = problem["next_command"].take();
        }
        // The leader's clock and log advance all the time, so only its identity counts.
        json.insert("metad".into(), json.get("metad").map(|metad| metad["leader"].clone()).into());
        json
    };
    facts(before) != facts(after) && (format != Format::Table || before.text != after.text)
}

/// Standard output, as a sequence of results that are appended to each other.
pub struct Stream {
    format: Format,
    is_closed: bool,
    /// The message of the error that was reported last, until a request succeeds.
    reported: Option<String>,
}

impl Stream {
    pub fn new(format: Format) -> Stream {
        Stream { format, is_closed: false, reported: None }
    }

    /// Replaces a transient error with `None`, and reports it on standard error unless it is a repetition.
    pub fn tolerate<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => {
                self.reported = None;
                Ok(Some(value))
            }
            Err(error) if is_transient(&error) => {
                if self.reported.replace(error.message.clone()).as_ref() != Some(&error.message) {
                    // Unlike `eprintln!`, this does not panic if the pipe is closed.
                    let _ = writeln!(std::io::stderr(), "{}", crate::error::render(&error, self.format));
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Writes text and a newline.
    pub fn write_line(&mut self, text: &str) {
        self.is_closed |= writeln!(std::io::stdout(), "{text}").is_err();
    }

    /// Writes one result: a line of JSON, a YAML document, or text below the current time.
    pub fn write_output(&mut self, output: &Output) {
        self.write_line(&match self.format {
            Format::Table => format!("--- {}\n{}", time_of_day(now_ms()), output.text),
            Format::Json => serde_json::to_string(&output.json).expect("JSON values serialize"),
            Format::Yaml => format!("---\n{}", output.render(Format::Yaml).trim_end()),
        });
    }

    /// Waits for `interval`. Returns false if the reader has gone, even if there was nothing to write.
    pub async fn pause(&self, interval: Duration) -> bool {
        if !self.is_closed {
            tokio::time::sleep(interval).await;
        }
        let stdout = std::io::stdout();
        // `poll` reports errors and hangups although no event is requested.
        let has_failed =
            poll(&mut [PollFd::new(&stdout, PollFlags::empty())], Some(&Timespec::default())) == Ok(1);
        !self.is_closed && !has_failed
    }
}

/// Shows each result in place of the previous one.
async fn redraw(interval: Duration, mut fetch: impl AsyncFnMut() -> Result<Output>) -> Result<Output> {
    let mut is_first = true;
    loop {
        let text = match fetch().await {
            Ok(output) => output.text,
            Err(error) if is_transient(&error) => format!("{error}\n\nRetrying."),
            Err(error) => return Err(error),
        };
        let text = format!("Updated at {}. Press Ctrl-C to stop.\n\n{text}", time_of_day(now_ms()));
        let (width, height) = terminal_size();
        let mut frame = MoveTo(0, 0).to_string();
        if std::mem::take(&mut is_first) {
            frame += &Clear(ClearType::All).to_string();
        }
        // The last row is for the cursor. Writing a newline there would scroll the screen.
        for line in fit(&text, width, height - 1) {
            frame += &format!("{}{line}\n", Clear(ClearType::CurrentLine));
        }
        frame += &Clear(ClearType::FromCursorDown).to_string();
        let mut stdout = std::io::stdout();
        if stdout.write_all(frame.as_bytes()).and_then(|()| stdout.flush()).is_err() {
            return Ok(Output::default());
        }
        tokio::time::sleep(interval).await;
    }
}

/// Returns the terminal's columns and rows, both at least 1. A serial console may not know its size.
pub fn terminal_size() -> (usize, usize) {
    let size = crossterm::terminal::size().ok().filter(|(columns, rows)| *columns > 0 && *rows > 0);
    size.map_or((80, 24), |(columns, rows)| (columns.into(), rows.into()))
}

/// Wraps `text` at `width`. If it then has more than `height` lines, the last one says how many are missing.
fn fit(text: &str, width: usize, height: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for line in text.lines() {
        let characters = Vec::from_iter(line.chars());
        lines.extend(characters.chunks(width).map(String::from_iter));
        lines.extend(line.is_empty().then(String::new));
    }
    if lines.len() > height {
        let missing = format!("({} more lines)", lines.len() + 1 - height);
        lines.truncate(height);
        if let Some(last) = lines.last_mut() {
            *last = missing.chars().take(width).collect();
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn text_is_wrapped_and_cut_to_the_screen() {
        assert_eq!(fit("abcde\n\nf", 3, 4), ["abc", "de", "", "f"]);
        assert_eq!(fit("a\nb\nc\nd", 20, 3), ["a", "b", "(2 more lines)"]);
        assert!(fit("a", 1, 0).is_empty());
    }

    #[test]
    fn the_passing_of_time_is_no_change() {
        let output = |since: u64, text: &str| Output::new("x/1", json!({"since_ms": since}), text);
        assert!(!has_changed(&output(1, "for 1s"), &output(1, "for 2s"), Format::Table));
        assert!(has_changed(&output(1, "for 1s"), &output(2, "for 0s"), Format::Table));
        assert!(!has_changed(&output(1, "a"), &output(2, "a"), Format::Table));
        assert!(has_changed(&output(1, "a"), &output(2, "a"), Format::Json));
        let countdown = |action: &str| {
            Output::new("x/1", json!({"checks": [{"action": action, "plan": action}]}), action)
        };
        assert!(!has_changed(&countdown("in 9 s"), &countdown("in 8 s"), Format::Json));
    }
}
