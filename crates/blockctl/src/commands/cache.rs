//! `blockctl cache`: the read caches of the nodes and of the backup daemons. See `docs/guides/cache.md`.

use crate::change::Change;
use crate::context::Context;
use crate::error::{ErrorCode, Failure, Result};
use crate::output::{Output, details, list, table};
use crate::values;
use api::v1;
use backup::cache::{SECRET_KEY, SETTINGS_KEY, Secret, Settings};
use backup::{DaemonStatus, Record, Records};
use client::control::{Control, Rpc, request_id};
use proto::text::{format_duration, format_size, parse_size};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(clap::Subcommand, Debug)]
#[command(infer_subcommands = true)]
pub enum Command {
    /// Show the settings, and the size and the counters of each cache.
    ///
    /// Each node caches blocks of snapshots that it reads from other nodes, and each backup daemon caches chunks of
    /// instant restores. The counters start with the process, and may be a few seconds old.
    #[command(after_help = examples!("cache stats", "cache stats --format json"))]
    Stats,
    /// Empty all caches, and stop using the entries that are in Redis.
    ///
    /// This is never needed for correctness. The nodes do it within about two seconds.
    #[command(after_help = examples!("cache clear"))]
    Clear,
    /// Change the settings of all caches. The others keep their values.
    #[command(after_help = examples!(
        "cache set --size 4GiB --compression lz4",
        "cache set --redis redis-0:6379,redis-1:6379 --redis-password-file -",
        "cache set --size 0",
    ))]
    Set(Set),
}

#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Compression {
    None,
    Lz4,
}

#[derive(clap::Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Set {
    /// Memory of each cache, or 0 to turn caching off. A cache never takes more than a quarter of its host's memory.
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// Number of entries in each cache. An entry holds up to 64 KiB of a snapshot, or one chunk of a backup.
    #[arg(long, value_name = "N")]
    max_entries: Option<u64>,
    /// Time after which an entry is dropped.
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    ttl: Option<Duration>,
    /// Compression of the entries in memory.
    #[arg(long, value_enum)]
    compression: Option<Compression>,
    /// Amount to fetch ahead of a sequential reader, up to 16 MiB, or 0 for none.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    read_ahead: Option<u64>,
    /// Redis servers through which the caches share their entries, separated by commas.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    redis: Vec<String>,
    /// File with the password of the Redis servers, or - for standard input. An empty file removes the password.
    #[arg(long, value_name = "FILE")]
    redis_password_file: Option<PathBuf>,
    /// Stop using Redis, and forget its password and the key of its entries.
    #[arg(long, conflicts_with_all = ["redis", "redis_password_file"])]
    no_redis: bool,
}

impl Command {
    pub async fn run(self, context: &Context) -> Result<Output> {
        match self {
            Command::Stats => stats(&context.control()?).await,
            Command::Clear => clear(&context.change("clear the read caches")?).await,
            Command::Set(set) => set.run(&context.change("change the settings of the read caches")?).await,
        }
    }
}

async fn list_records(control: &Control, prefix: &str) -> Result<Vec<v1::Record>> {
    let request = v1::ListRecordsRequest { prefix: prefix.into(), changed_since: None };
    Ok(control.call(request, Rpc::list_records).await?.records)
}

/// Returns the value of a record, and makes `commit` fail if the record changes before it.
async fn read_for(
    commit: &mut v1::CommitRecordsRequest,
    control: &Control,
    key: &str,
) -> Result<Option<String>> {
    let record = list_records(control, key).await?.into_iter().find(|record| record.key == key);
    commit.expected.insert(key.into(), record.as_ref().map_or(0, |record| record.version));
    Ok(record.map(|record| record.value))
}

fn new_commit(event_kind: &str, event: &str) -> v1::CommitRecordsRequest {
    let (event_kind, event) = (event_kind.into(), event.into());
    v1::CommitRecordsRequest { event_kind, event, request_id: request_id(), ..Default::default() }
}

async fn clear(change: &Change) -> Result<Output> {
    let mut commit = new_commit("CacheCleared", "The read caches were cleared");
    let mut settings =
        Settings::from_record(read_for(&mut commit, change.control(), SETTINGS_KEY).await?.as_deref());
    settings.clear();
    commit.put.insert(SETTINGS_KEY.into(), settings.to_record());
    change.send(commit, Rpc::commit_records).await?;
    Ok(change
        .report(Output::message("cache.clear/1", "The read caches will be empty in a few seconds".into())))
}

impl Set {
    /// Returns `old` with the changes that the arguments request.
    fn apply(&self, old: Settings) -> Result<Settings> {
        let new = Settings {
            max_bytes: self.size.unwrap_or(old.max_bytes),
            max_entries: self.max_entries.unwrap_or(old.max_entries),
            ttl_ms: self.ttl.map_or(old.ttl_ms, values::millis),
            compress: self.compression.map_or(old.compress, |compression| compression == Compression::Lz4),
            read_ahead_bytes: self.read_ahead.unwrap_or(old.read_ahead_bytes),
            redis_hosts: if self.no_redis || !self.redis.is_empty() {
                self.redis.clone()
            } else {
                old.redis_hosts
            },
            generation: old.generation,
        };
        let invalid = |cause: String| {
            Failure::new(ErrorCode::INVALID_CACHE_SETTINGS, "The settings of the read cache are not valid")
                .cause(cause)
                .fix("`blockctl cache set --help` describes the settings")
        };
        new.validate().map_err(invalid)?;
        if self.redis_password_file.is_some() && new.redis_hosts.is_empty() {
            return Err(invalid("there is a password but no Redis server".into()));
        }
        Ok(new)
    }

    async fn run(self, change: &Change) -> Result<Output> {
        let password = self.redis_password_file.as_deref().map(read_password).transpose()?;
        let mut commit = new_commit("CacheConfigured", "The settings of the read caches were changed");
        let old = read_for(&mut commit, change.control(), SETTINGS_KEY).await?;
        let settings = self.apply(Settings::from_record(old.as_deref()))?;
        commit.put.insert(SETTINGS_KEY.into(), settings.to_record());
        let secret = read_for(&mut commit, change.control(), SECRET_KEY).await?;
        if settings.redis_hosts.is_empty() {
            commit.delete.extend(secret.map(|_| SECRET_KEY.into()));
        } else {
            let mut secret = Secret::from_record(secret.as_deref()).map_or_else(generate_secret, Ok)?;
            secret.redis_password = password.unwrap_or(secret.redis_password);
            commit.put.insert(SECRET_KEY.into(), secret.to_record());
        }
        change.send(commit, Rpc::commit_records).await?;
        let text = format!("Changed the settings of the read caches\n{}", settings_text(&settings));
        Ok(change.report(Output::new("cache.set/1", settings_json(&settings), text)))
    }
}

pub fn generate_secret() -> Result<Secret> {
    let mut key = [0; 32];
    let failed = |error: getrandom::Error| {
        Failure::io("the random number generator", &std::io::Error::other(error.to_string()))
    };
    getrandom::fill(&mut key).map_err(failed)?;
    Ok(Secret::new(key))
}

fn read_password(file: &Path) -> Result<String> {
    let text = if file == Path::new("-") {
        let mut line = String::new();
        std::io::stdin().read_line(&mut line).map_err(|error| Failure::io("standard input", &error))?;
        line
    } else {
        std::fs::read_to_string(file).map_err(|error| Failure::io(file.display(), &error))?
    };
    Ok(text.lines().next().unwrap_or_default().into())
}

fn compression(settings: &Settings) -> &'static str {
    if settings.compress { "lz4" } else { "none" }
}

fn settings_text(settings: &Settings) -> String {
    let size_or_off = |bytes| if bytes == 0 { "off".into() } else { format_size(bytes) };
    details(&[
        ("Size", size_or_off(settings.max_bytes)),
        ("Max entries", settings.max_entries.to_string()),
        ("TTL", format_duration(Duration::from_millis(settings.ttl_ms))),
        ("Compression", compression(settings).into()),
        ("Read-ahead", size_or_off(settings.read_ahead_bytes)),
        ("Redis", if settings.redis_hosts.is_empty() { "off".into() } else { list(&settings.redis_hosts) }),
    ])
}

fn settings_json(settings: &Settings) -> Value {
    json!({
        "size_bytes": settings.max_bytes, "max_entries": settings.max_entries, "ttl_ms": settings.ttl_ms,
        "compression": compression(settings), "read_ahead_bytes": settings.read_ahead_bytes,
        "redis": settings.redis_hosts,
    })
}

/// One cache. `stats` is `None` if its node is not reporting.
struct Cache {
    node: String,
    /// The kind of its contents: `snapshots` or `backups`.
    kind: &'static str,
    stats: Option<v1::CacheStats>,
}

impl Cache {
    fn row(&self) -> Vec<String> {
        let figures = self.stats.map_or_else(Default::default, |stats| {
            let [used, hits, fetched, redis] =
                [stats.bytes, stats.hit_bytes, stats.fetched_bytes, stats.redis_hit_bytes].map(format_size);
            let [entries, evictions, errors] =
                [stats.entries, stats.evictions, stats.redis_errors].map(|count| count.to_string());
            [used, entries, hits, fetched, evictions, redis, errors]
        });
        [self.node.clone(), self.kind.into()].into_iter().chain(figures).collect()
    }

    fn to_json(&self) -> Value {
        let stats = self.stats.map(|stats| {
            json!({
                "used_bytes": stats.bytes, "entries": stats.entries, "hit_bytes": stats.hit_bytes,
                "fetched_bytes": stats.fetched_bytes, "evictions": stats.evictions,
                "redis_hit_bytes": stats.redis_hit_bytes, "redis_errors": stats.redis_errors,
            })
        });
        json!({"node": self.node, "kind": self.kind, "stats": stats})
    }
}

/// Returns the caches of the backup daemons that are running and have used theirs.
async fn daemon_caches(control: &Control) -> Result<Vec<Cache>> {
    let records = list_records(control, DaemonStatus::PREFIX).await?.into_iter();
    let records: Records = records.map(|record| (record.key, record.value, record.version)).collect();
    let daemons = records.all::<DaemonStatus>().into_iter();
    let active = daemons.filter(|daemon| !daemon.value.stopped && daemon.value.cache != Default::default());
    let caches = active.map(|daemon| {
        let backup::ChunkCacheStats {
            bytes,
            entries,
            hit_bytes,
            fetched_bytes,
            redis_hit_bytes,
            redis_errors,
            evictions,
        } = daemon.value.cache;
        let stats = v1::CacheStats {
            bytes,
            entries,
            hit_bytes,
            fetched_bytes,
            redis_hit_bytes,
            redis_errors,
            evictions,
        };
        Cache { node: daemon.name, kind: "backups", stats: Some(stats) }
    });
    Ok(caches.collect())
}

async fn stats(control: &Control) -> Result<Output> {
    let record =
        list_records(control, SETTINGS_KEY).await?.into_iter().find(|record| record.key == SETTINGS_KEY);
    let settings = Settings::from_record(record.as_ref().map(|record| record.value.as_str()));
    let nodes = control.call(v1::SampleRequest {}, Rpc::sample).await?.nodes.into_iter();
    let of_node = |sample: v1::NodeSample| {
        Some(Cache { node: sample.node?.name, kind: "snapshots", stats: sample.cache })
    };
    let caches = Vec::from_iter(nodes.filter_map(of_node).chain(daemon_caches(control).await?));
    let header =
        ["NODE", "CACHE", "USED", "ENTRIES", "HITS", "FETCHED", "EVICTIONS", "FROM REDIS", "REDIS ERRORS"];
    let text = format!("{}\n\n{}", settings_text(&settings), table(&header, caches.iter().map(Cache::row)));
    let json = json!({"settings": settings_json(&settings), "caches": Value::from_iter(caches.iter().map(Cache::to_json))});
    Ok(Output::new("cache.stats/1", json, text))
}
