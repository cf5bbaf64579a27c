//! `blockctl events`.

use crate::commands::tiers::lifecycle;
use crate::prelude::*;
use crate::watch::{self, Stream};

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
    /// Show only the events about tiers and lifecycle rules.
    #[arg(long, conflicts_with_all = ["after", "watch"])]
    lifecycle: bool,
}

impl Events {
    pub async fn run(self, context: &Context) -> Result<Output> {
        if self.lifecycle {
            return lifecycle::events(&context.control()?, self.limit as usize).await;
        }
        if self.watch {
            return self.follow(context).await;
        }
        let request = v1::ListEventsRequest { after: self.after, limit: self.limit };
        let log = context.control()?.call(request, Rpc::list_events).await?;
        let json = json::of(&log);
        let text = columns!(for event in log.events => {
            "NUMBER" => event.number,
            "TIME" => ago(event.time_ms),
            "SEVERITY" => event.severity(),
            "CALLER" => event.caller,
            "EVENT" => localize(&event.text),
        });
        Ok(Output::new("events/1", json, text))
    }

    async fn follow(self, context: &Context) -> Result<Output> {
        let control = context.control()?.with_timeout(watch::REQUEST_TIMEOUT);
        let mut stream = Stream::new(context.format);
        if context.format == Format::Table {
            stream.write_line(&line(["NUMBER", "TIME", "SEVERITY", "CALLER", "EVENT"]));
        }
        let Events { mut after, mut limit, .. } = self;
        let mut follower = client::follow::Follower::default();
        loop {
            // With a limit of 0, the latest event is still needed for its number.
            let request = v1::ListEventsRequest { after, limit: limit.max(1) };
            let next = follower.next(&control, request, Rpc::watch_events, Rpc::list_events).await;
            if let Some(v1::Events { events }) = stream.tolerate(next.map_err(Into::into))? {
                after = events.last().map_or(after, |event| event.number);
                for event in events.iter().filter(|_| limit > 0) {
                    match context.format {
                        Format::Table => stream.write_line(&to_line(event)),
                        _ => stream.write_output(&Output::new("event/1", json::of(event), "")),
                    }
                }
                limit = u32::MAX;
            }
            if !stream.pause(watch::STREAM_PAUSE).await {
                return Ok(Output::default());
            }
        }
    }
}

/// The time is absolute, because the line stays on the screen.
fn to_line(event: &v1::Event) -> String {
    let caller = if event.caller.is_empty() { "-" } else { &event.caller };
    line([
        &event.number.to_string(),
        &format_date(event.time_ms),
        &event.severity().to_string(),
        caller,
        &localize(&event.text),
    ])
}

/// The columns have fixed widths, because later rows are not known yet.
fn line([number, time, severity, caller, text]: [&str; 5]) -> String {
    format!("{number:6}  {time:20}  {severity:8}  {caller:12}  {text}")
}
