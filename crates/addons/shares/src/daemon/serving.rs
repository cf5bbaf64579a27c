//! One share on this host, from the leader's order until its device is removed.
//!
//! The device holds its requests while it is fenced or out of space. Every attempt therefore ends in this order: the gate
//! closes, nfs-ganesha is killed, and only then does the removal of the device fail the requests. No client sees that.

use super::bridge::Bridge;
use super::{Daemon, Options, floating};
use crate::{Contents, Error, Restart, Server, Settings, Status};
use anyhow::Context;
use grpc::v1::{RefusedClient, ShareOrder, ShareReport};
use kernel_devices::{Mapping, Phase};
use os::locked;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

/// How often the state of the device and of the server is read.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long an unmount may take before the device is taken away. Clients repeat the writes that are lost then.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// After this many failures in a row, another host should try.
const FAILURES_MAX: u32 = 3;
/// The pause between attempts from then on.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A server that has run for this long ends a series of failures.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// How long a refused client is reported, and how many are at most.
const REFUSAL_SHOWN_FOR: Duration = Duration::from_secs(600);
const REFUSALS_MAX: usize = 16;

type Mapped = Result<kernel_devices::Status, kernel_devices::Error>;

/// One round of one share.
pub struct Serving {
    pub id: u64,
    pub round: u64,
    pub name: String,
    /// The latest order. It is `None` once the serving must end, which is final.
    pub order: watch::Sender<Option<ShareOrder>>,
    notes: Mutex<Notes>,
}

/// The contents of the next report.
#[derive(Default)]
struct Notes {
    server: Option<Status>,
    /// The number of connections of each client.
    clients: BTreeMap<String, usize>,
    host_failure: Option<String>,
    file_system_failure: Option<String>,
    address: Option<floating::Problem>,
    /// Whether the current attempt has responded to clients.
    has_served: bool,
    restart: Option<Restart>,
    /// The machines that the floating address has refused, each with the time and the reason of its latest refusal.
    refused: BTreeMap<IpAddr, (Instant, &'static str)>,
}

/// Counts a client as connected until it is dropped.
pub struct Connected<'a> {
    serving: &'a Serving,
    client: String,
}

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        let clients = &mut locked(&self.serving.notes).clients;
        clients.entry(self.client.clone()).and_modify(|count| *count -= 1);
        clients.retain(|_, count| *count > 0);
    }
}

impl Serving {
    pub fn new(order: ShareOrder) -> Serving {
        Serving {
            id: order.id,
            round: order.round,
            name: order.name.clone(),
            order: watch::Sender::new(Some(order)),
            notes: Mutex::default(),
        }
    }

    /// Replaces the order, unless the serving is ending.
    pub fn update(&self, order: Option<ShareOrder>) {
        self.order.send_if_modified(|current| {
            let is_new = current.is_some() && *current != order;
            if is_new {
                *current = order;
            }
            is_new
        });
    }

    pub fn count_client(&self, client: String) -> Connected<'_> {
        *locked(&self.notes).clients.entry(client.clone()).or_default() += 1;
        Connected { serving: self, client }
    }

    pub fn note_address(&self, problem: Option<floating::Problem>) {
        locked(&self.notes).address = problem;
    }

    /// Notes why the floating address has refused a machine, or with `None` that it has admitted it.
    pub fn note_refusal(&self, client: IpAddr, reason: Option<&'static str>) {
        let refused = &mut locked(&self.notes).refused;
        refused.remove(&client);
        if let Some(reason) = reason {
            refused.insert(client, (Instant::now(), reason));
        }
        if refused.len() > REFUSALS_MAX
            && let Some((&oldest, _)) = refused.iter().min_by_key(|(_, (at, _))| *at)
        {
            refused.remove(&oldest);
        }
    }

    /// Notes a restart of nfs-ganesha for the cluster's event log.
    pub fn note_restart(&self, restart: Restart) {
        locked(&self.notes).restart = Some(restart);
    }

    pub fn report(&self) -> ShareReport {
        let mut notes = locked(&self.notes);
        notes.refused.retain(|_, (at, _)| at.elapsed() < REFUSAL_SHOWN_FOR);
        let (unusable, taken) = match notes.address.clone() {
            Some(floating::Problem::Host(text)) => (Some(text), None),
            Some(floating::Problem::Taken(text)) => (None, Some(text)),
            None => (None, None),
        };
        let server = notes.server.as_ref();
        let space = server.and_then(|server| server.space);
        let refusal = |(address, (_, reason)): (&IpAddr, &(Instant, &str))| RefusedClient {
            address: address.to_string(),
            reason: (*reason).into(),
        };
        ShareReport {
            id: self.id,
            round: self.round,
            serving: server.is_some_and(|server| server.is_serving),
            clients: notes.clients.keys().cloned().collect(),
            host_failure: notes.host_failure.clone().or(unusable).unwrap_or_default(),
            file_system_failure: notes.file_system_failure.clone().unwrap_or_default(),
            warning: server.and_then(|server| server.warning.clone()).or(taken).unwrap_or_default(),
            available: space.map(|space| space.available_bytes),
            available_inodes: space.map(|space| space.available_inodes),
            inodes: space.map(|space| space.inodes),
            restarted_ms: notes.restart.as_ref().map(|restart| restart.time_ms),
            restart_reason: notes.restart.as_ref().map(|restart| restart.reason.clone()).unwrap_or_default(),
            refused: notes.refused.iter().map(refusal).collect(),
        }
    }

    async fn ended(&self) {
        let _ = self.order.subscribe().wait_for(Option::is_none).await;
    }

    /// Serves the share until its order ends, and starts again after each failure.
    pub(super) async fn run(&self, daemon: &Daemon) {
        let share = &self.name;
        let mut failures = 0;
        loop {
            let start = Instant::now();
            let Err(error) = self.attempt(daemon).await else { break };
            tracing::warn!(share, %error, "the share is not served");
            failures = if start.elapsed() > STABLE_AFTER { 1 } else { failures + 1 };
            if let Error::FileSystem(_) = error {
                locked(&self.notes).file_system_failure = Some(error.to_string());
                daemon.changed.notify_one();
                self.ended().await;
                break;
            }
            // No client notices the end of a server that has never responded.
            if std::mem::take(&mut locked(&self.notes).has_served) {
                self.note_restart(Restart::now(error.to_string()));
            }
            let has_given_up = failures >= FAILURES_MAX;
            locked(&self.notes).host_failure = has_given_up.then(|| error.to_string());
            let pause = if has_given_up { SLOW_RETRY_INTERVAL } else { RETRY_INTERVAL };
            if timeout(pause, self.ended()).await.is_ok() {
                break;
            }
        }
        tracing::info!(share, "no longer serving the share");
    }

    /// Maps the volume and serves it, until the order ends or something fails. The device is gone afterwards.
    async fn attempt(&self, daemon: &Daemon) -> Result<(), Error> {
        let Some(order) = self.order.borrow().clone() else { return Ok(()) };
        let options = &daemon.options;
        let mapping = || Mapping::new(&options.blockd_socket, &self.name).map_err(device_error);
        let wanted = kernel_devices::Options::for_share(
            &order.published_to,
            options.metad_socket.clone(),
            options.run_dir(),
        );
        let mapper = mapping()?;
        let mut pending = Some(spawn_blocking(move || mapper.map(wanted, false)));
        let mut server = None;
        let result = tokio::select! {
            biased;
            () = self.ended() => Ok(()),
            error = self.serve(daemon, &order, &mut pending, &mut server) => Err(error),
        };

        locked(&self.notes).server = None;
        self.note_address(None);
        if let Some(server) = server
            && let Ok(Err(error)) = timeout(UNMOUNT_TIMEOUT, server.stop()).await
        {
            tracing::warn!(share = self.name, %error, "removing the device of a mounted file system");
        }
        // The mapping may begin only after the first removal has looked for it.
        while pending.as_ref().is_some_and(|mapping| !mapping.is_finished()) {
            remove_device(options, &self.name).await;
            sleep(CHECK_INTERVAL).await;
        }
        remove_device(options, &self.name).await;
        result
    }

    /// Returns when the server has failed. It leaves the server in `slot`, even if the future is dropped.
    async fn serve(
        &self,
        daemon: &Daemon,
        order: &ShareOrder,
        pending: &mut Option<JoinHandle<Mapped>>,
        slot: &mut Option<Server>,
    ) -> Error {
        let mapped =
            pending.as_mut().expect("the mapping has begun").await.expect("a panic aborts the process");
        *pending = None;
        let proof =
            Mapping::new(&daemon.options.blockd_socket, &self.name).map(|mapping| mapping.proof_file());
        let settings = match mapped
            .map_err(device_error)
            .and_then(|status| settings(order, &status, proof.map_err(device_error)?))
        {
            Ok(settings) => settings,
            Err(error) => return error,
        };
        let work = async {
            let server = match Server::start(settings).await {
                Ok(server) => &*slot.insert(server),
                Err(error) => return error,
            };
            let gate = match Bridge::open(&daemon.worker.link, self, server).await {
                Ok(gate) => gate,
                Err(error) => return error,
            };
            tracing::info!(share = self.name, "serving the share");
            tokio::select! {
                error = server.failure() => error,
                error = gate.run() => error,
                never = self.keep_noting(daemon, server) => match never {},
                never = floating::serve(self, &gate) => match never {},
            }
        };
        tokio::select! {
            error = work => error,
            error = self.device_failure(&daemon.options) => error,
        }
    }

    async fn keep_noting(&self, daemon: &Daemon, server: &Server) -> std::convert::Infallible {
        loop {
            let status = server.status();
            let is_serving = status.is_serving;
            if let Some(restart) = status.restart.clone() {
                self.note_restart(restart);
            }
            let previous = locked(&self.notes).server.replace(status);
            if is_serving && !previous.is_some_and(|previous| previous.is_serving) {
                locked(&self.notes).host_failure = None;
                locked(&self.notes).has_served = true;
                daemon.changed.notify_one();
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Waits until the device can never work again. It holds its requests, so the server itself only sees a pause.
    async fn device_failure(&self, options: &Options) -> Error {
        loop {
            sleep(CHECK_INTERVAL).await;
            match Mapping::new(&options.blockd_socket, &self.name).and_then(|mapping| mapping.status()) {
                Ok(Some(status)) if matches!(status.record.phase, Phase::Fenced | Phase::Failed) => {
                    let reason = status.record.problem.map(|problem| problem.to_string());
                    return Error::Device(reason.unwrap_or_else(|| format!("it is {}", status.record.phase)));
                }
                Ok(None) => return Error::Device("another program has removed it".into()),
                // An unreadable record says nothing about the device.
                Ok(Some(_)) | Err(_) => {}
            }
        }
    }
}

fn device_error(error: kernel_devices::Error) -> Error {
    Error::Device(format!("cannot map the volume: {error}"))
}

fn settings(order: &ShareOrder, status: &kernel_devices::Status, proof: PathBuf) -> Result<Settings, Error> {
    // An administrator's device of an earlier volume with this name is not the share.
    let device = status.record.device.filter(|_| status.record.options.is_share());
    let device = device.ok_or_else(|| Error::Host(format!("another device has the name {}", order.name)))?;
    let identity = order.identity.as_slice().try_into().map(u128::from_be_bytes);
    Ok(Settings {
        device: device.path(),
        proof,
        contents: if order.is_new { Contents::New } else { Contents::Used },
        identity: identity.map_err(|_| Error::Host("the share's identity does not have 16 bytes".into()))?,
    })
}

/// Removes the device of a share, if there is one, and tries until it is gone. The next attempt must not reuse it.
async fn remove_device(options: &Options, name: &str) {
    loop {
        let socket = options.blockd_socket.clone();
        let volume = name.to_owned();
        let remove = move || {
            let mapping = Mapping::new(&socket, &volume)?;
            match mapping.status()? {
                Some(status) if status.record.options.is_share() => mapping.unmap(true, false),
                _ => Ok(()),
            }
        };
        match spawn_blocking(remove).await.expect("a panic aborts the process") {
            Ok(()) | Err(kernel_devices::Error::NotMapped | kernel_devices::Error::InvalidName) => return,
            Err(error) => {
                tracing::warn!(share = name, %error, "cannot remove the device of a share; retrying")
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Removes the devices of a previous daemon. Its servers have ended with it. Returns the names of their shares.
pub(super) async fn remove_leftovers(options: &Options) -> anyhow::Result<Vec<String>> {
    let mappings = kernel_devices::list(&options.blockd_socket).context("cannot list this host's devices")?;
    let mut removals = tokio::task::JoinSet::new();
    for status in mappings.into_iter().filter(|status| status.record.options.is_share()) {
        let options = options.clone();
        removals.spawn(async move {
            remove_device(&options, &status.name).await;
            status.name
        });
    }
    Ok(removals.join_all().await)
}
