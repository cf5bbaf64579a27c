//! Finds the address of a client behind a reverse proxy, so that its failed logins do not lock out the proxy's other clients.
//!
//! Any client can send `X-Forwarded-For`. The header therefore counts only if `web_url` is configured, and only on a connection
//! from this host or from an address of the host in that URL.

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use grpc::https::Client;
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;
use url::Url;

const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);

/// The current addresses of the proxy.
pub type Proxy = watch::Receiver<Vec<IpAddr>>;

/// Starts to follow the addresses of the host in `web_url`.
pub fn follow(web_url: Url) -> Proxy {
    let (addresses, proxy) = watch::channel(Vec::new());
    tokio::spawn(async move {
        while !addresses.is_closed() {
            let url = web_url.clone();
            // The previous addresses stay during an outage of DNS.
            if let Ok(Ok(found)) = tokio::task::spawn_blocking(move || url.socket_addrs(|| None)).await {
                addresses.send_replace(found.iter().map(|address| address.ip().to_canonical()).collect());
            }
            tokio::time::sleep(RESOLVE_INTERVAL).await;
        }
    });
    proxy
}

/// Replaces the proxy's address in a request with that of its client.
pub async fn identify_client(State(proxy): State<Proxy>, mut request: Request) -> Request {
    let peer = request.extensions().get::<Client>().and_then(|client| client.address);
    let forwarded = peer.and_then(|peer| forwarded_client(peer, &proxy.borrow(), request.headers()));
    if let Some(client) = request.extensions_mut().get_mut::<Client>() {
        client.address = forwarded.or(peer);
    }
    request
}

fn forwarded_client(peer: IpAddr, proxy: &[IpAddr], headers: &HeaderMap) -> Option<IpAddr> {
    let peer = peer.to_canonical();
    if !peer.is_loopback() && !proxy.contains(&peer) {
        return None;
    }
    // The proxy appends its client. Earlier entries are that client's own claims.
    let last = headers.get_all("x-forwarded-for").iter().next_back()?;
    last.to_str().ok()?.rsplit(',').next()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_entry_that_the_proxy_has_added_counts() {
        let proxy = ["10.0.0.9".parse().unwrap()];
        for (peer, values, expected) in [
            ("10.0.0.9", &["192.0.2.1"][..], Some("192.0.2.1")),
            ("::ffff:10.0.0.9", &["192.0.2.7, 192.0.2.1"], Some("192.0.2.1")),
            ("127.0.0.1", &["192.0.2.7", "2001:db8::1"], Some("2001:db8::1")),
            ("10.0.0.9", &["192.0.2.7, unknown"], None),
            ("10.0.0.9", &[], None),
            ("10.0.0.8", &["192.0.2.1"], None),
        ] {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append("x-forwarded-for", value.parse().unwrap());
            }
            let found = forwarded_client(peer.parse().unwrap(), &proxy, &headers);
            assert_eq!(found.map(|address| address.to_string()).as_deref(), expected, "{peer} {values:?}");
        }
    }
}
