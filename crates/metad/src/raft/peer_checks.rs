//! Sends the checks that `fitness` asks for, and carries out its decisions.
//!
//! Nothing here waits for the disk or for Raft's core task, which stops while it writes. The checks have their own
//! connections, because a large message that is lost blocks all later messages of its connection.

use super::database::Db;
use super::election::Elections;
use super::fitness::{Check, SLOW_MS, TICK};
use super::network::{Transport, connect};
use super::types::{MetadId, Raft};
use crate::driver::Driver;
use grpc::v1::CheckPeerRequest;
use grpc::v1::raft_service_client::RaftServiceClient;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::transport::Channel;

/// This is more than a jumbo frame, and less than TCP's initial window.
const PADDING_BYTES: usize = 10 << 10;
const CHECK_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The address of a peer, and the connection on which its latest check has passed.
type Connection = Option<(String, RaftServiceClient<Channel>)>;

#[derive(Clone)]
pub struct PeerChecks {
    pub raft: Raft,
    pub transport: Transport,
    pub elections: Elections,
    pub driver: Driver,
    pub db: Db,
}

impl PeerChecks {
    /// Never returns.
    pub async fn run(self) {
        // A connection is locked while its check is in flight.
        let mut connections = BTreeMap::<MetadId, Arc<Mutex<Connection>>>::new();
        let mut tasks = JoinSet::new();
        loop {
            tokio::time::sleep(os::until_tick(TICK)).await;
            while tasks.try_join_next().is_some() {}
            let metrics = self.raft.metrics().borrow().clone();
            let unanswered = self.transport.responsiveness.unresponsive(Instant::now(), TICK);
            let successor = self.transport.assess(&metrics, |fitness, own| fitness.tick(own, unanswered));
            connections.retain(|id, _| metrics.membership_config.voter_ids().any(|voter| voter == *id));
            for check in self.transport.assess(&metrics, |fitness, own| fitness.due_checks(own)) {
                if let Ok(connection) = connections.entry(check.to).or_default().clone().try_lock_owned() {
                    tasks.spawn(self.clone().check(check, connection));
                }
            }
            let disk_delay_ms = self.transport.disk.delay_ms();
            if let Some(successor) = successor {
                tracing::warn!(
                    successor,
                    disk_delay_ms,
                    "giving way to a metadata server with a better disk, network or clock"
                );
                tasks.spawn(self.elections.clone().give_way(metrics, successor));
            }
            // An idle cluster would show the disk's recovery only with its next command.
            if disk_delay_ms >= SLOW_MS {
                self.db.test_disk();
            }
            self.inform_driver();
        }
    }

    /// Tells the failure detector until when this metad is known to have worked.
    fn inform_driver(&self) {
        let connected_at =
            self.transport.assess(&self.raft.metrics().borrow(), |fitness, own| fitness.connected_at(own));
        if let Some(at) = connected_at {
            self.driver.note_working(at.min(Instant::now() - self.transport.disk.pending()));
        }
    }

    async fn check(self, check: Check, mut connection: OwnedMutexGuard<Connection>) {
        let Some(address) = self.transport.address_of(check.to) else { return };
        let kept = connection.take().filter(|(known, _)| *known == address).map(|(_, client)| client);
        let Some(client) = kept.or_else(|| connect(&self.transport, check.to, &address)) else { return };
        let limit = CHECK_TIMEOUT_MIN.max(Duration::from_millis(3 * self.raft.config().election_timeout_min));
        let outcome = timeout(limit, self.send(client.clone(), check, PADDING_BYTES)).await;
        let has_passed = outcome == Ok(true);
        self.transport.fitness().on_check(Instant::now(), check.to, has_passed);
        if has_passed {
            *connection = Some((address, client));
            return self.inform_driver();
        }
        // After a timeout, a small message distinguishes a faulty link from a dead peer.
        if outcome.is_err()
            && let Some(client) = connect(&self.transport, check.to, &address)
            && timeout(limit, self.send(client, Check { keeps_leading: false, ..check }, 0)).await == Ok(true)
        {
            return;
        }
        self.transport.fitness().on_silence(Instant::now(), check.to);
    }

    /// Returns whether the peer has responded.
    async fn send(&self, mut client: RaftServiceClient<Channel>, check: Check, padding_bytes: usize) -> bool {
        let Check { to, keeps_leading, test_disk } = check;
        let envelope = Some(self.transport.envelope(to));
        let request =
            CheckPeerRequest { envelope, padding: vec![0; padding_bytes], keeps_leading, test_disk };
        let Ok(response) = client.check_peer(request).await else { return false };
        let condition = response.into_inner().condition.unwrap_or_default();
        self.transport.fitness().on_condition(Instant::now(), to, condition);
        true
    }
}
