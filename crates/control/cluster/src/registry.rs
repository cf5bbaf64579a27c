//! What a feature implements, what it may borrow, and how it registers its calls, commands, jobs and actions.

use crate::core::calls::call::{Call, Reply, Result};
use crate::core::commands::answer::AdminResponse;
use crate::core::commands::op::{Apply, Op};
use crate::core::hooks::Hooks;
use crate::core::jobs::JobType;
use crate::core::leader::{Core, Notice};
use crate::core::schedules::action::{Action, Run, Slot};
use crate::features::Features;
use crate::state::MetaState;
use proto::Time;
use schema::calls::Method;
use schema::refusal::AdminRefusal;
use schema::{Any, v1};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// The part of the leader that one feature owns. Its fields are volatile, and private to the feature's folder.
pub(crate) trait Feature {
    /// Registers the feature's calls, commands, types of job, actions and hooks, once per process.
    fn register(registry: &mut Registry<Self>)
    where
        Self: Sized;

    /// Does the background work of one phase. It runs after every event on the leader, so it must return quickly if
    /// nothing is due.
    fn maintain(&mut self, _cx: &mut Context, _phase: Phase) {}

    /// Returns when [`Feature::maintain`] next has work without any event.
    fn next_wake(&self) -> Time {
        Time::NEVER
    }

    /// Reacts to something that has happened in the core.
    fn notice(&mut self, _cx: &mut Context, _notice: &Notice) {}

    /// Adds the feature's warnings to the cluster's health.
    fn health(&self, _view: &View, _checks: &mut Vec<v1::HealthCheck>) {}
}

/// The phases of background work, in their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    /// Continues the calls that the feature has kept. It precedes the timers, so a client's seal comes before theirs.
    Requests,
    /// Runs expiries, right after the scheduler. Both are skipped while the metadata may be older than the drives.
    Timers,
    /// Frees space on full drives, after the expiries have had their turn. It is skipped together with `Timers`.
    Relief,
    /// Sends the nodes the measurements that the earlier phases have asked for.
    Measurements,
}

/// What a feature borrows in order to act.
pub(crate) struct Context<'a> {
    pub state: &'a MetaState,
    pub core: &'a mut Core,
}

/// Read-only access to the replicated state and to the whole leader.
pub struct View<'a> {
    /// The replicated state.
    pub state: &'a MetaState,
    pub(crate) core: &'a Core,
    pub(crate) features: &'a Features,
}

impl View<'_> {
    /// Adds the health warnings of all features.
    pub(crate) fn feature_checks(&self, checks: &mut Vec<v1::HealthCheck>) {
        self.features.all().for_each(|feature| feature.health(self, checks));
    }
}

type Read<M> = fn(&View, &Call, <M as Method>::Request) -> Result<<M as Method>::Response>;
type Change<F, M> =
    fn(&mut F, &mut Context, &Call, <M as Method>::Request) -> Result<Reply<<M as Method>::Response>>;
type Finish<M> = fn(&View, &Call, &AdminResponse) -> Result<Option<<M as Method>::Response>>;
type EncodedStart = Box<dyn Fn(&mut Features, &mut Context, &Call) -> Result<Reply<Any>> + Send + Sync>;
type EncodedFinish = Box<dyn Fn(&View, &Call, &AdminResponse) -> Result<Option<Any>> + Send + Sync>;

/// The functions that serve one call, with their responses encoded.
pub(crate) struct Handler {
    pub start: EncodedStart,
    pub finish: EncodedFinish,
    pub issues_numbers: bool,
    pub sees_dry_run: bool,
}

impl Handler {
    /// Declares that the call allocates branch IDs, replica IDs or generations. It then waits while it could hide the
    /// evidence of a rollback of the metadata.
    pub fn issues_numbers(&mut self) -> &mut Handler {
        self.issues_numbers = true;
        self
    }

    /// Lets the handler see the objects that earlier calls of its dry run would create. That costs a copy of the state.
    pub fn sees_dry_run(&mut self) -> &mut Handler {
        self.sees_dry_run = true;
        self
    }
}

type EncodedRun = Box<dyn Fn(&mut Features, &mut Context, &Slot) -> Run + Send + Sync>;

/// The items of one implementation of [`Action`].
pub(crate) struct ActionType {
    pub needs_trusted_clock: bool,
    /// Decodes the action of the slot's schedule, and runs it.
    pub run: EncodedRun,
    pub proposed: fn(&mut Context, &Op),
}

/// The functions that decode an open set of messages, by the messages' names without their packages.
type Decoders<T> = BTreeMap<&'static str, fn(&Any) -> Option<T>>;

fn decode<T>(decoders: &Decoders<T>, any: &Any) -> Option<T> {
    decoders.get(any.type_name().rsplit('.').next()?)?(any)
}

/// All that the core and the features have registered.
#[derive(Default)]
pub(crate) struct Registered {
    pub handlers: BTreeMap<&'static str, Handler>,
    pub hooks: Vec<&'static dyn Hooks>,
    pub commands: Decoders<Op>,
    jobs: Decoders<Box<dyn JobType>>,
    /// By the full names of their messages.
    actions: BTreeMap<String, ActionType>,
}

impl Registered {
    pub fn decode_op(&self, op: &Any) -> Option<Op> {
        decode(&self.commands, op)
    }

    pub fn decode_job(&self, work: &Any) -> Option<Box<dyn JobType>> {
        decode(&self.jobs, work)
    }

    pub fn action(&self, action: &Any) -> Option<&ActionType> {
        self.actions.get(action.type_name())
    }
}

pub(crate) static REGISTERED: LazyLock<Registered> = LazyLock::new(|| {
    let mut all = Registered::default();
    crate::core::register(&mut Registry::new(&mut all, |features| &mut features.none));
    Features::register(&mut all);
    all
});

/// Takes the registrations of the feature `F`. The core's own calls have `()` in its place.
pub(crate) struct Registry<'a, F> {
    all: &'a mut Registered,
    part: fn(&mut Features) -> &mut F,
}

impl<'a, F: 'static> Registry<'a, F> {
    pub fn new(all: &'a mut Registered, part: fn(&mut Features) -> &mut F) -> Self {
        Registry { all, part }
    }

    /// Registers a call that changes nothing.
    pub fn read<M: Method>(&mut self, method: M, read: Read<M>) -> &mut Handler {
        let start: EncodedStart = Box::new(move |features, cx, call| {
            let view = View { state: cx.state, core: cx.core, features };
            Ok(Reply::Now(Any::of(&read(&view, call, call.message(method)?)?)))
        });
        self.insert(M::NAME, start, Box::new(|_, _, _| Err(AdminRefusal::OutcomeUnknown)))
    }

    /// Registers a call that changes only volatile state, and so proposes no command of its own. Its handler must
    /// leave that state alone if [`Call::is_dry_run`] is set.
    pub fn act<M: Method>(&mut self, method: M, act: Change<F, M>) -> &mut Handler {
        self.change(method, act, |_, _, _| Err(AdminRefusal::OutcomeUnknown))
    }

    /// Registers a call that may propose a command. `finish` turns the command's result into the response, or returns
    /// `None` to be asked again after the next event.
    ///
    /// A retry whose result is cached goes straight to `finish`, and its names are not checked against the caller's
    /// project. For a call that confined callers may make, `finish` must therefore not look up names of the request.
    pub fn change<M: Method>(&mut self, method: M, change: Change<F, M>, finish: Finish<M>) -> &mut Handler {
        let part = self.part;
        self.insert(
            M::NAME,
            Box::new(move |features, cx, call| {
                Ok(change(part(features), cx, call, call.message(method)?)?.encode())
            }),
            Box::new(move |view, call, output| {
                Ok(finish(view, call, output)?.map(|message| Any::of(&message)))
            }),
        )
    }

    /// Registers the operation of a command.
    pub fn command<O: Apply>(&mut self) {
        let earlier = self.all.commands.insert(O::NAME, |op| op.get::<O>().map(Op::from));
        assert!(earlier.is_none(), "{} is registered twice", O::NAME);
    }

    /// Registers a type of job.
    pub fn job<J: JobType + prost::Name + Default + 'static>(&mut self) {
        let earlier = self.all.jobs.insert(J::NAME, |work| Some(Box::new(work.get::<J>()?)));
        assert!(earlier.is_none(), "{} is registered twice", J::NAME);
    }

    /// Registers an action for schedules.
    pub fn action<A: Action<Owner = F>>(&mut self) {
        let part = self.part;
        let run: EncodedRun = Box::new(move |features, cx, slot| {
            let action = cx.state.schedules()[&slot.schedule].action.get::<A>();
            action.expect("the row was decoded strictly").run(part(features), cx, slot)
        });
        let action = ActionType { needs_trusted_clock: A::NEEDS_TRUSTED_CLOCK, run, proposed: A::proposed };
        let earlier = self.all.actions.insert(A::full_name(), action);
        assert!(earlier.is_none(), "{} is registered twice", A::NAME);
    }

    /// Lets the feature take part in the core's commands.
    pub fn hooks(&mut self, hooks: &'static dyn Hooks) {
        self.all.hooks.push(hooks);
    }

    fn insert(&mut self, name: &'static str, start: EncodedStart, finish: EncodedFinish) -> &mut Handler {
        assert!(!self.all.handlers.contains_key(name), "{name} is registered twice");
        let handler = Handler { start, finish, issues_numbers: false, sees_dry_run: false };
        self.all.handlers.entry(name).or_insert(handler)
    }
}
