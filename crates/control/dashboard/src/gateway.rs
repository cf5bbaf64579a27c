//! Serves every route of the schema: it builds the call's request from the URL and the body, makes the call for the
//! caller, and returns the response as JSON. A new call needs no code here.

use crate::app::{App, Shared};
use crate::auth::Caller;
use crate::error::{Error, Result};
use crate::v1;
use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use client::control::{DEFAULT_TIMEOUT, dry_run_id, request_id};
use grpc::tokens::{ADDRESS_HEADER, CALLER_HEADER, LOGIN_PREFIX, STALE_HEADER};
use schema::calls::{Call, Method, Route};
use schema::json::{self, Object};
use schema::reflect::{DynamicMessage, json_fields};
use schema::rpc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::metadata::MetadataValue;

/// The field that makes it safe to repeat a request.
const REQUEST_ID: &str = "request_id";
/// The time for all attempts of a change with a request id. A snapshot may wait for an earlier one and for an election.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for any other change, which is not repeated merely because it is slow. Rotating keys takes the longest.
const SLOW_CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

type Parameters = Vec<(String, String)>;

/// Returns whether the leader answers the call, as opposed to this server.
pub fn is_forwarded(call: &Call) -> bool {
    call.method.parent_service().name() != "MonitorService"
}

/// The handler of all routes.
pub async fn serve(
    State(app): Shared,
    Extension((call, route)): Extension<(&'static Call, &'static Route)>,
    Extension(caller): Extension<Caller>,
    Path(path): Path<Parameters>,
    Query(mut query): Query<Parameters>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response> {
    let dry_run = take_dry_run(call, &mut query)?;
    let request = assemble(call, route, path, query, parse_body(&headers, &body)?)?;
    let project = caller.project();
    let response = respond(&app, caller, call, route, request, dry_run).await;
    if route.method != "GET" {
        app.refresh(project.as_deref()).await;
    }
    response
}

/// Removes the parameter `dry_run` from the query, and returns its value.
fn take_dry_run(call: &Call, query: &mut Parameters) -> Result<bool> {
    let Some(index) = query.iter().position(|(key, _)| key == "dry_run") else { return Ok(false) };
    if !call.has_dry_run() {
        return Err(Error::malformed(
            "this route does not take dry_run in its query; /apply takes it in its body",
        ));
    }
    query.remove(index).1.parse().map_err(|_| Error::malformed("dry_run must be true or false"))
}

fn parse_body(headers: &HeaderMap, body: &[u8]) -> Result<Object> {
    if body.is_empty() {
        return Ok(Object::new());
    }
    if !headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"))
    {
        let error = Error::malformed("its Content-Type is not application/json");
        return Err(Error { status: StatusCode::UNSUPPORTED_MEDIA_TYPE, ..error });
    }
    serde_json::from_slice(body)
        .map_err(|error| Error::malformed(format!("its body is not a JSON object: {error}")))
}

/// Builds the request from its parts. Nothing that the client has sent is ignored or overridden.
fn assemble(
    call: &Call,
    route: &Route,
    path: Parameters,
    query: Parameters,
    mut object: Object,
) -> Result<DynamicMessage> {
    let (is_misplaced, place) =
        if route.has_body() { (!query.is_empty(), "body") } else { (!object.is_empty(), "query") };
    if is_misplaced {
        return Err(Error::malformed(format!(
            "the fields of a {} request belong in its {place}",
            route.method
        )));
    }
    // To some calls, an empty name means all objects.
    if let Some((key, _)) = path.iter().find(|(_, text)| text.is_empty()) {
        return Err(Error::malformed(format!("the {key} in its path is empty")));
    }
    // nginx decodes `%2F` when it removes a prefix, so a client may encode the slash of a name twice.
    let path = path.into_iter().map(|(key, text)| (key, text.replace("%2F", "/")));
    let fields = json_fields(&call.method.input());
    let find = |key: &str| fields.iter().find(|field| field.key == key);
    for (key, text) in query.into_iter().chain(path).chain(route.fixed.clone()) {
        let value = find(&key).map(|field| json::from_text(field, &text)).unwrap_or_default();
        if object.insert(key.clone(), value).is_some() {
            return Err(Error::malformed(format!(
                "field \"{key:.80}\" is given twice, or follows from the path"
            )));
        }
    }
    let read = |object: &Object| {
        json::read(&call.method.input(), object).map_err(|error| Error::malformed(error.to_string()))
    };
    let request = read(&object)?;
    if find(REQUEST_ID).is_none() {
        return Ok(request);
    }
    // A script may use one id for different requests. Each must then be executed, instead of getting the first one's response.
    let id = match request.has_field_by_name(REQUEST_ID) {
        true => hex::encode(
            &schema::audit::hash(&[call.method.name(), &serde_json::json!(object).to_string()])[..16],
        ),
        false => hex::encode(request_id()),
    };
    object.insert(REQUEST_ID.into(), id.into());
    read(&object)
}

async fn respond(
    app: &Arc<App>,
    caller: Caller,
    call: &'static Call,
    route: &Route,
    request: DynamicMessage,
    dry_run: bool,
) -> Result<Response> {
    let json = if is_forwarded(call) {
        let control = app.monitor.control();
        let control = match &*route.method {
            "GET" => control.patient(DEFAULT_TIMEOUT),
            _ if request.has_field_by_name(REQUEST_ID) => control.with_timeout(CHANGE_TIMEOUT),
            _ => control.patient(SLOW_CHANGE_TIMEOUT),
        };
        let mut request = attributed(&caller, request);
        grpc::dry_run::mark(&mut request, dry_run.then(dry_run_id));
        let Some(mut messages) = control.call_dynamic(call, request).await? else {
            return Ok(StatusCode::NO_CONTENT.into_response());
        };
        if call.method.name() == rpc::GetFile::NAME {
            return v1::download::respond(app.clone(), caller, messages).await;
        }
        if call.method.is_server_streaming() {
            return v1::stream::relay(app.clone(), caller, messages);
        }
        let response = messages
            .message()
            .await?
            .ok_or_else(|| tonic::Status::unknown("the cluster sent no response"))?;
        messages.trailers().await?;
        json::write(&response).into()
    } else {
        v1::answer(app, &caller, call.method.name(), &request).await?
    };
    let is_empty = call.method.output().fields().len() == 0;
    Ok(if is_empty { StatusCode::NO_CONTENT.into_response() } else { Json(json).into_response() })
}

/// Builds a gRPC request that names the token or the login for which it is made.
fn attributed<R>(caller: &Caller, message: R) -> tonic::Request<R> {
    let mut request = tonic::Request::new(message);
    let name = match caller.token.is_login() {
        true => format!("{LOGIN_PREFIX}{}", hex::encode(caller.hash.0)),
        false => caller.token.name.clone(),
    };
    // Without the header, the request would have the rights of root. No token has the empty name.
    let name = name.parse().unwrap_or(MetadataValue::from_static(""));
    request.metadata_mut().insert(CALLER_HEADER, name);
    if caller.session.is_some_and(|session| !session.is_fresh(Instant::now())) {
        request.metadata_mut().insert(STALE_HEADER, MetadataValue::from_static("true"));
    }
    if let Some(address) = caller.client.address.and_then(|address| address.to_string().parse().ok()) {
        request.metadata_mut().insert(ADDRESS_HEADER, address);
    }
    request
}
