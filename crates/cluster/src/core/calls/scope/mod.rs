//! Confines callers to their project, and provisioners to the volumes that are granted to them.
//!
//! metad's gate has already checked the call against [`schema::calls`], but it does not read the request. Its options
//! and names are checked here, against the same state that resolves the names, so that a name cannot change hands in
//! between. A kind of request that [`objects`] does not list is denied to every confined caller.

mod demands;
mod describe;

pub(crate) use demands::changes_readers;

use crate::core::calls::admin::{AdminRequest, Object, objects};
use crate::core::calls::ids::Caller;
use crate::core::commands::answer::AdminResponse;
use crate::features::access::web::WebOp;
use crate::features::access::{AccessOp, AccessRefusal};
use crate::features::projects::Owner;
use crate::state::MetaState;
use demands::{drops_history, is_provisioning, privileges, trashed_name, volume_of};
use proto::names::project_of;
use proto::{JobId, RequestId};
use schema::backups::Work;
use schema::refusal::{AdminRefusal, ObjectKind};
use schema::roles::privileges::{ERASE, FORCE, Privilege};
use schema::roles::{Principal, Rights, Role};
use schema::v1;

/// Stands for the name of a clone or parent that the caller may not see.
const HIDDEN: &str = "(outside the project)";

/// Refuses the options that erase data or override a safeguard, unless the caller's login is fresh.
pub(crate) fn check_freshness(
    caller: &Caller,
    state: &MetaState,
    request: &AdminRequest,
) -> Result<(), AdminRefusal> {
    let is_sensitive = |privilege: Privilege| [ERASE, FORCE].contains(&privilege);
    if caller.is_stale && (drops_history(state, request) || privileges(state, request).any(is_sensitive)) {
        return Err(AccessRefusal::StaleLogin.into());
    }
    Ok(())
}

/// The objects that a user or an API token may see and change.
pub(crate) struct Scope<'a> {
    /// The caller's name, without the host through which a token has reached the cluster.
    caller: &'a str,
    rights: &'a Rights,
}

impl<'a> Scope<'a> {
    /// Returns `None` if the caller is a daemon or an administrator of the cluster.
    pub(crate) fn of(caller: &'a Caller) -> Option<Scope<'a>> {
        let Principal::Holder(rights) = &caller.principal else { return None };
        let name = &caller.entry.caller;
        let caller = name.split_once('@').map_or(name.as_str(), |(token, _)| token);
        (*rights != Rights::cluster(Role::Admin)).then_some(Scope { caller, rights })
    }

    /// Maps an ID that the caller has chosen into a space of its own. It can then neither fetch the cached response
    /// to another caller's request, nor join another caller's dry run or measurement.
    pub(crate) fn isolate(&self, id: &mut RequestId) {
        let hash = schema::audit::hash(&[self.caller, &self.rights.to_string(), &id.0.to_string()]);
        id.0 = u128::from_be_bytes(*hash.first_chunk().expect("the hash has 32 bytes"));
    }

    /// Checks the options and the names of a request.
    pub(crate) fn authorize(&self, state: &MetaState, request: &AdminRequest) -> Result<(), AdminRefusal> {
        if matches!(request, AdminRequest::Access(AccessOp::Web(WebOp::Login(op))) if op.is_self_service()) {
            return Ok(());
        }
        let objects = match objects(request) {
            _ if self.rights.project.is_none() && self.rights.role != Role::Provisioner => Vec::new(),
            objects => objects.ok_or_else(|| self.forbid("administer the cluster"))?,
        };
        // This comes first, because the privileges depend on the state of the objects.
        objects.iter().try_for_each(|object| self.check_project(state, object))?;
        privileges(state, request).try_for_each(|privilege| self.require(privilege))?;
        if self.rights.role == Role::Provisioner && !is_provisioning(request, |name| self.sees(state, name)) {
            return Err(self.forbid("set anything but iops, throughput and burst of its own volumes"));
        }
        objects.iter().try_for_each(|object| match *object {
            Object::Volume(name) if !self.sees(state, name) => {
                Err(AdminRefusal::NotFound { noun: ObjectKind::Volume, name: name.into() })
            }
            _ => Ok(()),
        })
    }

    pub(crate) fn require(&self, privilege: Privilege) -> Result<(), AdminRefusal> {
        if self.rights.allow(privilege) { Ok(()) } else { Err(self.forbid(privilege.action)) }
    }

    pub(crate) fn is_confined(&self) -> bool {
        self.rights.project.is_some()
    }

    fn forbid(&self, action: &str) -> AdminRefusal {
        AccessRefusal::forbidden(self.caller, self.rights, action).into()
    }

    /// The refusal for an object of another project does not depend on whether that object exists.
    fn check_project(&self, state: &MetaState, object: &Object) -> Result<(), AdminRefusal> {
        let (is_inside, action) = match *object {
            Object::Volume(name) | Object::NewName(name) => {
                (self.contains(name), format!("use volume {name:.200}"))
            }
            Object::Trashed(word) => (
                self.contains(trashed_name(state, word).unwrap_or(word)),
                format!("use deleted volume {word:.200}"),
            ),
            Object::Job(job) => (self.has_job(state, job), format!("use job {job}")),
            Object::Project(name) => {
                (self.rights.project.as_deref() == Some(name), format!("use project {name:.200}"))
            }
        };
        if is_inside { Ok(()) } else { Err(self.forbid(&action)) }
    }

    /// Returns whether a text that begins with the name of a volume lies within the caller's project.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.rights.project.is_none() || project_of(name) == self.rights.project.as_deref()
    }

    /// Returns whether the volume belongs into the caller's lists.
    fn sees(&self, state: &MetaState, name: &str) -> bool {
        let user = self.caller.strip_prefix("user/").unwrap_or_default();
        let owns = || state.volume_named(name).is_some_and(|(id, _)| state.access().may_write(user, id));
        self.contains(name) && (self.rights.role != Role::Provisioner || owns())
    }

    /// Returns whether the job's volume was in the project when the job started, and has not left it.
    fn has_job(&self, state: &MetaState, job: JobId) -> bool {
        match state.backups().task(job).map(|task| &task.work) {
            Some(Work::Backup(work)) => return work.volumes.iter().all(|name| self.contains(name)),
            Some(Work::Restore(work)) => {
                // An administrator may restore another project's backup, and the job's texts name its volume.
                let mut backups =
                    state.backups().values::<schema::backups::Catalog>().flat_map(|catalog| &catalog.backups);
                let is_own = |entry: &schema::backups::CatalogEntry| {
                    entry.id == work.backup && self.contains(&entry.volume)
                };
                return self.contains(&work.volume) && (self.contains(&work.backup) || backups.any(is_own));
            }
            _ => {}
        }
        state.jobs().get(&job).is_some_and(|job| {
            let volume = volume_of(state, job).and_then(|volume| state.any_volume(volume));
            let name = job.name.strip_prefix("volume ").unwrap_or(&job.name);
            self.contains(name) && volume.is_some_and(|volume| self.contains(&volume.name))
        })
    }

    /// Removes from a response what the caller may not see.
    pub(crate) fn redact(&self, state: &MetaState, response: &mut Result<AdminResponse, AdminRefusal>) {
        match response {
            Ok(AdminResponse::Volumes(volumes)) => volumes.retain(|volume| self.sees(state, &volume.name)),
            Ok(AdminResponse::Snapshots(snapshots)) => {
                snapshots.retain(|snapshot| {
                    snapshot.name.as_ref().is_some_and(|name| self.sees(state, &name.volume))
                });
                self.hide(snapshots.iter_mut().flat_map(|snapshot| &mut snapshot.clones));
            }
            Ok(AdminResponse::Volume(view)) => {
                self.hide([&mut view.parent]);
                if let Some(history) = &mut view.rewind {
                    history.members.retain(|name| self.sees(state, name));
                }
            }
            _ if self.rights.project.is_none() => {}
            Ok(AdminResponse::Cluster(view)) => self.redact_status(state, view),
            Ok(AdminResponse::Space(view)) => {
                self.hide(
                    view.snapshots.iter_mut().flat_map(|view| &mut view.clones).chain([&mut view.parent]),
                );
            }
            Ok(AdminResponse::StalePlan(plan)) => {
                self.hide(plan.snapshots.iter_mut().chain(&mut plan.volumes).chain(&mut plan.parents));
            }
            Ok(AdminResponse::Trash(volumes)) => {
                volumes.retain(|volume| self.contains(&volume.name));
                self.hide(volumes.iter_mut().flat_map(|volume| &mut volume.clones));
            }
            Ok(AdminResponse::Policies(policies)) => {
                policies
                    .iter_mut()
                    .for_each(|policy| policy.volumes.retain(|used| self.contains(&used.name)));
            }
            Ok(AdminResponse::Definitions(owner, all)) => {
                all.retain_mut(|view| self.redact_definition(state, *owner, view))
            }
            Ok(AdminResponse::Jobs(jobs)) => {
                jobs.retain(|job| self.has_job(state, JobId(job.id)));
                jobs.iter_mut().for_each(|job| self.redact_job(state, job));
            }
            Err(
                AdminRefusal::HasClones { clones, .. }
                | AdminRefusal::TrashedHasClones { clones, .. }
                | AdminRefusal::ClonesNeedCopies { clones, .. },
            ) => self.hide(clones),
            Err(
                AdminRefusal::ShrinkClone { parent, .. }
                | AdminRefusal::NothingLost { parent: Some(parent), .. },
            ) => {
                self.hide([parent]);
            }
            _ => {}
        }
    }

    /// Replaces the names of related volumes outside the project. An administrator may clone across projects.
    fn hide<'n>(&self, names: impl IntoIterator<Item = &'n mut String>) {
        names
            .into_iter()
            .filter(|name| !name.is_empty() && !self.contains(name))
            .for_each(|name| HIDDEN.clone_into(name));
    }

    fn redact_status(&self, state: &MetaState, view: &mut v1::ClusterStatus) {
        view.checks.clear();
        view.volumes = 0;
        view.volumes_unhealthy = 0;
        view.provisioned = 0;
        for volume in state.volumes().values().filter(|volume| self.contains(&volume.name)) {
            view.volumes += 1;
            view.volumes_unhealthy +=
                u32::from(state.survey(volume.branch).degraded > 0 || state.is_damaged(volume.branch));
            view.provisioned =
                view.provisioned.saturating_add(state.branches()[&volume.branch].geometry.size);
        }
    }

    /// Returns whether the caller may see the project or class. A class counts only the caller's volumes.
    fn redact_definition(&self, state: &MetaState, owner: Owner, view: &mut v1::Definition) -> bool {
        let project = self.rights.project.as_deref().unwrap_or_default();
        if owner == Owner::Project {
            return view.name == project;
        }
        view.volumes = 0;
        view.provisioned = 0;
        for volume in state.volumes_of_project(project).filter(|id| state.class_of(*id) == Some(&view.name)) {
            view.volumes += 1;
            view.provisioned = view.provisioned.saturating_add(state.size_of(volume));
        }
        true
    }

    /// A job that is blocked by clones names them in its reason.
    fn redact_job(&self, state: &MetaState, job: &mut v1::Job) {
        let volume = state.jobs().get(&JobId(job.id)).and_then(|row| volume_of(state, row));
        let clones = volume.map(|volume| state.clones_of_volume(volume)).unwrap_or_default();
        if clones.iter().any(|clone| !self.contains(clone) && job.problem.contains(clone)) {
            job.problem = "the job is blocked, possibly by a clone outside the project".into();
        }
    }
}
