//! Tests of a Raft group of real metads in one process: elections, failover, snapshots, membership changes,
//! restarts and backups.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use client::control::{Control, Rpc};
use grpc::pki::{Credential, Key, Tls, Token};
use grpc::tls::Security;
use grpc::v1::cluster_service_client::ClusterServiceClient;
use grpc::v1::local_service_client::LocalServiceClient;
use grpc::v1::node_service_client::NodeServiceClient;
use grpc::v1::raft_service_client::RaftServiceClient;
use grpc::v1::{self, MetadMember};
use metad::config::Config;
use metad::host::Host;
use metad::raft::types::Raft;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};

mod access;
mod addresses;
mod departures;
mod handover;
mod partial_faults;
mod restored;
mod roles;
mod volumes;

const TIMEOUT: Duration = Duration::from_secs(60);
const KEEPALIVE: Duration = Duration::from_secs(20);

struct TestMetad {
    id: u64,
    address: String,
    state_dir: PathBuf,
    raft: Box<dyn Fn() -> Option<Raft> + Send + Sync>,
    database_lock: Box<dyn Fn() -> Option<redb::WriteTransaction> + Send + Sync>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<anyhow::Result<()>>,
    _runtime: OwnRuntime,
}

/// The runtime of one metad. Dropping it ends all tasks and connections of that metad, as the end of a process does.
///
/// On a shared runtime, a half-open connection from a stopped peer would keep the database open forever.
struct OwnRuntime(Option<tokio::runtime::Runtime>);

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        // The usual drop waits, which is not allowed within a test's runtime.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

async fn start(dir: &Path, id: u64) -> TestMetad {
    start_at(dir, id, "127.0.0.1").await
}

async fn start_at(dir: &Path, id: u64, ip: &str) -> TestMetad {
    start_configured(dir, id, ip, "").await
}

async fn start_configured(dir: &Path, id: u64, ip: &str, config: &str) -> TestMetad {
    let text = format!("id = {id}\nstate_dir = 'm{id}'\nadmin_socket = 'm{id}/sock'\naddress = '{ip}:0'\n");
    let config = Config::parse(&(text + config), &dir.join("metad.toml")).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let handle = runtime.handle().clone();
    let _runtime = OwnRuntime(Some(runtime));

    let started = Instant::now();
    let host = loop {
        let config = config.clone();
        match handle.spawn(async move { Host::open(&config).await }).await.unwrap() {
            // The runtime of a stopped metad can hold its database for a moment.
            Err(error) if format!("{error:#}").contains("already open") && started.elapsed() < TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            result => break result.unwrap(),
        }
    };
    let address = host.address.clone();
    let raft = Box::new(host.raft());
    let database_lock = Box::new(host.database_lock());
    let (stop, stopped) = oneshot::channel();
    let task = handle.spawn(host.serve(async { drop(stopped.await) }));
    TestMetad { id, address, state_dir: config.state_dir, raft, database_lock, stop, task, _runtime }
}

/// Creates a cluster of three voters, whose leader is the first.
async fn start_three(dir: &Path) -> (TestMetad, TestMetad, TestMetad) {
    let m1 = start(dir, 1).await;
    let m2 = start(dir, 2).await;
    let m3 = start(dir, 3).await;
    m1.init_alone().await;
    m2.join_as_voter(&m1).await;
    m3.join_as_voter(&m1).await;
    (m1, m2, m3)
}

fn promote(id: u64) -> v1::AddMetadRequest {
    v1::AddMetadRequest { id, address: String::new() }
}

fn remove(id: u64) -> v1::RemoveMetadRequest {
    v1::RemoveMetadRequest { id, demote: false }
}

impl TestMetad {
    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.task.await.unwrap().unwrap();
    }
    fn raft(&self) -> Raft {
        (self.raft)().expect("the metadata server is enrolled")
    }
    fn tls(&self) -> Tls {
        Tls::new(Credential::load(&self.state_dir.join("credential.pem")).unwrap().unwrap()).unwrap()
    }
    /// Connects to this metad's port with the credential `tls`.
    fn channel(&self, tls: &Tls) -> Channel {
        grpc::tls::channel(&self.address, Security::AnyMetad(tls.clone()), KEEPALIVE).unwrap()
    }
    /// Returns a client of this metad's port, which redirects unless it is the leader.
    fn client(&self) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.channel(&self.tls()))
    }
    fn socket(&self) -> Channel {
        Endpoint::from_shared(format!("unix://{}/sock", self.state_dir.display())).unwrap().connect_lazy()
    }
    /// Returns a client of this metad's socket, which forwards to the leader.
    fn local(&self) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.socket())
    }
    /// Returns a client like those of blockctl, the backup daemon and the dashboard, which waits for a leader.
    fn control(&self) -> Control {
        Control::new(vec![format!("{}/sock", self.state_dir.display())], TIMEOUT).unwrap().patient(TIMEOUT)
    }
    fn bootstrap(&self) -> LocalServiceClient<Channel> {
        LocalServiceClient::new(self.socket())
    }
    /// Creates a cluster `t` with this metad as its only member.
    async fn init_alone(&self) -> v1::InitResponse {
        let init = v1::InitRequest { name: "t".into(), host_name: format!("m{}", self.id) };
        let created = self.bootstrap().init(init).await.unwrap().into_inner();
        // These tests choose the voters themselves.
        let manual =
            v1::SetConfigRequest { key: "auto_voters".into(), value: "off".into(), request_id: vec![9; 16] };
        self.local().set_config(manual).await.unwrap();
        created
    }
    async fn token(&self, ttl_ms: u64, node_only: bool) -> Token {
        let request = v1::TokenRequest { ttl_ms, node_only };
        self.control().call(request, Rpc::token).await.unwrap().token.parse().unwrap()
    }
    /// Enrolls this metad as a standby in the cluster of `member`.
    async fn join(&self, member: &TestMetad) {
        let token = member.token(0, false).await.to_string();
        let name = format!("m{}", self.id);
        assert_eq!(
            self.bootstrap().join(v1::JoinRequest { token, name }).await.unwrap().get_ref().id,
            self.id
        );
    }
    async fn join_as_voter(&self, member: &TestMetad) {
        self.join(member).await;
        member.control().call(promote(self.id), Rpc::add_metad).await.unwrap();
    }
    fn member(&self) -> MetadMember {
        MetadMember { id: self.id, address: self.address.clone(), voter: true, ..Default::default() }
    }
    fn is_leader(&self) -> bool {
        self.raft().metrics().borrow().current_leader == Some(self.id)
    }
}

async fn wait_until(event: &str, mut condition: impl AsyncFnMut() -> bool) {
    let started = Instant::now();
    while !condition().await {
        assert!(started.elapsed() < Duration::from_secs(60), "timed out waiting for {event}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn try_enroll(token: &Token, key: &Key, name: &str) -> Result<Credential, tonic::Status> {
    let request =
        v1::EnrollRequest { name: name.into(), address: "127.0.0.1:1".into(), ..Default::default() };
    Ok(grpc::enroll::enroll(token, key, request, None).await?.0)
}

async fn enroll_node(metad: &TestMetad, name: &str) -> Tls {
    let token = metad.token(0, true).await;
    let key = Key::generate().unwrap();
    Tls::new(try_enroll(&token, &key, name).await.unwrap()).unwrap()
}

/// Adds a node, trying each metad in turn until the leader accepts. Returns the time that this took.
async fn add_node(all: &[&TestMetad], name: &str) -> Duration {
    let started = Instant::now();
    let mut id = name.as_bytes().to_vec();
    id.resize(16, 0);
    let request = v1::AddNodeRequest {
        name: name.into(),
        zone: String::new(),
        data_address: "127.0.0.1:1".into(),
        request_id: id,
    };
    while started.elapsed() < Duration::from_secs(60) {
        for m in all {
            match m.client().add_node(request.clone()).await {
                Ok(node) => {
                    assert_eq!(node.get_ref().name, name);
                    return started.elapsed();
                }
                Err(s) => {
                    let detail = grpc::error::detail(&s).unwrap_or_default();
                    assert!([errors::ErrorCode::NOT_LEADER.number(), 1009].contains(&detail.code), "{s:?}");
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("no metadata server accepted host {name}");
}

/// Waits until the leader reports exactly these `METAD_*` health checks and this value of
/// `survives_one_node`.
async fn wait_for_status(all: &[&TestMetad], codes: &[&str], survives: bool) {
    let started = Instant::now();
    loop {
        let status = all[0].control().call(v1::StatusRequest {}, Rpc::status).await.unwrap();
        let metads: Vec<&str> =
            status.checks.iter().map(|c| c.code.as_str()).filter(|c| c.starts_with("METADATA_")).collect();
        if metads == codes && status.survives_one_node == survives {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(10), "{status:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn names(m: &TestMetad) -> Vec<String> {
    let list = m.client().list_nodes(v1::ListNodesRequest {}).await.unwrap().into_inner();
    list.nodes.into_iter().map(|n| n.name).collect()
}

fn leader<'a>(all: &[&'a TestMetad]) -> &'a TestMetad {
    all.iter().find(|m| m.is_leader()).expect("there is a leader")
}

async fn applied(m: &TestMetad, index: u64) {
    m.raft()
        .wait(Some(Duration::from_secs(10)))
        .applied_index_at_least(Some(index), "the follower catches up")
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_survives_leader_loss_and_membership_changes() {
    let dir = tempfile::tempdir().unwrap();
    let (m1, m2, m3) = start_three(dir.path()).await;
    add_node(&[&m1, &m2, &m3], "a").await;

    // Stop the leader. Another metad takes over within seconds and has the committed state.
    let mut all = vec![m1, m2, m3];
    let at = all.iter().position(TestMetad::is_leader).expect("there is a leader");
    let stopped = all.remove(at);
    let id = stopped.id;
    stopped.stop().await;
    let took = add_node(&[&all[0], &all[1]], "b").await;
    assert!(took < Duration::from_secs(5), "{took:?}");
    // The cluster status reports the stopped metad until it is back.
    wait_for_status(&[&all[0], &all[1]], &["METADATA_SERVER_DOWN"], false).await;
    // Removing a live metad must fail now, because the remaining voters could not commit the change.
    let lead = leader(&[&all[0], &all[1]]);
    for m in &all {
        assert_eq!(code(lead.client().remove_metad(remove(m.id)).await), 1914);
    }

    // The stopped metad restarts at the same address and catches up.
    let restarted = start(dir.path(), id).await;
    let index = leader(&[&all[0], &all[1]]).raft().metrics().borrow().last_applied.unwrap().index;
    applied(&restarted, index).await;
    wait_for_status(&[&all[0], &all[1]], &[], true).await;

    // Purge the log, so that a fourth metad has to receive a snapshot.
    let lead = leader(&[&all[0], &all[1]]);
    lead.raft().trigger().snapshot().await.unwrap();
    let raft = lead.raft();
    let wait = raft.wait(Some(Duration::from_secs(5)));
    wait.metrics(|m| m.snapshot.is_some_and(|s| s.index >= index), "a snapshot").await.unwrap();
    lead.raft().trigger().purge_log(index).await.unwrap();
    lead.raft().wait(Some(Duration::from_secs(5))).metrics(|m| m.purged.is_some(), "purged").await.unwrap();
    let m4 = start(dir.path(), 4).await;
    assert_eq!(code(lead.client().add_metad(promote(4)).await), 1905, "it is not enrolled");
    m4.join_as_voter(lead).await;
    let raft = m4.raft();
    let wait = raft.wait(Some(Duration::from_secs(5)));
    wait.metrics(|m| m.snapshot.is_some_and(|s| s.index >= index), "the snapshot is installed")
        .await
        .unwrap();
    lead.client().remove_metad(remove(id)).await.unwrap();
    let shown = lead.client().metad(v1::MetadRequest::default()).await.unwrap().into_inner();
    assert!(shown.members.iter().any(|m| m.id == 4 && m.voter) && shown.members.iter().all(|m| m.id != id));

    // Stop the removed metad and the leader. The new metad and one other are still a majority of the three
    // members.
    restarted.stop().await;
    let at = all.iter().position(TestMetad::is_leader).expect("there is a leader");
    all.remove(at).stop().await;
    add_node(&[&all[0], &m4], "c").await;
    assert_eq!(names(leader(&[&all[0], &m4])).await, ["a", "b", "c"]);
    all.remove(0).stop().await;
    m4.stop().await;
}

/// Returns the error code of a failed call.
fn code<T: std::fmt::Debug>(response: Result<T, tonic::Status>) -> u32 {
    grpc::error::detail(&response.unwrap_err()).expect("the status has an ErrorDetail").code
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registration_requires_the_nodes_own_id_cluster_and_version() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    let created = m1.init_alone().await;
    let mut node = NodeServiceClient::new(m1.channel(&enroll_node(&m1, "a").await));
    add_node(&[&m1], "b").await;
    let own = v1::RegisterRequest {
        node: 1,
        cluster: created.cluster,
        name: "a".into(),
        data_address: "127.0.0.1:11".into(),
        process: 1,
        level_min: proto::compat::SUPPORTED.min.0.into(),
        level_max: proto::compat::SUPPORTED.max.0.into(),
        ..Default::default()
    };
    assert_eq!(node.register(own.clone()).await.unwrap().into_inner().node, 1);
    let moved = v1::RegisterRequest { data_address: "127.0.0.1:12".into(), ..own };
    let too_old = v1::RegisterRequest { level_min: 1, level_max: 4, ..moved.clone() };
    assert_eq!(code(node.register(too_old).await), 1109);
    let too_new = v1::RegisterRequest { level_min: 99, level_max: 99, ..moved.clone() };
    m1.local().list_versions(v1::ListVersionsRequest {}).await.unwrap();
    // The survey has proposed the first level, and a later command shows that it is committed.
    add_node(&[&m1], "later").await;
    assert_eq!(code(node.register(too_new).await), 1109);
    assert_eq!(
        code(node.register(v1::RegisterRequest { cluster: vec![3; 16], ..moved.clone() }).await),
        1108
    );
    assert_eq!(code(node.register(v1::RegisterRequest { node: 2, ..moved }).await), 2101);
    assert_eq!(code(node.watch(v1::WatchRequest { node: 2, process: 1, ..Default::default() }).await), 2101);
    let nodes = m1.client().list_nodes(v1::ListNodesRequest {}).await.unwrap().into_inner().nodes;
    assert_eq!(nodes[0].data_address, "127.0.0.1:11", "refused registrations change nothing");
    m1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_at_a_wrong_address_fails_and_can_be_retried() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    let m2 = start(dir.path(), 2).await;
    m1.init_alone().await;
    m2.join(&m1).await;
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    for (address, want) in
        [("127.0.0.1", 1913), ("127.0.0.1:74o0", 1913), (&m1.address, 1904), (&closed, 1903)]
    {
        let request = v1::AddMetadRequest { id: 2, address: address.into() };
        assert_eq!(code(m1.client().add_metad(request).await), want, "{address}");
    }
    m1.client().add_metad(promote(2)).await.unwrap();
    add_node(&[&m1, &m2], "a").await;
    m1.stop().await;
    m2.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_for_another_metad_or_cluster_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    m1.init_alone().await;
    let mut peer = RaftServiceClient::new(m1.channel(&m1.tls()));
    let envelope = |to, cluster: Vec<u8>| v1::RaftEnvelope { to, from: 1, cluster, ..Default::default() };
    for (envelope, want) in [
        (envelope(7, Vec::new()), "this is metadata server 1, not 7"),
        (envelope(1, vec![5; 16]), "this metadata server belongs to another cluster"),
        (v1::RaftEnvelope { from: 2, ..envelope(1, Vec::new()) }, "metad/1 may not act as metadata server 2"),
    ] {
        let call = v1::RaftRequest { envelope: Some(envelope), payload: Vec::new() };
        assert_eq!(peer.vote(call.clone()).await.unwrap_err().message(), want);
        assert_eq!(peer.append(call).await.unwrap_err().message(), want);
    }
    let call = v1::RaftRequest { envelope: Some(envelope(1, Vec::new())), payload: vec![255; 9] };
    assert_eq!(peer.vote(call).await.unwrap_err().code(), tonic::Code::InvalidArgument);
    m1.stop().await;
}

/// Its vote could otherwise elect a leader that lacks entries which it had acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_whose_state_is_lost_neither_votes_nor_follows() {
    let dir = tempfile::tempdir().unwrap();
    let (m1, m2, m3) = start_three(dir.path()).await;
    for n in 0..20 {
        add_node(&[&m1, &m2, &m3], &format!("n{n}")).await;
    }
    let lost = if m3.is_leader() { 2 } else { 3 };
    let mut all = vec![m1];
    let mut stopped = None;
    for m in [m2, m3] {
        if m.id == lost { stopped = Some(m) } else { all.push(m) }
    }
    stopped.unwrap().stop().await;
    // The metad keeps its credential and its address, but loses its database.
    let state = dir.path().join(format!("m{lost}"));
    std::fs::remove_file(state.join("metad.redb")).unwrap();
    std::fs::remove_dir_all(state.join("snapshots")).unwrap();
    let empty = start(dir.path(), lost).await;
    let others: Vec<&TestMetad> = all.iter().collect();
    add_node(&others, "later").await;
    wait_for_status(&others, &["METADATA_SERVER_DOWN"], false).await;
    assert_eq!(empty.raft().metrics().borrow().last_log_index, None);
    let mut peer = RaftServiceClient::new(empty.channel(&all[0].tls()));
    let envelope =
        v1::RaftEnvelope { to: lost, from: 1, voter: true, last_log_index: 100, ..Default::default() };
    let call = v1::RaftRequest { envelope: Some(envelope), payload: Vec::new() };
    assert_eq!(
        peer.vote(call).await.unwrap_err().message(),
        format!("metadata server {lost} has lost its state_dir")
    );
    // The remedy is to remove it and to add a metad with a new id.
    let leader = leader(&others);
    leader.client().remove_metad(remove(lost)).await.unwrap();
    empty.stop().await;
    std::fs::remove_dir_all(&state).unwrap();
    let new = start(dir.path(), 4).await;
    new.join_as_voter(leader).await;
    wait_for_status(&others, &[], true).await;
    for m in all.into_iter().chain([new]) {
        m.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_changes_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    m1.init_alone().await;
    for name in ["a", "b"] {
        add_node(&[&m1], name).await;
    }
    let address = m1.address.clone();
    m1.stop().await;
    let m1 = start(dir.path(), 1).await;
    assert_eq!(m1.address, address, "the previous port is reused");
    add_node(&[&m1], "c").await;
    assert_eq!(names(&m1).await, ["a", "b", "c"]);
    m1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_restores_into_a_new_group() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    let first = m1.init_alone().await;
    let node = enroll_node(&m1, "a").await;
    let old_metad = m1.tls();
    let mut stream = m1.client().backup(v1::BackupRequest { allow_stale: false }).await.unwrap().into_inner();
    let mut parts = Vec::new();
    while let Some(part) = stream.message().await.unwrap() {
        parts.push(part);
    }
    let head = parts.remove(0).part;
    assert!(
        matches!(head, Some(v1::backup_part::Part::Head(h)) if h.name == "t" && h.cluster == first.cluster)
    );
    m1.stop().await;

    let m2 = start(dir.path(), 2).await;
    let restore = async |m: &TestMetad, parts: &[v1::BackupPart]| {
        m.bootstrap().restore(tokio_stream::iter(parts.to_vec())).await
    };
    let all_but_the_tail = &parts[..parts.len() - 1];
    assert_eq!(code(restore(&m2, all_but_the_tail).await), 1916);
    let created = restore(&m2, &parts).await.unwrap().into_inner();
    assert_eq!(created.cluster, first.cluster);
    assert_eq!(code(restore(&m2, &parts).await), 1915, "a second restore is refused");
    add_node(&[&m2], "b").await;
    // The authority is in the backup. The nodes' certificates still work, but those of the old metads do not.
    NodeServiceClient::new(m2.channel(&node)).removed_drives(v1::DriveIds::default()).await.unwrap();
    assert_eq!(
        code(ClusterServiceClient::new(m2.channel(&old_metad)).status(v1::StatusRequest {}).await),
        2102
    );
    // The restored state survives a restart, and other metads can join.
    m2.stop().await;
    let m2 = start(dir.path(), 2).await;
    let m3 = start(dir.path(), 3).await;
    add_node(&[&m2], "c").await;
    m3.join_as_voter(&m2).await;
    let index = m2.raft().metrics().borrow().last_applied.unwrap().index;
    applied(&m3, index).await;
    assert_eq!(names(leader(&[&m2, &m3])).await, ["a", "b", "c"]);
    m3.stop().await;
    m2.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_becomes_a_voter_only_after_catching_up() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    let m2 = start(dir.path(), 2).await;
    m1.init_alone().await;
    m2.join(&m1).await;
    for n in 0..20 {
        add_node(&[&m1], &format!("n{n}")).await;
    }
    // A proxy passes the first connection, which verifies the identity, and then drops all connections for
    // one second.
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = proxy.local_addr().unwrap().to_string();
    let target = m2.address.clone();
    tokio::spawn(async move {
        let mut first_connection: Option<Instant> = None;
        while let Ok((mut from, _)) = proxy.accept().await {
            if first_connection.is_none_or(|t| t.elapsed() > Duration::from_secs(1)) {
                first_connection.get_or_insert_with(Instant::now);
                let Ok(mut to) = tokio::net::TcpStream::connect(&target).await else { return };
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
            }
        }
    });
    let mut client = m1.client();
    let joins = client.add_metad(v1::AddMetadRequest { id: 2, address });
    tokio::time::timeout(Duration::from_secs(20), joins).await.unwrap().unwrap();
    add_node(&[&m1, &m2], "later").await;
    m1.stop().await;
    m2.stop().await;
}
