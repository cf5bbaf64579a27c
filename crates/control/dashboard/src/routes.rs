//! Builds the router from the routes of the schema and from the few that are not calls. Each has a permission.

use crate::app::App;
use crate::auth::{Permission, guard};
use crate::v1::{login, stream};
use crate::{assets, gateway, manual, prometheus};
use axum::http::{Method, header};
use axum::middleware::from_fn_with_state;
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, delete, get, on, post};
use axum::{Extension, Router};
use schema::roles::Callers;
use schema::roles::privileges::READ_METRICS;
use std::sync::Arc;

type Handler = MethodRouter<Arc<App>>;

fn other_routes() -> impl Iterator<Item = (Permission, Handler)> {
    let routes = [
        ("GET /", Callers::ANYONE, get(assets::show_page)),
        ("GET /assets/{*file}", Callers::ANYONE, get(assets::show_asset)),
        ("GET /docs/", Callers::ANYONE, get(manual::show)),
        ("GET /docs/{*file}", Callers::ANYONE, get(manual::show)),
        ("GET /healthz", Callers::ANYONE, get(prometheus::check_health)),
        ("GET /ca.pem", Callers::ANYONE, get(prometheus::show_authorities)),
        ("GET /metrics", READ_METRICS.callers, get(prometheus::show_metrics)),
        ("GET /prometheus/targets", READ_METRICS.callers, get(prometheus::list_targets)),
        ("GET /api/v1/openapi.json", Callers::VIEWERS, get(show_description)),
        ("GET /api/v1/session", Callers::ANYONE, get(login::show_session)),
        ("POST /api/v1/session", Callers::VIEWERS, post(login::log_in)),
        ("DELETE /api/v1/session", Callers::VIEWERS, delete(login::log_out)),
        ("DELETE /api/v1/session/freshness", Callers::VIEWERS, delete(login::end_freshness)),
        ("POST /api/v1/session/password", Callers::ANYONE, post(login::log_in_with_password)),
        ("POST /api/v1/session/oidc", Callers::ANYONE, post(login::start_oidc)),
        ("POST /api/v1/session/oidc/code", Callers::ANYONE, post(login::finish_oidc)),
        ("GET /api/v1/stream", Callers::CLUSTER_VIEWERS, get(stream::follow_cluster)),
    ];
    routes.into_iter().map(|(action, callers, handler)| {
        (Permission { action: action.into(), callers, needs_leader: false }, handler)
    })
}

fn routes_of_calls() -> impl Iterator<Item = (Permission, Handler)> {
    let routes =
        schema::calls::all().values().flat_map(|call| call.routes.iter().map(move |route| (call, route)));
    routes.map(|(call, route)| {
        let method = route.method.parse::<Method>().ok().and_then(|method| method.try_into().ok());
        let permission = Permission {
            action: format!("{} {}", route.method, route.path),
            callers: call.callers,
            needs_leader: gateway::is_forwarded(call) || route.method != "GET",
        };
        let handler = on(method.expect("the schema has valid methods"), gateway::serve);
        (permission, handler.route_layer(Extension((call, route))))
    })
}

/// Returns the routes, each behind the check of its permission.
pub fn router(app: &Arc<App>) -> Router<Arc<App>> {
    other_routes().chain(routes_of_calls()).fold(Router::new(), |router, (permission, handler)| {
        let guard = from_fn_with_state((app.clone(), Arc::new(permission.clone())), guard);
        let (_, path) = permission.action.split_once(' ').expect("an action has a method and a path");
        router.route(path, handler.route_layer(guard))
    })
}

async fn show_description() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], include_str!("../../../../docs/reference/openapi.json"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::{LocalMetad, Monitor};
    use axum::body::Body;
    use axum::http::Request;
    use client::control::Control;
    use grpc::v1::{ApiToken, CheckApiTokenResponse};
    use std::time::Duration;
    use tower::ServiceExt;

    #[test]
    fn the_reference_is_current() {
        let page = std::fs::read_to_string("../../../docs/reference/http-api.md").unwrap();
        for (Permission { action, .. }, _) in other_routes() {
            assert!(
                page.contains(&format!("`{}`", action.replace('*', ""))),
                "http-api.md does not mention {action}"
            );
        }
    }

    /// A voter without a leader, which knows the tokens with these secrets and roles.
    struct Voter(Vec<(String, &'static str)>);

    impl LocalMetad for Voter {
        fn check_token(&self, hash: &[u8]) -> Option<CheckApiTokenResponse> {
            let found =
                self.0.iter().find(|(secret, _)| grpc::pki::api_token_hash(secret).unwrap().0 == hash);
            let token = found.map(|(_, role)| ApiToken { role: role.to_string(), ..ApiToken::default() });
            Some(CheckApiTokenResponse { token })
        }
        fn host_name(&self) -> String {
            "m1".into()
        }
        fn is_leader(&self) -> bool {
            false
        }
        fn authorities_pem(&self) -> String {
            String::new()
        }
        fn add_metrics(&self, _: &mut os::metrics::Page) {}
        fn set_growth(&self, _: crate::monitor::history::Growth) {}
    }

    /// Returns the roles that may use a route which this server answers by itself. It does not consult the schema, so
    /// that a mistake there fails the test. metad's tests do the same for the calls that the leader answers.
    fn admitted(action: &str) -> &'static str {
        let (method, path) = action.split_once(' ').unwrap();
        match (method, path.trim_start_matches("/api/v1")) {
            ("GET", "/" | "/assets/{*file}" | "/healthz" | "/ca.pem" | "/session") => "anyone",
            ("GET", "/docs/" | "/docs/{*file}") => "anyone",
            ("POST", "/session/password" | "/session/oidc" | "/session/oidc/code") => "anyone",
            ("GET", "/metrics" | "/prometheus/targets" | "/overview" | "/stream")
            | ("GET", "/history/io" | "/history/capacity") => "admin operator viewer",
            ("GET", "/openapi.json" | "/search/volumes")
            | ("POST", "/session")
            | ("DELETE", "/session" | "/session/freshness")
            | ("GET", "/forms" | "/schedule-preview" | "/volumes/{name}/history") => {
                "admin operator viewer admin:lab operator:lab viewer:lab"
            }
            _ => panic!("this test does not know the route {action}"),
        }
    }

    #[tokio::test]
    async fn every_route_admits_exactly_its_roles() {
        let roles = ["admin", "operator", "viewer", "admin:lab", "operator:lab", "viewer:lab", "auditor"];
        let tokens = roles.map(|role| (grpc::pki::generate_api_token(), role));
        let control = Control::new(Vec::new(), Duration::ZERO).unwrap();
        let monitor =
            Arc::new(Monitor::new(control, Arc::new(Voter(tokens.to_vec())), "/nonexistent".into()));
        let router = crate::router(monitor.clone(), None);
        let app = App::new(monitor.clone());
        // Reads wait for the first poll, which fails.
        tokio::spawn(async move { monitor.run().await });
        let (forwarded, own): (Vec<_>, Vec<_>) =
            schema::calls::all().values().partition(|call| gateway::is_forwarded(call));
        for (Permission { action, callers, .. }, _) in other_routes().chain(routes_of_calls()) {
            let (method, path) = action.split_once(' ').unwrap();
            let is_forwarded = forwarded
                .iter()
                .flat_map(|call| &call.routes)
                .any(|route| route.method == method && route.path == path);
            let is_caller =
                |role: &&str| ApiToken { role: role.to_string(), ..ApiToken::default() }.is_among(callers);
            let expected = match is_forwarded {
                true => Vec::from_iter(roles.into_iter().filter(is_caller)).join(" "),
                false => admitted(&action).into(),
            };
            let status = async |token: &str| {
                let request = Request::builder().method(method).uri(path.replace(['{', '}', '*'], ""));
                let request = match token {
                    "" => request,
                    _ => request.header("authorization", format!("Bearer {token}")),
                };
                router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().status().as_u16()
            };

            if expected == "anyone" {
                assert_ne!(status("").await, 401, "{action}");
                continue;
            }
            assert_eq!(
                [status("").await, status(&grpc::pki::generate_api_token()).await],
                [401; 2],
                "{action}"
            );
            for (token, role) in &tokens {
                let status = status(token).await;
                if !expected.split(' ').any(|admitted| admitted == *role) {
                    assert_eq!(status, 403, "{action} as {role}");
                } else if is_forwarded || (method != "GET" && !path.starts_with("/api/v1/session")) {
                    assert_eq!(status, 503, "only the leader authorizes {action} as {role}");
                } else {
                    assert!(![401, 403].contains(&status), "{action} as {role}");
                }
            }
        }
        let hash = grpc::pki::api_token_hash(&tokens[0].0).unwrap();
        let caller = crate::auth::authenticate(&app, crate::auth::Credential::Bearer(hash)).await.unwrap();
        for call in own {
            // This panics if the call has no handler.
            let request = schema::reflect::DynamicMessage::new(call.method.input());
            let _ = crate::v1::answer(&app, &caller, call.method.name(), &request).await;
        }
    }
}
