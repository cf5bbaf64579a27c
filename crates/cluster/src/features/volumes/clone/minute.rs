//! Clones the disks of a guest as they were in a past minute.
//!
//! One command creates all clones. With a command for each, the minute could expire, or a quota could run out, after
//! only some of the disks had been cloned.

use super::plan_like;
use crate::core::calls::call::{Call, Reply, Result, invalid};
use crate::core::calls::finish;
use crate::core::calls::scope::changes_readers;
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Decision, HoldRule};
use crate::features::projects;
use crate::features::rewind::{find_points, with_their_groups};
use crate::features::volumes::Leader;
use crate::registry::{Context, Registry};
use crate::state::MetaState;
use crate::stored::{ClonesCreate, NamedClone, VolumeCreate};
use errors::Failure;
use proto::Geometry;
use proto::compat::FeatureLevel;
use proto::limits::NAME_MAX;
use schema::catalog::Config;
use schema::refusal::{AdminRefusal, KeyRefusal, ObjectKind};
use schema::roles::privileges::COPY_OUT;
use schema::{rpc, v1};

pub(crate) fn register(registry: &mut Registry<Leader>) {
    registry.command::<ClonesCreate>();
    registry.change(rpc::CloneMinute, clone_minute, finish::result).issues_numbers();
}

/// Replaces `{}` with the name of `source`. Such a clone stays in its source's project, unless the pattern names one.
fn clone_name(pattern: &str, source: &str) -> String {
    match source.split_once('/').filter(|_| pattern.contains("{}")) {
        Some((_, name)) if pattern.contains('/') => pattern.replace("{}", name),
        Some((project, name)) => format!("{project}/{}", pattern.replace("{}", name)),
        None => pattern.replace("{}", source),
    }
}

/// Checks that the caller may give a clone this name. The dispatcher cannot, because the request has only the pattern.
fn check_clone_name(state: &MetaState, call: &Call, source: &str, name: &str) -> Result<()> {
    if let Some(scope) = call.scope()
        && !scope.contains(name)
    {
        return Err(scope.forbid(&format!("use volume {name:.200}")));
    }
    if changes_readers(source, name) {
        call.require(COPY_OUT)?;
    }
    projects::check_new_name(state, name)
}

fn clone_minute(
    _: &mut Leader,
    cx: &mut Context,
    call: &Call,
    request: v1::CloneMinuteRequest,
) -> Result<Reply<v1::ClonedVolumes>> {
    let state = cx.state;
    let v1::CloneMinuteRequest { names, minute_ms, group, pattern, .. } = request;
    let sources = if group { with_their_groups(state, &names)? } else { names };
    let points = find_points(state, &sources, minute_ms)?;
    let count = points.len();
    if count > 1 && !pattern.contains("{}") {
        let fix = "use {} in the name, as in --as '{}-before'";
        return Err(Failure::usage("each clone needs a name of its own", fix).into());
    }
    // The expansion multiplies the length, so an overlong pattern must be refused first.
    if pattern.len() > 2 * NAME_MAX {
        return Err(invalid("the pattern is too long for the name of a volume"));
    }
    let mut keys = call.inputs.new_keys.iter().cloned();
    let mut clones = Vec::new();
    for (source, (volume, point)) in sources.into_iter().zip(points) {
        let name = clone_name(&pattern, &source);
        check_clone_name(state, call, &source, &name)?;
        let config = Config { key: keys.next(), ..Config::default() };
        let resolved = match projects::resolve_new(state, &name, &config, None, Some(volume)) {
            Err(AdminRefusal::Keys(KeyRefusal::KeyNeeded)) => {
                return Err(KeyRefusal::KeysNeeded { count }.into());
            }
            resolved => resolved?,
        };
        let (branch, _) = point;
        let geometry =
            Geometry { size: state.snapshots()[&point].size, ..state.branches()[&branch].geometry };
        let destination = state.new_destination(&name, &resolved.placement, &resolved.entry.local);
        let plan = plan_like(cx, branch, resolved.class, geometry, None, &destination)?;
        let create =
            VolumeCreate { parent: Some(point.into()), ..resolved.into_command(name, geometry, plan) };
        clones.push(NamedClone { source, create });
    }
    Ok(Reply::propose(ClonesCreate { clones }))
}

impl Apply for ClonesCreate {
    type Output = Decision;

    fn hold(&self, _: &MetaState) -> HoldRule {
        HoldRule::Free
    }

    fn apply(&self, state: &mut MetaState, at: u64) -> Decision {
        // The clones compete only for names and quotas, so none can fail after these checks.
        let mut earlier: Vec<projects::NewVolume> = Vec::new();
        for NamedClone { create, .. } in &self.clones {
            if earlier.iter().any(|other| other.create.name == create.name) {
                return Err(AdminRefusal::Exists { noun: ObjectKind::Volume, name: create.name.clone() });
            }
            let new = projects::NewVolume { create, pool: create.check(state)?.placement.pool };
            projects::check_joint_demand(state, &new, &earlier)?;
            earlier.push(new);
        }
        let mut clones = Vec::new();
        for NamedClone { source, create } in &self.clones {
            create.apply(state, at)?;
            clones.push(v1::ClonedVolume { name: create.name.clone(), source: source.clone() });
        }
        Ok(AdminResponse::of(&v1::ClonedVolumes { clones }))
    }

    fn level(&self) -> FeatureLevel {
        self.clones.iter().map(|clone| clone.create.level()).max().unwrap_or(FeatureLevel::FIRST)
    }
}

#[cfg(test)]
mod tests {
    use super::clone_name;

    #[test]
    fn a_pattern_does_not_alter_the_name_of_the_project() {
        assert_eq!(clone_name("old-{}", "db"), "old-db");
        assert_eq!(clone_name("old-{}", "lab/db"), "lab/old-db");
        assert_eq!(clone_name("test/{}", "lab/db"), "test/db");
        assert_eq!(clone_name("old", "lab/db"), "old");
    }
}
