//! Every call, with the callers that may make it and its HTTP routes. A call that is not listed is denied to everyone.

use crate::reflect::{POOL, option};
use crate::roles::{Callers, Principal};
use crate::v1;
use prost_reflect::{MethodDescriptor, Value};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// A call of one of the services.
#[derive(Debug)]
pub struct Call {
    /// The path of its gRPC requests, such as `/blockd.v1.ClusterService/CreateVolume`.
    pub path: String,
    /// Its name, and the types of its request and response.
    pub method: MethodDescriptor,
    /// The callers that may make it.
    pub callers: Callers,
    /// Whether a dashboard session may make it only shortly after its login.
    pub needs_fresh_login: bool,
    /// Its routes in the HTTP API.
    pub routes: Vec<Route>,
}

/// One way to make a call over HTTP.
#[derive(Debug)]
pub struct Route {
    /// The HTTP method, in upper case.
    pub method: String,
    /// The whole path, such as `/api/v1/nodes/{node}/undrain`. Braces name JSON fields of the request.
    pub path: String,
    /// The JSON fields that the route sets by itself, with their values.
    pub fixed: BTreeMap<String, String>,
}

impl Route {
    fn parse(text: &str) -> Route {
        let (method, target) = text.split_once(' ').expect("a route has a method and a path");
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let fixed = pairs.map(|(key, value)| (key.into(), value.into())).collect();
        Route { method: method.into(), path: format!("/api/v1{path}"), fixed }
    }

    /// Returns whether the fields that are not in the path are in the body, as opposed to the query.
    #[must_use]
    pub fn has_body(&self) -> bool {
        !matches!(&*self.method, "GET" | "DELETE")
    }
}

fn callers(group: i32) -> Callers {
    match v1::Callers::try_from(group).unwrap_or_default() {
        v1::Callers::Unspecified => Callers::default(),
        v1::Callers::Anyone => Callers::ANYONE,
        v1::Callers::Nodes => Callers::NODES,
        v1::Callers::Metads => Callers::METADS,
        v1::Callers::Root => Callers::ROOT,
        v1::Callers::ClusterAdmins => Callers::CLUSTER_ADMINS,
        v1::Callers::ClusterOperators => Callers::CLUSTER_OPERATORS,
        v1::Callers::ClusterViewers => Callers::CLUSTER_VIEWERS,
        v1::Callers::Admins => Callers::ADMINS,
        v1::Callers::Operators => Callers::OPERATORS,
        v1::Callers::Viewers => Callers::VIEWERS,
        v1::Callers::Provisioners => Callers::PROVISIONERS,
    }
}

impl Call {
    /// Returns whether HTTP offers a dry run of the call. A change with a request id is a Raft command, which the leader
    /// can evaluate without proposing it. The two exceptions start work on the nodes instead.
    #[must_use]
    pub fn has_dry_run(&self) -> bool {
        // These have no request id, because a slow attempt must not be repeated.
        if matches!(self.method.name(), "AddDevice" | "ReplaceDrive") {
            return true;
        }
        self.method.input().get_field_by_name("request_id").is_some()
            && !matches!(self.method.name(), "VerifyVolume" | "MeasureVolume")
    }

    fn new(method: MethodDescriptor) -> Call {
        let list = |name| option(&method.options(), name).as_list().unwrap_or_default().to_vec();
        Call {
            path: format!("/{}/{}", method.parent_service().full_name(), method.name()),
            callers: list("callers")
                .iter()
                .filter_map(Value::as_enum_number)
                .map(callers)
                .fold(Callers::default(), Callers::and),
            needs_fresh_login: option(&method.options(), "fresh_login").as_bool() == Some(true),
            routes: list("http").iter().filter_map(Value::as_str).map(Route::parse).collect(),
            method,
        }
    }
}

/// Returns all calls by their [names](name).
#[must_use]
pub fn all() -> &'static BTreeMap<String, Call> {
    static ALL: LazyLock<BTreeMap<String, Call>> = LazyLock::new(|| {
        let calls = POOL.services().flat_map(|service| Vec::from_iter(service.methods().map(Call::new)));
        calls.map(|call| (name(&call.path).into(), call)).collect()
    });
    &ALL
}

/// Returns the name of the call with this gRPC path, as the audit log writes it: `CreateVolume` for `ClusterService`,
/// and `NodeService/Call` for any other service.
#[must_use]
pub fn name(path: &str) -> &str {
    let call = path.strip_prefix("/blockd.v1.").unwrap_or(path);
    call.strip_prefix("ClusterService/").unwrap_or(call)
}

/// Returns whether `principal` may make the call with this name.
#[must_use]
pub fn allow(principal: &Principal, name: &str) -> bool {
    all().get(name).is_some_and(|call| call.callers.include(principal))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reflect::json_fields;
    use crate::roles::{Rights, Role};

    #[test]
    fn every_call_has_callers_and_every_administrative_call_has_a_route() {
        let admin = Principal::Holder(Rights::cluster(Role::Admin));
        for (name, call) in all() {
            assert_ne!(call.callers, Callers::default(), "{name} needs the option (callers)");
            let is_administrative = call.callers.include(&admin) && call.callers != Callers::ANYONE;
            assert_eq!(!call.routes.is_empty(), is_administrative, "the option (http) of {name}");
        }
    }

    #[test]
    fn routes_name_only_fields_of_their_request() {
        for (name, call) in all() {
            let fields = json_fields(&call.method.input());
            for route in &call.routes {
                let in_path = route.path.split(['{', '}']).skip(1).step_by(2);
                for key in in_path.chain(route.fixed.keys().map(String::as_str)) {
                    assert!(fields.iter().any(|field| field.key == key), "{name} has no field {key}");
                }
            }
        }
    }

    #[test]
    fn an_unlisted_call_is_denied_to_everyone() {
        for caller in [Principal::Root, Principal::Metad, Principal::Holder(Rights::cluster(Role::Admin))] {
            assert!(
                allow(&caller, "DeleteVolume") && !allow(&caller, "DeleteEverything") && !allow(&caller, "")
            );
        }
    }
}
