//! The table of all routes. Both the router and the OpenAPI description are built from it, so a route cannot exist
//! without a permission.

use crate::app::App;
use crate::auth::{Permission, guard};
use crate::error::Error;
use crate::v1::{actions, cluster, history, login, stream, volumes};
use crate::{assets, prometheus};
use axum::middleware::from_fn_with_state;
use axum::routing::{MethodRouter, delete, get, post};
use axum::{Json, Router};
use serde_json::{Value, json};
use std::sync::Arc;
use utoipa::OpenApi;

struct Route {
    permission: Permission,
    /// In lower case, as in OpenAPI.
    method: &'static str,
    path: &'static str,
    handler: MethodRouter<Arc<App>>,
}

macro_rules! routes {
    ($($permission:ident $method:ident $path:literal $($handler:ident)::+;)+) => {
        fn table() -> Vec<Route> {
            vec![$(Route {
                permission: Permission::$permission,
                method: stringify!($method),
                path: $path,
                handler: $method($($handler)::+),
            }),+]
        }

        #[derive(OpenApi)]
        #[openapi(paths($($($handler)::+),+), components(schemas(Error)))]
        struct Description;
    };
}

routes! {
    Public get    "/"                                            assets::show_page;
    Public get    "/assets/{*file}"                              assets::show_asset;
    Public get    "/healthz"                                     prometheus::check_health;
    Public get    "/ca.pem"                                      prometheus::show_authorities;
    Public get    "/api/v1/session"                              login::show_session;
    Read   post   "/api/v1/session"                              login::log_in;
    Read   delete "/api/v1/session"                              login::log_out;
    Read   get    "/metrics"                                     prometheus::show_metrics;
    Read   get    "/prometheus/targets"                          prometheus::list_targets;
    Read   get    "/api/v1/openapi.json"                         show_description;
    Read   get    "/api/v1/overview"                             cluster::show_overview;
    Read   get    "/api/v1/stream"                               stream::follow_cluster;
    Read   get    "/api/v1/history/io"                           history::show_io_history;
    Read   get    "/api/v1/history/capacity"                     history::show_capacity_history;
    Read   get    "/api/v1/nodes"                                cluster::list_nodes;
    Read   get    "/api/v1/drives"                               cluster::list_drives;
    Read   get    "/api/v1/jobs"                                 cluster::list_jobs;
    Read   get    "/api/v1/events"                               cluster::list_events;
    Read   get    "/api/v1/volumes"                              volumes::list_volumes;
    Read   get    "/api/v1/volumes/{volume}"                     volumes::show_volume;
    Read   get    "/api/v1/volumes/{volume}/snapshots"           volumes::list_snapshots;
    Read   get    "/api/v1/volumes/{volume}/tree"                volumes::show_tree;
    Read   get    "/api/v1/trash"                                volumes::list_trash;
    Change post   "/api/v1/volumes"                              actions::create_volume;
    Change delete "/api/v1/volumes/{volume}"                     actions::delete_volume;
    Change post   "/api/v1/volumes/{volume}/grow"                actions::grow_volume;
    Change post   "/api/v1/volumes/{volume}/clone"               actions::clone_volume;
    Change post   "/api/v1/volumes/{volume}/rollback"            actions::roll_back_volume;
    Change post   "/api/v1/volumes/{volume}/snapshots"           actions::create_snapshot;
    Change delete "/api/v1/volumes/{volume}/snapshots/{snapshot}" actions::delete_snapshot;
    Change post   "/api/v1/trash/{volume}/restore"               actions::restore_volume;
    Change post   "/api/v1/nodes/{node}/drain"                   actions::drain_node;
    Change post   "/api/v1/nodes/{node}/undrain"                 actions::undrain_node;
    Change post   "/api/v1/drives/{drive}/drain"                 actions::drain_drive;
    Change post   "/api/v1/drives/{drive}/undrain"               actions::undrain_drive;
    Change post   "/api/v1/jobs/{job}/cancel"                    actions::cancel_job;
}

/// Returns the routes, each behind the check of its permission.
pub fn router(app: &Arc<App>) -> Router<Arc<App>> {
    table().into_iter().fold(Router::new(), |router, route| {
        let guard = from_fn_with_state((app.clone(), route.permission), guard);
        router.route(route.path, route.handler.route_layer(guard))
    })
}

/// Returns this description of the API.
#[utoipa::path(get, path = "/api/v1/openapi.json", responses((status = 200, description = "OpenAPI 3.1", body = Object)))]
async fn show_description() -> Json<Value> {
    Json(description())
}

/// Completes the handlers' annotations with the permissions and with what all routes have in common.
fn description() -> Value {
    let mut description = json!(Description::openapi());
    description["info"] = json!({
        "title": "blockd HTTP API",
        "version": "1",
        "description": "Times that end in `_ms` are Unix milliseconds. `x-permission` is `public`, `read` (any token) \
                        or `change` (an admin token).",
        "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
    });
    description["components"]["securitySchemes"] = json!({ "token": { "type": "http", "scheme": "bearer" } });
    for Route { permission, method, path, .. } in table() {
        let operation = &mut description["paths"][path.replace('*', "")][method];
        operation["x-permission"] = format!("{permission:?}").to_lowercase().into();
        operation["security"] =
            if permission == Permission::Public { json!([]) } else { json!([{ "token": [] }]) };
        operation["responses"]["default"] = json!({
            "description": "An error",
            "content": { "application/json": { "schema": { "$ref": "#/components/schemas/Error" } } },
        });
    }
    description
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::v1::{ApiToken, CheckApiTokenResponse};
    use axum::body::Body;
    use axum::http::Request;
    use client::control::Control;
    use monitor::{LocalMetad, Monitor};
    use std::time::Duration;
    use tower::ServiceExt;

    #[test]
    fn the_description_has_exactly_the_routes_of_the_table() {
        let paths = &json!(Description::openapi())["paths"];
        for Route { method, path, .. } in table() {
            assert!(
                paths[path.replace('*', "")][method]["summary"].is_string(),
                "{method} {path} is not described"
            );
        }
        let operations = paths.as_object().unwrap().values().map(|path| path.as_object().unwrap().len());
        assert_eq!(operations.sum::<usize>(), table().len());
    }

    #[test]
    fn the_reference_is_current() {
        let path = "../../docs/reference/openapi.json";
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, format!("{:#}\n", description())).unwrap();
        }
        let committed: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        assert!(committed == description(), "run `UPDATE_DOCS=1 cargo test -p dashboard`");
        let page = std::fs::read_to_string("../../docs/reference/http-api.md").unwrap();
        for Route { method, path, .. } in table() {
            let route = format!("`{} {}`", method.to_uppercase(), path.replace('*', ""));
            assert!(page.contains(&route), "http-api.md does not mention {route}");
        }
    }

    /// A voter without a leader, which knows the tokens with these secrets and roles.
    struct Voter(Vec<(String, &'static str)>);

    impl LocalMetad for Voter {
        fn check_token(&self, hash: &[u8]) -> Option<CheckApiTokenResponse> {
            let found = self.0.iter().find(|(secret, _)| pki::api_token_hash(secret).unwrap().0 == hash);
            let token = found.map(|(_, role)| ApiToken { role: role.to_string(), ..ApiToken::default() });
            Some(CheckApiTokenResponse { token })
        }
        fn host_name(&self) -> String {
            "m1".into()
        }
        fn is_leader(&self) -> bool {
            false
        }
        fn webhook(&self) -> Option<String> {
            None
        }
        fn authorities_pem(&self) -> String {
            String::new()
        }
        fn add_metrics(&self, _: &mut daemon::metrics::Page) {}
        fn set_growth(&self, _: Option<f64>) {}
        fn set_webhook_result(&self, _: Result<(), String>) {}
    }

    #[tokio::test]
    async fn every_route_refuses_callers_without_its_permission() {
        let [admin, reader, future, unknown] = [(); 4].map(|()| pki::generate_api_token());
        let voter =
            Voter(vec![(admin.clone(), "admin"), (reader.clone(), "read-only"), (future.clone(), "auditor")]);
        let control = Control::new(Vec::new(), Duration::ZERO).unwrap();
        let router = crate::router(Arc::new(Monitor::new(control, Arc::new(voter), "/nonexistent".into())));
        let public = ["/", "/assets/{*file}", "/healthz", "/ca.pem", "/api/v1/session"];
        // The expectations do not use the table's permissions, so that a wrong one fails the test.
        for Route { method, path, .. } in table() {
            let status = async |token: &str| {
                let request =
                    Request::builder().method(&*method.to_uppercase()).uri(path.replace(['{', '}', '*'], ""));
                let request = match token {
                    "" => request,
                    _ => request.header("authorization", format!("Bearer {token}")),
                };
                router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().status().as_u16()
            };
            if method == "get" && public.contains(&path) {
                assert_ne!(status("").await, 401, "{path}");
                continue;
            }
            let refusals = [status("").await, status(&unknown).await, status(&future).await];
            assert_eq!(refusals, [401, 401, 403], "{method} {path}");
            if method != "get" && path != "/api/v1/session" {
                // Only the leader authorizes a change.
                assert_eq!([status(&reader).await, status(&admin).await], [403, 503], "{method} {path}");
            }
        }
    }
}
