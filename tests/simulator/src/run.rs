//! Runs one seed from start to finish and collects its outcome.

use crate::counts::Counts;
use crate::directed::{Plan, Script};
use crate::scenario::{Focus, Scenario};
use crate::world::{Failure, World};
use proto::bugs::{Bug, Bugs, Switches};
use proto::collections::stable_hash;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The settings of a run, apart from its seed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The number of nodes, from 3 to 7. The seed chooses it if this is `None`.
    pub nodes: Option<usize>,
    /// A feature that the scenario must include.
    pub focus: Focus,
    /// Run several shards per node in every scenario.
    pub shards: bool,
    /// The seeded bug to enable.
    pub bug: Option<Bug>,
    /// Run the directed scenario of this bug instead of a random one. `nodes`, `focus` and `shards` then have no effect.
    pub directed: Option<Bug>,
    /// Print every step.
    pub steps: bool,
    /// Hash the final state into [`Outcome::final_state`].
    pub fingerprint: bool,
    /// With `steps`, also print every change to this (volume index, chunk, block) on any replica.
    pub watch: Option<(usize, u32, u32)>,
}

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The seed that was run.
    pub seed: u64,
    /// The first property violation or panic, if any.
    pub failure: Option<Failure>,
    /// Whether the run reached the switch of the directed scenario's bug.
    pub reached: bool,
    /// The coverage counters.
    pub counts: Counts,
    /// A hash of all steps. Equal digests indicate identical runs.
    pub digest: u64,
    /// The number of steps.
    pub steps: u64,
    /// Hashes of the final contents of all drives and of the metadata. Zero unless [`Options::fingerprint`] is set.
    pub final_state: (u64, u64),
    /// The virtual time at the end of the run, in milliseconds.
    pub millis: u64,
}

thread_local! {
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a process-wide panic hook that records the message and location instead of printing them, so that
/// [`run`] can report a failed assertion like any other violation.
pub fn catch_assertions() {
    std::panic::set_hook(Box::new(|info| {
        let place = info.location().map(|l| format!("{}:{}", l.file(), l.line())).unwrap_or_default();
        let text = info
            .payload()
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| info.payload().downcast_ref::<&str>().map(|s| (*s).to_owned()))
            .unwrap_or_default();
        let trace = std::backtrace::Backtrace::capture();
        if trace.status() == std::backtrace::BacktraceStatus::Captured {
            eprintln!("{place}: {text}\n{trace}"); // Enabled by RUST_BACKTRACE.
        }
        PANIC.with(|p| *p.borrow_mut() = Some(format!("{place}: {text}")));
    }));
}

/// Returns the panic that this thread has just caught.
pub(crate) fn last_assertion() -> Failure {
    Failure {
        property: "ASSERT",
        detail: PANIC.with(|p| p.borrow_mut().take()).unwrap_or_else(|| "panic without a message".into()),
    }
}

/// Runs one seed. A panic in the simulated code is reported as a failure of the property `ASSERT`.
#[must_use]
pub fn run(seed: u64, options: Options) -> Outcome {
    let scenario = match options.directed {
        Some(bug) => Plan::of(bug).scenario(seed),
        None => Scenario::draw(seed, options.nodes, options.focus, options.shards),
    };
    if options.steps {
        println!("{scenario:#?}");
    }
    let mask = options.directed.and_then(|bug| Plan::of(bug).masked_by);
    let enabled = options.bug.into_iter().chain(mask).fold(Bugs::NONE, Bugs::with);
    let script = Script::new(
        options.directed,
        Switches::new(enabled, options.directed.map_or(Bugs::NONE, Bugs::from)),
    );
    // A large volume needs several steps anyway, and a directed scenario depends on its timing.
    let has_short_steps = match options.directed {
        Some(bug) => Plan::of(bug).has_short_steps(),
        None => seed % 9 < 3 && scenario.sizing.large.is_none(),
    };
    let _short_steps = has_short_steps.then(proto::work::ShortSteps::enable);
    let mut world = catch_unwind(|| World::new(scenario, script, options.steps));
    if let Ok(w) = &mut world {
        w.watch = options.watch;
    }
    let panicked = match &mut world {
        Ok(w) => catch_unwind(AssertUnwindSafe(|| w.run())).is_err(),
        Err(_) => true,
    };
    let assertion = panicked.then(last_assertion);
    let Ok(mut world) = world else {
        return Outcome {
            seed,
            failure: assertion,
            reached: false,
            counts: Counts::default(),
            digest: 0,
            steps: 0,
            final_state: (0, 0),
            millis: 0,
        };
    };
    Outcome {
        seed,
        failure: assertion.or_else(|| world.failure.clone()),
        reached: world.script.was_reached(),
        counts: world.counts.clone(),
        digest: world.trace.digest(),
        steps: world.trace.steps(),
        final_state: if options.fingerprint { final_state(&world) } else { (0, 0) },
        millis: world.now.0 / 1_000_000,
    }
}

fn final_state(world: &World) -> (u64, u64) {
    let drives: Vec<_> = world.hosts.iter().flat_map(|h| &h.disks).map(|d| d.medium.content_hash()).collect();
    let rows: Vec<_> = world.metad.state.rows().map(|r| (r.table, r.key, r.value)).collect();
    (stable_hash(&drives), stable_hash(&rows))
}
