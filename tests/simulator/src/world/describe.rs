//! Describes node events and effects as text for `--steps`, and as numeric codes for the trace digest.

use node::{Effect, Event};
use proto::control::MetaRequest;
use proto::deframer::{Deframer, Message};
use proto::frame::PROTOCOL_VERSION;
use proto::message::Scope;
use std::fmt::{self, Debug, Write};
use store::IoOp;

/// The start of a value's debug output. It is cheap enough to take of every event, before a state machine consumes it.
pub struct Headline(String);

impl Headline {
    const BYTES: usize = 96;

    pub fn of(value: &impl Debug) -> Headline {
        let mut headline = Headline(String::with_capacity(Headline::BYTES));
        // The error only ends the output once the headline is full.
        _ = write!(headline, "{value:?}");
        headline
    }
}

impl Write for Headline {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.0.len() + text.len() > Headline::BYTES {
            return Err(fmt::Error);
        }
        self.0.write_str(text)
    }
}

impl fmt::Display for Headline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

pub fn event(e: &Event) -> String {
    match e {
        Event::Io { handle, io, result } => {
            let result_text = match result {
                store::IoResult::Read(p) => format!("read {} blocks", p.blocks()),
                other => format!("{other:?}"),
            };
            format!("io {} on {handle}: {result_text}", io.0)
        }
        Event::AddDrive(d) => format!("drive {} added with mount ID {:?}", d.handle, d.mount_id),
        Event::Guest { export, request } => {
            format!("guest on {export}: {:?} {:?}", request.ticket, request.op)
        }
        Event::SharedCacheValues { token, values } => {
            format!("shared cache #{token}: {} of {} found", values.iter().flatten().count(), values.len())
        }
        other => format!("{other:?}"),
    }
}

/// Decodes the complete frames in `bytes`, up to the first partial one.
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message> {
    let mut deframer = Deframer::new();
    deframer.end_handshake(PROTOCOL_VERSION, crate::cluster::metad::CLUSTER);
    std::iter::from_fn(move || deframer.next(&mut bytes).ok()?)
}

/// Describes the [`messages`] in `bytes`.
pub fn frames(bytes: &[u8]) -> String {
    /// The maximum number of characters shown per frame.
    const CHARS_MAX: usize = 400;
    let mut all = String::new();
    for message in messages(bytes) {
        let text = match message {
            Message::Request(f) => {
                let Scope { drive, branch, chunk, .. } = f.scope;
                format!("#{} {drive} {branch} {chunk} {:?}", f.token, f.request)
            }
            Message::Reply(f) => format!("#{} {} {} {:?}", f.token, f.drive, f.branch, f.reply),
            other => format!("{other:?}"),
        };
        all.push_str(" | ");
        all.extend(text.chars().take(CHARS_MAX));
    }
    all
}

/// Returns an event's contribution to the trace digest.
pub fn code(e: &Event) -> u64 {
    match e {
        Event::AddDrive(d) => 1 << 32 | u64::from(d.handle),
        Event::Io { io, .. } => 2 << 32 ^ io.0,
        Event::Accepted { link, .. } => 3 << 32 ^ link.0,
        Event::Dialled { link } => 4 << 32 ^ link.0,
        Event::LinkClosed { link } => 5 << 32 ^ link.0,
        Event::Meta { token, .. } => 6 << 32 ^ *token,
        Event::Watch(_) => 7 << 32,
        Event::OpenExport { export, .. } | Event::ResumeExport { export, .. } => 8 << 32 ^ export.0,
        Event::CloseExport { export } => 9 << 32 ^ export.0,
        Event::Guest { request, .. } => 10 << 32 ^ request.ticket.0,
        Event::HeartbeatWanted { after } => 20 << 32 ^ *after,
        Event::Wake => 11 << 32,
        Event::IterationEnd => 12 << 32,
        Event::Shutdown => 13 << 32,
        Event::CacheEnabled { handle } => 44 << 32 | u64::from(*handle),
        Event::StopDrive { handle, .. } => 21 << 32 | u64::from(*handle),
        Event::GrowDrive { handle, .. } => 23 << 32 | u64::from(*handle),
        Event::CpuWait(_) => 45 << 32,
        Event::CacheSettings(_) => 14 << 32,
        Event::SharedCacheValues { token, .. } => 15 << 32 ^ *token,
    }
}

pub fn effect(e: &Effect) -> String {
    match e {
        Effect::Io { handle, io, op } => match op {
            IoOp::Write { offset, pieces, .. } => {
                let blocks: usize = pieces.iter().map(proto::Payload::blocks).sum();
                format!("io {} on {handle}: write {blocks} blocks at {offset}", io.0)
            }
            other => format!("io {} on {handle}: {other:?}", io.0),
        },
        Effect::Send { link, bytes } => {
            format!("send {} bytes on {link:?}:{}", bytes.len(), frames(&bytes.clone().into_vec()))
        }
        Effect::Meta { token, request } if matches!(**request, MetaRequest::Heartbeat { .. }) => {
            format!("meta {token}: heartbeat")
        }
        Effect::SharedCacheGet { token, names } => format!("shared cache #{token}: get {}", names.len()),
        Effect::SharedCachePut { entries } => format!("shared cache: put {}", entries.len()),
        other => format!("{other:?}"),
    }
}

/// Returns an effect's contribution to the trace digest.
pub fn effect_code(e: &Effect) -> u64 {
    match e {
        Effect::Io { io, op, .. } => {
            let (kind, offset) = match op {
                IoOp::Read { offset, .. } => (1, *offset),
                IoOp::Write { offset, .. } => (2, *offset),
                IoOp::Flush => (3, 0),
                IoOp::Discard { offset, .. } => (15, *offset),
            };
            kind << 60 ^ io.0 << 40 ^ offset
        }
        Effect::Dial { link, .. } => 4 << 60 ^ link.0,
        Effect::Send { link, bytes } => 5 << 60 ^ link.0 << 20 ^ bytes.len() as u64,
        Effect::CloseLink { link } => 6 << 60 ^ link.0,
        Effect::Meta { token, .. } => 7 << 60 ^ *token,
        Effect::ExportOpened { export, .. } => 8 << 60 ^ export.0,
        Effect::ExportRefused { export, .. } => 9 << 60 ^ export.0,
        Effect::ExportClosed { export } => 10 << 60 ^ export.0,
        Effect::ExportBroken { export } => 10 << 60 ^ export.0 ^ 1 << 59,
        Effect::ExportResized { export, .. } => 11 << 60 ^ export.0,
        Effect::ExportReconnect { export } => 11 << 60 ^ export.0 ^ 1 << 59,
        Effect::Complete { ticket, .. } => 12 << 60 ^ ticket.0,
        Effect::DriveMounted { .. } => 13 << 60,
        Effect::DriveGrown { .. } => 13 << 60 ^ 1 << 59,
        Effect::DriveFailed { .. } => 14 << 60,
        Effect::Stopped => 15 << 60,
        Effect::SharedCacheGet { token, .. } => *token,
        Effect::SharedCachePut { entries } => entries.len() as u64,
        Effect::ExportContinued { .. } | Effect::Notice(_) => 0,
    }
}
