//! The sections `storage`, `cache` and `lifecycle`: their form, their steps and their export.
//!
//! They also accept the settings that descriptions of other storage systems have. Each of those gets a note which
//! says what takes its place.

use super::file::{File, Problem, Text, size_text};
use super::plan::{Consent, Planner, Request, Step, transition};
use super::state::State;
use crate::values::{self, parse_age, parse_price, parse_selector};
use api::v1::{self, ConfigKind as Kind};
use backup::cache::Settings;
use backup::tiers::{Action, Rule, Tier};
use proto::text::format_ms;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Defines a map with optional keys. Those under `explained` can have any value, which has no effect.
macro_rules! section {
    ($name:ident { $($field:ident: $type:ty,)* } explained { $($key:ident => $why:expr,)* }) => {
        #[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $name {
            $(#[serde(skip_serializing_if = "Option::is_none")] $field: Option<$type>,)*
            $(#[serde(skip_serializing)] $key: Option<Value>,)*
        }

        impl $name {
            /// Adds a note for each key that has no effect. `path` is the position of the map in the file.
            fn explain(&self, path: &str, notes: &mut Vec<String>) {
                let keys = [$((stringify!($key).trim_start_matches("r#"), self.$key.is_some(), $why)),*];
                let given = keys.into_iter().filter(|(_, is_given, _)| *is_given);
                notes.extend(given.map(|(key, _, why)| format!("{path}.{key} has no effect: {why}")));
            }
        }
    };
}

const PER_CLASS: &str = "it is a property of a volume, a class or a project";

section!(Storage {
    tiers: BTreeMap<Text, TierEntry>,
} explained {
    r#type => "a class selects drives with its property media",
    iops => PER_CLASS,
    throughput => PER_CLASS,
    encryption => PER_CLASS,
    snapshot_policy => PER_CLASS,
    replication => "replication is always synchronous, and a class sets copies, failure_domain and zones",
    backend => "`blockctl drive add` accepts disks, partitions, logical volumes and files",
    io_profile => "the data path needs no tuning for a mix of reads and writes",
    read_ahead => "use cache.read_ahead",
    prefetch => "use cache.read_ahead",
    write_buffer => "a write is acknowledged only when the replicas have it",
    write_coalescing => "writes are merged after they were acknowledged, so none waits for a window",
    direct_io => "drives always use direct I/O",
    async_io => "drives always use asynchronous I/O",
});

section!(TierEntry {
    pool: Text,
    repository: Text,
    max_size: Text,
    cost_per_gb: Text,
} explained {
    r#type => "the drives of the pool, or the repository, determine it",
    iops => PER_CLASS,
    throughput => PER_CLASS,
    restore_time => "a recall starts at once, and takes as long as the download",
});

section!(Cache {
    size: Text,
    max_entries: Text,
    ttl: Text,
    compression: Value,
    read_ahead: Text,
    redis: Redis,
} explained {
    policy => "the least recently used entry is always evicted first",
    backend => "each cache is in memory, and also uses Redis if cache.redis.hosts lists servers",
});

section!(Redis {
    hosts: Vec<String>,
} explained {
    password => "secrets do not belong in this file; run `blockctl cache set --redis-password-file FILE`",
    pool_size => "the number of connections is not configurable",
});

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Lifecycle {
    /// The default for the rules in the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    enabled: Option<bool>,
    rules: Vec<RuleEntry>,
}

section!(RuleEntry {
    name: Text,
    enabled: bool,
    snapshots: bool,
    pattern: Text,
    selector: Text,
    from: Text,
    age: Text,
    size: Text,
    accesses_per_day: Text,
    action: Text,
    tier: Text,
} explained {
    preserve_metadata => "a volume always keeps its name, labels and snapshots",
    permanent => "a rule always moves a volume to the trash",
    retention => "the trash has one period for all volumes; run `blockctl cluster config set trash=DURATION`",
});

/// Parses an optional scalar.
fn parse<T, E: ToString>(
    text: Option<&Text>,
    parser: impl Fn(&str) -> Result<T, E>,
) -> Result<Option<T>, Problem> {
    text.map(|text| {
        parser(text).map_err(|error| text.invalid(format!("invalid value {text}: {}", error.to_string())))
    })
    .transpose()
}

fn tiers(file: &File) -> impl Iterator<Item = (&Text, &TierEntry)> {
    file.storage.iter().filter_map(|storage| storage.tiers.as_ref()).flatten()
}

/// Returns the location of a tier from its entry, or else from the cluster.
fn location(tier: Tier, entry: &TierEntry, state: &State) -> Option<String> {
    let given = if tier == Tier::Cold { &entry.repository } else { &entry.pool };
    given.as_ref().map(Text::to_string).or_else(|| Some(state.tiers.get(&tier)?.location.clone()))
}

/// Explains each setting of the file that has no effect.
pub fn notes(file: &File, state: &State) -> Vec<String> {
    let mut notes = Vec::new();
    file.storage.iter().for_each(|storage| storage.explain("storage", &mut notes));
    for (name, entry) in tiers(file) {
        entry.explain(&format!("storage.tiers.{name}"), &mut notes);
        if let Some(tier) = name.parse().ok().filter(|tier| location(*tier, entry, state).is_none()) {
            notes.push(format!(
                "storage.tiers.{name} has no effect until it names a {}",
                Tier::location_kind(tier)
            ));
        }
    }
    if let Some(cache) = &file.cache {
        cache.explain("cache", &mut notes);
        cache.redis.iter().for_each(|redis| redis.explain("cache.redis", &mut notes));
        let options =
            cache.compression.iter().filter_map(Value::as_object).flat_map(|options| options.keys());
        let why = "has no effect: LZ4 is used without options";
        notes.extend(
            options.filter(|key| *key != "algorithm").map(|key| format!("cache.compression.{key} {why}")),
        );
    }
    for entry in file.lifecycle.iter().flat_map(|lifecycle| &lifecycle.rules) {
        let path = format!("lifecycle.rules.{}", entry.name.as_deref().unwrap_or_default());
        entry.explain(&path, &mut notes);
        if entry.pattern.as_ref().is_some_and(|pattern| pattern.matches('/').count() > 1) {
            notes.push(format!(
                "{path}.pattern selects nothing: it applies to names of the form PROJECT/VOLUME, not to files"
            ));
        }
    }
    notes
}

/// Describes the values that differ between two entries of the file.
fn differences(old: Option<&impl Serialize>, new: &impl Serialize) -> Vec<String> {
    let (old, new) = (serde_json::json!(old), serde_json::json!(new));
    let keys =
        BTreeSet::from_iter([&old, &new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys()));
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), String::from);
    let describe =
        |key: &String| transition(key, old.get(key).map(text).as_deref(), new.get(key).map(text).as_deref());
    keys.into_iter().filter(|key| old.get(key) != new.get(key)).map(describe).collect()
}

/// Adds the steps for the three sections.
pub fn plan(planner: &mut Planner<'_>, file: &File) -> Result<(), Problem> {
    let mut pools = BTreeMap::from_iter(
        [Tier::Hot, Tier::Warm].map(|tier| (tier, location(tier, &TierEntry::default(), planner.state))),
    );
    for (name, entry) in tiers(file) {
        let tier = parse(Some(name), str::parse::<Tier>)?.expect("the name is given");
        pools.insert(tier, location(tier, entry, planner.state));
        plan_tier(planner, name, tier, entry)?;
    }
    if let Some((name, _)) =
        tiers(file).last().filter(|_| pools[&Tier::Hot].is_some() && pools[&Tier::Hot] == pools[&Tier::Warm])
    {
        return Err(name.invalid("the hot and the warm tier need different pools"));
    }
    file.cache.iter().try_for_each(|cache| plan_cache(planner, cache))?;
    let mut names = BTreeSet::new();
    for (entry, enabled) in
        file.lifecycle.iter().flat_map(|all| all.rules.iter().map(|entry| (entry, all.enabled)))
    {
        let anywhere = entry.action.clone().unwrap_or_else(|| Text::new(""));
        let name = entry.name.as_ref().ok_or_else(|| anywhere.invalid("a rule needs a name"))?;
        parse(Some(name), values::name)?;
        if !names.insert(name) {
            return Err(name.invalid(format!("rule {name} is defined twice")));
        }
        let (rule, old) = (entry.to_rule(name, enabled)?, planner.state.rules.get(&**name));
        if old != Some(&rule) {
            let consent = if rule.enabled && rule.action == Action::Delete {
                Consent::Confirmation
            } else {
                Consent::None
            };
            let request =
                v1::SetLifecycleRuleRequest { rule: Some(rule.to_api(name)), request_id: Vec::new() };
            let step = Step::new(Kind::Rule, name, vec![rule.describe()], Request::Rule(request));
            planner.push(Step { consent, is_new: old.is_none(), ..step });
        }
    }
    Ok(())
}

fn plan_tier(planner: &mut Planner<'_>, name: &Text, tier: Tier, entry: &TierEntry) -> Result<(), Problem> {
    let state = planner.state;
    if let Some(wrong) = if tier == Tier::Cold { &entry.pool } else { &entry.repository } {
        return Err(wrong.invalid(format!("the {tier} tier is a {}", tier.location_kind())));
    } else if let Some(pool) = &entry.pool {
        planner.refer(Kind::Pool, pool, pool.line)?;
    } else if let Some(unknown) =
        entry.repository.as_ref().filter(|name| !state.repositories.contains(&***name))
    {
        return Err(unknown
            .invalid(format!("repository {unknown} does not exist; `blockctl repository add` creates it")));
    }
    let max_bytes = entry.max_size.as_ref().map(Text::size).transpose()?.filter(|max| *max > 0);
    let cost_per_gb = parse(entry.cost_per_gb.as_ref(), parse_price)?.unwrap_or_default();
    let Some(location) = location(tier, entry, state) else { return Ok(()) };
    let (new, old) =
        (v1::Tier { location, max_bytes, cost_per_gb, ..Default::default() }, state.tiers.get(&tier));
    let details = differences(old.map(|old| TierEntry::of(tier, old)).as_ref(), &TierEntry::of(tier, &new));
    let request = v1::SetTierRequest {
        tier: tier.to_api().into(),
        location: Some(new.location),
        max_bytes: max_bytes.or(Some(0)),
        cost_per_gb: Some(cost_per_gb),
        request_id: Vec::new(),
    };
    if !details.is_empty() {
        planner.push(Step {
            is_new: old.is_none(),
            ..Step::new(Kind::Tier, name, details, Request::Tier(request))
        });
    }
    Ok(())
}

fn plan_cache(planner: &mut Planner<'_>, cache: &Cache) -> Result<(), Problem> {
    let old = planner.state.cache.clone();
    let mut name = Text::new("settings");
    name.line = [&cache.size, &cache.max_entries, &cache.ttl, &cache.read_ahead]
        .into_iter()
        .flatten()
        .map(|text| text.line)
        .min()
        .unwrap_or(1);
    let algorithm = cache.compression.as_ref().map(|value| value.get("algorithm").unwrap_or(value));
    let compress = match algorithm.map(|value| value.as_str().unwrap_or_default().to_lowercase()).as_deref() {
        None => old.compress,
        Some("lz4") => true,
        Some("none") => false,
        Some(_) => return Err(name.invalid("the compression of the cache must be lz4 or none")),
    };
    let new = Settings {
        max_bytes: cache.size.as_ref().map_or(Ok(old.max_bytes), Text::size)?,
        max_entries: parse(cache.max_entries.as_ref(), str::parse::<u64>)?.unwrap_or(old.max_entries),
        ttl_ms: parse(cache.ttl.as_ref(), values::duration)?.map_or(old.ttl_ms, values::millis),
        compress,
        read_ahead_bytes: cache.read_ahead.as_ref().map_or(Ok(old.read_ahead_bytes), Text::size)?,
        redis_hosts: cache
            .redis
            .as_ref()
            .and_then(|redis| redis.hosts.clone())
            .unwrap_or_else(|| old.redis_hosts.clone()),
        ..old.clone()
    };
    new.validate().map_err(|problem| name.invalid(format!("cache: {problem}")))?;
    let details = differences(Some(&Cache::of(&old)), &Cache::of(&new));
    if !details.is_empty() {
        planner.push(Step::new(Kind::Cache, &name, details, Request::Cache(new.to_api().into())));
    }
    Ok(())
}

/// Formats a size exactly, in a decimal unit if it is a whole number of those.
fn amount_text(bytes: u64) -> Text {
    let units = [(1_000_000_000_000, "TB"), (1_000_000_000, "GB"), (1_000_000, "MB")];
    let decimal = units.into_iter().find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit));
    Text::new(decimal.map_or_else(|| size_text(bytes), |(unit, name)| format!("{}{name}", bytes / unit)))
}

impl TierEntry {
    fn of(tier: Tier, config: &v1::Tier) -> TierEntry {
        let location = || Text::new(&config.location);
        TierEntry {
            pool: (tier != Tier::Cold).then(location),
            repository: (tier == Tier::Cold).then(location),
            max_size: config.max_bytes.map(amount_text),
            cost_per_gb: (config.cost_per_gb > 0.0).then(|| Text::new(config.cost_per_gb.to_string())),
            ..TierEntry::default()
        }
    }
}

impl Cache {
    fn of(settings: &Settings) -> Cache {
        let hosts = Some(settings.redis_hosts.clone());
        Cache {
            size: Some(amount_text(settings.max_bytes)),
            max_entries: Some(Text::new(settings.max_entries.to_string())),
            ttl: Some(Text::new(format_ms(settings.ttl_ms))),
            compression: Some(if settings.compress { "lz4" } else { "none" }.into()),
            read_ahead: Some(amount_text(settings.read_ahead_bytes)),
            redis: (!settings.redis_hosts.is_empty()).then(|| Redis { hosts, ..Redis::default() }),
            ..Cache::default()
        }
    }
}

impl RuleEntry {
    fn to_rule(&self, name: &Text, enabled: Option<bool>) -> Result<Rule, Problem> {
        let action = self.action.as_ref().map(|action| action.to_lowercase().replace('_', ""));
        let action = match (action.as_deref(), parse(self.tier.as_ref(), str::parse::<Tier>)?) {
            (Some("move" | "movetier"), Some(tier)) => Action::Move(tier),
            (Some("delete"), None) => Action::Delete,
            _ => {
                return Err(name
                    .invalid(format!("rule {name} needs `action: move` with a tier, or `action: delete`")));
            }
        };
        let rule = Rule {
            enabled: self.enabled.or(enabled).unwrap_or(true),
            snapshots: self.snapshots.unwrap_or(false),
            pattern: self.pattern.as_ref().map(Text::to_string),
            selector: parse(self.selector.as_ref(), parse_selector)?,
            from: parse(self.from.as_ref(), str::parse::<Tier>)?,
            min_age_ms: parse(self.age.as_ref(), parse_age)?.map(values::millis),
            min_bytes: self.size.as_ref().map(Text::size).transpose()?,
            max_accesses_per_day: parse(self.accesses_per_day.as_ref(), str::parse::<f64>)?,
            action,
            changed_ms: 0,
        };
        rule.validate().map_err(|problem| name.invalid(format!("rule {name}: {problem}")))?;
        Ok(rule)
    }

    fn of((name, rule): (String, Rule)) -> RuleEntry {
        let tier = if let Action::Move(tier) = rule.action { Some(Text::new(tier.as_str())) } else { None };
        RuleEntry {
            name: Some(Text::new(name)),
            enabled: (!rule.enabled).then_some(false),
            snapshots: rule.snapshots.then_some(true),
            pattern: rule.pattern.map(Text::new),
            selector: rule.selector.map(Text::new),
            from: rule.from.map(|tier| Text::new(tier.as_str())),
            age: rule.min_age_ms.map(format_ms).map(Text::new),
            size: rule.min_bytes.map(amount_text),
            accesses_per_day: rule.max_accesses_per_day.map(|rate| Text::new(rate.to_string())),
            action: Some(Text::new(if tier.is_some() { "move" } else { "delete" })),
            tier,
            ..RuleEntry::default()
        }
    }
}

/// Returns a file with the three sections, as far as the cluster has such settings.
pub fn export(state: &State) -> File {
    let entry = |tier: Tier| Some((Text::new(tier.as_str()), TierEntry::of(tier, state.tiers.get(&tier)?)));
    let tiers = BTreeMap::from_iter(Tier::ALL.into_iter().filter_map(entry));
    let rules = Vec::from_iter(state.rules.clone().into_iter().map(RuleEntry::of));
    File {
        storage: (!tiers.is_empty()).then(|| Storage { tiers: Some(tiers), ..Storage::default() }),
        cache: (state.cache != Settings::default()).then(|| Cache::of(&state.cache)),
        lifecycle: (!rules.is_empty()).then_some(Lifecycle { enabled: None, rules }),
        ..File::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YAML: &str = "
storage:
  direct_io: true
  write_coalescing: {window: 100ms, max_size: 1MB}
  tiers:
    hot: {pool: default, type: ssd, max_size: 1TB, cost_per_gb: 0.10}
    cold: {max_size: 100TB, restore_time: 4h}
cache:
  size: 100GB
  ttl: 24h
  compression: {algorithm: LZ4, level: 6}
  redis: {hosts: [redis-0:6379], pool_size: 20}
lifecycle:
  rules:
    - {name: archive-old-data, pattern: 'data/**/*.parquet', age: 90d, size: 10GB, action: move, tier: cold}
    - {name: delete-tmp, pattern: 'tmp/*', age: 7d, action: delete, retention: 30d}
";

    fn steps(yaml: &str, state: &State) -> Result<Vec<Step>, Problem> {
        super::super::plan::plan(&File::parse(yaml)?, state)
    }

    #[test]
    fn the_sections_are_applied_explained_and_exported() {
        let mut state = State { pools: ["default".into()].into(), ..State::default() };
        let first = steps(YAML, &state).unwrap();
        assert_eq!(first[0].to_string(), "+ tier hot: cost_per_gb=0.1, max_size=1TB, pool=default");
        let asks = Vec::from_iter(first.iter().map(|step| step.consent == Consent::Confirmation));
        assert_eq!(asks, [false, false, false, true]);
        let notes = notes(&File::parse(YAML).unwrap(), &state);
        let keys = Vec::from_iter(notes.iter().filter_map(|note| note.split(' ').next()?.rsplit('.').next()));
        assert_eq!(
            keys.join(" "),
            "write_coalescing direct_io restore_time cold type pool_size level pattern retention"
        );

        for step in first {
            match step.request {
                Request::Tier(set) => {
                    let tier = v1::Tier {
                        location: set.location().into(),
                        max_bytes: set.max_bytes,
                        cost_per_gb: set.cost_per_gb(),
                        ..Default::default()
                    };
                    state.tiers.insert(Tier::from_api(set.tier()).unwrap(), tier);
                }
                Request::Rule(set) => state
                    .rules
                    .extend(set.rule.map(|rule| (rule.name.clone(), Rule::from_api(&rule).unwrap()))),
                Request::Cache(set) => {
                    state.cache = Settings {
                        max_bytes: set.max_bytes(),
                        compress: set.compress(),
                        redis_hosts: set.redis_hosts,
                        ..Settings::default()
                    }
                }
                other => panic!("{other:?}"),
            }
        }
        let exported = export(&state).to_yaml();
        assert!(
            steps(YAML, &state).unwrap().is_empty() && steps(&exported, &state).unwrap().is_empty(),
            "{exported}"
        );
    }

    #[test]
    fn mistakes_are_refused_with_their_line() {
        for (yaml, phrase) in [
            ("storage:\n  tiers: {lukewarm: {}}", "hot, warm or cold"),
            ("storage:\n  tiers: {cold: {pool: a}}", "is a repository"),
            ("cache:\n  colour: red", "colour"),
            ("lifecycle:\n  rules: [{name: a, pattern: '*', action: delete}]", "needs an age"),
            ("lifecycle:\n  rules: [{name: a, age: 7, action: delete}]", "needs a unit"),
        ] {
            let problem = steps(yaml, &State::default()).unwrap_err();
            assert!(problem.line == 2 && problem.error.message.contains(phrase), "{problem:?}");
        }
    }
}
