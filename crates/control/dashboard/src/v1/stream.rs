//! Streams of server-sent events: the dashboard's own, and those of the leader's `Watch` calls.

use super::overview;
use crate::app::{App, STREAMS_MAX, Shared};
use crate::auth::{Caller, authenticate};
use crate::error::{Error, Result};
use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response, Sse, sse};
use client::control::Rpc;
use errors::ErrorCode;
use grpc::v1::ListEventsRequest;
use schema::json;
use schema::reflect::DynamicMessage;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// A client that accepts no message for this long loses its stream.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

type Message = std::result::Result<sse::Event, axum::Error>;

/// Streams the overview and the new entries of the event log.
///
/// An `overview` message has an `Overview` as its data, and is sent about every two seconds. An `event` message has an
/// `Event`. The stream ends when its token or session does.
pub async fn follow_cluster(
    State(app): Shared,
    Extension(caller): Extension<Caller>,

    headers: HeaderMap,
) -> Result<Response> {
    let after = headers.get("last-event-id").map(|id| {
        let number = id.to_str().ok().and_then(|id| id.parse().ok());
        number.ok_or_else(|| Error::malformed("Last-Event-ID is not the number of an event"))
    });
    let after = after.transpose()?;
    open(&app.clone(), &caller.clone(), |sender| async move { feed(&app, &caller, after, &sender).await })
}

/// Passes on the messages of a call. If the call fails, the last message is of the kind `error`.
pub fn relay(app: Arc<App>, caller: Caller, mut messages: Streaming<DynamicMessage>) -> Result<Response> {
    open(&app.clone(), &caller.clone(), |sender| async move {
        loop {
            let message = match messages.message().await {
                Ok(message) => message?,
                Err(status) => {
                    let error = sse::Event::default().event("error").json_data(Error::from(status));
                    return send(&sender, error).await;
                }
            };
            renew(&app, &caller).await?;
            send(&sender, sse::Event::default().json_data(json::write(&message))).await?;
        }
    })
}

/// Keeps the caller's connection open, unless its token or session has ended, or its user has another role by now.
pub(super) async fn renew(app: &App, caller: &Caller) -> Option<()> {
    authenticate(app, caller.credential).await.ok().filter(|now| now.token.role == caller.token.role)?;
    caller.client.trust();
    Some(())
}

/// Counts a stream or a download against the limit of the caller's project, or else against that of this server.
pub(super) fn stream_permit(app: &App, caller: &Caller) -> Result<OwnedSemaphorePermit> {
    let (streams, limit) = match caller.project() {
        Some(project) => {
            (app.authenticator.allowances.of(&project).streams.clone(), grpc::allowances::STREAMS_MAX)
        }
        None => (app.streams.clone(), STREAMS_MAX),
    };
    streams.try_acquire_owned().map_err(|_| {
        Error::new(
            StatusCode::TOO_MANY_REQUESTS,
            ErrorCode::TOO_MANY_STREAMS,
            "this metadata server cannot serve another event stream or download",
        )
        .cause(format!("{limit} streams are open"))
        .remedy("close some of them, or use another metadata server")
    })
}

/// Responds with the messages that `feed` sends. It is stopped when the client disconnects.
fn open<F>(app: &App, caller: &Caller, feed: impl FnOnce(mpsc::Sender<Message>) -> F) -> Result<Response>
where
    F: Future<Output = Option<()>> + Send + 'static,
{
    let permit = stream_permit(app, caller)?;
    let (sender, messages) = mpsc::channel(4);
    let feeding = feed(sender.clone());
    tokio::spawn(async move {
        tokio::select! {
            _ = feeding => {}
            () = sender.closed() => {}
        }
        drop(permit);
    });
    // The header keeps nginx from buffering the stream.
    Ok(([("x-accel-buffering", "no")], Sse::new(ReceiverStream::new(messages))).into_response())
}

/// Sends messages until the client stalls or its credential becomes invalid.
async fn feed(
    app: &App,
    caller: &Caller,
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
                app.call(ListEventsRequest { after: sent, limit: u32::MAX }, Rpc::list_events).await
        {
            for event in &log.events {
                let message = sse::Event::default().event("event").id(event.number.to_string());
                send(sender, message.json_data(json::of(event))).await?;
                after = Some(event.number);
            }
        }
        // With an id here, a client can resume even if it has not received any event yet.
        let message =
            after.iter().fold(sse::Event::default().event("overview"), |m, id| m.id(id.to_string()));
        send(sender, message.json_data(json::of(&overview::of(app, &view, false)))).await?;
        views.changed().await.ok()?;
        renew(app, caller).await?;
    }
}

async fn send(sender: &mpsc::Sender<Message>, message: Message) -> Option<()> {
    sender.send_timeout(message, SEND_TIMEOUT).await.ok()
}
