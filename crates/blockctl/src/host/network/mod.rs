//! The checks of addresses that precede any change to the host.

pub mod path;

use errors::{ErrorCode, Failure};
use os::Address;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks that other hosts could reach this one at `address`, the value of `option`, and returns its IP address. The
/// port must be free unless it is `ours`.
pub fn check_local(option: &str, address: &Address, ours: bool) -> Result<IpAddr, Failure> {
    let refuse = |cause: &str, fix: &str| {
        Failure::new(ErrorCode::UNUSABLE_ADDRESS, format!("cannot use {address} as {option}"))
            .cause(cause)
            .fix(fix)
    };
    let own = "give one of this host's addresses; `ip address` lists them";
    if address.is_wildcard() || address.port() == 0 {
        return Err(refuse("other hosts cannot connect to it", own));
    }
    let resolved = address.resolve().map_err(|error| refuse(&error.to_string(), own))?;
    let host = address.host();
    // Debian's installer maps the host's name to 127.0.1.1.
    if resolved.ip().is_loopback() && host.parse::<IpAddr>().is_err() && !host.ends_with("localhost") {
        let cause = format!("the name resolves to the loopback address {}", resolved.ip());
        return Err(refuse(&cause, "correct /etc/hosts, or give an IP address"));
    }
    match TcpListener::bind(resolved) {
        Ok(_) => Ok(resolved.ip()),
        Err(error) if error.kind() == ErrorKind::AddrInUse && ours => Ok(resolved.ip()),
        Err(error) if error.kind() == ErrorKind::AddrInUse => Err(refuse(
            "another process listens on this port",
            "stop that process, or give another port as HOST:PORT",
        )),
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
            Err(refuse(&format!("{} is not an address of this host", resolved.ip()), own))
        }
        Err(error) => Err(refuse(&error.to_string(), own)),
    }
}

/// Connects to all `peers` at once, and returns this host's address on the way to the first that accepts. Otherwise
/// returns the reason for each.
pub fn route_to(peers: &[String]) -> Result<IpAddr, String> {
    let (sender, results) = std::sync::mpsc::channel();
    for peer in peers {
        let peer = peer.clone();
        let sender = sender.clone();
        std::thread::spawn(move || {
            sender.send(connect(&peer).map_err(|error| format!("{peer}: {error}"))).is_ok()
        });
    }
    drop(sender);
    let mut failures = Vec::new();
    for result in results {
        match result {
            Ok(local) => return Ok(local),
            Err(failure) => failures.push(failure),
        }
    }
    failures.sort();
    Err(failures.join("; "))
}

fn connect(peer: &str) -> io::Result<IpAddr> {
    let address = peer.parse::<Address>().map_err(io::Error::other)?.resolve()?;
    Ok(TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?.local_addr()?.ip())
}
