//! Addresses that may contain a host name.
//!
//! A daemon resolves its own name when it starts, and advertises the name, not the result. Its peers resolve the name
//! for every new connection, so they follow a host whose IP address changes.

use crate::locked;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::str::FromStr;
use std::sync::Mutex;

/// A host and a port, written as `10.0.0.1:7400`, `[fd00::1]:7400` or `node01:7400`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address {
    /// A host name, or an IP address without brackets.
    host: String,
    port: u16,
}

impl Address {
    /// Parses `HOST` or `HOST:PORT`. An IPv6 address needs brackets only if a port follows.
    ///
    /// # Errors
    /// Fails if the text has neither form.
    pub fn with_default_port(text: &str, port: u16) -> Result<Address, String> {
        let host = if text.parse::<Ipv6Addr>().is_ok() { format!("[{text}]") } else { text.into() };
        let parsed = format!("{host}:{port}").parse().or_else(|_| text.parse());
        parsed.map_err(|_| "expected an IP address or a host name, optionally with a port".into())
    }

    /// Returns the host name, or the IP address without brackets.
    #[must_use]
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the same host with another port.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Address {
        Address { host: self.host.clone(), port }
    }

    /// Returns whether the host is `0.0.0.0` or `::`, which can be listened on but not connected to.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
    }

    /// Resolves the host, which blocks if it is a name.
    ///
    /// A listener and its peers must choose the same of a name's addresses, so the choice does not depend on the
    /// order of the response: loopback addresses come last, IPv4 precedes IPv6, and then the lowest wins.
    ///
    /// # Errors
    /// Fails if the name has no address.
    pub fn resolve(&self) -> io::Result<SocketAddr> {
        let failed =
            |cause: &dyn fmt::Display| io::Error::other(format!("cannot resolve {}: {cause}", self.host));
        let found = (self.host.as_str(), self.port).to_socket_addrs().map_err(|error| failed(&error))?;
        found.min_by_key(|found| (found.ip().is_loopback(), *found)).ok_or_else(|| failed(&"no address"))
    }
}

/// The listen address of a service that is on by default. In a configuration file it is `host:port`, `auto` or `off`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum OptionalPort {
    /// The service's usual port, on the host of the daemon's main address.
    #[default]
    Auto,
    /// The service is not offered.
    Off,
    /// This address.
    At(Address),
}

impl OptionalPort {
    /// Returns the address to bind, if any. If the daemon's `main` address has port 0, so has the automatic one,
    /// because several such daemons usually share a host.
    #[must_use]
    pub fn address(&self, main: &Address, usual_port: u16) -> Option<Address> {
        match self {
            OptionalPort::Auto => Some(main.with_port(if main.port == 0 { 0 } else { usual_port })),
            OptionalPort::Off => None,
            OptionalPort::At(address) => Some(address.clone()),
        }
    }
}

impl TryFrom<String> for OptionalPort {
    type Error = String;

    fn try_from(text: String) -> Result<OptionalPort, String> {
        match text.as_str() {
            "auto" => Ok(OptionalPort::Auto),
            "off" => Ok(OptionalPort::Off),
            _ => text.parse().map(OptionalPort::At).map_err(|error| format!("{error}, \"auto\" or \"off\"")),
        }
    }
}

impl From<OptionalPort> for String {
    fn from(port: OptionalPort) -> String {
        match port {
            OptionalPort::Auto => "auto".into(),
            OptionalPort::Off => "off".into(),
            OptionalPort::At(address) => address.into(),
        }
    }
}

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Address, String> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(address.into());
        }
        let is_name = |host: &str| {
            !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
        };
        let (host, port) = text.rsplit_once(':').unwrap_or_default();
        match port.parse() {
            Ok(port) if is_name(host) => Ok(Address { host: host.into(), port }),
            _ => Err(format!(
                "\"{text}\" is not host:port, such as 10.0.0.1:7400, [fd00::1]:7400 or node01:7400"
            )),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        Address { host: address.ip().to_string(), port: address.port() }
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Address, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}

/// Resolves the addresses of peers and remembers the results. The name server may be a guest whose disk is in this
/// cluster, so its failure must not keep nodes from reconnecting.
#[derive(Default)]
pub struct Resolver(Mutex<BTreeMap<String, SocketAddr>>);

impl Resolver {
    /// Resolves `address`, which blocks, and remembers the result.
    ///
    /// # Errors
    /// Fails if the address is malformed or cannot be resolved.
    pub fn resolve(&self, address: &str) -> io::Result<SocketAddr> {
        let found = address.parse::<Address>().map_err(io::Error::other)?.resolve()?;
        locked(&self.0).insert(address.into(), found);
        Ok(found)
    }

    /// Returns the last successful result for `address`.
    #[must_use]
    pub fn last(&self, address: &str) -> Option<SocketAddr> {
        locked(&self.0).get(address).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_both_kinds_of_ip_address_get_the_default_port() {
        for (text, expected) in [
            ("10.0.0.1", "10.0.0.1:7400"),
            ("10.0.0.1:5", "10.0.0.1:5"),
            ("fd00::1:5", "[fd00::1:5]:7400"),
            ("[fd00::1]", "[fd00::1]:7400"),
            ("[fd00::1]:5", "[fd00::1]:5"),
            ("node01.example.org", "node01.example.org:7400"),
            ("node01:5", "node01:5"),
        ] {
            assert_eq!(Address::with_default_port(text, 7400).unwrap().to_string(), expected);
        }
        for text in ["", "a b", "10.0.0.1/24", "a:b", "a:70000", "a\"", ":5"] {
            assert!(Address::with_default_port(text, 7400).is_err(), "{text}");
        }
        assert!("fd00::1".parse::<Address>().is_err(), "the last group is not a port");
    }

    #[test]
    fn a_resolved_name_is_remembered() {
        let resolver = Resolver::default();
        assert_eq!(resolver.last("localhost:5"), None);
        let found = resolver.resolve("localhost:5").unwrap();
        assert_eq!((found.to_string(), resolver.last("localhost:5")), ("127.0.0.1:5".into(), Some(found)));
    }
}
