//! Answers `GetFile` with the bytes of the file, as an attachment.
//!
//! A short file must never look complete. The last piece of data is therefore withheld until the leader has confirmed
//! the end, and a body that stops for any other reason fails, which makes the server break off the response.
//! The name and the contents come from a guest, so a browser must never display them as a page of the dashboard.

use super::stream::{renew, stream_permit};
use crate::app::App;
use crate::auth::{Caller, session_ended};
use crate::error::{Error, Result};
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use errors::{ErrorCode, Failure};
use schema::reflect::DynamicMessage;
use schema::v1::{FileEntry, FileKind, FilePart};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// The time between two checks of the caller's session. Each check may be a call to the leader.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// A client that accepts no data for this long loses its download. The leader waits as long.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The most characters of a name that enter the header. Reverse proxies limit the size of headers.
const NAME_MAX: usize = 255;

/// The next bytes of the body, or `None` to confirm that it is complete.
type Piece = Option<Bytes>;

/// The meaning of one part of the leader's response for a download.
enum Step {
    Start(FileEntry),
    Data(Bytes),
    End,
}

/// The leader's response. It has a part every few seconds, even while the appliance starts.
struct Source {
    app: Arc<App>,
    caller: Caller,
    messages: Streaming<DynamicMessage>,
    renewed_at: Instant,
}

impl Source {
    /// Waits for the next step, and keeps the client's connection open meanwhile.
    async fn next(&mut self) -> Result<Step> {
        loop {
            let mut message =
                self.messages.message().await?.ok_or_else(|| broken("the response is incomplete"))?;
            if self.renewed_at.elapsed() >= RENEW_INTERVAL {
                renew(&self.app, &self.caller).await.ok_or_else(session_ended)?;
                self.renewed_at = Instant::now();
            }

            // Converting the whole message would copy the data twice.
            let data = message.take_field_by_name("data").and_then(|value| value.as_bytes().cloned());
            if let Some(data) = data.filter(|data| !data.is_empty()) {
                return Ok(Step::Data(data));
            }

            let part: FilePart = message.transcode_to().map_err(|error| broken(&error.to_string()))?;
            if let Some(entry) = part.start {
                return Ok(Step::Start(entry));
            }
            if part.end.is_some() {
                return Ok(Step::End);
            }
        }
    }
}

/// Withholds the latest piece of data, and compares the total with the announced size.
struct Holdback {
    /// The size of a file. That of an archive is unknown.
    size: Option<u64>,
    received: u64,
    latest: Bytes,
}

impl Holdback {
    fn new(size: Option<u64>) -> Holdback {
        Holdback { size, received: 0, latest: Bytes::new() }
    }

    /// Takes the next piece, which is not empty, and returns the one before it.
    fn exchange(&mut self, data: Bytes) -> Result<Bytes> {
        self.received += data.len() as u64;
        // The earlier piece could fill `Content-Length`, and the client would then see no failure.
        if self.size.is_some_and(|size| self.received > size) {
            return Err(broken("the file is longer than its size"));
        }
        Ok(std::mem::replace(&mut self.latest, data))
    }

    /// Returns the last piece.
    fn finish(self) -> Result<Bytes> {
        if self.size.is_some_and(|size| self.received != size) {
            return Err(broken("the file is shorter than its size"));
        }
        Ok(self.latest)
    }
}

/// Responds once the file has been found, so that a refusal is an ordinary error with its status.
pub async fn respond(app: Arc<App>, caller: Caller, messages: Streaming<DynamicMessage>) -> Result<Response> {
    let permit = stream_permit(&app, &caller)?;
    let mut source = Source { app, caller, messages, renewed_at: Instant::now() };
    let Step::Start(entry) = source.next().await? else {
        return Err(broken("the response does not describe the file"));
    };
    let size = (entry.kind() != FileKind::Folder).then_some(entry.size_bytes);

    // The headers alone would complete an empty file.
    if size == Some(0) {
        let Step::End = source.next().await? else { return Err(broken("the file is longer than its size")) };
        return Ok(attachment(&entry, size, Body::empty()));
    }

    let (sender, pieces) = mpsc::channel(1);
    tokio::spawn(async move {
        tokio::select! {
            result = copy(source, Holdback::new(size), &sender) => {
                if let Err(error) = result {
                    tracing::info!("a download was broken off: {}: {}", error.message, error.cause);
                }
            }
            () = sender.closed() => {}
        }
        drop(permit);
    });
    Ok(attachment(&entry, size, body(pieces)))
}

async fn copy(mut source: Source, mut holdback: Holdback, sender: &mpsc::Sender<Piece>) -> Result<()> {
    loop {
        match source.next().await? {
            Step::Start(_) => return Err(broken("the response describes two files")),
            Step::Data(data) => {
                let earlier = holdback.exchange(data)?;
                if !earlier.is_empty() {
                    send(sender, Some(earlier)).await?;
                }
            }
            Step::End => {
                let last = holdback.finish()?;
                send(sender, Some(last)).await?;
                return send(sender, None).await;
            }
        }
    }
}

async fn send(sender: &mpsc::Sender<Piece>, piece: Piece) -> Result<()> {
    sender.send_timeout(piece, SEND_TIMEOUT).await.map_err(|_| broken("the client has stopped reading"))
}

/// Returns a body that fails unless its end is confirmed. A failure needs no message, for which a full channel would
/// have no room.
fn body(pieces: mpsc::Receiver<Piece>) -> Body {
    let failure = tokio_stream::once(Err(io::Error::other("the download is incomplete")));
    let pieces = ReceiverStream::new(pieces).map(io::Result::Ok).chain(failure);
    Body::from_stream(pieces.map_while(io::Result::<Piece>::transpose).fuse())
}

fn attachment(entry: &FileEntry, size: Option<u64>, body: Body) -> Response {
    let headers = [
        ("content-type", "application/octet-stream"),
        ("x-content-type-options", "nosniff"),
        ("content-security-policy", "sandbox; default-src 'none'; frame-ancestors 'none'"),
        ("cache-control", "no-store"),
        // Otherwise nginx would copy the file to its own disk.
        ("x-accel-buffering", "no"),
    ];
    let mut response = (headers, [(header::CONTENT_DISPOSITION, disposition(entry))], body).into_response();
    if let Some(size) = size {
        response.headers_mut().insert(header::CONTENT_LENGTH, size.into());
    }
    response
}

/// Returns the header that names the download (RFC 6266), once in ASCII and once in UTF-8.
fn disposition(entry: &FileEntry) -> String {
    let last = entry.name.rsplit('/').next().unwrap_or_default().trim_end_matches(':');
    let last = if matches!(last, "" | "." | "..") { "files" } else { last };
    let harmless = |c: char| if c.is_control() || "\\:".contains(c) { '_' } else { c };
    let mut name = String::from_iter(last.chars().take(NAME_MAX).map(harmless));
    if entry.kind() == FileKind::Folder {
        name.push_str(".tar");
    }

    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let ascii = name.replace(|c: char| !is_plain(c), "_");
    let mut encoded = String::new();
    for byte in name.bytes() {
        if is_plain(byte.into()) {
            encoded.push(byte.into());
        } else {
            encoded.push('%');
            encoded.push_str(&hex::encode_upper([byte]));
        }
    }
    format!("attachment; filename=\"{ascii}\"; filename*=UTF-8''{encoded}")
}

fn broken(cause: &str) -> Error {
    let failure = Failure::new(ErrorCode::FILE_TRANSFER_BROKEN, "the download was interrupted");
    failure.cause(cause).fix("repeat the request").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_leave_its_header_or_its_folder() {
        for (name, kind, ascii, encoded) in [
            ("app.conf", FileKind::File, "app.conf", "app.conf"),
            ("../a\"; b\r\n\\\u{e4}", FileKind::File, "a___b____", "a%22%3B%20b___%C3%A4"),
            ("C:", FileKind::Folder, "C.tar", "C.tar"),
            ("", FileKind::Folder, "files.tar", "files.tar"),
        ] {
            let entry = FileEntry { name: name.into(), kind: kind.into(), ..FileEntry::default() };
            let expected = format!("attachment; filename=\"{ascii}\"; filename*=UTF-8''{encoded}");
            assert_eq!(disposition(&entry), expected);
        }
    }

    #[test]
    fn the_last_piece_is_released_only_if_the_size_is_right() {
        let after_two_bytes = |size| {
            let mut holdback = Holdback::new(size);
            assert!(holdback.exchange(Bytes::from_static(b"ab")).unwrap().is_empty());
            holdback
        };
        assert_eq!(after_two_bytes(Some(2)).finish().unwrap(), "ab");
        assert_eq!(after_two_bytes(None).exchange(Bytes::from_static(b"c")).unwrap(), "ab");
        assert!(after_two_bytes(Some(2)).exchange(Bytes::from_static(b"c")).is_err());
        assert!(after_two_bytes(Some(3)).finish().is_err());
    }

    #[tokio::test]
    async fn a_body_fails_unless_its_end_is_confirmed() {
        for is_confirmed in [true, false] {
            let (sender, pieces) = mpsc::channel(2);
            sender.send(Some(Bytes::from_static(b"ab"))).await.unwrap();
            if is_confirmed {
                sender.send(None).await.unwrap();
            }
            drop(sender);
            assert_eq!(axum::body::to_bytes(body(pieces), usize::MAX).await.is_ok(), is_confirmed);
        }
    }
}
