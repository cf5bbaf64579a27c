//! Runs the calls: one at a time for each object, to their end, and with metrics and a log line.

use crate::Result;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tonic::{Code, Response, Status};

/// How long a call waits for earlier calls on its object.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

type Labels = Vec<(&'static str, String)>;

/// The object that a call changes.
pub enum Lock {
    Volume(String),
    /// A snapshot or a group snapshot.
    Snapshot(String),
    /// The call only reads.
    None,
}

pub struct Calls {
    locks: Mutex<HashMap<String, Weak<AsyncMutex<()>>>>,
    registry: Registry,
    totals: Family<Labels, Counter>,
    durations: Family<Labels, Histogram>,
    running: Family<Labels, Gauge>,
}

impl Calls {
    pub fn new() -> Calls {
        let totals = Family::default();
        let running = Family::default();
        let histogram: fn() -> Histogram = || Histogram::new(exponential_buckets(0.005, 2.0, 15));
        let durations = Family::new_with_constructor(histogram);
        let mut registry = Registry::with_prefix("blockd_csi");
        registry.register("calls", "Completed calls", totals.clone());
        registry.register("call_duration_seconds", "Duration of completed calls", durations.clone());
        registry.register("calls_running", "Calls in progress", running.clone());
        Calls { locks: Mutex::default(), registry, totals, durations, running }
    }

    pub fn metrics_page(&self) -> String {
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &self.registry)
            .expect("a String accepts any text");
        page
    }

    /// Runs `work` while it holds `lock`.
    ///
    /// tonic drops this future when the caller disconnects or times out. A call that is still waiting for its lock then
    /// never starts. A call that has started is a task of its own, so that a retry cannot run beside its remains.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        method: &'static str,
        lock: Lock,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<Response<T>> {
        let start = Instant::now();
        let object = match lock {
            Lock::Volume(name) => Some(format!("volume {name}")),
            Lock::Snapshot(name) => Some(format!("snapshot {name}")),
            Lock::None => None,
        };
        let guard = match &object {
            Some(object) => self.lock(object).await.map(Some),
            None => Ok(None),
        };
        let calls = self.clone();
        let task = tokio::spawn(async move {
            let labels = vec![("method", method.to_owned())];
            calls.running.get_or_create(&labels).inc();
            let result = match guard {
                Ok(_held) => work.await,
                Err(busy) => Err(busy),
            };
            calls.running.get_or_create(&labels).dec();
            calls.record(labels, start.elapsed(), result.as_ref().err().map_or(Code::Ok, Status::code));
            log(method, object.as_deref(), start.elapsed(), result.as_ref().err());
            result
        });
        task.await.map_err(|_| Status::unavailable("the driver is stopping"))?.map(Response::new)
    }

    async fn lock(&self, object: &str) -> Result<OwnedMutexGuard<()>> {
        let lock = {
            let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(object).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(object.into(), Arc::downgrade(&lock));
            lock
        };
        let busy = |_| Status::aborted(format!("an earlier call for {object} is still running; try again"));
        tokio::time::timeout(LOCK_TIMEOUT, lock.lock_owned()).await.map_err(busy)
    }

    fn record(&self, mut labels: Labels, duration: Duration, code: Code) {
        self.durations.get_or_create(&labels).observe(duration.as_secs_f64());
        labels.push(("code", format!("{code:?}")));
        self.totals.get_or_create(&labels).inc();
    }
}

fn log(method: &str, object: Option<&str>, duration: Duration, error: Option<&Status>) {
    let ms = duration.as_millis();
    match error {
        Some(error) => {
            tracing::warn!(method, object, ms, code = ?error.code(), cause = error.message(), "call failed")
        }
        None if object.is_some() => tracing::info!(method, object, ms, "call succeeded"),
        None => tracing::debug!(method, ms, "call succeeded"),
    }
}

/// Implements a gRPC service. Each row of `calls` has a method with its messages, the handler that the server's `run`
/// gets, and a function from the request to its [`Lock`]. The remaining methods follow the table.
macro_rules! service {
    (
        impl $module:ident::$service:ident for $server:ident;
        calls { $($method:ident($request:ident) -> $response:ident: $handler:expr, $lock:expr;)+ }
        $($remaining:tt)*
    ) => {
        #[tonic::async_trait]
        impl v1::$module::$service for $server {
            $(async fn $method(&self, request: Request<v1::$request>) -> Result<Response<v1::$response>> {
                let lock_of: fn(&v1::$request) -> Lock = $lock;
                let lock = lock_of(request.get_ref());
                self.run(stringify!($request).trim_end_matches("Request"), lock, request, $handler).await
            })+
            $($remaining)*
        }
    };
}
pub(crate) use service;

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn a_call_keeps_its_lock_after_its_caller_has_left() {
        let calls = Arc::new(Calls::new());
        let (start, started) = oneshot::channel();
        let (finish, finished) = oneshot::channel();
        let work = async {
            start.send(()).unwrap();
            finished.await.map_err(|_| Status::internal("dropped"))
        };
        tokio::select! {
            _ = calls.run("First", Lock::Volume("v".into()), work) => panic!("the call cannot have ended"),
            _ = started => {}
        }
        let lock = calls.locks.lock().unwrap()["volume v"].upgrade().unwrap();
        assert!(lock.try_lock().is_err());
        calls.run("Other", Lock::Volume("w".into()), async { Ok(()) }).await.unwrap();
        finish.send(()).unwrap();
        calls.run("Second", Lock::Volume("v".into()), async { Ok(()) }).await.unwrap();
        let page = calls.metrics_page();
        assert!(page.contains(r#"blockd_csi_calls_total{method="First",code="Ok"} 1"#), "{page}");
        let reference = include_str!("../../../../docs/reference/metrics.md");
        // OpenMetrics declares a counter without its suffix.
        let page = page.replace("_calls counter", "_calls_total counter");
        assert_eq!(os::metrics::undocumented(&page, reference), [""; 0]);
    }
}
