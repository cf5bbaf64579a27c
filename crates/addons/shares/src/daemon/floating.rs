//! The floating address of a share, for clients without a relay.
//!
//! The address has a lifetime in the kernel, which is renewed only while the gate is open. A host that has lost the share
//! therefore loses the address too, even if this daemon is frozen or killed.

use super::ACCEPT_RETRY;
use super::bridge::Bridge;
use super::serving::Serving;
use crate::error::{Error, run};
use crate::gate::Client;
use grpc::v1::{FloatingAddress, ShareOrder};
use ipnet::Ipv4Net;
use kernel_devices::host::shares::{FIRST_UNPRIVILEGED_PORT, tune};
use std::convert::Infallible;
use std::future::pending;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep};

const NFS_PORT: u16 = 2049;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// The lifetime of the address in seconds.
const LIFETIME: &str = "4";
/// How many renewals are followed by an announcement. A single broadcast may be lost.
const ANNOUNCEMENTS: u32 = 5;
/// How long the address may be unusable before that is reported. The previous server may have it for a few seconds.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// The most connections from one machine. The mount option `nconnect` allows 16, and each network namespace has its own.
const CONNECTIONS_PER_MACHINE: usize = 32;
/// The most connections of a floating address. nfs-ganesha accepts 1,024, and the rest are kept for the certified hosts.
const CONNECTIONS_MAX: usize = 512;

/// Why a share lacks its address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Problem {
    /// This host cannot use it, but another might.
    Host(String),
    /// Another machine has it.
    Taken(String),
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        Problem::Host(error.to_string())
    }
}

fn floating_of(order: &Option<ShareOrder>) -> Option<&FloatingAddress> {
    order.as_ref()?.floating.as_ref()
}

/// Serves the address that the current order names, if any. Dropping the future closes its connections.
pub async fn serve(serving: &Serving, gate: &Bridge<'_>) -> Infallible {
    let mut order = serving.order.subscribe();
    loop {
        let address = floating_of(&order.borrow_and_update()).map(|floating| floating.address.clone());
        let work = async {
            match address.as_ref().and_then(|address| address.parse().ok()) {
                Some(address) => keep_trying(serving, gate, address).await,
                None => pending().await,
            }
        };
        let has_changed =
            |order: &_| floating_of(order).map(|floating| &floating.address) != address.as_ref();
        tokio::select! {
            never = work => match never {},
            _ = async { order.wait_for(has_changed).await.is_ok() } => serving.note_address(None),
        }
    }
}

async fn keep_trying(serving: &Serving, gate: &Bridge<'_>, address: Ipv4Addr) -> Infallible {
    let mut failing_since = None;
    loop {
        while !gate.is_open() {
            sleep(RENEW_INTERVAL / 4).await;
        }
        let problem = match claim(address).await {
            Ok((interface, listener)) => {
                failing_since = None;
                serving.note_address(None);
                tracing::info!(share = serving.name, %address, interface, "using the floating address");
                tokio::select! {
                    problem = keep(address, &interface, gate) => problem,
                    never = accept(serving, gate, &listener) => match never {},
                }
            }
            Err(problem) => problem,
        };
        if failing_since.get_or_insert_with(Instant::now).elapsed() > REPORT_AFTER {
            serving.note_address(Some(problem));
        }
        sleep(RENEW_INTERVAL).await;
    }
}

/// Runs a program of the Debian package `package`, and returns its standard output.
async fn execute(package: &'static str, line: String) -> Result<String, Error> {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    spawn_blocking(move || run(&mut command, package)).await.expect("a panic aborts the process")
}

/// Returns the interface whose network contains an address, given the output of `ip route get` for it.
fn interface_of(route: &str, address: Ipv4Addr) -> Result<String, Problem> {
    let words = Vec::from_iter(route.split_whitespace());
    let interface = words.windows(2).find(|pair| pair[0] == "dev").map(|pair| pair[1]);
    match (words.first(), interface) {
        (Some(&"local"), _) => {
            Err(Problem::Taken(format!("this host uses the floating address {address} itself")))
        }
        (Some(first), Some(interface)) if *first == address.to_string() && !words.contains(&"via") => {
            Ok(interface.into())
        }
        _ => Err(Problem::Host(format!("the floating address {address} is in none of this host's networks"))),
    }
}

/// Checks that the address is free, and listens on it before it exists. Returns the name of its interface.
async fn claim(address: Ipv4Addr) -> Result<(String, TcpListener), Problem> {
    // The command fails if there is no route at all.
    let route = execute("iproute2", format!("ip -oneline route get {address}")).await.unwrap_or_default();
    let interface = interface_of(&route, address)?;
    let listen = || {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        rustix::net::sockopt::set_ip_freebind(&socket, true)?;
        socket.bind(SocketAddr::from((address, NFS_PORT)))?;
        socket.listen(128)
    };
    let listener = listen().map_err(|error| {
        Problem::Host(format!(
            "cannot listen on {address}:{NFS_PORT}: {error}. Stop this host's own NFS server"
        ))
    })?;

    let mut arping = Command::new("arping");
    arping.args(["-D", "-q", "-c", "1", "-w", "1", "-I", &interface, &address.to_string()]);
    match spawn_blocking(move || arping.status()).await.expect("a panic aborts the process") {
        Ok(status) if status.success() => Ok((interface, listener)),
        Ok(status) if status.code() == Some(1) => {
            Err(Problem::Taken(format!("another machine uses the floating address {address}")))
        }
        Ok(status) => Err(Problem::Host(format!("arping has failed on {interface} with {status}"))),
        Err(error) => {
            Err(Problem::Host(format!("cannot run arping: {error}. Run `apt install iputils-arping`")))
        }
    }
}

/// Renews and announces the address, until that fails.
async fn keep(address: Ipv4Addr, interface: &str, gate: &Bridge<'_>) -> Problem {
    let mut announced = 0;
    loop {
        if gate.is_open() {
            // With the full prefix length, the host never chooses the address for its own connections.
            let lifetimes = format!("valid_lft {LIFETIME} preferred_lft {LIFETIME}");
            let renew = format!("ip address replace {address}/32 dev {interface} {lifetimes}");
            if let Err(error) = execute("iproute2", renew).await {
                return error.into();
            }
            if announced < ANNOUNCEMENTS {
                announced += 1;
                // arping waits for a second, which must not delay the next renewal.
                tokio::spawn(execute(
                    "iputils-arping",
                    format!("arping -U -q -c 1 -I {interface} {address}"),
                ));
            }
        } else {
            announced = 0;
        }
        sleep(RENEW_INTERVAL).await;
    }
}

/// Returns the trust that a machine gets, or the reason why it is refused.
fn admit(order: &Option<ShareOrder>, client: SocketAddr) -> Result<Client, &'static str> {
    const NOT_ALLOWED: &str = "it is in none of the allowed networks";
    let (IpAddr::V4(ip), Some(floating)) = (client.ip(), floating_of(order)) else { return Err(NOT_ALLOWED) };
    let is_in = |networks: &[String]| {
        networks.iter().any(|network| network.parse::<Ipv4Net>().is_ok_and(|network| network.contains(&ip)))
    };

    if !is_in(&floating.networks) {
        Err(NOT_ALLOWED)
    } else if client.port() >= FIRST_UNPRIVILEGED_PORT {
        // Any user of that machine could otherwise state any user ID.
        Err("its source port is above 1023, as behind NAT or with the mount option noresvport")
    } else if is_in(&floating.root_networks) {
        Ok(Client::AnonymousRoot)
    } else {
        Ok(Client::Anonymous)
    }
}

async fn accept(serving: &Serving, gate: &Bridge<'_>, listener: &TcpListener) -> Infallible {
    let mut connections = JoinSet::new();
    let mut clients: Vec<(_, IpAddr, _)> = Vec::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(Ok((ended, ()))) = connections.join_next_with_id() => {
                clients.retain(|(id, ..)| *id != ended);
                continue;
            }
        };
        let Ok((stream, address)) = accepted else {
            sleep(ACCEPT_RETRY).await;
            continue;
        };

        let own = clients.iter().filter(|(_, ip, _)| *ip == address.ip()).count();
        let verdict = if own >= CONNECTIONS_PER_MACHINE {
            Err("it has too many connections")
        } else if clients.len() >= CONNECTIONS_MAX {
            Err("the floating address has too many connections")
        } else {
            admit(&serving.order.borrow(), address)
        };
        serving.note_refusal(address.ip(), verdict.err());
        let (Ok(client), Ok(())) = (verdict, tune(&stream)) else { continue };

        let Ok(connection) = gate.forward(stream, client).await else { continue };

        // A client whose rights have changed reconnects, and then gets the new ones.
        let mut order = serving.order.subscribe();
        let task = connections.spawn(async move {
            tokio::select! {
                () = connection.closed() => {}
                _ = async { order.wait_for(|order| admit(order, address) != verdict).await.is_ok() } => {}
            }
        });
        clients.push((task.id(), address.ip(), serving.count_client(address.ip().to_string())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unused_address_in_an_attached_network_has_an_interface() {
        let interface = |route| interface_of(route, Ipv4Addr::new(10, 0, 0, 50));
        assert_eq!(interface("10.0.0.50 dev vmbr0 src 10.0.0.1 uid 0 \\    cache "), Ok("vmbr0".into()));
        assert!(matches!(
            interface("local 10.0.0.50 dev lo table local src 10.0.0.50"),
            Err(Problem::Taken(_))
        ));
        for route in ["10.0.0.50 via 10.1.0.1 dev eth0 src 10.1.0.2", "broadcast 10.0.0.50 dev eth0", ""] {
            assert!(matches!(interface(route), Err(Problem::Host(_))), "{route}");
        }
    }

    #[test]
    fn a_client_needs_an_allowed_network_and_a_privileged_port() {
        let floating = FloatingAddress {
            address: "10.0.0.50".into(),
            networks: vec!["10.0.0.0/24".into()],
            root_networks: vec!["10.0.0.8/32".into(), "10.0.1.7/32".into()],
        };
        let order = Some(ShareOrder { floating: Some(floating), ..ShareOrder::default() });
        let verdicts = ["10.0.0.7:1023", "10.0.0.8:700", "10.0.0.8:1024", "10.0.1.7:700"]
            .map(|at| admit(&order, at.parse().unwrap()).ok());
        assert_eq!(verdicts, [Some(Client::Anonymous), Some(Client::AnonymousRoot), None, None]);
        assert!(admit(&None, "10.0.0.7:700".parse().unwrap()).is_err());
    }
}
