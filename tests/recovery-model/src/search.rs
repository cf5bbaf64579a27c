//! Runs the model in Stateright's breadth-first checker.

use crate::bounds::Bounds;
use crate::properties::{Finding, Limit};
use crate::values::Set;
use crate::world::{Phase, Step, World};
use proto::bugs::Switches;
use stateright::{Checker, Model, Property};
use std::collections::BTreeSet;
use std::fmt::{self, Write};
use std::sync::Mutex;

const PROPERTY: &str = "no finding";
/// A recovery without faults takes fewer steps than this, unless it never ends.
const RECOVERY_STEPS_MAX: usize = 200;

/// The result of a search.
#[derive(Debug)]
pub struct Outcome {
    /// The number of distinct states that were visited.
    pub states: usize,
    /// The known limits that were reached.
    pub limits: BTreeSet<Limit>,
    /// One of the shortest runs that end in the finding for which the search was looking.
    pub counterexample: Option<Counterexample>,
}

/// A run that ends in a finding. It prints as its steps, each with the drives that it has changed.
#[derive(Debug)]
pub struct Counterexample {
    /// The result of the last step.
    pub finding: Finding,
    trace: String,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        write!(out, "{:?} after these steps:\n{}", self.finding, self.trace)
    }
}

/// Visits all states within the bounds, and stops at the first violation.
///
/// # Panics
///
/// Panics if the bounds allow more sessions or writes than the model's versions can count.
pub fn check(bounds: &Bounds) -> Outcome {
    search(bounds, None)
}

/// Like [`check`], but also stops when `limit` is reached.
pub fn find_limit(bounds: &Bounds, limit: Limit) -> Outcome {
    search(bounds, Some(limit))
}

fn search(bounds: &Bounds, wanted: Option<Limit>) -> Outcome {
    // One thread keeps the search breadth first, and its result the same in every run.
    let search = Search { bounds: bounds.clone(), wanted, limits: Mutex::default() };
    let checker = search.checker().threads(1).spawn_bfs().join();

    let counterexample = checker.discovery(PROPERTY).map(|path| {
        let finding = path.last_state().finding.expect("the property fails only for a finding");
        Counterexample { finding, trace: describe(&path.into_vec(), bounds) }
    });
    let limits = checker.model().limits.lock().expect("the search has not panicked").clone();
    Outcome { states: checker.unique_state_count(), limits, counterexample }
}

fn describe(path: &[(World, Option<Transition>)], bounds: &Bounds) -> String {
    let mut text = String::new();
    for (before, transition) in path {
        let Some(Transition { step, after }) = transition else { continue };
        writeln!(text, "  {step:?}").expect("a string accepts any text");
        if after.metad.in_sync != before.metad.in_sync {
            writeln!(text, "      in-sync: {:?}", after.metad.in_sync).expect("a string accepts any text");
        }
        for (index, drive) in after.drives[..bounds.drives()].iter().enumerate() {
            let description = format!("{drive:?}");
            if description != format!("{:?}", before.drives[index]) {
                writeln!(text, "      {index}: {description}").expect("a string accepts any text");
            }
        }
    }
    text
}

struct Search {
    bounds: Bounds,
    wanted: Option<Limit>,
    limits: Mutex<BTreeSet<Limit>>,
}

/// A step with its result. Only the results show whether any step is possible, so they are computed in advance.
#[derive(Clone, PartialEq, Debug)]
struct Transition {
    step: Step,
    after: World,
}

impl Search {
    fn add(&self, world: &World, steps: &[Step], transitions: &mut Vec<Transition>) {
        let results = steps
            .iter()
            .filter_map(|&step| Some(Transition { step, after: world.after(step, &self.bounds)? }));
        transitions.extend(results);
    }

    /// Whether the due steps never end, if the first possible one is always taken.
    fn runs_forever(&self, world: &World) -> bool {
        let mut world = world.clone();
        let mut steps = Vec::new();
        for _ in 0..RECOVERY_STEPS_MAX {
            steps.clear();
            world.due_steps(&self.bounds, &mut steps);
            match steps.iter().find_map(|&step| world.after(step, &self.bounds)) {
                Some(next) if !next.finding.is_some_and(Finding::ends_search) => world = next,
                _ => return false,
            }
        }
        true
    }

    fn is_acceptable(&self, world: &World) -> bool {
        match world.finding {
            None => true,
            Some(Finding::Violation(_)) => false,
            Some(Finding::Limit(limit)) => {
                self.limits.lock().expect("the search has not panicked").insert(limit);
                self.wanted != Some(limit)
            }
        }
    }
}

impl Model for Search {
    type State = World;
    type Action = Transition;

    fn init_states(&self) -> Vec<World> {
        World::initial(&self.bounds)
    }

    fn actions(&self, world: &World, transitions: &mut Vec<Transition>) {
        if world.finding.is_some_and(Finding::ends_search) {
            return;
        }
        // The switches belong to a thread, and the checker has its own.
        let _switches = self.bounds.bug.map(Switches::enable);

        let mut steps = Vec::new();
        world.due_steps(&self.bounds, &mut steps);
        self.add(world, &steps, transitions);
        if world.is_order_irrelevant() && !transitions.is_empty() {
            let first = std::mem::discriminant(&transitions[0].step);
            transitions.retain(|transition| std::mem::discriminant(&transition.step) == first);
            return;
        }

        let is_stuck = transitions.is_empty() && !world.may_rest();
        let begins_recovery = world.session.phase == Phase::Fencing
            && world.reported() == Set::EMPTY
            && !world.budget.can_interrupt();
        steps.clear();
        if is_stuck || (begins_recovery && self.runs_forever(world)) {
            steps.push(Step::Stall);
        }

        world.optional_steps(&self.bounds, &mut steps);
        self.add(world, &steps, transitions);
    }

    fn next_state(&self, _: &World, transition: Transition) -> Option<World> {
        Some(transition.after)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(PROPERTY, Search::is_acceptable)]
    }
}
