//! `blockctl cache`: the read caches of the nodes and of the backup daemons. See `docs/guides/tuning.md`.

use crate::commands::job;
use crate::prelude::*;

#[derive(clap::Subcommand, Debug)]
pub enum Command {
    /// Show the settings, and the size and the counters of each cache.
    ///
    /// Each host caches blocks of snapshots that it reads from other hosts, and each backup daemon caches chunks of
    /// instant restores. The counters start with the process, and may be a few seconds old.
    #[command(after_help = examples!("cache show", "cache show --format json"))]
    Show,
    /// Empty all caches, and stop using the entries that are in Redis.
    ///
    /// This is never needed for correctness. The hosts do it within about two seconds.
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
    #[arg(long, value_parser = values::size)]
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
    #[arg(long, value_name = "SIZE", value_parser = values::size)]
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
            Command::Show => stats(&context.control()?).await,
            Command::Clear => {
                let change = context.change("clear the read caches")?;
                let request = v1::ActionRequest { request_id: request_id() };
                job::run(&change, "cache.clear/1", request, Rpc::clear_cache).await
            }
            Command::Set(set) => set.run(&context.change("change the settings of the read caches")?).await,
        }
    }
}

impl Set {
    async fn run(self, change: &Change) -> Result<Output> {
        let request = v1::SetCacheRequest {
            max_bytes: self.size,
            max_entries: self.max_entries,
            ttl_ms: self.ttl.map(values::millis),
            compress: self.compression.map(|compression| compression == Compression::Lz4),
            read_ahead_bytes: self.read_ahead,
            redis_hosts: self.redis,
            redis_password: self.redis_password_file.as_deref().map(read_password).transpose()?,
            no_redis: self.no_redis,
            request_id: request_id(),
        };
        let Some(accepted) = change.send(request, Rpc::set_cache).await? else { return Ok(change.preview()) };
        let settings = change.control().call(v1::ListRequest {}, Rpc::show_cache).await?;
        let text = format!("{}\n{}", accepted.message, settings_text(&settings));
        Ok(Output::new("cache.set/2", json::of(&settings), text))
    }
}

pub(super) fn read_password(file: &Path) -> Result<String> {
    let text = if file == Path::new("-") {
        read_line("standard input")?
    } else {
        std::fs::read_to_string(file).map_err(|error| Failure::io(file.display(), &error))?
    };
    Ok(text.lines().next().unwrap_or_default().into())
}

fn settings_text(settings: &v1::CacheConfig) -> String {
    let size_or_off = |bytes| if bytes == 0 { "off".into() } else { format_size(bytes) };
    details(&[
        ("Size", size_or_off(settings.max_bytes)),
        ("Max entries", settings.max_entries.to_string()),
        ("TTL", format_duration(Duration::from_millis(settings.ttl_ms))),
        ("Compression", if settings.compress { "lz4" } else { "none" }.into()),
        ("Read-ahead", size_or_off(settings.read_ahead_bytes)),
        ("Redis", if settings.redis_hosts.is_empty() { "off".into() } else { list(&settings.redis_hosts) }),
    ])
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
        json!({"node": self.node, "kind": self.kind, "stats": self.stats.as_ref().map(json::of)})
    }
}

async fn stats(control: &Control) -> Result<Output> {
    let settings = control.call(v1::ListRequest {}, Rpc::show_cache).await?;
    let nodes = control.call(v1::SampleRequest {}, Rpc::sample).await?.nodes.into_iter();
    let of_node = |sample: v1::NodeSample| {
        Some(Cache { node: sample.node?.name, kind: "snapshots", stats: sample.cache })
    };
    let mut caches = Vec::from_iter(nodes.filter_map(of_node));
    // A backup daemon has a cache only once it has used it.
    for daemon in control.call(v1::ListRequest {}, Rpc::list_backup_daemons).await?.daemons {
        if daemon.cache.is_some() {
            caches.push(Cache { node: daemon.node, kind: "backups", stats: daemon.cache });
        }
    }
    let header =
        ["HOST", "CACHE", "USED", "ENTRIES", "HITS", "FETCHED", "EVICTIONS", "FROM REDIS", "REDIS ERRORS"];
    let text = format!("{}\n\n{}", settings_text(&settings), table(&header, caches.iter().map(Cache::row)));
    let json = json!({"settings": json::of(&settings), "caches": Value::from_iter(caches.iter().map(Cache::to_json))});
    Ok(Output::new("cache.stats/2", json, text))
}
