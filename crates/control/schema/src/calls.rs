//! Every call, with the callers that may make it and its HTTP routes. A call that is not listed is denied to everyone.

use crate::reflect::{POOL, flag, option};
use crate::roles::{Callers, Principal};
use crate::v1;
use prost_reflect::{MethodDescriptor, Value};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// An administrative call as a type. [`crate::rpc`] has one for each call.
pub trait Method: Copy + Send + Sync + 'static {
    /// The message that the client sends.
    type Request: prost::Name + Default + Clone + 'static;
    /// The message that the call returns or streams.
    type Response: prost::Name + Default + 'static;
    /// The call's [name].
    const NAME: &'static str;
}

/// A call of one of the services.
#[derive(Debug)]
pub struct Call {
    /// The path of its gRPC requests, such as `/blockd.v1.VolumeService/CreateVolume`.
    pub path: String,
    /// Its name, and the types of its request and response.
    pub method: MethodDescriptor,
    /// The callers that may make it.
    pub callers: Callers,
    /// Whether a dashboard session may make it only shortly after its login.
    pub needs_fresh_login: bool,
    /// Whether a confined caller may make it without naming an object.
    pub is_filtered: bool,
    /// Whether its request ID names work that the client polls, instead of a cached response.
    pub polls: bool,
    /// Whether it enters the audit log only if it causes an event.
    pub is_routine: bool,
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
    /// can evaluate without proposing it.
    #[must_use]
    pub fn has_dry_run(&self) -> bool {
        let has_id = self.method.input().get_field_by_name("request_id").is_some();
        (has_id && !self.polls) || flag(&self.method.options(), "dry_run")
    }

    /// Returns whether the call belongs to one of the services that metad's leader offers to administrators.
    #[must_use]
    pub fn is_administrative(&self) -> bool {
        flag(&self.method.parent_service().options(), "administrative")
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
            needs_fresh_login: flag(&method.options(), "fresh_login"),
            is_filtered: flag(&method.options(), "filtered"),
            polls: flag(&method.options(), "polls"),
            is_routine: flag(&method.options(), "routine"),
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

/// Returns the name of the call with this gRPC path, as the audit log writes it: `CreateVolume` for an administrative
/// service, and `NodeService/Call` for any other service.
#[must_use]
pub fn name(path: &str) -> &str {
    static ADMINISTRATIVE: LazyLock<Vec<String>> = LazyLock::new(|| {
        let services = POOL.services().filter(|service| flag(&service.options(), "administrative"));
        services.map(|service| format!("{}/", service.name())).collect()
    });
    let call = path.strip_prefix("/blockd.v1.").unwrap_or(path);
    ADMINISTRATIVE.iter().find_map(|service| call.strip_prefix(service)).unwrap_or(call)
}

/// Returns whether `principal` may make the call with this name.
#[must_use]
pub fn allow(principal: &Principal, name: &str) -> bool {
    all().get(name).is_some_and(|call| call.callers.include(principal))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reflect::{Kind, MessageDescriptor, fields, json_fields};
    use crate::roles::{Rights, Role};
    use std::collections::BTreeSet;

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

    #[test]
    fn no_two_calls_have_the_same_name() {
        // Otherwise one call would be checked against the callers of the other.
        for service in POOL.services() {
            for method in service.methods() {
                let path = Call::new(method).path;
                assert_eq!(all()[name(&path)].path, path, "rename one of these calls");
            }
        }
    }

    #[test]
    fn a_field_that_is_named_like_a_secret_says_whether_it_is_one() {
        const WORDS: [&str; 6] = ["password", "passphrase", "secret", "token", "key", "credentials"];
        let secret = POOL.get_extension_by_name("blockd.v1.secret").unwrap();
        let own = POOL
            .all_messages()
            .filter(|message| matches!(message.package_name(), "blockd.v1" | "blockd.rows"));
        let mut unmarked = Vec::new();
        for message in own.filter(|message| !message.is_map_entry()) {
            for field in message.fields() {
                // A flag cannot hold a secret, and the fields of a message have marks of their own.
                let has_value = field.is_map() || !matches!(field.kind(), Kind::Bool | Kind::Message(_));
                let is_suspect = field.name().split('_').any(|word| WORDS.contains(&word));
                if has_value && is_suspect && !field.options().has_extension(&secret) {
                    unmarked.push(field.full_name().to_owned());
                }
            }
        }
        assert!(unmarked.is_empty(), "set the option (secret) to true or false for {unmarked:?}");
    }

    fn contains_secret(message: &MessageDescriptor, visited: &mut BTreeSet<String>) -> bool {
        if !visited.insert(message.full_name().into()) {
            return false;
        }
        fields(message).iter().any(|field| match field.descriptor.kind() {
            Kind::Message(inner) if !field.is_secret => contains_secret(&inner, visited),
            _ => field.is_secret,
        })
    }

    #[test]
    fn secrets_are_returned_only_to_daemons_or_after_a_fresh_login() {
        let metad_hosts = Callers::ROOT.and(Callers::METADS);
        let expected = [
            ("Backup", Callers::CLUSTER_ADMINS),
            ("ExportKeys", Callers::CLUSTER_ADMINS),
            ("InviteUser", Callers::CLUSTER_ADMINS),
            ("ListBackupRows", metad_hosts),
            ("ListHostSettings", Callers::CLUSTER_ADMINS),
            ("LogIn", metad_hosts),
            ("LogInWithOidc", metad_hosts),
            ("NodeService/Examinations", Callers::NODES),
            ("NodeService/Report", Callers::NODES),
            // The secret is new, and belongs to the caller.
            ("OfferTotp", Callers::VIEWERS),
            ("OpenKit", Callers::CLUSTER_ADMINS),
            ("ReadGuestRecord", metad_hosts),
            ("ReadSite", metad_hosts),
            ("SaveKit", Callers::CLUSTER_ADMINS),
            ("ShowRepositoryAccess", Callers::CLUSTER_ADMINS),
            ("Token", Callers::CLUSTER_ADMINS),
        ];
        let admin = Principal::Holder(Rights::cluster(Role::Admin));
        let mut found = Vec::new();
        for (name, call) in all() {
            if contains_secret(&call.method.output(), &mut BTreeSet::new()) {
                assert!(
                    call.needs_fresh_login || !call.callers.include(&admin),
                    "{name} needs (fresh_login)"
                );
                found.push((name.as_str(), call.callers));
            }
        }
        assert_eq!(found, expected);
    }
}
