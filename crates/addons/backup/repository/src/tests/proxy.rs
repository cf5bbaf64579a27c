//! Proxies that refuse requests or drop connections. The module `garage` puts one in front of a real server.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use object_store::client::{HttpConnector, HttpRequest, HttpRequestBody};

use super::*;
use crate::format::index::Ref;
use crate::format::pack::NewPack;
use crate::http::{Connector, describe_error};

/// Serves each connection to the returned endpoint on a thread of its own, until the process ends.
fn listen(serve: impl Fn(TcpStream) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let serve = Arc::new(serve);
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(client));
        }
    });
    endpoint
}

/// A link that drops all its connections whenever it has carried a certain number of bytes.
///
/// That is the same as a slow link with periodic resets, but does not depend on the speed of the test's host.
pub struct WeakLink {
    reset_bytes: u64,
    connections: Mutex<Vec<TcpStream>>,
    carried: AtomicU64,
    pub sent: AtomicU64,
    pub received: AtomicU64,
}

impl WeakLink {
    /// Returns the link to a local port, and its endpoint.
    pub fn start(port: u16, reset_bytes: u64) -> (Arc<Self>, String) {
        let [carried, sent, received] = [0; 3].map(AtomicU64::new);
        let link = Arc::new(Self { reset_bytes, connections: Mutex::default(), carried, sent, received });
        let this = link.clone();
        let endpoint = listen(move |client| {
            let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            for stream in [&client, &server] {
                stream.set_nodelay(true).unwrap();
                lock(&this.connections).push(stream.try_clone().unwrap());
            }
            std::thread::scope(|scope| {
                scope.spawn(|| this.forward(&client, &server, &this.sent));
                this.forward(&server, &client, &this.received);
            });
        });
        (link, endpoint)
    }

    pub fn resets(&self) -> u64 {
        self.carried.load(Ordering::Relaxed) / self.reset_bytes
    }

    fn forward(&self, mut from: &TcpStream, mut to: &TcpStream, counter: &AtomicU64) {
        let mut buffer = vec![0; 16 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            counter.fetch_add(length as u64, Ordering::Relaxed);
            let before = self.carried.fetch_add(length as u64, Ordering::Relaxed);
            if before % self.reset_bytes + length as u64 >= self.reset_bytes {
                for connection in lock(&self.connections).drain(..) {
                    // The peer may have closed the connection already.
                    let _ = connection.shutdown(Shutdown::Both);
                }
            }
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    }
}

/// Returns storage whose server reads each request, and then calls `respond` with the length of its body.
async fn storage_with(
    respond: impl Fn(&TcpStream, usize) -> io::Result<()> + Send + Sync + 'static,
) -> Storage {
    let endpoint = listen(move |client| {
        let mut reader = BufReader::new(&client);
        let mut length = 0;
        for line in reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
            if let Some(value) = line.strip_prefix("content-length: ") {
                length = value.parse().unwrap();
            }
        }
        // The client hangs up on a response that is too long.
        let _ = reader.read_exact(&mut vec![0; length]).and_then(|()| respond(&client, length));
    });
    let location = Location {
        endpoint: Some(endpoint),
        access_key_id: Some("id".into()),
        secret_access_key: Some("secret".into()),
        allow_http: true,
        ..Location::new("s3://bucket")
    };
    Storage::connect(&location, false).await.unwrap()
}

fn head(status: &str, length: u64) -> String {
    format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\nETag: \"1\"\r\n\
         Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n"
    )
}

#[tokio::test]
async fn a_refusal_by_s3_or_a_proxy_names_its_cause_in_one_line() {
    let html =
        |title: &str| format!("<html>\r\n<head><title>{title}</title></head>\r\n<body>nginx</body></html>");
    let xml = |code: &str| {
        format!(
            "<?xml version=\"1.0\"?>\n<Error><Code>{code}</Code>\n<Message>No.</Message><HostId>7</HostId></Error>"
        )
    };
    for (status, body, cause, advice, is_outage) in [
        ("502 Bad Gateway", html("502 Bad Gateway"), "502 Bad Gateway", "reachable", true),
        ("413 Too Large", html("413 Request Entity Too Large"), "Entity Too Large", "accept requests", false),
        ("403 Forbidden", xml("SignatureDoesNotMatch"), "SignatureDoesNotMatch: No", "credentials", false),
        ("403 Forbidden", xml("RequestTimeTooSkewed"), "RequestTimeTooSkewed", "Correct the clock", true),
        ("403 Forbidden", xml("QuotaExceeded"), "QuotaExceeded", "is full", false),
        ("503 Service Unavailable", xml("SlowDown"), "SlowDown", "reachable", true),
    ] {
        let response = head(status, body.len() as u64) + &body;
        let storage = storage_with(move |mut client, _| client.write_all(response.as_bytes())).await;
        let error = storage.put_once("object", "content".into()).await.unwrap_err();

        let text = error.to_string();
        assert!(text.contains(cause) && text.contains(advice), "{text}");
        assert!(!text.contains(['\n', '\r', '<']) && text.len() < 250, "{text}");
        assert_eq!(error.is_outage(), is_outage, "{text}");
    }
}

#[tokio::test]
async fn an_endless_response_is_cut_off() {
    let endless = async |status: &'static str| {
        let respond = move |mut client: &TcpStream, _| {
            client.write_all(head(status, 1 << 40).as_bytes())?;
            io::copy(&mut io::repeat(b'x'), &mut client).map(drop)
        };
        storage_with(respond).await
    };

    let storage = endless("200 OK").await;
    assert_eq!(storage.get("config").await.unwrap().unwrap().len() as u64, format::size_max("config"));
    let error = storage.list(format::COMMITS).await.unwrap_err();
    assert!(error.to_string().contains("far too long"), "{error}");

    let error = endless("403 Forbidden").await.get("config").await.unwrap_err();
    assert!(matches!(error, Error::Denied { .. }) && error.to_string().len() < 500, "{error}");
}

#[tokio::test]
async fn a_silent_server_fails_the_request() {
    let endpoint = listen(|mut client| drop(io::copy(&mut client, &mut io::sink())));
    let connector = Connector::new(None, true, Duration::from_millis(100)).unwrap();
    let client = connector.connect(&object_store::ClientOptions::new()).unwrap();
    let mut request = HttpRequest::new(HttpRequestBody::empty());
    *request.uri_mut() = endpoint.parse().unwrap();
    let error = client.execute(request).await.unwrap_err();
    assert_eq!(describe_error(&error), "the server has been silent for 100ms");
}

/// Returns a repository behind a proxy that refuses requests above `limit` bytes, and the sum of those that it accepts.
async fn behind_size_limit(limit: usize) -> (Repository, Arc<AtomicU64>) {
    let accepted = Arc::new(AtomicU64::new(0));
    let sum = accepted.clone();
    let respond = move |mut client: &TcpStream, length| {
        if length > limit {
            return client.write_all(head("413 Payload Too Large", 0).as_bytes());
        }
        sum.fetch_add(length as u64, Ordering::Relaxed);
        client.write_all(head("200 OK", 0).as_bytes())
    };
    let storage = Arc::new(storage_with(respond).await);
    (Repository { storage, ..Fixture::new().await.repository }, accepted)
}

fn pack_of(chunks: u8) -> NewPack {
    let mut pack = NewPack::default();
    for chunk in 0..chunks {
        pack.push(Ref::packed([chunk; 32]), &[chunk; CHUNK]);
    }
    pack
}

#[tokio::test]
async fn a_pack_that_a_proxy_finds_too_large_is_stored_in_parts() {
    let (repository, accepted) = behind_size_limit(10 * CHUNK).await;
    let control = Control::default();
    let stored = repository.put_pack(pack_of(32), None, false, &control).await.unwrap();
    assert!(to_usize(stored) > 32 * CHUNK);
    assert_eq!([stored, control.progress().transferred], [accepted.load(Ordering::Relaxed); 2]);

    // A chunk cannot be divided.
    let (repository, _) = behind_size_limit(CHUNK / 2).await;
    let control = Control::default();
    assert!(repository.put_pack(pack_of(2), None, false, &control).await.unwrap_err().is_too_large());
    assert_eq!(control.progress().transferred, 0);
}

#[tokio::test]
async fn an_upload_waits_for_its_turn_only_after_a_wasteful_failure() {
    let (repository, accepted) = behind_size_limit(usize::MAX).await;
    let questions = Arc::new(Mutex::new(Vec::new()));
    let control = Control::default().with_turns({
        let questions = questions.clone();
        move || {
            lock(&questions).push(accepted.load(Ordering::Relaxed));
            lock(&questions).len() > 1
        }
    });
    let first = repository.put_pack(pack_of(1), None, false, &control).await.unwrap();
    assert!(lock(&questions).is_empty());

    let reset = Error::Unresponsive { location: "test".into() };
    repository.link.note_failure(&reset, first, Duration::from_secs(30));
    repository.put_pack(pack_of(1), None, false, &control).await.unwrap();
    assert_eq!(*lock(&questions), [first; 2], "nothing is sent before the turn has come");
}
