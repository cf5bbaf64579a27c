//! The sections `storage`, `cache` and `lifecycle`: their form, their steps and their export.
//!
//! They also know the keys that descriptions of other storage systems have. [`check`] refuses all those that blockd
//! cannot honour in one error, which says what to write instead of each.

use super::changes::{Consent, Planner, Request, Step, transition};
use super::file::{File, Problem, Properties, Text, size_text};
use super::state::{State, is_named, pool_of};
use crate::values::{self, parse_age, parse_price, parse_selector};
use grpc::v1::{self, ConfigKind as Kind};
use protection_rules::tiers::{Action, RuleMeaning, Tier};
use proto::text::{count, format_ms};
use schema::rows::ReadCache;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_saphyr::Spanned;
use std::collections::{BTreeMap, BTreeSet};

/// A value of any shape, and its line.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(transparent)]
struct Any {
    value: Value,
    #[serde(skip)]
    line: u64,
}

impl<'de> Deserialize<'de> for Any {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Any, D::Error> {
        let spanned = Spanned::<Value>::deserialize(deserializer)?;
        Ok(Any { line: spanned.referenced.line(), value: spanned.value })
    }
}

impl Any {
    /// Returns the entries of a map. Any other value is short for a map with the one key `main`.
    fn entries<'a>(&'a self, main: &'a str) -> Vec<(&'a str, &'a Value)> {
        match &self.value {
            Value::Object(map) => map.iter().map(|(key, value)| (key.as_str(), value)).collect(),
            value => vec![(main, value)],
        }
    }
}

/// The keys that cannot be honoured, each with its line and as `PATH: ADVICE`.
#[derive(Default)]
struct Refused(Vec<(u64, String)>);

impl Refused {
    fn add(&mut self, line: u64, path: &str, key: &str, advice: &str) {
        self.0.push((line, format!("{path}.{key}: {advice}")));
    }
}

/// Defines a map with optional keys. A key under `refused` is an error, except with the value in its brackets, which
/// describes what blockd always does.
macro_rules! section {
    (
        $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* }
        refused { $($key:ident $([$always:literal])? => $advice:expr,)* }
    ) => {
        #[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct $name {
            $($(#[$attribute])* #[serde(skip_serializing_if = "Option::is_none")] $field: Option<$type>,)*
            $(#[serde(skip_serializing)] $key: Option<Any>,)*
        }

        impl $name {
            /// Adds the keys that cannot be honoured. `path` is the position of the map in the file.
            fn refuse(&self, path: &str, refused: &mut Refused) {
                $(if let Some(given) = self.$key.as_ref()$(.filter(|any| any.value != Value::Bool($always)))? {
                    refused.add(given.line, path, stringify!($key).trim_start_matches("r#"), $advice);
                })*
            }
        }
    };
}

/// Returns the advice for a setting of volumes, which only a class or a project can pass on.
macro_rules! inherited {
    ($example:literal) => {
        concat!(
            "volumes inherit this only from their project or class; write `projects: {NAME: {",
            $example,
            "}}`, and name the volumes NAME/VOLUME"
        )
    };
}

const PASSWORD: &str =
    "secrets do not belong in this file; run `blockctl cache set --redis-password-file FILE`";
const POOL_SIZE: &str = "the number of connections to Redis is not configurable; remove the key";

section!(Storage {
    volumes: Volumes,
    tiers: BTreeMap<Text, TierEntry>,
} refused {
    r#type => inherited!("media: ssd"),
    iops => inherited!("iops: 3000"),
    throughput => inherited!("throughput: 125MB/s"),
    encryption => inherited!("encryption: required"),
    snapshot_policy => "schedule snapshots in the top-level section `plans`",
    replication => inherited!("copies: 3, failure_domain: zone"),
    backend => "add disks, partitions, logical volumes or files with `blockctl drive add`",
    io_profile => "the data path has no tuning for a mix of reads and writes; remove the key",
    read_ahead => "write cache.read_ahead",
    prefetch => "write cache.read_ahead",
    write_buffer => "a write is acknowledged only when the copies have it; remove the key",
    write_coalescing => "no write waits for others to be merged with; remove the key",
    direct_io [true] => "direct I/O cannot be turned off; remove the key",
    async_io [true] => "asynchronous I/O cannot be turned off; remove the key",
});

section!(Volumes {
    types: BTreeMap<Text, Properties>,
} refused {
    default_type => inherited!("class: TYPE"),
    encryption => inherited!("encryption: required"),
    replication_factor => inherited!("copies: 3"),
});

section!(TierEntry {
    pool: Text,
    repository: Text,
    r#type: Text,
    max_size: Text,
    cost_per_gb: Text,
} refused {
    iops => inherited!("iops: 3000"),
    throughput => inherited!("throughput: 125MB/s"),
    restore_time => "a recall starts at once, and takes as long as the download; remove the key",
});

section!(Cache {
    enabled: bool,
    size: Text,
    max_entries: Text,
    ttl: Text,
    compression: Any,
    read_ahead: Text,
    redis: Redis,
    policy: Any,
    backend: Any,
} refused {
    prefetch => "write cache.read_ahead",
});

section!(Redis {
    hosts: Vec<String>,
} refused {
    password => PASSWORD,
    pool_size => POOL_SIZE,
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
    #[serde(alias = "target_tier")]
    tier: Text,
} refused {
    preserve_metadata [true] => "a volume always keeps its name, labels and snapshots; remove the key",
    permanent => "a volume always goes to the trash, and a snapshot never does; remove the key",
    retention => "the trash has one period for all volumes; run `blockctl config set trash=DURATION`",
});

/// Turns `storage.volumes.types` into classes. A type that is named after a kind of drive asks for that kind.
pub fn expand_types(file: &mut File) -> Result<(), Problem> {
    let types = file.storage.as_mut().and_then(|storage| storage.volumes.as_mut()?.types.take());
    for (name, mut properties) in types.unwrap_or_default() {
        if matches!(&*name, "nvme" | "ssd" | "hdd") && properties.get("media").is_none() {
            properties.set("media", &*name);
        }
        if file.classes.insert(name.clone(), properties).is_some() {
            return Err(name.invalid(format!("{name} is defined both as a type and as a class")));
        }
    }
    Ok(())
}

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

/// Returns the pools that will have only drives of the type `media` once the file is applied. NVMe drives are SSDs.
fn pools_of_type(media: &str, file: &File, state: &State) -> Vec<String> {
    let mut pools = BTreeMap::<&str, bool>::new();
    for drive in &state.drives {
        let listed = file.pools.iter().find(|(_, pool)| pool.drives.iter().any(|text| is_named(drive, text)));
        let fits = matches!(
            (media, drive.media()),
            ("nvme" | "ssd", v1::Media::Nvme) | ("ssd", v1::Media::Ssd) | ("hdd", v1::Media::Hdd)
        );
        *pools.entry(listed.map_or(pool_of(drive), |(name, _)| &**name)).or_insert(true) &= fits;
    }
    pools.into_iter().filter(|(_, fits)| *fits).map(|(pool, _)| pool.to_owned()).collect()
}

/// Returns the location of a tier from its entry, or else from the cluster, or else the only pool of its type.
fn location(tier: Tier, file: &File, state: &State) -> Option<String> {
    let old = state.tiers.get(&tier).map(|old| old.location.clone());
    let Some((_, entry)) = tiers(file).find(|(name, _)| name.parse::<Tier>().ok() == Some(tier)) else {
        return old;
    };
    let given = if tier == Tier::Cold { &entry.repository } else { &entry.pool };
    given.as_ref().map(Text::to_string).or(old).or_else(|| {
        let mut pools = pools_of_type(entry.r#type.as_deref()?, file, state);
        pools.pop().filter(|_| pools.is_empty() && tier != Tier::Cold)
    })
}

/// Refuses a file with settings that would have no effect, and names all of them.
pub fn check(file: &File, state: &State) -> Result<(), Problem> {
    let mut refused = Refused::default();
    if let Some(storage) = &file.storage {
        storage.refuse("storage", &mut refused);
        storage.volumes.iter().for_each(|volumes| volumes.refuse("storage.volumes", &mut refused));
    }
    check_tiers(file, state, &mut refused)?;
    if let Some(cache) = &file.cache {
        cache.flatten(&state.cache_config(), &mut refused);
    }
    file.lifecycle.iter().for_each(|lifecycle| check_rules(lifecycle, file, state, &mut refused));
    let Refused(mut keys) = refused;
    keys.sort();
    let Some((line, _)) = keys.first() else { return Ok(()) };
    let list = String::from_iter(keys.iter().map(|(_, text)| format!("\n  {text}")));
    let message = format!("{} cannot be honoured, so nothing was changed:{list}", count(keys.len(), "key"));
    Err(super::file::invalid(*line, message))
}

fn check_tiers(file: &File, state: &State, refused: &mut Refused) -> Result<(), Problem> {
    for (name, entry) in tiers(file) {
        let tier = parse(Some(name), str::parse::<Tier>)?.expect("the name is given");
        let path = format!("storage.tiers.{name}");
        entry.refuse(&path, refused);
        let kind = tier.location_kind();
        let location = location(tier, file, state);
        match &entry.r#type {
            Some(media) if tier == Tier::Cold => {
                refused.add(
                    media.line,
                    &path,
                    "type",
                    "the cold tier has no drives; write `repository: NAME` instead",
                );
            }
            Some(media)
                if location.as_ref().is_none_or(|pool| !pools_of_type(media, file, state).contains(pool)) =>
            {
                let advice = format!(
                    "the tier needs one pool whose drives are all of type {media}; \
                     define it under `pools` and write `pool: NAME` (see `blockctl pool list`)"
                );
                refused.add(media.line, &path, "type", &advice);
            }
            None if location.is_none() => {
                refused.add(
                    name.line,
                    "storage.tiers",
                    name,
                    &format!("the {tier} tier is a {kind}; write `{kind}: NAME`"),
                );
            }
            _ => {}
        }
    }
    Ok(())
}

fn check_rules(lifecycle: &Lifecycle, file: &File, state: &State, refused: &mut Refused) {
    if lifecycle.enabled.is_some() && lifecycle.rules.is_empty() {
        refused.add(
            1,
            "lifecycle",
            "enabled",
            "it applies only to the rules in this file; list them under `rules`",
        );
    }
    for entry in &lifecycle.rules {
        let path = format!("lifecycle.rules.{}", entry.name.as_deref().unwrap_or_default());
        entry.refuse(&path, refused);
        if let Some(pattern) = &entry.pattern
            && let Err(advice) =
                protection_rules::backups::check_pattern(pattern, entry.snapshots.unwrap_or(false))
        {
            refused.add(pattern.line, &path, "pattern", &advice);
        }
        if let Some(name) = &entry.tier
            && let Ok(tier) = name.parse::<Tier>()
            && entry.enabled.or(lifecycle.enabled).unwrap_or(true)
            && location(tier, file, state).is_none()
        {
            let kind = tier.location_kind();
            let advice = format!(
                "the {tier} tier has not been set up; write `storage: {{tiers: {{{tier}: {{{kind}: NAME}}}}}}`"
            );
            refused.add(name.line, &path, "tier (or target_tier)", &advice);
        }
    }
}

/// Returns a string as it is, and any other value as JSON.
fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), String::from)
}

/// Describes the values that differ between two entries of the file.
fn differences(old: Option<&impl Serialize>, new: &impl Serialize) -> Vec<String> {
    let old = serde_json::json!(old);
    let new = serde_json::json!(new);
    let keys =
        BTreeSet::from_iter([&old, &new].into_iter().filter_map(Value::as_object).flat_map(|map| map.keys()));

    let describe = |key: &String| {
        transition(key, old.get(key).map(plain).as_deref(), new.get(key).map(plain).as_deref())
    };
    keys.into_iter().filter(|key| old.get(key) != new.get(key)).map(describe).collect()
}

/// Adds the steps for the three sections.
pub fn plan(planner: &mut Planner<'_>, file: &File) -> Result<(), Problem> {
    let pools = BTreeMap::from_iter(Tier::ALL.map(|tier| (tier, location(tier, file, planner.state))));
    for (name, entry) in tiers(file) {
        let tier = parse(Some(name), str::parse::<Tier>)?.expect("the name is given");
        let location = pools[&tier].clone().expect("`check` refuses a tier without a location");
        plan_tier(planner, name, tier, entry, location)?;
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
        let rule = entry.to_rule(name, enabled)?;
        let old = planner.state.rules.get(&**name);
        if old != Some(&rule) {
            let consent = if rule.enabled && rule.effect() == Some(Action::Delete) {
                Consent::Confirmation
            } else {
                Consent::None
            };
            let request = v1::SetLifecycleRuleRequest { rule: Some(rule.clone()), request_id: Vec::new() };
            let step = Step::new(Kind::Rule, name, vec![rule.describe()], Request::Rule(request));
            planner.push(Step { consent, is_new: old.is_none(), ..step });
        }
    }
    Ok(())
}

fn plan_tier(
    planner: &mut Planner<'_>,
    name: &Text,
    tier: Tier,
    entry: &TierEntry,
    location: String,
) -> Result<(), Problem> {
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

    let new = v1::Tier { location, max_bytes, cost_per_gb, ..Default::default() };
    let old = state.tiers.get(&tier);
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
    let old = planner.state.cache_config();
    let cache = cache.flatten(&old, &mut Refused::default());
    let mut name = Text::new("settings");
    name.line = [&cache.size, &cache.max_entries, &cache.ttl, &cache.read_ahead]
        .into_iter()
        .flatten()
        .map(|text| text.line)
        .min()
        .unwrap_or(1);
    let algorithm = cache.compression.as_ref().map(|any| any.value.get("algorithm").unwrap_or(&any.value));
    let compress = match algorithm.map(|value| value.as_str().unwrap_or_default().to_lowercase()).as_deref() {
        None => old.compress,
        Some("lz4") => true,
        Some("none") => false,
        Some(_) => return Err(name.invalid("the compression of the cache must be lz4 or none")),
    };
    let max_bytes = match (cache.enabled, cache.size.as_ref().map(Text::size).transpose()?) {
        (Some(true), Some(0)) | (Some(false), Some(1..)) => {
            return Err(name.invalid("cache.enabled contradicts cache.size; remove one of them"));
        }
        (_, Some(size)) => size,
        (Some(false), None) => 0,
        (Some(true), None) if old.max_bytes == 0 => ReadCache::initial().config.max_bytes,
        (_, None) => old.max_bytes,
    };
    let new = v1::CacheConfig {
        max_bytes,
        max_entries: parse(cache.max_entries.as_ref(), str::parse::<u64>)?.unwrap_or(old.max_entries),
        ttl_ms: parse(cache.ttl.as_ref(), values::duration)?.map_or(old.ttl_ms, values::millis),
        compress,
        read_ahead_bytes: cache.read_ahead.as_ref().map_or(Ok(old.read_ahead_bytes), Text::size)?,
        redis_hosts: cache
            .redis
            .as_ref()
            .and_then(|redis| redis.hosts.clone())
            .unwrap_or_else(|| old.redis_hosts.clone()),
    };
    new.validate().map_err(|problem| name.invalid(format!("cache: {problem}")))?;
    let details = differences(Some(&Cache::of(&old)), &Cache::of(&new));
    if !details.is_empty() {
        planner.push(Step::new(Kind::Cache, &name, details, Request::Cache(new.into())));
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
    /// Returns the section with the settings under `policy` and `backend` in their usual places. Adds the keys that
    /// cannot be honoured to `refused`.
    fn flatten(&self, old: &v1::CacheConfig, refused: &mut Refused) -> Cache {
        self.refuse("cache", refused);
        self.redis.iter().for_each(|redis| redis.refuse("cache.redis", refused));
        let mut flat = self.clone();
        let mut hosts = self.redis.as_ref().and_then(|redis| redis.hosts.clone());
        let groups = [
            ("policy", "type", &self.policy),
            ("backend", "type", &self.backend),
            ("compression", "algorithm", &self.compression),
        ];
        for (group, main, given) in groups {
            let Some(given) = given else { continue };
            let mut entries = given.entries(main);
            // The type of the backend is checked against its hosts, so it comes last.
            entries.sort_by_key(|(key, _)| *key == main);
            for (key, value) in entries {
                let mut text = Text::new(plain(value));
                text.line = given.line;
                let twice = "the section sets this twice; remove one of the two";
                let advice = match (group, key, text.to_lowercase().as_str()) {
                    ("policy", "type", "lru") | ("compression", "algorithm", _) => None,
                    ("policy", "type", _) => {
                        Some("the least recently used entry is evicted first; write lru")
                    }
                    ("policy", "max_entries", _) => flat.max_entries.replace(text).and(Some(twice)),
                    ("policy", "ttl", _) => flat.ttl.replace(text).and(Some(twice)),
                    ("backend", "hosts", _) => match serde_json::from_value(value.clone()) {
                        Ok(list) => hosts.replace(list).and(Some(twice)),
                        Err(_) => Some("write a list of HOST:PORT"),
                    },
                    ("backend", "type", "redis")
                        if !hosts.as_ref().unwrap_or(&old.redis_hosts).is_empty() =>
                    {
                        None
                    }
                    ("backend", "type", "memory") if hosts.as_ref().is_none_or(Vec::is_empty) => {
                        hosts = Some(Vec::new());
                        None
                    }
                    ("backend", "type", _) => Some("write redis with hosts, or memory without"),
                    ("backend", "password", _) => Some(PASSWORD),
                    ("backend", "pool_size", _) => Some(POOL_SIZE),
                    _ => Some("the cache has no such option; remove the key"),
                };
                if let Some(advice) = advice {
                    refused.add(given.line, &format!("cache.{group}"), key, advice);
                }
            }
        }
        Cache { redis: Some(Redis { hosts, ..Redis::default() }), ..flat }
    }

    fn of(settings: &v1::CacheConfig) -> Cache {
        let hosts = Some(settings.redis_hosts.clone());
        Cache {
            size: Some(amount_text(settings.max_bytes)),
            max_entries: Some(Text::new(settings.max_entries.to_string())),
            ttl: Some(Text::new(format_ms(settings.ttl_ms))),
            compression: Some(Any { value: if settings.compress { "lz4" } else { "none" }.into(), line: 0 }),
            read_ahead: Some(amount_text(settings.read_ahead_bytes)),
            redis: (!settings.redis_hosts.is_empty()).then(|| Redis { hosts, ..Redis::default() }),
            ..Cache::default()
        }
    }
}

impl RuleEntry {
    fn to_rule(&self, name: &Text, enabled: Option<bool>) -> Result<v1::LifecycleRule, Problem> {
        let action = self.action.as_ref().map(|action| action.to_lowercase().replace('_', ""));
        let action = match (action.as_deref(), parse(self.tier.as_ref(), str::parse::<Tier>)?) {
            (Some("move" | "movetier"), Some(tier)) => Action::Move(tier),
            (Some("delete"), None) => Action::Delete,
            _ => {
                return Err(name
                    .invalid(format!("rule {name} needs `action: move` with a tier, or `action: delete`")));
            }
        };
        let from = parse(self.from.as_ref(), str::parse::<Tier>)?;
        let rule = v1::LifecycleRule {
            name: name.to_string(),
            enabled: self.enabled.or(enabled).unwrap_or(true),
            snapshots: self.snapshots.unwrap_or(false),
            pattern: self.pattern.as_ref().map(Text::to_string),
            selector: parse(self.selector.as_ref(), parse_selector)?,
            from: from.map(Tier::to_api).unwrap_or_default().into(),
            min_age_ms: parse(self.age.as_ref(), parse_age)?.map(values::millis),
            min_bytes: self.size.as_ref().map(Text::size).transpose()?,
            max_accesses_per_day: parse(self.accesses_per_day.as_ref(), str::parse::<f64>)?,
            action: action.to_api().into(),
        };
        rule.validate().map_err(|problem| name.invalid(format!("rule {name}: {problem}")))?;
        Ok(rule)
    }

    fn of(rule: v1::LifecycleRule) -> RuleEntry {
        let from = rule.source_tier();
        let tier =
            if let Some(Action::Move(tier)) = rule.effect() { Some(Text::new(tier.as_str())) } else { None };
        RuleEntry {
            name: Some(Text::new(rule.name)),
            enabled: (!rule.enabled).then_some(false),
            snapshots: rule.snapshots.then_some(true),
            pattern: rule.pattern.map(Text::new),
            selector: rule.selector.map(Text::new),
            from: from.map(|tier| Text::new(tier.as_str())),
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
    let rules = Vec::from_iter(state.rules.values().cloned().map(RuleEntry::of));
    File {
        storage: (!tiers.is_empty()).then(|| Storage { tiers: Some(tiers), ..Storage::default() }),
        cache: state.cache.as_ref().filter(|config| **config != ReadCache::initial().config).map(Cache::of),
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
  tiers:
    hot: {type: ssd, max_size: 1TB, cost_per_gb: 0.10}
cache:
  enabled: true
  size: 100GB
  policy: {type: lru, ttl: 24h}
  compression: {algorithm: LZ4}
  backend: {type: redis, hosts: [redis-0:6379]}
lifecycle:
  rules:
    - {name: speed-up, pattern: 'data/*', size: 10GB, action: move_tier, target_tier: hot}
    - {name: delete-tmp, pattern: 'tmp/*', age: 7d, action: delete}
";

    fn steps(yaml: &str, state: &State) -> Result<Vec<Step>, Problem> {
        super::super::changes::plan(&File::parse(yaml)?, state)
    }

    #[test]
    fn the_sections_are_applied_and_exported() {
        let drives = vec![v1::Drive { media: v1::Media::Nvme.into(), ..Default::default() }];
        let mut state = State { pools: ["default".into()].into(), drives, ..State::default() };
        let first = steps(YAML, &state).unwrap();
        assert_eq!(first[0].to_string(), "+ tier hot: cost_per_gb=0.1, max_size=1TB, pool=default");
        let asks = Vec::from_iter(first.iter().map(|step| step.consent == Consent::Confirmation));
        assert_eq!(asks, [false, false, false, true]);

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
                Request::Rule(set) => state.rules.extend(set.rule.map(|rule| (rule.name.clone(), rule))),
                Request::Cache(set) => {
                    state.cache = Some(v1::CacheConfig {
                        max_bytes: set.max_bytes(),
                        compress: set.compress(),
                        redis_hosts: set.redis_hosts,
                        ..ReadCache::initial().config
                    });
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(state.cache_config().redis_hosts, ["redis-0:6379"]);
        let exported = export(&state).to_yaml();
        assert!(
            steps(YAML, &state).unwrap().is_empty() && steps(&exported, &state).unwrap().is_empty(),
            "{exported}"
        );
    }

    #[test]
    fn nested_settings_and_types_take_effect() {
        for (yaml, expected) in [
            ("storage: {volumes: {types: {ssd: {iops: 3000}}}}", "+ class ssd: iops=3000, media=ssd"),
            ("cache: {policy: {max_entries: 7}}", "max_entries 1000000 -> 7"),
            ("cache: {enabled: false}", "size 128MiB -> 0"),
        ] {
            let step = steps(yaml, &State::default()).unwrap()[0].to_string();
            assert!(step.contains(expected), "{step}");
        }
    }

    #[test]
    fn one_error_names_every_key_without_effect() {
        let yaml = "
storage:
  encryption: true
  direct_io: false
  volumes: {replication_factor: 3}
  tiers: {hot: {type: ssd}, warm: {max_size: 1TB}}
cache:
  policy: lfu
  backend: {type: redis, pool_size: 20}
  compression: {algorithm: lz4, level: 6}
lifecycle:
  rules: [{name: a, pattern: 'tmp/**', age: 7d, action: move, tier: cold, retention: 1d}]";
        let problem = steps(yaml, &State::default()).unwrap_err();
        let paths =
            problem.error.message.lines().skip(1).filter_map(|line| line.trim().split([':', ' ']).next());
        let expected = "storage.encryption storage.direct_io storage.volumes.replication_factor \
        storage.tiers.hot.type storage.tiers.warm cache.policy.type cache.backend.pool_size cache.backend.type \
        cache.compression.level lifecycle.rules.a.pattern lifecycle.rules.a.retention lifecycle.rules.a.tier";
        assert_eq!((problem.line, Vec::from_iter(paths).join(" ")), (3, expected.to_owned()));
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
