//! The cache for the chunks that instant restores read from a repository. See `docs/guides/tuning.md`.
//!
//! It has the same settings as the nodes' caches, and its own memory. Plaintext stays in this process: Redis receives
//! only the repository's encrypted objects. A daemon that serves no backup holds no chunks and polls nothing.

use crate::Daemon;
use bytes::Bytes;
use cache::{Limits, Lru, ReadAhead, Window};
use client::backup_rows;
use client::control::Control;
use grpc::v1::{CacheConfig, CacheStats};
use proto::{Span, Time};
use redis_cache::Redis;
use repository::{BoxFuture, Repository};
use schema::rows::{ReadCache, ReadCacheSecret};
use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

/// How often the settings are read and the statistics are published while the cache is in use.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);
/// The cache is emptied when no backup has been open for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a Redis server may take for one chunk.
const REDIS_TIMEOUT: Duration = Duration::from_millis(250);
/// Larger objects are not shared, which bounds the memory that Redis can make the daemon use.
const SHARED_OBJECT_MAX: usize = 5 << 20;
/// The number of chunks that are kept uncompressed even if the cache is off. Small reads would otherwise download or
/// decompress a whole chunk each.
const RECENT_CHUNKS: usize = 4;
/// The most chunks that are being read ahead.
const PREFETCHES_MAX: usize = 16;
/// Read-ahead is limited to this fraction of the cache, so that its chunks are not evicted before they are read.
const READ_AHEAD_DIVISOR: u64 = 16;

tokio::task_local! {
    /// Whether the current read has needed a chunk that was not in memory.
    static HAS_MISSED: Cell<bool>;
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Default)]
struct State {
    /// The latest rows, or `None` before they were read. The cache is off until then.
    rows: Option<(ReadCache, Option<ReadCacheSecret>)>,
    read_ahead_bytes: u64,
    chunks: Lru<Arc<str>>,
    /// The most recently used chunk is at the back.
    recent: VecDeque<(Arc<str>, Bytes)>,
    redis: Option<Redis>,
    /// `redis_errors` covers only the clients that were replaced, and the fields that `chunks` has are unused.
    counters: CacheStats,
    open_readers: usize,
    last_reader: u64,
}

impl State {
    fn generation(&self) -> u64 {
        self.rows.as_ref().map_or(0, |(settings, _)| settings.generation)
    }

    fn configure(&mut self, settings: ReadCache, secret: Option<ReadCacheSecret>) {
        if self.rows.as_ref().is_some_and(|old| old.0 == settings && old.1 == secret) {
            return;
        }
        if settings.generation != self.generation() {
            self.clear();
        }
        let config = &settings.config;
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let max_bytes = config.max_bytes.min(cache::host_limit(&meminfo).unwrap_or(u64::MAX));
        let ttl = Span(config.ttl_ms.saturating_mul(Span::millis(1).0));
        self.chunks.set_limits(Limits {
            max_bytes,
            max_entries: config.max_entries,
            ttl,
            compress: config.compress,
        });
        self.read_ahead_bytes = config.read_ahead_bytes.min(max_bytes / READ_AHEAD_DIVISOR);
        self.counters.redis_errors = self.stats().redis_errors;
        self.redis = secret.as_ref().and_then(|secret| start_redis(config, secret));
        self.rows = Some((settings, secret));
    }

    fn clear(&mut self) {
        self.chunks.clear();
        self.recent.clear();
    }

    fn remember(&mut self, key: Arc<str>, chunk: Bytes) {
        self.recent.retain(|(other, _)| *other != key);
        if self.recent.len() == RECENT_CHUNKS {
            self.recent.pop_front();
        }
        self.recent.push_back((key, chunk));
    }

    fn shared_name(&self, key: &str) -> Vec<u8> {
        format!("chunk/{}/{key}", self.generation()).into_bytes()
    }

    fn stats(&self) -> CacheStats {
        CacheStats {
            bytes: self.chunks.bytes(),
            entries: self.chunks.entries(),
            evictions: self.chunks.evictions(),
            redis_errors: self.counters.redis_errors + self.redis.as_ref().map_or(0, Redis::errors),
            ..self.counters
        }
    }
}

fn start_redis(config: &CacheConfig, secret: &ReadCacheSecret) -> Option<Redis> {
    if config.max_bytes == 0 || config.redis_hosts.is_empty() {
        return None;
    }
    let Ok(key) = <[u8; 32]>::try_from(secret.redis_key.as_slice()) else {
        tracing::warn!("the cache continues without Redis, because its key does not have 32 bytes");
        return None;
    };
    let started = Redis::start(&redis_cache::Settings {
        hosts: config.redis_hosts.clone(),
        password: secret.redis_password.clone(),
        key,
        ttl: Duration::from_millis(config.ttl_ms),
        timeout: REDIS_TIMEOUT,
        value_max: SHARED_OBJECT_MAX,
    });
    started.inspect_err(|error| tracing::warn!(%error, "the cache continues without Redis")).ok()
}

/// The chunks that all readers of this daemon share.
pub struct Cache {
    state: Mutex<State>,
    started: Instant,
    opened: Notify,
    prefetches: Arc<Semaphore>,
}

impl Default for Cache {
    fn default() -> Cache {
        let prefetches = Arc::new(Semaphore::new(PREFETCHES_MAX));
        Cache { state: Mutex::default(), started: Instant::now(), opened: Notify::new(), prefetches }
    }
}

impl Cache {
    fn now(&self) -> Time {
        Time(u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Applies the current settings, or keeps the previous ones if metad does not respond in time.
    async fn refresh(&self, control: &Control) {
        let both = futures_util::future::try_join(
            backup_rows::get::<ReadCache>(control, ""),
            backup_rows::get::<ReadCacheSecret>(control, ""),
        );
        if let Ok(Ok((settings, secret))) = timeout(REFRESH_INTERVAL, both).await {
            locked(&self.state).configure(
                settings.map_or_else(ReadCache::initial, |stored| stored.value),
                secret.map(|stored| stored.value),
            );
        }
    }

    /// Opens a backup for reading through the cache.
    ///
    /// # Errors
    ///
    /// Fails like [`Repository::reader`].
    pub async fn open(
        self: &Arc<Cache>,
        control: &Control,
        repository: &Repository,
        backup: &str,
    ) -> repository::Result<CachedReader> {
        self.refresh(control).await;
        let reader = repository.reader(backup, Some(Arc::new(Handle::new(self.clone())))).await?;
        Ok(CachedReader { cache: self.clone(), reader: Arc::new(reader), position: Mutex::default() })
    }
}

/// Follows the settings, frees expired chunks and publishes the statistics. Never returns.
pub(crate) async fn run(daemon: &Daemon) {
    let cache = &daemon.cache;
    let mut published = CacheStats::default();
    loop {
        cache.opened.notified().await;
        let mut used_at = Instant::now();
        let mut is_idle = false;
        while !is_idle {
            sleep(REFRESH_INTERVAL).await;
            cache.refresh(&daemon.control).await;
            if locked(&cache.state).open_readers > 0 {
                used_at = Instant::now();
            }
            is_idle = used_at.elapsed() >= IDLE_TIMEOUT;
            if is_idle {
                locked(&cache.state).clear();
            }
            while locked(&cache.state).chunks.trim(cache.now()) {}
            let stats = locked(&cache.state).stats();
            if stats != published && daemon.announce(|status| status.cache = stats).await.is_ok() {
                published = stats;
            }
        }
    }
}

/// One reader's access to the cache.
struct Handle {
    cache: Arc<Cache>,
    reader: cache::Reader,
}

impl Handle {
    fn new(cache: Arc<Cache>) -> Handle {
        let mut state = locked(&cache.state);
        state.open_readers += 1;
        state.last_reader += 1;
        let reader = cache::Reader(state.last_reader);
        drop(state);
        cache.opened.notify_one();
        Handle { cache, reader }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        locked(&self.cache.state).open_readers -= 1;
    }
}

impl repository::ChunkCache for Handle {
    fn get_decoded(&self, key: &str) -> Option<Bytes> {
        let mut state = locked(&self.cache.state);
        let key = Arc::<str>::from(key);
        state.chunks.touch(&key, self.reader);
        let recent = state.recent.iter().find(|(other, _)| *other == key).map(|(_, chunk)| chunk.clone());
        let chunk = recent.or_else(|| state.chunks.get(self.cache.now(), &key, self.reader));
        match &chunk {
            Some(chunk) => state.remember(key, chunk.clone()),
            // Read-ahead has no such variable.
            None => _ = HAS_MISSED.try_with(|has_missed| has_missed.set(true)),
        }
        chunk
    }

    fn put_decoded(&self, key: &str, chunk: Bytes) {
        let mut state = locked(&self.cache.state);
        let key = Arc::<str>::from(key);
        state.chunks.insert(self.cache.now(), key.clone(), chunk.clone(), self.reader);
        state.remember(key, chunk);
    }

    fn get_sealed<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Option<Bytes>> {
        let state = locked(&self.cache.state);
        let (sender, receiver) = oneshot::channel();
        if let Some(redis) = &state.redis {
            redis.get(vec![state.shared_name(key)], |values| drop(sender.send(values)));
        }
        Box::pin(async {
            let object = timeout(2 * REDIS_TIMEOUT, receiver).await.ok()?.ok()?.pop()??;
            locked(&self.cache.state).counters.redis_hit_bytes += object.len() as u64;
            Some(object.into())
        })
    }

    fn put_sealed<'a>(&'a self, key: &'a str, object: Bytes) -> BoxFuture<'a, ()> {
        let mut state = locked(&self.cache.state);
        state.counters.fetched_bytes += object.len() as u64;
        if let Some(redis) = state.redis.as_ref().filter(|_| object.len() <= SHARED_OBJECT_MAX) {
            redis.put(vec![(state.shared_name(key), object.into())]);
        }
        Box::pin(async {})
    }
}

/// An open backup that is read through the cache.
pub struct CachedReader {
    cache: Arc<Cache>,
    reader: Arc<repository::Reader>,
    position: Mutex<ReadAhead>,
}

impl CachedReader {
    /// Returns the underlying reader, for everything but reading data.
    #[must_use]
    pub fn inner(&self) -> &repository::Reader {
        &self.reader
    }

    /// Reads exactly `length` bytes. If the reads are sequential, the next chunks are loaded in the background.
    ///
    /// # Errors
    ///
    /// Fails like [`repository::Reader::read_at`].
    pub async fn read_at(&self, offset: u64, length: usize) -> repository::Result<Bytes> {
        self.read_ahead(offset, offset.saturating_add(length as u64));
        let read = async { (self.reader.read_at(offset, length).await, HAS_MISSED.with(Cell::get)) };
        let (result, has_missed) = HAS_MISSED.scope(Cell::new(false), read).await;
        if result.is_ok() && !has_missed {
            locked(&self.cache.state).counters.hit_bytes += length as u64;
        }
        result
    }

    fn read_ahead(&self, start: u64, end: u64) {
        let chunk_size = self.reader.chunk_size();
        let size = self.reader.size();
        let window =
            Window { length: locked(&self.cache.state).read_ahead_bytes, entry: chunk_size, end: size };
        let Some(ahead) = locked(&self.position).advance(start.min(size)..end.min(size), window) else {
            return;
        };
        for chunk in ahead.start.div_ceil(chunk_size)..ahead.end.div_ceil(chunk_size) {
            let Ok(permit) = self.cache.prefetches.clone().try_acquire_owned() else { return };
            let reader = self.reader.clone();
            // An error is reported if the client gets as far as this chunk.
            tokio::spawn(async move { drop((reader.prefetch(chunk * chunk_size).await, permit)) });
        }
    }
}
