//! Checks the settings of a target, and delivers messages over SMTP or HTTP. No error contains a secret.

use super::mail;
use super::message::{Message, shorten};
use grpc::v1::AlertKind;
use https_client::Trust;
use schema::rows::AlertTarget;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::time::Duration;
use ureq::Proxy;
use ureq::http::{StatusCode, Uri};

/// The time for one request. A server that accepts a message too late gets it again with every retry.
const HTTP_TIMEOUT: Duration = Duration::from_secs(20);
/// The time for a whole delivery.
const TIMEOUT: Duration = Duration::from_secs(45);
const URL_MAX: usize = 2000;
const ERROR_MAX: usize = 300;
/// ntfy turns a message of more than 4,096 bytes into an attachment, or refuses it.
const NTFY_MAX: usize = 4000;
/// The length of the text for a webhook that has refused the full message.
const BRIEF_MAX: usize = 500;
/// The scheme of a mail server without TLS.
pub(super) const INSECURE: &str = "smtp+insecure";

pub(super) fn parse(target: &AlertTarget) -> Result<Uri, String> {
    let schemes: &[&str] = match target.kind() {
        AlertKind::Email => &["smtp", "smtps", INSECURE],
        _ => &["http", "https"],
    };
    let uri: Uri = target.url.parse().map_err(|error| format!("the URL is malformed: {error}"))?;
    let has_port = uri.authority().is_some_and(|authority| !authority.as_str().ends_with(authority.host()));
    if target.url.len() > URL_MAX {
        Err(format!("the URL is longer than {URL_MAX} characters"))
    } else if has_port && uri.port().is_none() {
        // The parser reports no port in this case, so the secret would go to the default port.
        Err("the URL's port is not a number up to 65535".into())
    } else if !schemes.contains(&uri.scheme_str().unwrap_or_default()) || uri.host().is_none_or(str::is_empty)
    {
        Err(format!("the URL must start with {}:// and a host name", schemes.join(":// or ")))
    } else {
        Ok(uri)
    }
}

/// Returns the scheme, host and port of a target's URL, which unlike the rest are not secret.
#[must_use]
pub fn origin(target: &AlertTarget) -> String {
    let Ok(uri) = parse(target) else { return String::new() };
    let port = uri.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
    format!("{}://{}{port}", uri.scheme_str().unwrap_or_default(), uri.host().unwrap_or_default())
}

/// Checks the settings of a target without contacting its server.
///
/// # Errors
/// Returns the reason if a setting is missing, malformed or unsafe, or would have no effect.
pub fn check(target: &AlertTarget) -> Result<(), String> {
    let uri = parse(target)?;
    let AlertTarget { url, from, to, user, secret, ca_pem, proxy, .. } = target;
    let is_plain = matches!(uri.scheme_str(), Some("http" | INSECURE));
    let has_path = uri.path().len() > 1;
    let problem = match target.kind() {
        _ if !ca_pem.is_empty() && is_plain => "a certificate has no effect without TLS",
        _ if !ca_pem.is_empty() && Trust::none().with_pem(ca_pem).is_err() => {
            "the certificate is not in PEM encoding"
        }
        AlertKind::Email if !proxy.is_empty() => {
            "e-mail cannot use an HTTP proxy; give the URL of a mail relay"
        }
        _ if !proxy.is_empty() && parse_proxy(proxy).is_none() => "a proxy has the form http://HOST:PORT",
        AlertKind::Email if has_path || url.contains(['@', '?', '#']) => {
            "the URL of a mail server has only a host and a port; give the user and the password separately"
        }
        AlertKind::Email if from.is_empty() || to.is_empty() => "e-mail needs a sender and a recipient",
        AlertKind::Email if user.is_empty() != secret.is_empty() => {
            "a login needs both a user and a password"
        }
        AlertKind::Email if is_plain && !secret.is_empty() => "a password is never sent without TLS",
        AlertKind::Email => return mail::compose(target, &Message::default()).map(drop),
        _ if !(from.is_empty() && to.is_empty() && user.is_empty()) => {
            "only e-mail has a sender, recipients and a user"
        }
        _ if !secret.bytes().all(|byte| byte.is_ascii_graphic()) => {
            "a token consists of ASCII characters without spaces"
        }
        AlertKind::Ntfy if uri.path().ends_with('/') => "the URL must end with the topic",
        AlertKind::Gotify if secret.is_empty() || url.contains(['?', '#']) => {
            "Gotify needs the URL of the server, and separately the token of an application"
        }
        _ => return Ok(()),
    };
    Err(problem.into())
}

/// Delivers a message within 45 seconds. It uses a thread of normal priority, so that TLS cannot delay Raft.
///
/// # Errors
/// Returns the reason unless the server has accepted the message.
pub async fn send(target: AlertTarget, message: Message) -> Result<(), String> {
    let (done, result) = tokio::sync::oneshot::channel();
    let deliver = move || {
        os::priority::lower();
        let result = match target.kind() {
            AlertKind::Email => mail::send(&target, &message),
            _ => post(&target, &message),
        };
        let _ = done.send(result.map_err(|error| redact(&target, error)));
    };
    std::thread::Builder::new().name("alert".into()).spawn(deliver).map_err(|error| error.to_string())?;
    match tokio::time::timeout(TIMEOUT, result).await {
        Ok(Ok(result)) => result,
        _ => Err(format!("the server did not accept the message within {} s", TIMEOUT.as_secs())),
    }
}

/// Makes an error safe for logs and terminals. It may quote the request, or the server's response.
fn redact(target: &AlertTarget, mut error: String) -> String {
    for secret in [target.url.trim_end_matches('/'), target.proxy.as_str(), target.secret.as_str()] {
        if !secret.is_empty() {
            error = error.replace(secret, "[redacted]");
        }
    }
    shorten(&error.replace(char::is_control, " "), ERROR_MAX)
}

pub(super) fn trust(target: &AlertTarget) -> Result<Trust, String> {
    if target.ca_pem.is_empty() { Ok(Trust::system()) } else { Trust::system().with_pem(&target.ca_pem) }
}

fn parse_proxy(url: &str) -> Option<Proxy> {
    if url.starts_with("http://") || url.starts_with("https://") { Proxy::new(url).ok() } else { None }
}

/// Returns the target's proxy, or else that of the environment.
fn choose_proxy(target: &AlertTarget, uri: &Uri) -> Option<Proxy> {
    if !target.proxy.is_empty() {
        return parse_proxy(&target.proxy);
    }
    let host = uri.host()?.trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    // ureq would apply `https_proxy` to plain HTTP too, and the reverse.
    let is_set =
        |name: &str| std::env::var_os(name).or_else(|| std::env::var_os(name.to_uppercase())).is_some();
    let applies = is_set("all_proxy") || is_set(&format!("{}_proxy", uri.scheme_str()?));
    if applies && !is_local { Proxy::try_from_env() } else { None }
}

fn agent(target: &AlertTarget) -> Result<ureq::Agent, String> {
    let config = ureq::Agent::config_builder()
        .proxy(choose_proxy(target, &parse(target)?))
        .timeout_global(Some(HTTP_TIMEOUT))
        .http_status_as_error(false)
        .max_redirects(0)
        .user_agent(format!("blockd/{}", proto::compat::VERSION));
    Ok(https_client::agent(config.build(), trust(target)?))
}

/// Sends one request with the target's token. Without a body, it is a GET request.
fn request(
    target: &AlertTarget,
    headers: &[(&str, &str)],
    body: Option<String>,
) -> Result<StatusCode, String> {
    let mut head = ureq::http::Request::builder().uri(target.url.as_str());
    if target.kind() == AlertKind::Gotify {
        let url = format!("{}/message", target.url.trim_end_matches('/'));
        head = head.uri(url).header("x-gotify-key", target.secret.as_str());
    } else if !target.secret.is_empty() {
        head = head.header("authorization", format!("Bearer {}", target.secret));
    }
    for (name, value) in headers {
        head = head.header(*name, *value);
    }
    let agent = agent(target)?;
    let response = match body {
        Some(body) => agent.run(head.method("POST").body(body).map_err(|error| error.to_string())?),
        None => agent.run(head.body(()).map_err(|error| error.to_string())?),
    };
    Ok(response.map_err(|error| error.to_string())?.status())
}

fn post(target: &AlertTarget, message: &Message) -> Result<(), String> {
    let post_json =
        |body: Value| request(target, &[("content-type", "application/json")], Some(body.to_string()));
    let status = match target.kind() {
        AlertKind::Heartbeat => request(target, &[], None)?,
        AlertKind::Ntfy => {
            let title = message.title();
            let priority = message.priority([3, 4, 5]).to_string();
            let headers = [("x-title", title.as_str()), ("x-priority", priority.as_str())];
            request(target, &headers, Some(message.text(NTFY_MAX)))?
        }
        AlertKind::Gotify => {
            let priority = message.priority([4, 6, 9]);
            post_json(json!({"title": message.title(), "message": message.body(), "priority": priority}))?
        }
        _ => match post_json(message.json())? {
            // The server has a lower limit, or refuses unknown fields. Repeating the message would block all later ones.
            status if matches!(status.as_u16(), 400 | 413 | 422) => {
                post_json(json!({"text": message.text(BRIEF_MAX)}))?
            }
            status => status,
        },
    };
    if status.is_success() { Ok(()) } else { Err(format!("the server responded with status {status}")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Read, Write};

    fn target(kind: AlertKind, url: &str) -> AlertTarget {
        AlertTarget { kind: kind.into(), url: url.into(), secret: "s3cr3t".into(), ..AlertTarget::default() }
    }

    #[test]
    fn the_origin_omits_credentials_and_the_path() {
        let webhook = |url: &str| target(AlertKind::Webhook, url);
        assert_eq!(
            origin(&webhook("https://ann:pw@chat.example:8443/hooks/x?y")),
            "https://chat.example:8443"
        );
        assert_eq!(origin(&webhook("http://[::1]/x")), "http://[::1]");
        for url in [
            "http://host:99999/x",
            "http://ann:pass/word@host/x",
            "a.example/x",
            "ftp://a/b",
            "https://",
            "http://a b/",
            "",
        ] {
            assert!(check(&webhook(url)).is_err(), "{url}");
        }
    }

    #[test]
    fn unsafe_and_ineffective_settings_are_refused_without_quoting_a_secret() {
        let email = |url: &str| AlertTarget {
            from: "blockd@example.com".into(),
            to: vec!["Ann <ann@example.com>".into()],
            user: "ann".into(),
            ..target(AlertKind::Email, url)
        };
        check(&email("smtp://mail")).unwrap();
        for (target, reason) in [
            (email("smtp+insecure://mail"), "never sent"),
            (email("smtp://ann:s3cr3t@mail"), "separately"),
            (AlertTarget { from: "a@b\r\nBcc: c@d".into(), ..email("smtp://mail") }, "address"),
            (AlertTarget { ca_pem: "x".into(), ..email("smtp://mail") }, "PEM"),
            (AlertTarget { kind: AlertKind::Ntfy.into(), ..email("https://ntfy/a") }, "only e-mail"),
            (AlertTarget { proxy: "http://proxy".into(), ..email("smtp://mail") }, "relay"),
            (
                AlertTarget { proxy: "socks5://a:s3cr3t@b".into(), ..target(AlertKind::Webhook, "http://c") },
                "proxy",
            ),
            (target(AlertKind::Ntfy, "https://ntfy"), "topic"),
            (target(AlertKind::Gotify, "https://gotify/message?token=s3cr3t"), "separately"),
        ] {
            let error = check(&target).unwrap_err();
            assert!(error.contains(reason) && !error.contains("s3cr3t"), "{error}");
        }
        assert_eq!(redact(&email("smtp://mail"), "bad\ns3cr3t".into()), "bad [redacted]");
    }

    /// Sends a test message to the target that `at` makes from the URL of a server. That server responds with these
    /// statuses, and also acts as a proxy. Returns its requests.
    fn exchange(statuses: &'static [u16], at: impl Fn(&str) -> AlertTarget) -> Vec<String> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            let mut requests = Vec::new();
            for status in statuses {
                let mut reader = BufReader::new(listener.accept().unwrap().0);
                let lines = (&mut reader).lines().map_while(Result::ok);
                let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
                let length =
                    head.iter().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or("0");
                let body = std::io::read_to_string((&mut reader).take(length.parse().unwrap())).unwrap();
                let response = format!("HTTP/1.1 {status} Status\r\ncontent-length: 0\r\n\r\n");
                reader.get_mut().write_all(response.as_bytes()).unwrap();
                requests.push(format!("{}\n\n{body}", head.join("\n")));
            }
            requests
        });
        post(&at(&url), &Message { cluster: "lab".into(), ..Message::default() }).unwrap();
        server.join().unwrap()
    }

    /// Returns the request with which a test message reaches `path`.
    fn received(kind: AlertKind, path: &str) -> String {
        exchange(&[200], |url| target(kind, &format!("{url}{path}"))).remove(0)
    }

    #[test]
    fn a_webhook_that_refuses_the_message_gets_only_a_brief_text() {
        let requests = exchange(&[400, 200], |url| target(AlertKind::Webhook, url));
        assert!(
            requests[1].ends_with(r#"{"text":"Cluster lab sends this message as a test."}"#),
            "{requests:?}"
        );
    }

    #[test]
    fn a_proxy_resolves_the_name_and_gets_its_password() {
        let requests = exchange(&[200], |url| AlertTarget {
            proxy: url.replace("//", "//ann:gate@"),
            ..target(AlertKind::Heartbeat, "http://monitor.invalid/ping")
        });
        assert!(requests[0].starts_with("GET http://monitor.invalid/ping "), "{requests:?}");
        assert!(requests[0].contains("proxy-authorization: Basic YW5uOmdhdGU="), "{requests:?}");
    }

    #[test]
    fn ntfy_and_gotify_get_their_own_formats() {
        let ntfy = received(AlertKind::Ntfy, "/topic");
        for part in
            ["POST /topic ", "Bearer s3cr3t", "x-title: Test of the alerts [cluster lab]", "\n\nCluster lab"]
        {
            assert!(ntfy.contains(part), "{ntfy}");
        }
        let gotify = received(AlertKind::Gotify, "/push/");
        for part in ["POST /push/message ", "x-gotify-key: s3cr3t", r#""message":"Cluster lab"#] {
            assert!(gotify.contains(part), "{gotify}");
        }
    }
}
