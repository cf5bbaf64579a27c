//! The HTTP client for S3.
//!
//! A request fails when the server falls silent, however long it has run, so a slow link is not mistaken for a dead one.
//! The server chooses the length of its responses, so those that the S3 library reads whole are bounded here.

use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, StreamBody};
use https_client::Trust;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use rustls::ClientConfig;
use tokio::time::{Instant, timeout, timeout_at};

use crate::lock;

/// Allows for a few lost packets behind the queue of a saturated uplink.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A request fails if no byte moves for this long. The socket's buffer hides the last MiB of an upload, which must
/// drain within this time.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// The unit in which an upload shows that it is moving.
const FRAME_BYTES: usize = 64 << 10;
/// The longest response that is not an object. A page of a listing has 1,000 entries, and so about 400 kB.
const DOCUMENT_BYTES_MAX: usize = 8 << 20;
/// The part of an error page that is read.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// The most characters that a message quotes from a server.
const QUOTE_MAX: usize = 300;

/// Creates HTTP clients that trust the system's authorities, and optionally a CA file.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    tls: ClientConfig,
    allow_http: bool,
    silence: Duration,
}

impl Connector {
    /// Fails with a clause that describes the defect of `pem`.
    pub fn new(pem: Option<&str>, allow_http: bool, silence: Duration) -> Result<Self, String> {
        let trust = match pem {
            Some(pem) => Trust::system().with_pem(pem)?,
            None => Trust::system(),
        };
        Ok(Self { tls: trust.into_config(), allow_http, silence })
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls.clone())
            .user_agent("blockd")
            .default_headers(options.get_default_headers().cloned().unwrap_or_default())
            .https_only(!self.allow_http)
            .http1_only()
            .connect_timeout(CONNECT_TIMEOUT)
            .build()
            .map_err(|error| object_store::Error::Generic { store: "S3", source: Box::new(error) })?;
        Ok(HttpClient::new(Service { client, silence: self.silence }))
    }
}

#[derive(Debug)]
struct Service {
    client: reqwest::Client,
    silence: Duration,
}

#[async_trait::async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let is_object = head.method == reqwest::Method::GET
            && head.uri.query().is_none_or(|query| query.is_empty() || query.starts_with("versionId="));
        let url =
            head.uri.to_string().parse().map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let mut request = reqwest::Request::new(head.method, url);
        *request.headers_mut() = head.headers;

        let mut received = self.send(request, body.collect().await?.to_bytes()).await?;
        let status = received.status();
        let headers = std::mem::take(received.headers_mut());
        let body = if !status.is_success() {
            self.read_at_most(received, ERROR_BYTES_MAX).await?.into()
        } else if is_object {
            // The caller knows how long the object may be, and stops reading there.
            self.stream(received)
        } else {
            let document = self.read_at_most(received, DOCUMENT_BYTES_MAX).await?;
            if document.len() == DOCUMENT_BYTES_MAX {
                let error = io::Error::other("the server's response is far too long");
                return Err(HttpError::new(HttpErrorKind::Decode, error));
            }
            document.into()
        };

        let mut response = HttpResponse::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        Ok(response)
    }
}

impl Service {
    /// Uploads `content`, and waits for the head of the response.
    async fn send(
        &self,
        mut request: reqwest::Request,
        content: Bytes,
    ) -> Result<reqwest::Response, HttpError> {
        let moved_at = Arc::new(Mutex::new(Instant::now()));
        *request.body_mut() = Some(if content.is_empty() {
            content.into()
        } else {
            reqwest::Body::wrap(Upload { rest: content, moved_at: moved_at.clone() })
        });

        let deadline = || *lock(&moved_at) + self.silence;
        let mut response = pin!(self.client.execute(request));
        while Instant::now() < deadline() {
            if let Ok(result) = timeout_at(deadline(), &mut response).await {
                return result.map_err(transport_error);
            }
        }
        Err(silence_error(self.silence))
    }

    async fn read_at_most(&self, mut response: reqwest::Response, max: usize) -> Result<Vec<u8>, HttpError> {
        let mut content = Vec::new();
        while content.len() < max
            && let Some(part) = next_part(&mut response, self.silence).await?
        {
            content.extend_from_slice(&part);
        }
        content.truncate(max);
        Ok(content)
    }

    fn stream(&self, response: reqwest::Response) -> HttpResponseBody {
        let silence = self.silence;
        let frames = stream::try_unfold(response, move |mut response| async move {
            let part = next_part(&mut response, silence).await?;
            Ok::<_, HttpError>(part.map(|part| (Frame::data(part), response)))
        });
        HttpResponseBody::new(StreamBody::new(frames))
    }
}

async fn next_part(response: &mut reqwest::Response, silence: Duration) -> Result<Option<Bytes>, HttpError> {
    timeout(silence, response.chunk()).await.map_err(|_| silence_error(silence))?.map_err(transport_error)
}

/// The body of a request, which notes when the connection last took a part of it.
struct Upload {
    rest: Bytes,
    moved_at: Arc<Mutex<Instant>>,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        *lock(&self.moved_at) = Instant::now();
        let length = self.rest.len().min(FRAME_BYTES);
        Poll::Ready((length > 0).then(|| Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}

fn silence_error(silence: Duration) -> HttpError {
    let text = format!("the server has been silent for {}", humantime::format_duration(silence));
    HttpError::new(HttpErrorKind::Timeout, io::Error::other(text))
}

/// Whether a request has failed because nothing moved on its connection.
pub(crate) fn is_silence(error: &object_store::Error) -> bool {
    causes(error)
        .filter_map(|cause| cause.downcast_ref::<HttpError>())
        .any(|cause| cause.kind() == HttpErrorKind::Timeout)
}

/// Classifies an error for the S3 library, which repeats an interrupted request only if that is idempotent.
fn transport_error(error: reqwest::Error) -> HttpError {
    let kind = if error.is_connect() {
        HttpErrorKind::Connect
    } else if causes(&error).any(|cause| cause.is::<io::Error>()) {
        HttpErrorKind::Interrupted
    } else if error.is_request() {
        // The server has closed a connection that was idle.
        HttpErrorKind::Request
    } else {
        HttpErrorKind::Unknown
    };
    HttpError::new(kind, error.without_url())
}

fn causes<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> impl Iterator<Item = &'a (dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error), |error| error.source())
}

/// Returns the real cause of a failed request in one line, without the layers that the libraries have wrapped around it.
pub(crate) fn describe_error(error: &(dyn std::error::Error + 'static)) -> String {
    let cause = causes(error).last().map(ToString::to_string).unwrap_or_default();
    match cause.split_once("status code: ").and_then(|(_, response)| response.split_once(':')) {
        Some((status, body)) => describe_response(status, body),
        None => one_line(&cause),
    }
}

/// Describes a refusal in one line. `body` is the XML of an S3 server, the HTML of a proxy, or plain text.
pub(crate) fn describe_response(status: &str, body: &str) -> String {
    let element = |name: &str| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        Some(rest.split_once(&format!("</{name}>"))?.0)
    };
    let mut parts = vec![status];
    parts.extend(["Code", "Message", "title"].into_iter().filter_map(element));
    if !body.contains('<') {
        parts.push(body.trim());
    }
    // A proxy's title usually repeats the status.
    parts.dedup();
    parts.retain(|part| !part.is_empty());
    one_line(&format!("status code: {}", parts.join(": ")))
}

/// Makes a server's text safe for a terminal and for the event log.
fn one_line(text: &str) -> String {
    let words = text.split(|letter: char| letter.is_whitespace() || letter.is_control());
    let line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    line.trim_end_matches('.').chars().take(QUOTE_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_described_by_its_cause_in_one_line() {
        let s3 = "<?xml version=\"1.0\"?>\n<Error><Code>SlowDown</Code><Message>Reduce\nyour \x1b[2J rate.</Message>\
                  <RequestId>17</RequestId></Error>";
        assert_eq!(describe_response("503", s3), "status code: 503: SlowDown: Reduce your [2J rate");

        let proxy = "<html>\r\n<head><title>502 Bad Gateway</title></head>\r\n<body>nginx</body></html>";
        assert_eq!(describe_response("502 Bad Gateway", proxy), "status code: 502 Bad Gateway");
        assert_eq!(describe_response("500", &"x".repeat(10_000)).len(), QUOTE_MAX);
    }
}
