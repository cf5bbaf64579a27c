//! The table of all routes. Both the router and the OpenAPI description are built from it, so a route cannot exist
//! without a permission.

use crate::app::App;
use crate::auth::{Permission, guard};
use crate::error::Error;
use crate::v1::{
    actions, audit, backups, catalog, cluster, history, keys, login, pools, stream, tasks, volumes,
};
use crate::{assets, prometheus};
use axum::middleware::from_fn_with_state;
use axum::routing::{MethodRouter, delete, get, patch, post, put};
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

impl Route {
    /// Returns the route's name in [`tenancy::roles::table`], which denies a route that it does not list.
    fn action(&self) -> String {
        format!("{} {}", self.method.to_uppercase(), self.path)
    }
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
    Read   get    "/api/v1/volumes/{volume}/properties"          catalog::show_properties;
    Read   get    "/api/v1/projects"                             catalog::list_projects;
    Read   get    "/api/v1/classes"                              catalog::list_classes;
    Read   get    "/api/v1/pools"                                pools::list_pools;
    Read   get    "/api/v1/audit"                                audit::list_audit;
    Read   get    "/api/v1/keys"                                 keys::list_keys;
    Read   get    "/api/v1/repositories"                         backups::list_repositories;
    Read   get    "/api/v1/backups"                              backups::list_latest_backups;
    Read   get    "/api/v1/backups/{repository}/{volume}"        backups::list_backups;
    Read   get    "/api/v1/backup-policies"                      backups::list_backup_policies;
    Read   get    "/api/v1/drills"                               backups::list_drills;
    Read   get    "/api/v1/standbys"                             backups::list_standbys;
    Read   get    "/api/v1/tiers"                                backups::list_tiers;
    Read   get    "/api/v1/tasks"                                tasks::list_tasks;
    Read   get    "/api/v1/tasks/{task}"                         tasks::show_task;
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
    Change patch  "/api/v1/volumes/{volume}"                     catalog::update_volume;
    Change post   "/api/v1/volumes/{volume}/move"                pools::move_volume;
    Change put    "/api/v1/projects/{project}"                   catalog::put_project;
    Change patch  "/api/v1/projects/{project}"                   catalog::update_project;
    Change delete "/api/v1/projects/{project}"                   catalog::delete_project;
    Change put    "/api/v1/classes/{class}"                      catalog::put_class;
    Change patch  "/api/v1/classes/{class}"                      catalog::update_class;
    Change delete "/api/v1/classes/{class}"                      catalog::delete_class;
    Change post   "/api/v1/pools/{pool}/drives"                  pools::assign_drives;
    Change delete "/api/v1/pools/{pool}"                         pools::delete_pool;
    Change post   "/api/v1/keys/rotate"                          keys::rotate_keys;
    Change post   "/api/v1/backups"                              tasks::start_backup;
    Change post   "/api/v1/restores"                             tasks::start_restore;
    Change post   "/api/v1/tasks/{task}/cancel"                  tasks::cancel_task;
}

/// Returns the routes, each behind the check of its permission.
pub fn router(app: &Arc<App>) -> Router<Arc<App>> {
    table().into_iter().fold(Router::new(), |router, route| {
        let guard =
            from_fn_with_state((app.clone(), route.permission, Arc::<str>::from(route.action())), guard);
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
        "description": "Times that end in `_ms` are Unix milliseconds. `x-permission` is `public`, `read` or `change`. \
                        docs/guides/roles.md says which roles may use each route.",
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
    use crate::monitor::{LocalMetad, Monitor};
    use api::v1::{ApiToken, CheckApiTokenResponse};
    use axum::body::Body;
    use axum::http::Request;
    use client::control::Control;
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
        let path = "../../../docs/reference/openapi.json";
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, format!("{:#}\n", description())).unwrap();
        }
        let committed: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        assert!(committed == description(), "run `UPDATE_DOCS=1 cargo test -p web`");
        let page = std::fs::read_to_string("../../../docs/reference/http-api.md").unwrap();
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
        fn add_metrics(&self, _: &mut platform::metrics::Page) {}
        fn set_growth(&self, _: Option<f64>) {}
        fn set_webhook_result(&self, _: Result<(), String>) {}
    }

    /// Returns the roles that may use a route. It does not consult the table, so that a mistake there fails the test.
    fn admitted(action: &str) -> &'static str {
        let (method, path) = action.split_once(' ').unwrap();
        match (method, path.trim_start_matches("/api/v1")) {
            ("GET", "/" | "/assets/{*file}" | "/healthz" | "/ca.pem" | "/session") => "anyone",
            ("POST" | "DELETE", "/session")
            | (
                "GET",
                "/metrics"
                | "/prometheus/targets"
                | "/overview"
                | "/stream"
                | "/history/io"
                | "/history/capacity",
            )
            | ("GET", "/nodes" | "/drives" | "/jobs" | "/events" | "/keys")
            | ("GET", "/repositories" | "/backups" | "/backups/{repository}/{volume}" | "/backup-policies")
            | ("GET", "/drills" | "/standbys" | "/tiers" | "/tasks" | "/tasks/{task}") => {
                "admin operator viewer"
            }
            ("GET", "/openapi.json" | "/volumes" | "/volumes/{volume}" | "/trash")
            | ("GET", "/volumes/{volume}/properties" | "/projects" | "/classes" | "/pools")
            | ("GET", "/volumes/{volume}/snapshots" | "/volumes/{volume}/tree") => {
                "admin operator viewer admin:lab operator:lab viewer:lab"
            }
            (
                "POST",
                "/volumes"
                | "/volumes/{volume}/grow"
                | "/volumes/{volume}/clone"
                | "/volumes/{volume}/rollback",
            )
            | ("POST", "/volumes/{volume}/snapshots" | "/trash/{volume}/restore" | "/jobs/{job}/cancel")
            | ("PATCH", "/volumes/{volume}")
            | ("POST", "/volumes/{volume}/move")
            | ("DELETE", "/volumes/{volume}" | "/volumes/{volume}/snapshots/{snapshot}") => {
                "admin operator admin:lab operator:lab"
            }
            (
                "POST",
                "/nodes/{node}/drain"
                | "/nodes/{node}/undrain"
                | "/drives/{drive}/drain"
                | "/drives/{drive}/undrain",
            )
            | ("GET", "/audit")
            | ("PUT" | "DELETE", "/projects/{project}")
            | ("PUT" | "PATCH" | "DELETE", "/classes/{class}")
            | ("POST", "/pools/{pool}/drives" | "/keys/rotate")
            | ("POST", "/backups" | "/restores" | "/tasks/{task}/cancel")
            | ("DELETE", "/pools/{pool}") => "admin",
            ("PATCH", "/projects/{project}") => "admin admin:lab",
            _ => panic!("this test does not know the route {action}"),
        }
    }

    #[tokio::test]
    async fn every_route_admits_exactly_its_roles() {
        let roles = ["admin", "operator", "viewer", "admin:lab", "operator:lab", "viewer:lab", "auditor"];
        let tokens = roles.map(|role| (pki::generate_api_token(), role));
        let control = Control::new(Vec::new(), Duration::ZERO).unwrap();
        let monitor =
            Arc::new(Monitor::new(control, Arc::new(Voter(tokens.to_vec())), "/nonexistent".into()));
        let router = crate::router(monitor.clone());
        // Reads wait for the first poll, which fails.
        tokio::spawn(async move { monitor.run().await });
        for route @ Route { method, path, permission, .. } in &table() {
            let (action, expected) = (route.action(), admitted(&route.action()));
            let status = async |token: &str| {
                let request =
                    Request::builder().method(&*method.to_uppercase()).uri(path.replace(['{', '}', '*'], ""));
                let request = match token {
                    "" => request,
                    _ => request.header("authorization", format!("Bearer {token}")),
                };
                router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().status().as_u16()
            };
            assert_eq!(*permission == Permission::Public, expected == "anyone", "{action}");
            if expected == "anyone" {
                assert_ne!(status("").await, 401, "{action}");
                continue;
            }
            assert_eq!([status("").await, status(&pki::generate_api_token()).await], [401; 2], "{action}");
            for (token, role) in &tokens {
                let status = status(token).await;
                if !expected.split(' ').any(|admitted| admitted == *role) {
                    assert_eq!(status, 403, "{action} as {role}");
                } else if *method != "get" && *path != "/api/v1/session" {
                    assert_eq!(status, 503, "only the leader authorizes {action} as {role}");
                } else {
                    assert!(![401, 403].contains(&status), "{action} as {role}");
                }
            }
        }
        let listed = tenancy::roles::table::actions().filter(|action| action.contains(" /"));
        assert_eq!(listed.count(), table().len(), "the table of roles lists a route that does not exist");
    }
}
