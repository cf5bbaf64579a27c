//! Computes the requests that make the cluster agree with the file. This is a pure function of the two.

use super::file::{File, Pool, Problem, Properties, Text, is_same_value};
use super::state::{State, Values, is_named, location_of, pool_of};
use errors::{ErrorCode, Failure};
use grpc::v1::{self, ConfigKind as Kind};
use proto::text::count;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// A request without its ID.
#[derive(Clone, PartialEq, Debug)]
pub enum Request {
    Assign(v1::AssignDrivesRequest),
    /// `losses` has the points whose deletion the step announces.
    Plan {
        spec: v1::PlanSpec,
        losses: Vec<v1::PlanLoss>,
    },
    Class(v1::SetDefinitionRequest),
    Project(v1::SetDefinitionRequest),
    Create(v1::CreateVolumeRequest),
    Set(v1::SetVolumeRequest),
    Move(v1::MoveVolumeRequest),
    Grow(v1::ResizeVolumeRequest),
    Share(v1::CreateShareRequest),
    SetShare(v1::SetShareRequest),
    Tier(v1::SetTierRequest),
    Rule(v1::SetLifecycleRuleRequest),
    Cache(v1::SetCacheRequest),
}

/// The permission that a step needs from the user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consent {
    None,
    /// It copies data between drives.
    Move,
    /// It lowers the redundancy of a volume, makes it expire, ends a part of its plan, deletes points, or lifts a
    /// requirement of encryption.
    Confirmation,
}

/// One change, which is one request.
#[derive(Clone, Debug)]
pub struct Step {
    pub kind: Kind,
    /// The object's name, and the line of its entry.
    pub name: Text,
    /// The keys of the entry's properties, for their lines. The steps of one entry share them.
    pub keys: Arc<[Text]>,
    pub is_new: bool,
    pub details: Vec<String>,
    pub request: Request,
    pub consent: Consent,
    /// Whether an earlier step changes this object, or one that it refers to.
    pub is_dependent: bool,
}

impl Step {
    pub fn new(kind: Kind, name: &Text, details: Vec<String>, request: Request) -> Step {
        let name = name.clone();
        let keys = Arc::default();
        let consent = Consent::None;
        Step { kind, name, keys, is_new: false, details, request, consent, is_dependent: false }
    }

    pub fn to_api(&self) -> v1::ConfigChange {
        v1::ConfigChange {
            action: if self.is_new { v1::ConfigAction::Create } else { v1::ConfigAction::Change }.into(),
            kind: self.kind.into(),
            name: self.name.to_string(),
            line: self.name.line,
            details: self.details.clone(),
            needs_confirmation: self.consent == Consent::Confirmation,
            checked: true,
            job: None,
        }
    }

    /// Attributes metad's refusal to the property that it names, or else to the entry.
    pub fn locate(&self, error: Failure) -> Problem {
        let named = error.message.trim_end_matches('"').rsplit([' ', '"']).next().unwrap_or_default();
        match self.keys.iter().find(|key| {
            matches!(
                error.code,
                ErrorCode::UNKNOWN_PROPERTY | ErrorCode::INVALID_PROPERTY | ErrorCode::FIXED_PROPERTY
            ) && ***key == *named
        }) {
            // metad's remedy is written for the command line.
            Some(key) => Problem::new(key.line, error.fix("correct or remove the property")),
            None => Problem::new(self.name.line, error),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_api().fmt(f)
    }
}

/// Describes the change of one value. `None` means that it is not set.
pub fn transition(key: &str, old: Option<&str>, new: Option<&str>) -> String {
    match (old, new) {
        (Some(old), Some(new)) => format!("{key} {old} -> {new}"),
        (Some(old), None) => format!("remove {key}={old}"),
        (None, new) => format!("{key}={}", new.unwrap_or_default()),
    }
}

/// Returns the error for a difference that no request can remove.
pub fn unchangeable(line: u64, message: String, fix: String) -> Problem {
    Problem::new(line, Failure::new(ErrorCode::NOT_APPLICABLE, message).fix(fix))
}

/// Returns the steps in the order in which they must run.
pub fn plan(file: &File, state: &State) -> Result<Vec<Step>, Problem> {
    super::sections::check(file, state)?;
    let mut planner = Planner { file, state, steps: Vec::new(), changed: BTreeSet::new() };
    let mut assigned = BTreeMap::new();
    file.pools.iter().try_for_each(|(name, pool)| planner.pool(name, pool, &mut assigned))?;
    for (name, class) in &file.classes {
        planner.definition(Kind::Class, name, class, state.classes.get(&**name), Request::Class)?;
    }
    for (name, project) in &file.projects {
        planner.definition(Kind::Project, name, project, state.projects.get(&**name), Request::Project)?;
    }
    super::protection::plan(&mut planner, file)?;
    file.volumes.iter().try_for_each(|(name, volume)| planner.volume(name, volume))?;
    super::sections::plan(&mut planner, file)?;
    Ok(planner.steps)
}

pub struct Planner<'a> {
    file: &'a File,
    pub state: &'a State,
    steps: Vec<Step>,
    /// The kinds and names of the objects that the steps change.
    changed: BTreeSet<(Kind, String)>,
}

impl Planner<'_> {
    /// Appends a step. Its `is_dependent` says whether it refers to an object that has changed.
    pub fn push(&mut self, step: Step) {
        // A pool that gets drives takes them from another, which can affect any placement.
        let has_new_layout = self.steps.first().is_some_and(|first| first.kind == Kind::Pool);
        let is_repeat = !self.changed.insert((step.kind, step.name.to_string()));
        self.steps.push(Step { is_dependent: step.is_dependent || is_repeat || has_new_layout, ..step });
    }

    pub fn has_changed(&self, kind: Kind, name: &str) -> bool {
        self.changed.contains(&(kind, name.to_owned()))
    }

    /// Checks that the object is in the file or in the cluster. Returns whether a step changes it.
    pub fn refer(&self, kind: Kind, name: &str, line: u64) -> Result<bool, Problem> {
        let file = self.file;
        let state = self.state;
        let exists = match kind {
            Kind::Pool => file.pools.contains_key(name) || state.pools.contains(name),
            Kind::Class => file.classes.contains_key(name) || state.classes.contains_key(name),
            _ => file.projects.contains_key(name) || state.projects.contains_key(name),
        };
        if exists {
            return Ok(self.has_changed(kind, name));
        }
        let error = Failure::new(ErrorCode::NOT_FOUND, format!("No such {kind}: {name}"))
            .cause("it is neither in the file nor in the cluster");
        Err(Problem::new(line, error.fix(format!("correct the name, or add the {kind} to the file"))))
    }

    /// Calls [`Planner::refer`] for each object that the properties name.
    pub fn refer_all(&self, properties: &Properties) -> Result<bool, Problem> {
        let mut has_changed = false;
        for (key, kind) in [("pool", Kind::Pool), ("class", Kind::Class)] {
            if let Some(name) = properties.get(key).filter(|name| ***name != *"none") {
                has_changed |= self.refer(kind, name, name.line)?;
            }
        }
        Ok(has_changed)
    }

    /// `assigned` has the line of each drive that the file has listed so far.
    fn pool(&mut self, name: &Text, pool: &Pool, assigned: &mut BTreeMap<u64, u64>) -> Result<(), Problem> {
        let mut joining = Vec::new();
        for reference in &pool.drives {
            let drive = find_drive(self.state, reference)?;
            if let Some(line) = assigned.insert(drive.id, reference.line) {
                return Err(reference.invalid(format!("drive {reference} is also listed in line {line}")));
            }
            joining.extend((pool_of(drive) != &**name).then_some(drive));
        }
        let is_new = !self.state.pools.contains(&**name);
        if joining.is_empty() && !is_new {
            return Ok(());
        }
        let mut details = Vec::from_iter(joining.iter().map(|drive| format!("add {}", location_of(drive))));
        let replicas: u64 = joining.iter().map(|drive| drive.replicas).sum();
        details.extend((replicas > 0).then(|| format!("move {} off these drives", count(replicas, "copy"))));
        let drives = joining.iter().map(|drive| drive.id).collect();
        let request =
            v1::AssignDrivesRequest { pool: name.to_string(), drives, create: is_new, ..Default::default() };
        let consent = if replicas > 0 { Consent::Move } else { Consent::None };
        self.push(Step { is_new, consent, ..Step::new(Kind::Pool, name, details, Request::Assign(request)) });
        Ok(())
    }

    /// Gives a class or a project exactly the properties of its entry.
    fn definition(
        &mut self,
        kind: Kind,
        name: &Text,
        properties: &Properties,
        old: Option<&Values>,
        wrap: fn(v1::SetDefinitionRequest) -> Request,
    ) -> Result<(), Problem> {
        let is_dependent = self.refer_all(properties)?;
        let new = properties.to_strings();
        let keys = BTreeSet::from_iter(new.keys().chain(old.into_iter().flat_map(Values::keys)));
        let old_value = |key: &str| old.and_then(|old| old.get(key)).map(String::as_str);
        let changed = Vec::from_iter(keys.into_iter().filter(|key| {
            !old_value(key).zip(new.get(*key)).is_some_and(|(old, new)| is_same_value(key, old, new))
        }));
        let describe = |key: &&String| transition(key, old_value(key), new.get(*key).map(String::as_str));
        let details = Vec::from_iter(changed.iter().map(describe));
        if old.is_some() && details.is_empty() {
            return Ok(());
        }
        // Only the differences are sent, because a project's administrator may not even repeat its limits.
        let mode = if old.is_some() { v1::WriteMode::Update } else { v1::WriteMode::Replace };
        let edit = |key: &&String| ((*key).clone(), new.get(*key).cloned().unwrap_or("inherit".into()));
        let request = wrap(v1::SetDefinitionRequest {
            name: name.to_string(),
            mode: mode.into(),
            properties: changed.iter().map(edit).collect(),
            request_id: Vec::new(),
        });
        let lifts_requirement =
            old_value("encryption") == Some("required") && changed.iter().any(|key| *key == "encryption");
        let consent = if lifts_requirement { Consent::Confirmation } else { Consent::None };
        let keys = properties.0.keys().cloned().collect();
        let step = Step::new(kind, name, details, request);
        self.push(Step { is_new: old.is_none(), keys, consent, is_dependent, ..step });
        Ok(())
    }
}

fn find_drive<'a>(state: &'a State, reference: &Text) -> Result<&'a v1::Drive, Problem> {
    let matches = |drive: &&v1::Drive| is_named(drive, reference);
    match Vec::from_iter(state.drives.iter().filter(matches))[..] {
        [drive] => Ok(drive),
        [] => {
            let error = Failure::new(ErrorCode::NOT_FOUND, format!("No such drive: {reference}"))
                .cause("a drive is written as HOST:PATH or as its full ID, and must belong to the cluster")
                .fix("blockctl drive list; to add the drive, run `blockctl drive add PATH` on its host");
            Err(Problem::new(reference.line, error))
        }
        _ => {
            Err(reference.invalid(format!("several drives are at {reference}; use the ID from `drive list`")))
        }
    }
}
