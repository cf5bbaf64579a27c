//! The operation of a command. Each is a message in a `state.proto` that implements [`Apply`].
//!
//! A command is one entry of the Raft log: an operation together with its time and its caller. Every metad applies it
//! to the replicated state. Features define their own operations, so the log holds an [`Op`], which hides the type.
//!
//! A volume is *held* while a job, its *holder*, owns its contents, as during a restore. The *feature level* numbers
//! the formats that all daemons of the cluster support.
//!
//! A command may be applied late or twice. Most operations therefore carry the state that their proposer saw (an epoch,
//! a branch, a name, a change counter), and have no effect if it has changed.

use crate::core::commands::answer::{AdminResponse, Response};
use crate::registry::{REGISTERED, View};
use crate::state::MetaState;
use proto::VolumeId;
use proto::compat::FeatureLevel;
use schema::Any;
use schema::refusal::AdminRefusal;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// The result of an administrator's command.
pub type Decision = Result<AdminResponse, AdminRefusal>;

/// When someone other than the holder may apply an operation to a held volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HoldRule {
    /// Always. The operation leaves the contents and the snapshots of volumes alone, or checks the holds by itself.
    Free,
    /// Not while this volume is held.
    Never(VolumeId),
    /// Not while a job is working on this held volume.
    BetweenJobs(VolumeId),
}

/// The meaning of an operation. Once released, its effect never changes.
pub trait Apply: prost::Name + Default + PartialEq + fmt::Debug + 'static {
    /// [`Decision`] for an administrator, `MetaResponse` for a node, or for the leader whether anything has changed.
    type Output: Into<Response>;

    /// Returns how holds restrict the operation. There is no default, so a new operation must choose.
    fn hold(&self, state: &MetaState) -> HoldRule;

    /// Changes the state, deterministically. `at` is the command's date in Unix milliseconds; a timer uses
    /// [`MetaState::uptime_ms`] instead, because the wall clock can jump.
    ///
    /// It validates everything first, so that a refusal changes nothing. It updates the index together with the rows,
    /// and calls `record_change` if the leader has to react, and `log_event` if administrators should know.
    fn apply(&self, state: &mut MetaState, at: u64) -> Self::Output;

    /// Returns the lowest feature level that knows the operation and all fields that it sets.
    fn level(&self) -> FeatureLevel {
        FeatureLevel::FIRST
    }

    /// Lets the leader refuse an administrator's command before it is proposed. Unlike `apply`, this check may use
    /// volatile state, and may change between releases.
    fn check_proposal(&self, _view: &View) -> Result<(), AdminRefusal> {
        Ok(())
    }

    /// Returns whether the leader answers this refusal with a new command under the same request ID. It is then not cached.
    fn is_retried_after(&self, _refusal: &AdminRefusal) -> bool {
        false
    }

    /// Describes the request as a noun phrase. It is logged if `apply` succeeds without an event, so that no change is
    /// anonymous. An operation that is routine in that case returns `None`.
    fn request_text(&self, _state: &MetaState) -> Option<String> {
        Some("a change; see blockctl audit list".into())
    }

    /// Returns the object and the arguments for the audit log, if metad submits the operation without a call's handler,
    /// or for a routine call.
    fn audit_text(&self) -> (String, String) {
        Default::default()
    }

    /// Returns the project for which a daemon submits the operation. Its log entries count against that project.
    fn on_behalf_of(&self, _state: &MetaState) -> Option<String> {
        None
    }

    /// Returns whether users of any role may have metad submit the operation, because it changes only their own login.
    fn is_self_service(&self) -> bool {
        false
    }
}

/// [`Apply`] as a trait object.
#[expect(missing_docs, reason = "`Apply` documents the methods")]
pub trait DynApply: std::any::Any + fmt::Debug + Send + Sync {
    /// Returns the name of the message, such as `VolumeCreate`.
    fn name(&self) -> &'static str;
    fn to_any(&self) -> Any;
    fn equals(&self, other: &Op) -> bool;
    fn hold(&self, state: &MetaState) -> HoldRule;
    fn apply(&self, state: &mut MetaState, at: u64) -> Response;
    fn level(&self) -> FeatureLevel;
    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal>;
    fn is_retried_after(&self, refusal: &AdminRefusal) -> bool;
    fn request_text(&self, state: &MetaState) -> Option<String>;
    fn audit_text(&self) -> (String, String);
    fn on_behalf_of(&self, state: &MetaState) -> Option<String>;
    fn is_self_service(&self) -> bool;
}

impl<O: Apply> DynApply for O {
    fn name(&self) -> &'static str {
        O::NAME
    }
    fn to_any(&self) -> Any {
        Any::of(self)
    }
    fn equals(&self, other: &Op) -> bool {
        other.get() == Some(self)
    }
    fn hold(&self, state: &MetaState) -> HoldRule {
        Apply::hold(self, state)
    }
    fn apply(&self, state: &mut MetaState, at: u64) -> Response {
        Apply::apply(self, state, at).into()
    }
    fn level(&self) -> FeatureLevel {
        Apply::level(self)
    }
    fn check_proposal(&self, view: &View) -> Result<(), AdminRefusal> {
        Apply::check_proposal(self, view)
    }
    fn is_retried_after(&self, refusal: &AdminRefusal) -> bool {
        Apply::is_retried_after(self, refusal)
    }
    fn request_text(&self, state: &MetaState) -> Option<String> {
        Apply::request_text(self, state)
    }
    fn audit_text(&self) -> (String, String) {
        Apply::audit_text(self)
    }
    fn on_behalf_of(&self, state: &MetaState) -> Option<String> {
        Apply::on_behalf_of(self, state)
    }
    fn is_self_service(&self) -> bool {
        Apply::is_self_service(self)
    }
}

/// An operation of any type. Every operation converts into it.
#[derive(Clone)]
pub struct Op(Arc<dyn DynApply>);

impl Op {
    /// Returns the operation, if it is an `O`.
    pub fn get<O: Apply>(&self) -> Option<&O> {
        (&*self.0 as &dyn std::any::Any).downcast_ref()
    }

    /// Returns whether the operation is an `O`.
    pub fn is<O: Apply>(&self) -> bool {
        self.get::<O>().is_some()
    }
}

impl<O: Apply> From<O> for Op {
    fn from(op: O) -> Op {
        assert!(
            REGISTERED.commands.contains_key(O::NAME),
            "{} is not registered, so no metadata server could decode it",
            O::NAME
        );
        Op(Arc::new(op))
    }
}

impl Deref for Op {
    type Target = dyn DynApply;
    fn deref(&self) -> &dyn DynApply {
        &*self.0
    }
}

impl PartialEq for Op {
    fn eq(&self, other: &Op) -> bool {
        self.equals(other)
    }
}

impl fmt::Debug for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
