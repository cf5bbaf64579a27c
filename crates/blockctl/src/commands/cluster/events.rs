//! `blockctl events`.

use crate::context::Context;
use crate::error::Result;
use crate::output::{Format, Output, ago, table};
use crate::watch::{self, Stream};
use api::v1;
use client::control::{Control, Rpc};
use proto::text::format_date;
use serde_json::{Value, json};

/// Show the cluster's event log.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("events", "events --after 250 --limit 20", "events --watch --format json"))]
pub struct Events {
    /// Show only events with a higher number than this.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    after: u64,
    /// Show at most this many of the most recent events. With `--watch`, it does not limit the new ones.
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u32,
    /// Keep running, and append new events. In JSON, each event is an object on a line of its own.
    #[arg(long)]
    pub watch: bool,
}

impl Events {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if self.watch {
            return self.follow(context).await;
        }
        let events = fetch(&context.control()?, self.after, self.limit).await?;
        let json = json!({"events": Value::from_iter(events.iter().map(to_json))});
        let row = |event: v1::Event| {
            [event.number.to_string(), ago(event.time_ms), event.severity, event.caller, event.text]
        };
        let text = table(&["NUMBER", "TIME", "SEVERITY", "CALLER", "EVENT"], events.into_iter().map(row));
        Ok(Output::new("events/1", json, text))
    }

    async fn follow(self, context: &Context) -> Result<Output> {
        let control = context.control()?.with_timeout(watch::REQUEST_TIMEOUT);
        let mut stream = Stream::new(context.format);
        if context.format == Format::Table {
            stream.write_line(&line(["NUMBER", "TIME", "SEVERITY", "CALLER", "EVENT"]));
        }
        let Events { mut after, mut limit, .. } = self;
        loop {
            // With a limit of 0, the latest event is still needed for its number.
            if let Some(events) = stream.tolerate(fetch(&control, after, limit.max(1)).await)? {
                after = events.last().map_or(after, |event| event.number);
                for event in events.iter().filter(|_| limit > 0) {
                    match context.format {
                        Format::Table => stream.write_line(&to_line(event)),
                        _ => stream.write_output(&Output::new("event/1", to_json(event), "")),
                    }
                }
                limit = u32::MAX;
            }
            if !stream.pause(watch::INTERVAL).await {
                return Ok(Output::default());
            }
        }
    }
}

async fn fetch(control: &Control, after: u64, limit: u32) -> Result<Vec<v1::Event>> {
    Ok(control.call(v1::ListEventsRequest { after, limit }, Rpc::list_events).await?.events)
}

fn to_json(event: &v1::Event) -> Value {
    json!({
        "number": event.number, "time_ms": event.time_ms, "severity": event.severity,
        "kind": event.kind, "text": event.text,
        "caller": Some(&event.caller).filter(|caller| !caller.is_empty()),
    })
}

/// The time is absolute, because the line stays on the screen.
fn to_line(event: &v1::Event) -> String {
    let caller = if event.caller.is_empty() { "-" } else { &event.caller };
    line([&event.number.to_string(), &format_date(event.time_ms), &event.severity, caller, &event.text])
}

/// The columns have fixed widths, because later rows are not known yet.
fn line([number, time, severity, caller, text]: [&str; 5]) -> String {
    format!("{number:6}  {time:20}  {severity:8}  {caller:12}  {text}")
}
