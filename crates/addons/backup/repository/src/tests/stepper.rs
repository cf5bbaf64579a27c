//! Runs operations one request at a time, so that a test decides how they interleave.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::*;
use tokio::sync::oneshot;

use super::{Mutex, Repository, Rng, Storage, lock};

use crate::threads::SINGLE_STEPPED;

/// Runs a test that uses this module. Timers exist but never fire.
pub fn single_stepped(test: impl FnOnce()) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let _context = runtime.enter();
    SINGLE_STEPPED.set(true);
    test();
    SINGLE_STEPPED.set(false);
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn poll_until_blocked<T>(future: &mut LocalBoxFuture<'_, T>) -> Option<T> {
    let woken = Arc::new(Woken(AtomicBool::new(true)));
    let waker = Waker::from(woken.clone());
    while woken.0.swap(false, Ordering::Relaxed) {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(value);
        }
    }
    None
}

/// Runs an operation whose requests are not held back.
pub fn complete<'a, T>(future: impl Future<Output = T> + 'a) -> T {
    poll_until_blocked(&mut (Box::pin(future) as LocalBoxFuture<'a, T>)).expect("nothing blocks it")
}

/// What happens to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Succeeds,
    Fails,
    /// It takes effect, but the caller gets an error.
    LosesResponse,
    /// A write is refused for lack of space.
    NoSpace,
}

#[derive(Debug)]
struct Request {
    description: String,
    release: oneshot::Sender<Fate>,
}

/// Holds each request back until the test releases it. Listings are not atomic, and timestamps are random.
#[derive(Clone)]
struct Gate {
    memory: Arc<InMemory>,
    waiting: Arc<Mutex<Vec<Request>>>,
    rng: Arc<Mutex<Rng>>,
    /// Whether listings report the true timestamps.
    has_clock: Arc<AtomicBool>,
}

impl Gate {
    async fn pass<T>(&self, verb: &str, path: &Path, work: impl Future<Output = Result<T>>) -> Result<T> {
        let (release, released) = oneshot::channel();
        lock(&self.waiting).push(Request { description: format!("{verb} {path}"), release });
        match released.await.unwrap() {
            Fate::Succeeds => return work.await,
            Fate::LosesResponse => drop(work.await),
            Fate::Fails => {}
            Fate::NoSpace => return Err(Error::Generic { store: "gate", source: "QuotaExceeded".into() }),
        }
        Err(Error::Generic { store: "gate", source: "injected failure".into() })
    }

    async fn listing(self, prefix: Path) -> Result<Vec<Result<ObjectMeta>>> {
        let snapshot = async || self.memory.list(Some(&prefix)).try_collect::<Vec<_>>().await;
        let mut objects = self.pass("list", &prefix, snapshot()).await?;
        let later = self.pass("end-list", &prefix, snapshot()).await?;
        // Only an object that exists from the beginning to the end of a listing must be in it.
        let mut rng = lock(&self.rng);
        match rng.below(4) {
            0 => {}
            1 => objects = later,
            _ => objects.retain(|object| later.iter().any(|other| other.location == object.location)),
        }
        for object in objects.iter_mut().filter(|_| !self.has_clock.load(Ordering::Relaxed)) {
            object.last_modified = (UNIX_EPOCH + Duration::from_secs(rng.below(1000) as u64)).into();
            // Mostly, uploads seem older than the runs. A prune then lists them as garbage.
            if object.location.as_ref().starts_with("data/") && !rng.one_in(8) {
                object.last_modified = UNIX_EPOCH.into();
            }
        }
        Ok(objects.into_iter().map(Ok).collect())
    }
}

impl std::fmt::Debug for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Gate")
    }
}

impl std::fmt::Display for Gate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Gate")
    }
}

#[async_trait]
impl ObjectStore for Gate {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        assert_eq!(options.mode, PutMode::Overwrite, "conditional writes are not available everywhere");
        let verb = if payload.content_length() == 0 { "put-empty" } else { "put" };
        self.pass(verb, path, self.memory.put_opts(path, payload, options)).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.pass("get", path, self.memory.get_opts(path, options)).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let gate = self.clone();
        let delete = move |path: Path| {
            let gate = gate.clone();
            async move { gate.pass("delete", &path, gate.memory.delete(&path)).await.map(|()| path.clone()) }
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let listing = self.clone().listing(prefix.cloned().unwrap_or_default());
        stream::once(listing).map_ok(stream::iter).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        unreachable!("only `init` uses it")
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("objects are written in one piece")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("objects are never copied")
    }
}

/// One operation on its own host. Dropping it kills it.
pub struct Process {
    future: Option<LocalBoxFuture<'static, ()>>,
    gate: Gate,
}

impl Process {
    pub fn start(
        repository: &Repository,
        memory: &Arc<InMemory>,
        seed: u64,
        operation: impl AsyncFnOnce(Repository) + 'static,
    ) -> Self {
        let rng = Arc::new(Mutex::new(Rng::new(seed)));
        let gate = Gate { memory: memory.clone(), waiting: Arc::default(), rng, has_clock: Arc::default() };
        let storage = Arc::new(Storage::new(Arc::new(gate.clone()), "gate"));
        let repository = Repository { storage, seen: Arc::default(), ..repository.without_cached_tables() };
        let mut process = Self { future: Some(Box::pin(async move { operation(repository).await })), gate };
        process.advance();
        process
    }

    pub fn is_finished(&self) -> bool {
        self.future.is_none()
    }

    /// Whether the description of the oldest waiting request starts with `prefix`.
    pub fn is_about_to(&self, prefix: &str) -> bool {
        lock(&self.gate.waiting).first().is_some_and(|request| request.description.starts_with(prefix))
    }

    pub fn is_about_to_write(&self) -> bool {
        self.is_about_to("put") || self.is_about_to("delete")
    }

    /// Releases one of the waiting requests, runs until all wait again, and describes the request.
    pub fn step(&mut self, fate: Fate) -> String {
        self.step_with(|_| fate)
    }

    /// Like [`Process::step`], with a fate that depends on the description.
    pub fn step_with(&mut self, fate: impl FnOnce(&str) -> Fate) -> String {
        let mut waiting = lock(&self.gate.waiting);
        assert!(!waiting.is_empty(), "the operation is deadlocked");
        let index = lock(&self.gate.rng).below(waiting.len());
        let request = waiting.remove(index);
        drop(waiting);
        request.release.send(fate(&request.description)).unwrap();
        self.advance();
        request.description
    }

    fn advance(&mut self) {
        if poll_until_blocked(self.future.as_mut().unwrap()).is_some() {
            self.future = None;
        }
        lock(&self.gate.waiting).retain(|request| !request.release.is_closed());
    }
}

/// Runs an operation in a new process, and returns the number of its requests.
pub fn count_requests(
    repository: &Repository,
    memory: &Arc<InMemory>,
    operation: impl AsyncFnOnce(Repository) + 'static,
) -> usize {
    let mut process = Process::start(repository, memory, 0, operation);
    process.gate.has_clock.store(true, Ordering::Relaxed);
    let mut requests = 0;
    while !process.is_finished() {
        requests += usize::from(!process.step(Fate::Succeeds).starts_with("end-list"));
    }
    requests
}
