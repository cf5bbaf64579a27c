//! Confines callers to their project, and provisioners to the volumes that are granted to them.
//!
//! A *project* owns the volumes named `PROJECT/...`. A *provisioner* is a role for programs that create volumes, and a
//! *grant* is a user's permission to open one volume. A caller with either restriction is *limited*.
//!
//! metad's authorization has already checked the call against [`schema::calls`], but it does not read the request. The
//! names are checked here, against the same state that resolves the names, so that a name cannot change hands in
//! between. A limited caller is denied a call that names no object, unless the schema marks the call as `filtered`.
//!
//! Only refusals are redacted centrally. Each handler must remove other projects' names from its own response.

use crate::core::calls::ids::{Caller, Identity};
use crate::core::commands::op::Op;
use crate::core::jobs;
use crate::state::MetaState;
use proto::names::project_of;
use proto::{JobId, RequestId};
use schema::access::AccessRefusal;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::request::{Object, Request};
use schema::roles::privileges::Privilege;
use schema::roles::{Principal, Rights, Role};
use schema::v1::Relative;

/// Returns whether data that passes from the name `from` to the name `to` gets other readers. The members of a project
/// can open all its volumes, whereas a grant stays with its volume under any name.
pub(crate) fn changes_readers(from: &str, to: &str) -> bool {
    project_of(from) != project_of(to)
}

/// Returns the name of the volume in the trash that `word`, a name or an ID, denotes.
fn trashed_name<'a>(state: &'a MetaState, word: &str) -> Option<&'a str> {
    Some(&state.trash()[&state.find_trashed(word).ok()?].volume.name)
}

/// Hides the clones and parents outside `project` that a refusal names.
pub(crate) fn redact_refusal(project: Option<&str>, refusal: &mut AdminRefusal) {
    match refusal {
        AdminRefusal::HasClones { clones, .. }
        | AdminRefusal::TrashedHasClones { clones, .. }
        | AdminRefusal::ClonesNeedCopies { clones, .. } => hide_relatives(project, clones),
        AdminRefusal::ShrinkClone { parent, .. } | AdminRefusal::NothingLost { parent: Some(parent), .. } => {
            hide(project, [parent])
        }
        _ => {}
    }
}

/// Replaces the names that lie outside `project`. A caller without a project sees all names.
fn hide<'n>(project: Option<&str>, names: impl IntoIterator<Item = &'n mut String>) {
    for name in names {
        if project.is_some() && !name.is_empty() && project_of(name) != project {
            *name = Relative::outside_project().to_string();
        }
    }
}

fn hide_relatives<'r>(project: Option<&str>, relatives: impl IntoIterator<Item = &'r mut Relative>) {
    for relative in relatives {
        if project.is_some() && project_of(&relative.name) != project {
            *relative = Relative::outside_project();
        }
    }
}

/// The objects that a user or an API token may see and change.
pub(crate) struct Scope<'a> {
    caller: &'a Identity,
    rights: &'a Rights,
}

impl<'a> Scope<'a> {
    /// Returns `None` if the caller is a daemon or an administrator of the cluster.
    pub(crate) fn of(caller: &'a Caller) -> Option<Scope<'a>> {
        let Principal::Holder(rights) = &caller.principal else { return None };
        (*rights != Rights::cluster(Role::Admin)).then_some(Scope { caller: &caller.identity, rights })
    }

    /// Maps an ID that the caller has chosen into a space of its own. It can then neither fetch the cached response
    /// to another caller's request, nor join another caller's dry run or measurement.
    pub(crate) fn isolate(&self, id: &mut RequestId) {
        let hash =
            schema::audit::hash(&[&self.caller.to_string(), &self.rights.to_string(), &id.0.to_string()]);
        id.0 = u128::from_be_bytes(*hash.first_chunk().expect("the hash has 32 bytes"));
    }

    pub(crate) fn role(&self) -> Role {
        self.rights.role
    }

    /// Returns whether the caller is limited to a project or to its grants.
    fn is_limited(&self) -> bool {
        self.is_confined() || self.rights.role == Role::Provisioner
    }

    /// Checks the objects that a request names. A limited caller must name one, unless the call filters its response.
    pub(crate) fn check_objects(&self, state: &MetaState, request: &Request) -> Result<(), AdminRefusal> {
        if !self.is_limited() {
            return Ok(());
        }
        if request.objects().is_empty() && !request.call().is_filtered {
            return Err(self.forbid("administer the cluster"));
        }
        for object in request.objects() {
            self.check_project(state, object)?;
        }

        // To a provisioner, a volume without a grant looks like one that does not exist.
        for object in request.objects() {
            if let Object::Volume(name) = object
                && !self.sees(state, name)
            {
                return Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name: name.clone() });
            }
        }
        Ok(())
    }

    /// Checks a command that metad has built. A limited caller may only change its own login that way.
    pub(crate) fn check_submitted(&self, op: &Op) -> Result<(), AdminRefusal> {
        if op.is_self_service() || !self.is_limited() {
            Ok(())
        } else {
            Err(self.forbid("administer the cluster"))
        }
    }

    pub(crate) fn require(&self, privilege: Privilege) -> Result<(), AdminRefusal> {
        if self.rights.allow(privilege) { Ok(()) } else { Err(self.forbid(privilege.action)) }
    }

    /// Returns whether the caller is limited to a project.
    pub(crate) fn is_confined(&self) -> bool {
        self.rights.project.is_some()
    }

    /// Returns the refusal which says that the caller may not do `action`.
    pub(crate) fn forbid(&self, action: &str) -> AdminRefusal {
        AccessRefusal::forbidden(&self.caller.to_string(), self.rights, action).into()
    }

    /// Refuses an object outside the caller's project. The refusal does not depend on whether that object exists.
    fn check_project(&self, state: &MetaState, object: &Object) -> Result<(), AdminRefusal> {
        let (is_inside, action) = match object {
            Object::Volume(name) | Object::NewName(name) => {
                (self.contains(name), format!("use volume {name:.200}"))
            }
            Object::Trashed(word) => (
                self.contains(trashed_name(state, word).unwrap_or(word.as_str())),
                format!("use deleted volume {word:.200}"),
            ),
            Object::Job(job) => (self.has_job(state, *job), format!("use job {job}")),
            Object::Project(name) => {
                (self.rights.project.as_deref() == Some(name.as_str()), format!("use project {name:.200}"))
            }
            Object::ClusterWide => (false, "administer the cluster".to_owned()),
        };
        if is_inside { Ok(()) } else { Err(self.forbid(&action)) }
    }

    /// Returns whether a text that begins with the name of a volume lies within the caller's project.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.rights.project.is_none() || project_of(name) == self.rights.project.as_deref()
    }

    /// Returns whether the volume belongs into the caller's lists.
    pub(crate) fn sees(&self, state: &MetaState, name: &str) -> bool {
        if !self.contains(name) {
            return false;
        }
        if self.rights.role != Role::Provisioner {
            return true;
        }

        let Some((volume, _)) = state.volume_named(name) else { return false };
        let Some(user) = self.caller.user() else { return false };
        state.access().may_write(user, volume)
    }

    /// Returns whether the job belongs to the caller's project.
    pub(crate) fn has_job(&self, state: &MetaState, job: JobId) -> bool {
        // Jobs outlive their project, and another tenant may have got its name since.
        let project = self.rights.project.as_deref().and_then(|name| state.project(name));
        if project.is_some_and(|project| job.0 <= project.created_after_job) {
            return false;
        }
        state.jobs().get(&job).is_some_and(|row| jobs::type_of(row).is_visible(state, row, self))
    }

    /// Replaces the clones and parents outside the project.
    pub(crate) fn hide_relatives<'r>(&self, relatives: impl IntoIterator<Item = &'r mut Relative>) {
        hide_relatives(self.rights.project.as_deref(), relatives);
    }

    /// Replaces the names of related volumes outside the project. An administrator may clone across projects.
    pub(crate) fn hide<'n>(&self, names: impl IntoIterator<Item = &'n mut String>) {
        hide(self.rights.project.as_deref(), names);
    }
}
