//! The stream of server-sent events.

use super::cluster::{EVENTS_MAX, Overview};
use super::types::Event;
use crate::app::{App, STREAMS_MAX, Shared};
use crate::auth::{Caller, Credential, authenticate};
use crate::error::{Error, Result};
use api::https::Client;
use api::v1::ListEventsRequest;
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Sse, sse};
use client::control::Rpc;
use proto::ErrorCode;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// A client that accepts no message for this long loses its stream.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

type Message = std::result::Result<sse::Event, axum::Error>;

/// Streams the overview and the new entries of the event log.
///
/// An `overview` message has an `Overview` as its data, and is sent about every two seconds. An `event` message has an
/// `Event`. The stream ends when its token or session does.
#[utoipa::path(
    get, path = "/api/v1/stream",
    params(("Last-Event-ID" = Option<u64>, Header, description = "Resume after the event with this number")),
    responses((status = 200, description = "Server-sent events", content_type = "text/event-stream"))
)]
pub async fn follow_cluster(
    State(app): Shared,
    Extension(caller): Extension<Caller>,
    client: Option<Extension<Client>>,
    headers: HeaderMap,
) -> Result<impl IntoResponse> {
    let after = headers.get("last-event-id").map(|id| {
        let number = id.to_str().ok().and_then(|id| id.parse().ok());
        number.ok_or_else(|| Error::malformed("Last-Event-ID is not the number of an event"))
    });
    let after = after.transpose()?;
    let permit = app.streams.clone().try_acquire_owned().map_err(|_| {
        Error::new(
            StatusCode::TOO_MANY_REQUESTS,
            ErrorCode::TOO_MANY_STREAMS,
            "this metad cannot serve another event stream",
        )
        .cause(format!("{STREAMS_MAX} streams are open"))
        .remedy("close some of them, or use another metad")
    })?;
    let client = client.map(|Extension(client)| client).unwrap_or_default();
    let (sender, messages) = mpsc::channel(4);
    tokio::spawn(async move {
        tokio::select! {
            _ = feed(&app, &client, caller.credential, after, &sender) => {}
            () = sender.closed() => {}
        }
        drop(permit);
    });
    // The header keeps nginx from buffering the stream.
    Ok(([("x-accel-buffering", "no")], Sse::new(ReceiverStream::new(messages))))
}

/// Sends messages until the client stalls or its credential becomes invalid.
async fn feed(
    app: &App,
    client: &Client,
    credential: Credential,
    mut after: Option<u64>,
    sender: &mpsc::Sender<Message>,
) -> Option<()> {
    let mut views = app.monitor.view();
    loop {
        let view = views.borrow_and_update().clone();
        let latest = view.sample.as_ref().map(|sample| sample.last_event);
        after = after.or(latest);
        // After a failure, the next round asks for the same events again.
        if let Some(sent) = after.filter(|sent| Some(*sent) < latest)
            && let Ok(log) =
                app.call(ListEventsRequest { after: sent, limit: EVENTS_MAX }, Rpc::list_events).await
        {
            for event in &log.events {
                let message = sse::Event::default().event("event").id(event.number.to_string());
                sender.send_timeout(message.json_data(Event::from(event)), SEND_TIMEOUT).await.ok()?;
                after = Some(event.number);
            }
        }
        // With an id here, a client can resume even if it has not received any event yet.
        let message =
            after.iter().fold(sse::Event::default().event("overview"), |m, id| m.id(id.to_string()));
        sender.send_timeout(message.json_data(Overview::new(app, &view)), SEND_TIMEOUT).await.ok()?;
        views.changed().await.ok()?;
        authenticate(app, credential).await.ok()?;
        client.trust();
    }
}
