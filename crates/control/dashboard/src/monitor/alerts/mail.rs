//! Delivers a message over SMTP.

use super::message::Message;
use super::send::{INSECURE, parse, trust};
use lettre::Address;
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue, MIME_VERSION_1_0};
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{CertificateStore, SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, MailParameter};
use schema::rows::AlertTarget;
use std::net::{IpAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

/// The time for each step. Mail servers delay their greeting to deter spammers.
const STEP_TIMEOUT: Duration = Duration::from_secs(35);
/// The outcome is known before `QUIT`, so a late reply must not turn it into a timeout.
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

fn reason(error: impl ToString) -> String {
    error.to_string()
}

fn mailbox(text: &str) -> Result<Mailbox, String> {
    text.parse().map_err(|_| format!("{text:?} is not an e-mail address"))
}

pub(super) fn compose(target: &AlertTarget, message: &Message) -> Result<lettre::Message, String> {
    let from = mailbox(&target.from)?;
    // Large providers refuse mail without an ID.
    let id = format!("<{:032x}@{}>", os::random_u128().map_err(reason)?, from.email.domain());
    let mut mail = lettre::Message::builder().from(from).message_id(Some(id)).subject(message.title());
    for recipient in &target.to {
        mail = mail.to(mailbox(recipient)?);
    }
    // This header prevents automatic replies (RFC 3834).
    let automatic =
        HeaderValue::new(HeaderName::new_from_ascii_str("Auto-Submitted"), "auto-generated".into());
    let mail = mail.raw_header(automatic).header(MIME_VERSION_1_0).header(ContentType::TEXT_PLAIN);
    mail.body(message.body()).map_err(reason)
}

pub(super) fn send(target: &AlertTarget, message: &Message) -> Result<(), String> {
    let uri = parse(target)?;
    let scheme = uri.scheme_str().unwrap_or_default();
    let port = uri.port_u16().unwrap_or(match scheme {
        INSECURE => 25,
        "smtps" => 465,
        _ => 587,
    });
    let server = (uri.host().unwrap_or_default().trim_matches(['[', ']']), port);
    let mail = compose(target, message)?;
    let attempt = |hello: ClientId| -> Result<(), String> {
        let mut connection = connect(target, scheme, server, &hello)?;
        // A closed mailbox must not keep an alert from the other recipients, but a test must reveal it.
        let result = submit(&mut connection, &mail, message.is_test());
        let _ = connection.set_timeout(Some(QUIT_TIMEOUT));
        connection.abort();
        result
    };
    let host = os::host_name().unwrap_or_else(|| "blockd".into());
    let hosts_file = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    let name = qualified_name(&host, &hosts_file, mailbox(&target.from)?.email.domain());
    // Some servers demand a qualified name in the greeting. Others refuse a name that is not in the DNS, but accept an
    // address. SMTP has no code for either refusal.
    match attempt(ClientId::Domain(name)) {
        Err(error) if ["HELO", "EHLO"].iter().any(|word| error.to_uppercase().contains(*word)) => {
            attempt(own_address(server).ok_or(error)?)
        }
        result => result,
    }
}

/// Returns the full name of `host` from the text of `/etc/hosts`, or else a name in the sender's `domain`.
fn qualified_name(host: &str, hosts_file: &str, domain: &str) -> String {
    let entries = hosts_file.lines().filter_map(|line| line.split('#').next());
    let prefix = format!("{host}.");
    let listed = entries.flat_map(str::split_whitespace).find(|name| name.starts_with(&prefix));
    listed.map_or_else(|| format!("{prefix}{domain}"), String::from)
}

/// Returns the address from which this host reaches `server`. Connecting a UDP socket sends no packet.
fn own_address(server: (&str, u16)) -> Option<ClientId> {
    server.to_socket_addrs().ok()?.find_map(|peer| {
        let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        socket.connect(peer).ok()?;
        Some(match socket.local_addr().ok()?.ip() {
            IpAddr::V4(address) => ClientId::Ipv4(address),
            IpAddr::V6(address) => ClientId::Ipv6(address),
        })
    })
}

/// Connects, verifies the server and logs in.
fn connect(
    target: &AlertTarget,
    scheme: &str,
    server: (&str, u16),
    hello: &ClientId,
) -> Result<SmtpConnection, String> {
    let open = |tls: Option<&TlsParameters>| {
        SmtpConnection::connect(server, Some(STEP_TIMEOUT), hello, tls, None).map_err(reason)
    };
    if scheme == INSECURE {
        return open(None);
    }
    // lettre cannot trust a self-signed certificate. It therefore checks only that the server has the certificate's key.
    // The certificate is verified below, when the server has received nothing but the greeting.
    let tls = TlsParameters::builder(server.0.into())
        .certificate_store(CertificateStore::None)
        .dangerous_accept_invalid_certs(true)
        .dangerous_accept_invalid_hostnames(true)
        .build_rustls()
        .map_err(reason)?;
    let mut connection = open((scheme == "smtps").then_some(&tls))?;
    if !connection.is_encrypted() {
        connection.starttls(&tls, hello).map_err(reason)?;
    }
    trust(target)?.verify(server.0, connection.certificate_chain().map_err(reason)?).map_err(reason)?;
    if !target.user.is_empty() {
        let credentials = Credentials::new(target.user.clone(), target.secret.clone());
        connection.auth(DEFAULT_MECHANISMS, &credentials).map_err(reason)?;
    }
    Ok(connection)
}

fn submit(
    connection: &mut SmtpConnection,
    mail: &lettre::Message,
    needs_all_recipients: bool,
) -> Result<(), String> {
    let envelope = mail.envelope();
    let is_ascii = |address: &Address| address.user().is_ascii() && address.domain().is_ascii();
    let needs_utf8 = !envelope.to().iter().chain(envelope.from()).all(is_ascii);
    let options = Vec::from_iter(needs_utf8.then_some(MailParameter::SmtpUtfEight));
    connection.command(Mail::new(envelope.from().cloned(), options)).map_err(reason)?;
    let mut refused = 0;
    for recipient in envelope.to() {
        if let Err(error) = connection.command(Rcpt::new(recipient.clone(), Vec::new())) {
            refused += 1;
            let is_refusal = error.is_transient() || error.is_permanent();
            if needs_all_recipients || !is_refusal || refused == envelope.to().len() {
                return Err(reason(error));
            }
            tracing::warn!(%recipient, "the mail server has refused a recipient of an alert");
        }
    }
    if !connection.command(Data).map_err(reason)?.has_code(354) {
        return Err("the server has not asked for the message".into());
    }
    connection.message(&mail.formatted()).map(drop).map_err(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_greeting_has_a_qualified_name() {
        let hosts_file = "# 10.0.0.9 pve1.old\n10.0.0.10 pve10.lan\n10.0.0.1 pve1.lan pve1\n";
        assert_eq!(qualified_name("pve1", hosts_file, "example.com"), "pve1.lan");
        assert_eq!(qualified_name("pve2", hosts_file, "example.com"), "pve2.example.com");
    }
}
