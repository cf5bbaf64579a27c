//! NBD URIs, which name an export and the server that provides it.
//!
//! Three forms of the [NBD URI format](https://github.com/NetworkBlockDevice/nbd/blob/master/doc/uri.md) are
//! supported: `nbd+unix:///EXPORT?socket=PATH`, `nbds://HOST:PORT/EXPORT?tls-certificates=DIR`, and
//! `nbd://HOST:PORT/EXPORT`. The last one is for other servers, because blockd requires TLS over TCP.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use std::fmt;
use std::path::PathBuf;
use url::Url;

/// The port that IANA has assigned to NBD.
const DEFAULT_PORT: u16 = 10809;
/// The characters to percent-encode. Socket paths and snapshot names (`VOLUME@SNAPSHOT`) stay readable.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'@').remove(b':');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');

/// The address of an NBD server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Address {
    /// The path of a Unix socket.
    Unix(PathBuf),
    /// `HOST:PORT`, with an IPv6 host in brackets.
    Tcp(String),
    /// A blockd that is reached over TCP with TLS.
    Tls {
        /// `HOST:PORT`, with an IPv6 host in brackets.
        host: String,
        /// The directory that `blockctl user create` has written.
        certificates: PathBuf,
    },
}

/// An export on an NBD server.
///
/// ```
/// # use client::uri::Uri;
/// let uri: Uri = "nbd+unix:///web?socket=/run/blockd/nbd.sock".parse()?;
/// assert_eq!(uri, Uri::unix("/run/blockd/nbd.sock", "web"));
/// # Ok::<(), client::uri::UriError>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Uri {
    /// The server's address.
    pub address: Address,
    /// The export name: `VOLUME` or `VOLUME@SNAPSHOT`.
    pub export: String,
}

/// Text that could not be parsed as a [`Uri`]. Each variant holds the input.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UriError {
    /// The text has none of the supported forms.
    #[error(
        "invalid NBD URI \"{0}\": expected nbd+unix:///NAME?socket=PATH or nbds://HOST:PORT/NAME?tls-certificates=DIR"
    )]
    Malformed(String),
    /// An `nbd+unix` URI has no `socket` parameter.
    #[error("invalid NBD URI \"{0}\": ?socket=PATH is missing")]
    MissingSocket(String),
    /// An `nbds` URI has no `tls-certificates` parameter.
    #[error("invalid NBD URI \"{0}\": ?tls-certificates=DIR is missing")]
    MissingCertificates(String),
}

impl Uri {
    /// Returns the URI of `export` on the server that listens on the Unix socket `socket`.
    #[must_use]
    pub fn unix(socket: impl Into<PathBuf>, export: impl Into<String>) -> Uri {
        Uri { address: Address::Unix(socket.into()), export: export.into() }
    }
}

impl std::str::FromStr for Uri {
    type Err = UriError;

    fn from_str(text: &str) -> Result<Uri, UriError> {
        let malformed = || UriError::Malformed(text.to_owned());
        let decode = |part| percent_decode_str(part).decode_utf8().map(String::from).map_err(|_| malformed());
        // A URL parser tolerates a `%` that starts no escape sequence. Here it is most likely a typing error.
        let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        let url = Url::parse(text).ok();
        let url = url.filter(|url| url.has_authority() && text.split('%').skip(1).all(is_escape));
        let url = url.ok_or_else(malformed)?;
        let export = decode(url.path().strip_prefix('/').unwrap_or(url.path()))?;
        // `Url::query_pairs` is not used because it would turn a `+` in a path into a space.
        let path = |prefix: &str, missing: fn(String) -> UriError| {
            let mut pairs = url.query().unwrap_or("").split('&');
            let value = pairs.find_map(|pair| pair.strip_prefix(prefix)).filter(|path| !path.is_empty());
            decode(value.ok_or_else(|| missing(text.to_owned()))?).map(PathBuf::from)
        };
        let host = url.host_str().map(|host| format!("{host}:{}", url.port().unwrap_or(DEFAULT_PORT)));
        let address = match (url.scheme(), host) {
            ("nbd", Some(host)) => Address::Tcp(host),
            ("nbds", Some(host)) => {
                Address::Tls { host, certificates: path("tls-certificates=", UriError::MissingCertificates)? }
            }
            ("nbd+unix", None) => Address::Unix(path("socket=", UriError::MissingSocket)?),
            _ => return Err(malformed()),
        };
        Ok(Uri { address, export })
    }
}

impl fmt::Display for Uri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let export = utf8_percent_encode(&self.export, ESCAPED);
        match &self.address {
            Address::Unix(path) => {
                let path = path.to_string_lossy();
                write!(f, "nbd+unix:///{export}?socket={}", utf8_percent_encode(&path, ESCAPED_IN_PATH))
            }
            Address::Tls { host, certificates } => {
                let path = certificates.to_string_lossy();
                write!(
                    f,
                    "nbds://{host}/{export}?tls-certificates={}",
                    utf8_percent_encode(&path, ESCAPED_IN_PATH)
                )
            }
            Address::Tcp(host) => write!(f, "nbd://{host}/{export}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tcp(host: &str, export: &str) -> Uri {
        Uri { address: Address::Tcp(host.into()), export: export.into() }
    }

    #[test]
    fn unix_and_tcp_uris_round_trip() {
        for (text, uri) in [
            ("nbd+unix:///vol?socket=/run/blockd/nbd.sock", Uri::unix("/run/blockd/nbd.sock", "vol")),
            ("nbd+unix:///vol@s1?socket=/a%20b", Uri::unix("/a b", "vol@s1")),
            ("nbd://host:9/vol", tcp("host:9", "vol")),
            ("nbd://[::1]:9/v", tcp("[::1]:9", "v")),
        ] {
            assert_eq!(text.parse(), Ok(uri.clone()));
            assert_eq!(uri.to_string(), text);
        }
        let text = "nbds://h:9/v?tls-certificates=/a%20b";
        let address = Address::Tls { host: "h:9".into(), certificates: "/a b".into() };
        assert_eq!(text.parse(), Ok(Uri { address, export: "v".into() }));
        assert_eq!(text.parse::<Uri>().unwrap().to_string(), text);
        assert_eq!("nbd://host".parse(), Ok(tcp("host:10809", "")));
        assert_eq!("nbd://[::1]/v".parse(), Ok(tcp("[::1]:10809", "v")));
        assert_eq!("nbd+unix:///v?x=1&socket=/s".parse(), Ok(Uri::unix("/s", "v")));
    }

    #[test]
    fn malformed_uris_are_rejected() {
        for text in [
            "",
            "vol",
            "http://x/y",
            "nbd+unix://host/vol?socket=/s",
            "nbd:///vol",
            "nbd://h/%zz",
            "nbd://::1/v",
            "nbd://[::1/v",
            "nbd://[::1]9/v",
            "nbd://h:p/v",
        ] {
            assert!(matches!(text.parse::<Uri>(), Err(UriError::Malformed(_))), "{text}");
        }
        assert!(matches!("nbd+unix:///vol".parse::<Uri>(), Err(UriError::MissingSocket(_))));
        assert!(matches!("nbds://h/v".parse::<Uri>(), Err(UriError::MissingCertificates(_))));
    }
}
