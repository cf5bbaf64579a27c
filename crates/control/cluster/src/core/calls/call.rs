//! A call as its handler sees it, and the handler's reply.
//!
//! A *call* is one request of the administrative API. The dispatcher passes it to the *handler* that a feature has
//! registered. A handler runs on the leader, does no I/O and cannot change the replicated state. It returns a
//! [`Reply`]: a response, a command to propose through Raft, or a time until which to wait. A handler that waits is run
//! again from its start.
//!
//! A *dry run* meets all checks but changes nothing. A caller's [`Scope`] limits it to one project, or to the volumes
//! that are granted to it.

use crate::core::calls::ids::{Caller, Token};
use crate::core::calls::scope::Scope;
use crate::core::commands::op::Op;
use crate::state::MetaState;
use proto::compat::Build;
use proto::keys::WrappedKey;
use proto::{JobId, RequestId, Time, VolumeId};
use schema::access::AccessRefusal;
use schema::calls::Method;
use schema::refusal::AdminRefusal;
use schema::request::Request;
use schema::roles::privileges::{CHANGE_PROJECT, COPY_OUT, ERASE, FORCE, Privilege};
use schema::roles::{Principal, Role};
use schema::{Any, v1};
use std::collections::BTreeMap;
use std::fmt;

pub(crate) type Result<T, E = AdminRefusal> = std::result::Result<T, E>;

/// The values that only the I/O layer can supply.
#[derive(Clone, Default)]
pub struct Inputs {
    /// Bytes from a cryptographic random number generator. They may become a key.
    pub random: [u8; 32],
    /// A new data key. The I/O layer adds it when it repeats a call that was refused with `KeyNeeded`.
    pub new_key: Option<WrappedKey>,
    /// Likewise after `KeysNeeded`, for a call that creates several volumes.
    pub new_keys: Vec<WrappedKey>,
    /// The bytes that one copy of each volume occupies. Only the calls about tiers, costs and restores need them.
    pub used: BTreeMap<VolumeId, u64>,
    /// The program of each metad, or `None` if it did not respond. Only `ListVersions` needs them.
    pub metads: BTreeMap<u64, Option<Build>>,
}

impl Inputs {
    /// Returns a different random ID for each `number`. The IDs reveal nothing about [`Inputs::random`].
    pub(crate) fn random_id(&self, number: usize) -> u128 {
        let hash = schema::audit::hash(&[&format!("{:?}", self.random), &number.to_string()]);
        u128::from_be_bytes(*hash.first_chunk().expect("the hash has 32 bytes"))
    }
}

impl fmt::Debug for Inputs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inputs").finish_non_exhaustive()
    }
}

/// A call that awaits its response.
#[derive(Debug)]
pub(crate) struct Call {
    pub token: Token,
    /// The ID under which the result of its command is cached. A dry run and a call that polls have none.
    pub id: Option<RequestId>,
    /// The request ID in the caller's own space, or else a random one. It names a measurement.
    pub stable_id: RequestId,
    /// If set, the handler must not reserve, freeze or push anything, nor request a session.
    pub is_dry_run: bool,
    /// When its handler first ran, or when it was last suspended.
    pub since: Time,
    pub inputs: Inputs,
    /// `None` for the cluster's own calls, which are not restricted.
    pub caller: Option<Caller>,
    pub request: Request,
}

/// The decision of a handler whose call returns an `R`.
pub(crate) enum Reply<R> {
    /// Responds at once.
    Now(R),
    /// Proposes a command, whose result goes to the call's `finish` function.
    Propose(Op),
    /// Like `Propose`, for a command that depends on the versions of rows. Only one is in flight at a time. After a
    /// conflict, the handler runs again and builds a new command.
    Transaction(Op),
    /// Runs the handler again after each event, and at this time at the latest.
    Wait(Time),
    /// Like `Wait`, but restarts [`Call::since`], because the obstacle has a timeout of its own.
    Suspend(Time),
    /// The handler has proposed a command for the call's token, or keeps the token in order to respond.
    Later,
    /// Ends a dry run of a call whose effect is not a command.
    DryRunPassed,
}

impl<R> Reply<R> {
    pub fn propose(op: impl Into<Op>) -> Reply<R> {
        Reply::Propose(op.into())
    }
}

impl<R: prost::Name> Reply<R> {
    pub fn encode(self) -> Reply<Any> {
        match self {
            Reply::Now(message) => Reply::Now(Any::of(&message)),
            Reply::Propose(op) => Reply::Propose(op),
            Reply::Transaction(op) => Reply::Transaction(op),
            Reply::Wait(until) => Reply::Wait(until),
            Reply::Suspend(until) => Reply::Suspend(until),
            Reply::Later => Reply::Later,
            Reply::DryRunPassed => Reply::DryRunPassed,
        }
    }
}

impl Call {
    /// Decodes the request, and fails unless it is one of the call `M`.
    pub fn message<M: Method>(&self, method: M) -> Result<M::Request> {
        self.request.get(method).ok_or_else(|| invalid(format!("it is not a request of {}", M::NAME)))
    }

    /// Returns `None` if the caller is a daemon or an administrator of the cluster.
    pub fn scope(&self) -> Option<Scope<'_>> {
        self.caller.as_ref().and_then(Scope::of)
    }

    /// Fails unless the caller has the privilege. Erasing, forcing and giving data other readers also need a fresh login.
    pub fn require(&self, privilege: Privilege) -> Result<()> {
        if let Some(scope) = self.scope() {
            scope.require(privilege)?;
        }
        if [ERASE, FORCE, COPY_OUT, CHANGE_PROJECT].contains(&privilege) {
            self.require_fresh_login()
        } else {
            Ok(())
        }
    }

    /// Fails if the caller uses a dashboard session with an old login, whatever its role.
    pub fn require_fresh_login(&self) -> Result<()> {
        let is_stale = self.caller.as_ref().is_some_and(|caller| caller.is_stale);
        if is_stale { Err(AccessRefusal::StaleLogin.into()) } else { Ok(()) }
    }

    /// Returns the project to which the caller is confined.
    pub fn project(&self) -> Option<&str> {
        self.caller.as_ref()?.principal.project()
    }

    /// Returns whether the caller has the role that sees only the volumes which are granted to it.
    pub fn is_provisioner(&self) -> bool {
        let principal = self.caller.as_ref().map(|caller| &caller.principal);
        matches!(principal, Some(Principal::Holder(rights)) if rights.role == Role::Provisioner)
    }

    /// Returns whether a text that begins with the name of a volume lies within the caller's project.
    pub fn contains(&self, name: &str) -> bool {
        self.scope().is_none_or(|scope| scope.contains(name))
    }

    /// Returns whether the volume belongs into the caller's lists.
    pub fn sees(&self, state: &MetaState, name: &str) -> bool {
        self.scope().is_none_or(|scope| scope.sees(state, name))
    }

    /// Returns whether the job belongs into the caller's lists.
    pub fn sees_job(&self, state: &MetaState, job: JobId) -> bool {
        self.scope().filter(Scope::is_confined).is_none_or(|scope| scope.has_job(state, job))
    }

    /// Replaces the clones and parents outside the caller's project.
    pub fn hide_relatives<'r>(&self, relatives: impl IntoIterator<Item = &'r mut schema::v1::Relative>) {
        if let Some(scope) = self.scope() {
            scope.hide_relatives(relatives);
        }
    }

    /// Replaces the names of related volumes outside the caller's project.
    pub fn hide<'n>(&self, names: impl IntoIterator<Item = &'n mut String>) {
        if let Some(scope) = self.scope() {
            scope.hide(names);
        }
    }

    /// Returns the ID for the snapshot that a clone or a rollback takes implicitly. It equals the request ID if there
    /// is one, so that a retry finds the same snapshot.
    pub fn implicit_snapshot_id(&self) -> u128 {
        self.request.id().unwrap_or(self.stable_id).0
    }
}

/// Converts an optional protobuf string, which is empty if unset.
pub(crate) fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

/// Returns the refusal of a request whose fields are missing or contradict each other.
pub(crate) fn invalid(cause: impl AsRef<str>) -> AdminRefusal {
    schema::request::malformed(cause.as_ref()).into()
}

/// Returns the name of the snapshot that a request must have.
pub(crate) fn required_name(name: Option<v1::SnapshotName>) -> Result<v1::SnapshotName> {
    name.ok_or_else(|| invalid("a volume name and a snapshot name are required"))
}
