//! Relays requests for files to the daemons of the package `blockd-files`, and their responses back.
//!
//! A daemon has no port. It polls the leader for work, and passes on its response part by part. The leader holds at most
//! three parts of a response, so a slow client slows the daemon down. Nothing here survives a change of leader, which
//! fails the request. See `docs/design/files.md`.

use crate::access::gate;
use crate::rpc::execute::ClusterRpc;
use crate::rpc::internal;
use crate::rpc::routes::Routes;
use crate::rpc::watch::stream_permit;
use errors::{ErrorCode, Failure};
use grpc::error::refusal;
use os::locked;
use schema::v1::file_work::Request;
use schema::{audit, rpc, v1};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The longest wait within one call. It is below the clients' timeout for one attempt.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// A daemon that has not polled for this long gets no more work.
const PRESENCE_TIMEOUT: Duration = Duration::from_secs(6);
/// A request fails if its daemon sends nothing for this long. A daemon that is working sends a part every two seconds.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// A client that accepts no part for this long loses its response, so that the daemon's appliance becomes free.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two checks whether a disk from the trash has been sealed.
const SEAL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a request renews the hidden snapshots that it reads. The leader drops them a minute after the last renewal.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The longest path that Linux accepts, with every byte escaped.
const PATH_MAX: usize = 4 * 4096;

type Parts = ReceiverStream<Result<v1::FilePart, Status>>;

/// The daemons that are present, and the requests in progress.
#[derive(Default)]
pub struct Relay {
    state: Mutex<State>,
    has_work: Notify,
    has_daemon: Notify,
}

#[derive(Default)]
struct State {
    /// By the name of their caller, such as `root@node01`.
    daemons: BTreeMap<String, Daemon>,
    /// The receivers of the answers, by the ID of the work.
    requests: BTreeMap<u64, mpsc::Sender<v1::AnswerFileWorkRequest>>,
}

struct Daemon {
    polled_at: Instant,
    queue: VecDeque<v1::FileWork>,
}

pub fn register(routes: &mut Routes) {
    routes.stream(rpc::ListFiles, |metad, request| relay(metad, Request::List(request)));
    routes.stream(rpc::GetFile, |metad, request| relay(metad, Request::Get(request)));
    routes.stream(rpc::ListFileVersions, |metad, request| relay(metad, Request::Versions(request)));
    routes.unary(rpc::TakeFileWork, take_work);
    routes.unary(rpc::AnswerFileWork, answer);
}

impl Relay {
    /// Queues the work for a daemon, and returns that daemon's host. Returns `None` if no daemon is present.
    fn assign(&self, guest: &str, work: &v1::FileWork) -> Option<String> {
        let mut state = locked(&self.state);
        state.daemons.retain(|_, daemon| daemon.polled_at.elapsed() < PRESENCE_TIMEOUT);

        // The same guest always gets the same daemon, whose appliance may still be running.
        let (caller, daemon) =
            state.daemons.iter_mut().max_by_key(|(caller, _)| audit::hash(&[caller, guest]))?;
        daemon.queue.push_back(work.clone());
        self.has_work.notify_waiters();
        Some(caller.rsplit('@').next().unwrap_or(caller).to_owned())
    }

    /// Notes that a daemon is present, and returns its next work.
    fn poll(&self, caller: &str) -> Option<v1::FileWork> {
        let polled_at = Instant::now();
        let mut state = locked(&self.state);
        let daemon =
            state.daemons.entry(caller.into()).or_insert(Daemon { polled_at, queue: VecDeque::new() });
        daemon.polled_at = polled_at;
        self.has_daemon.notify_waiters();
        daemon.queue.pop_front()
    }
}

/// One request on its way. Dropping it makes the daemon stop.
struct Exchange {
    relay: Arc<Relay>,
    id: u64,
    host: String,
    answers: mpsc::Receiver<v1::AnswerFileWorkRequest>,
    next_sequence: u64,
}

impl Exchange {
    async fn start(relay: Arc<Relay>, guest: &str, work: v1::FileWork) -> Result<Exchange, Status> {
        let (sender, answers) = mpsc::channel(1);
        locked(&relay.state).requests.insert(work.id, sender);
        let mut exchange =
            Exchange { relay: relay.clone(), id: work.id, host: String::new(), answers, next_sequence: 0 };

        // The daemons have not polled a new leader yet.
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let arrival = relay.has_daemon.notified();
            if let Some(host) = relay.assign(guest, &work) {
                exchange.host = host;
                return Ok(exchange);
            }
            if timeout_at(deadline, arrival).await.is_err() {
                let failure = Failure::new(ErrorCode::NO_FILE_DAEMON, "no host can browse files")
                    .cause("no host that is up runs the daemon of the package blockd-files")
                    .fix("on one storage host, run: apt install --no-install-recommends blockd-files");
                return Err(refusal(failure));
            }
        }
    }

    /// Waits for the next part of the response.
    async fn next(&mut self) -> Result<v1::FilePart, Status> {
        loop {
            let Ok(Some(answer)) = timeout(SILENCE_TIMEOUT, self.answers.recv()).await else {
                return Err(broken(&format!("blockd-files on {} has stopped responding", self.host)));
            };
            // The daemon repeats an answer whose acknowledgement was lost.
            if answer.sequence < self.next_sequence {
                continue;
            }
            if answer.sequence > self.next_sequence {
                return Err(broken("a part of the response is missing"));
            }

            self.next_sequence += 1;
            return match answer.failure {
                Some(detail) => Err(refusal(detail.into())),
                None => Ok(answer.part.unwrap_or_default()),
            };
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        locked(&self.relay.state).requests.remove(&self.id);
    }
}

fn broken(cause: &str) -> Status {
    let failure = Failure::new(ErrorCode::FILE_TRANSFER_BROKEN, "the reading of files was interrupted");
    refusal(failure.cause(cause).fix("repeat the request"))
}

/// Asks the leader's service for the disks, which also checks the caller's rights.
async fn find_points(metad: &ClusterRpc, name: &str, point: &str) -> Result<Vec<v1::PointDisks>, Status> {
    let request = v1::FindPointDisksRequest { name: name.into(), point: point.into() };
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let found = metad.members.call(rpc::FindPointDisks, request.clone()).await?;
        if !found.points.is_empty() {
            return Ok(found.points);
        }
        if Instant::now() > deadline {
            return Err(broken("the disks of this point are still being prepared"));
        }
        sleep(SEAL_INTERVAL).await;
    }
}

async fn relay(metad: ClusterRpc, request: Request) -> Result<Parts, Status> {
    let (name, point, path) = match request.clone() {
        Request::List(list) => (list.name, Some(list.point), list.path),
        Request::Get(get) => (get.name, Some(get.point), get.path),
        Request::Versions(versions) => (versions.name, None, versions.path),
    };
    if point.as_ref().is_some_and(String::is_empty) || path.len() > PATH_MAX {
        return Err(refusal(schema::request::malformed("its point is empty, or its path is too long")));
    }

    let permit = stream_permit()?;
    let points = find_points(&metad, &name, &point.unwrap_or_default()).await?;
    let mut download =
        gate::caller().filter(|_| matches!(request, Request::Get(_))).map(|caller| audit::Entry {
            object: name.clone(),
            detail: format!("point {}, path {path}", points[0].id),
            result: audit::OK.into(),
            ..caller.entry
        });
    let has_hidden_snapshots = matches!(points[0].kind(), v1::PointKind::Trash | v1::PointKind::Replaced);
    let renewed_point = has_hidden_snapshots.then(|| points[0].id.clone());
    let work = v1::FileWork { id: os::random_u64().map_err(internal)?, points, request: Some(request) };
    let mut exchange = Exchange::start(metad.files.clone(), &name, work).await?;

    let (sender, parts) = mpsc::channel(1);
    gate::spawn(async move {
        let _permit = permit;
        let mut renewed_at = Instant::now();
        loop {
            // If the point has gone, the daemon's next read fails and says so.
            if let Some(point) = &renewed_point
                && renewed_at.elapsed() >= RENEW_INTERVAL
            {
                let _ = find_points(&metad, &name, point).await;
                renewed_at = Instant::now();
            }

            let mut result = exchange.next().await;
            if metad.leadership.check().is_err() {
                result = Err(broken("the cluster leader has changed"));
            }
            // The caller gets nothing after its revocation.
            result = gate::check_again(&metad.driver.roster()).and(result);

            if result.as_ref().is_ok_and(|part| part.start.is_some())
                && let Some(entry) = download.take()
            {
                metad.driver.recorder.record(entry);
            }
            let is_last = !result.as_ref().is_ok_and(|part| part.end.is_none());
            if sender.send_timeout(result, CLIENT_TIMEOUT).await.is_err() || is_last {
                return;
            }
        }
    });
    Ok(ReceiverStream::new(parts))
}

async fn take_work(metad: ClusterRpc, _: v1::TakeFileWorkRequest) -> Result<v1::TakenFileWork, Status> {
    metad.leadership.check()?;
    let caller = gate::caller().map(|caller| caller.entry.caller).unwrap_or_default();
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let arrival = metad.files.has_work.notified();
        let work = metad.files.poll(&caller);
        if work.is_some() || timeout_at(deadline, arrival).await.is_err() {
            return Ok(v1::TakenFileWork { work });
        }
    }
}

async fn answer(
    metad: ClusterRpc,
    answer: v1::AnswerFileWorkRequest,
) -> Result<v1::FileWorkAnswered, Status> {
    metad.leadership.check()?;
    let receiver = locked(&metad.files.state).requests.get(&answer.id).cloned();
    let Some(receiver) = receiver else {
        return Ok(v1::FileWorkAnswered { is_abandoned: true, is_deferred: false });
    };

    let sent = receiver.send_timeout(answer, WAIT_MAX).await;
    Ok(v1::FileWorkAnswered {
        is_deferred: matches!(sent, Err(SendTimeoutError::Timeout(_))),
        is_abandoned: matches!(sent, Err(SendTimeoutError::Closed(_))),
    })
}
