//! Recognizes the edits of properties that need more than the role for their call.

use super::resolve::{class_named, project};
use crate::state::MetaState;
use schema::catalog::is_required;
use schema::properties::{Edits, Property};

/// Returns the class that the project gives to its new volumes.
pub(crate) fn default_class<'a>(state: &'a MetaState, name: &str) -> Option<&'a str> {
    project(state, name)?.properties.get(&Property::Class)?.name()
}

/// Returns whether the edits set a limit, or replace the class `old` by a less restrictive one. Within a project, that
/// needs the privilege `SET_LIMITS`.
pub(crate) fn changes_limits(state: &MetaState, edits: &Edits, old: Option<&str>) -> bool {
    let new = edits.get(&Property::Class).map(|class| class.as_ref().and_then(|class| class.name()));
    edits.keys().any(|property| property.is_limit()) || new.is_some_and(|new| is_looser(state, new, old))
}

/// Returns whether the class `new` allows more than the class `old` in any respect.
fn is_looser(state: &MetaState, new: Option<&str>, old: Option<&str>) -> bool {
    let limit = |class: Option<&str>, property| class_named(state, class?)?.get(&property)?.number();
    let is_throttled = limit(old, Property::Iops).or(limit(old, Property::Throughput)).is_some();
    let requires = |class: Option<&str>| {
        class.and_then(|name| class_named(state, name)).is_some_and(|all| is_required(&all))
    };
    if requires(old) && !requires(new) {
        return true;
    }
    Property::all().filter(|property| property.is_limit()).any(|property| {
        let new = limit(new, property);
        let old = limit(old, property);
        match property {
            Property::Burst => is_throttled && new.unwrap_or(0) > old.unwrap_or(0),
            _ => new.unwrap_or(u64::MAX) > old.unwrap_or(u64::MAX),
        }
    })
}
