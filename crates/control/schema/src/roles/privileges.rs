//! The options of calls that need a higher role than the call itself, and the actions that are not calls.
//!
//! This module has the privileges that several features or programs share. Every other one is a constant beside its check.

use super::Callers;

/// An action, and the callers that may perform it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Privilege {
    /// The callers that have the privilege.
    pub callers: Callers,
    /// Completes the sentence "The caller may not ...".
    pub action: &'static str,
}

const fn only(callers: Callers, action: &'static str) -> Privilege {
    Privilege { callers, action }
}

/// Bypassing the trash, shrinking with loss of data, rolling back without a safety snapshot or removing that snapshot,
/// lowering a volume's redundancy, or making an existing volume expire.
pub const ERASE: Privilege = only(Callers::ADMINS, "erase data, or reduce its protection");
/// Overriding a safeguard, such as that of an attached volume or a protected snapshot.
pub const FORCE: Privilege = only(Callers::ADMINS, "use force");
/// Setting a quota or a performance limit of a project or of one of its volumes, or lifting one by changing the class.
pub const SET_LIMITS: Privilege =
    only(Callers::CLUSTER_ADMINS, "change the limits of a project or of its volumes");
/// Cloning a volume or restoring its backup into or out of a project, where other users can read it.
/// A provisioner may, because it can read the volumes that it may clone.
pub const COPY_OUT: Privilege =
    only(Callers::CLUSTER_ADMINS.and(Callers::PROVISIONERS), "copy a volume into or out of a project");
/// Renaming or restoring a volume into another project, whose limits and members then apply to it.
pub const CHANGE_PROJECT: Privilege = only(Callers::CLUSTER_ADMINS, "move a volume into or out of a project");
/// Cancelling a job that only an administrator or a schedule can start, such as a drain.
pub const CANCEL_CLUSTER_JOB: Privilege = only(Callers::CLUSTER_ADMINS, "cancel a job that it cannot start");
/// Reading the metrics page of a daemon, which mixes all projects.
pub const READ_METRICS: Privilege = only(Callers::CLUSTER_VIEWERS, "read metrics");
