//! The HTTP server for `/metrics` and `/healthz`. Both pages are derived from Raft's own metrics.

use crate::raft::types::{LogId, Metrics};
use axum::http::StatusCode;
use axum::routing::get;
use os::metrics::{CONTENT_TYPE, Page, Value};
use std::time::Duration;
use tokio::net::TcpListener;

/// Serves both pages. `source` returns the current metrics.
pub async fn serve(listener: TcpListener, source: impl Fn() -> Metrics + Clone + Send + Sync + 'static) {
    let for_health = source.clone();
    let router = axum::Router::new()
        .route("/metrics", get(move || async move { (CONTENT_TYPE, render(&source())) }))
        .route("/healthz", get(move || async move { health(&for_health()) }));
    if let Err(error) = grpc::listener::serve_pages(listener.into(), router.into()).await {
        tracing::error!(%error, "the metrics server failed");
    }
}

/// A metad is healthy if Raft is running and a leader is known.
fn health(raft: &Metrics) -> (StatusCode, String) {
    match (&raft.running_state, raft.current_leader) {
        (Err(error), _) => (StatusCode::SERVICE_UNAVAILABLE, format!("Raft has stopped: {error}\n")),
        (Ok(()), None) => (StatusCode::SERVICE_UNAVAILABLE, "no leader is known\n".into()),
        (Ok(()), Some(leader)) => (StatusCode::OK, format!("ok, the leader is metadata server {leader}\n")),
    }
}

fn render(raft: &Metrics) -> String {
    let mut page = Page::default();
    add(&mut page, raft);
    page.render()
}

/// Adds the metrics of Raft and of the process.
pub fn add(page: &mut Page, raft: &Metrics) {
    let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
    let is_leader = raft.current_leader == Some(raft.id);
    let members = raft.membership_config.membership().nodes().count();
    page.add_process("metad", crate::VERSION);
    for (name, help, value) in [
        ("metad_is_leader", "1 if this metadata server is the Raft leader", is_leader.into()),
        (
            "metad_has_leader",
            "1 if this metadata server knows a leader",
            raft.current_leader.is_some().into(),
        ),
        ("metad_raft_term", "Current Raft term", raft.current_term),
        ("metad_raft_last_log_index", "Index of the last log entry", raft.last_log_index.unwrap_or(0)),
        ("metad_raft_applied_index", "Index of the last applied log entry", index(raft.last_applied)),
        ("metad_raft_snapshot_index", "Index of the last log entry in the snapshot", index(raft.snapshot)),
        ("metad_raft_purged_index", "Index of the last purged log entry", index(raft.purged)),
        ("metad_raft_members", "Number of members of the Raft group", members as u64),
    ] {
        page.add(name, help, Value::Gauge(value));
    }
    if let Some(millis) = raft.millis_since_quorum_ack {
        let age = Value::FloatGauge(Duration::from_millis(millis).as_secs_f64());
        page.add("metad_raft_quorum_ack_age_seconds", "Time since a quorum acknowledged the leader", age);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn serves_both_pages_and_rejects_other_requests() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (raft, source) = tokio::sync::watch::channel(Metrics::new_initial(3));
        tokio::spawn(serve(listener, move || source.borrow().clone()));
        let expect = async |request: &str, status: u16| {
            let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
            let request = format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
            response
        };
        expect("GET /healthz", 503).await;
        raft.send_modify(|metrics| metrics.current_leader = Some(3));
        assert!(expect("GET /healthz", 200).await.ends_with("\r\n\r\nok, the leader is metadata server 3\n"));
        assert!(expect("GET /metrics", 200).await.contains("\nmetad_is_leader 1\n"));
        expect("GET /x", 404).await;
        expect("POST /metrics", 405).await;
        expect("garbage", 400).await;
    }

    #[test]
    fn every_metric_is_in_the_reference() {
        let page = render(&Metrics { millis_since_quorum_ack: Some(1), ..Metrics::new_initial(3) });
        let reference = include_str!("../../../docs/reference/metrics.md");
        assert_eq!(os::metrics::undocumented(&page, reference), [""; 0]);
    }
}
