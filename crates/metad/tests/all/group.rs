//! Tests of a Raft group of real metads in one process: elections, failover, snapshots, membership changes,
//! restarts and backups.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use api::v1::cluster_service_client::ClusterServiceClient;
use api::v1::node_service_client::NodeServiceClient;
use api::v1::raft_service_client::RaftServiceClient;
use api::v1::{self, MetadMember};
use metad::config::Config;
use metad::raft::types::Raft;
use metad::server::Metad;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

mod addresses;

struct TestMetad {
    id: u64,
    address: String,
    raft: Raft,
    stop: oneshot::Sender<()>,
    task: JoinHandle<anyhow::Result<()>>,
}

async fn start(dir: &Path, id: u64) -> TestMetad {
    start_at(dir, id, "127.0.0.1").await
}

async fn start_at(dir: &Path, id: u64, ip: &str) -> TestMetad {
    let text = format!("id = {id}\nstate_dir = \"m{id}\"\naddress = \"{ip}:0\"\n");
    let config = Config::parse(&text, &dir.join("metad.toml")).unwrap();
    let metad = Metad::start(&config).await.unwrap();
    let (address, raft) = (metad.address.clone(), metad.raft.clone());
    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(metad.serve(async { drop(stopped.await) }));
    TestMetad { id, address, raft, stop, task }
}

impl TestMetad {
    async fn stop(self) {
        self.stop.send(()).unwrap();
        self.task.await.unwrap().unwrap();
    }
    async fn client(&self) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::connect(format!("http://{}", self.address)).await.unwrap()
    }
    /// Creates a cluster `t` with this metad as its only member.
    async fn init_alone(&self) -> v1::InitResponse {
        let init = v1::InitRequest { name: "t".into(), members: Vec::new(), request_id: vec![1; 16] };
        self.client().await.init(init).await.unwrap().into_inner()
    }
    fn member(&self) -> MetadMember {
        MetadMember { id: self.id, address: self.address.clone(), voter: true, matched: None }
    }
    fn is_leader(&self) -> bool {
        self.raft.metrics().borrow().current_leader == Some(self.id)
    }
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
    while started.elapsed() < Duration::from_secs(10) {
        for m in all {
            match m.client().await.add_node(request.clone()).await {
                Ok(node) => {
                    assert_eq!(node.get_ref().name, name);
                    return started.elapsed();
                }
                Err(s) => {
                    let detail = api::error::detail(&s).unwrap_or_default();
                    assert!([api::error::NOT_LEADER, 1009].contains(&detail.code), "{s:?}");
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("no metad accepted node {name}");
}

/// Waits until the leader reports exactly these `METAD_*` health checks and this value of
/// `survives_one_node`.
async fn wait_for_status(all: &[&TestMetad], codes: &[&str], survives: bool) {
    let started = Instant::now();
    loop {
        let status = leader(all).client().await.status(v1::StatusRequest {}).await.unwrap().into_inner();
        let metads: Vec<&str> =
            status.checks.iter().map(|c| c.code.as_str()).filter(|c| c.starts_with("METAD_")).collect();
        if metads == codes && status.survives_one_node == survives {
            return;
        }
        assert!(started.elapsed() < Duration::from_secs(10), "{status:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn names(m: &TestMetad) -> Vec<String> {
    let list = m.client().await.list_nodes(v1::ListNodesRequest {}).await.unwrap().into_inner();
    list.nodes.into_iter().map(|n| n.name).collect()
}

fn leader<'a>(all: &[&'a TestMetad]) -> &'a TestMetad {
    all.iter().find(|m| m.is_leader()).expect("there is a leader")
}

async fn applied(m: &TestMetad, index: u64) {
    m.raft
        .wait(Some(Duration::from_secs(10)))
        .applied_index_at_least(Some(index), "the follower catches up")
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_survives_leader_loss_and_membership_changes() {
    let dir = tempfile::tempdir().unwrap();
    let (m1, m2, m3) = (start(dir.path(), 1).await, start(dir.path(), 2).await, start(dir.path(), 3).await);
    let members = vec![m1.member(), m2.member(), m3.member()];
    let init = v1::InitRequest { name: "t".into(), members, request_id: vec![9; 16] };
    let created = m1.client().await.init(init.clone()).await.unwrap().into_inner();
    let again = leader(&[&m1, &m2, &m3]).client().await.init(init).await.unwrap().into_inner();
    assert_eq!(again.cluster, created.cluster, "a retry returns the original response");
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
    wait_for_status(&[&all[0], &all[1]], &["METAD_DOWN"], false).await;
    // Removing a live metad must fail now, because the remaining voters could not commit the change.
    let lead = leader(&[&all[0], &all[1]]);
    for m in &all {
        assert_eq!(code(lead.client().await.remove_metad(v1::RemoveMetadRequest { id: m.id }).await), 1914);
    }

    // The stopped metad restarts at the same address and catches up.
    let restarted = start(dir.path(), id).await;
    let index = leader(&[&all[0], &all[1]]).raft.metrics().borrow().last_applied.unwrap().index;
    applied(&restarted, index).await;
    wait_for_status(&[&all[0], &all[1]], &[], true).await;

    // Purge the log, so that a fourth metad has to receive a snapshot.
    let lead = leader(&[&all[0], &all[1]]);
    lead.raft.trigger().snapshot().await.unwrap();
    let wait = lead.raft.wait(Some(Duration::from_secs(5)));
    wait.metrics(|m| m.snapshot.is_some_and(|s| s.index >= index), "a snapshot").await.unwrap();
    lead.raft.trigger().purge_log(index).await.unwrap();
    lead.raft.wait(Some(Duration::from_secs(5))).metrics(|m| m.purged.is_some(), "purged").await.unwrap();
    let m4 = start(dir.path(), 4).await;
    let join = v1::AddMetadRequest { id: 4, address: m4.address.clone(), token: created.token.clone() };
    let wrong = v1::AddMetadRequest { token: "x".into(), ..join.clone() };
    assert_eq!(code(lead.client().await.add_metad(wrong).await), 1003);
    lead.client().await.add_metad(join).await.unwrap();
    let wait = m4.raft.wait(Some(Duration::from_secs(5)));
    wait.metrics(|m| m.snapshot.is_some_and(|s| s.index >= index), "the snapshot is installed")
        .await
        .unwrap();
    lead.client().await.remove_metad(v1::RemoveMetadRequest { id }).await.unwrap();
    let shown = lead.client().await.metad(v1::MetadRequest {}).await.unwrap().into_inner();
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
    api::error::detail(&response.unwrap_err()).expect("the status has an ErrorDetail").code
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registration_requires_matching_identity_cluster_and_token() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    let created = m1.init_alone().await;
    add_node(&[&m1], "a").await;
    let mut node_client = NodeServiceClient::connect(format!("http://{}", m1.address)).await.unwrap();
    let owner = v1::RegisterRequest {
        node: 1,
        cluster: created.cluster.clone(),
        name: "a".into(),
        data_address: "127.0.0.1:11".into(),
        identity: vec![7; 16],
        process: 1,
        control_version: proto::control::CONTROL_VERSION,
        ..Default::default()
    };
    let older = v1::RegisterRequest { control_version: 0, ..owner.clone() };
    assert_eq!(code(node_client.register(older).await), 1109, "a blockd of another version");
    assert_eq!(node_client.register(owner.clone()).await.unwrap().into_inner().node, 1);
    let again = v1::RegisterRequest { process: 2, data_address: "127.0.0.1:12".into(), ..owner.clone() };
    node_client.register(again.clone()).await.unwrap();

    // A process with another state directory and address claims the same node id.
    let other = v1::RegisterRequest { identity: vec![8; 16], data_address: "127.0.0.1:13".into(), ..owner };
    let refused = node_client.register(other).await.unwrap_err();
    let output = api::error::detail(&refused).unwrap();
    assert_eq!((output.code, output.exit_code), (1107, 4));
    assert!(output.message.contains("127.0.0.1:13") && output.message.contains("127.0.0.1:12"), "{output:?}");
    // Reject a wrong cluster id, a missing cluster id, an unknown node id, a zero identity and a wrong token.
    let wrong = v1::RegisterRequest { cluster: vec![3; 16], ..again.clone() };
    assert_eq!(code(node_client.register(wrong).await), 1108);
    let none = v1::RegisterRequest { cluster: Vec::new(), ..again.clone() };
    assert_eq!(code(node_client.register(none.clone()).await), 1108);
    assert_eq!(code(node_client.register(v1::RegisterRequest { node: 9, ..again.clone() }).await), 1007);
    let anonymous = v1::RegisterRequest { identity: vec![0; 16], ..again };
    assert_eq!(node_client.register(anonymous).await.unwrap_err().code(), tonic::Code::InvalidArgument);
    let join = v1::RegisterRequest { node: 0, name: "b".into(), token: "x".into(), ..none };
    assert_eq!(code(node_client.register(join.clone()).await), 1003);
    // The Token call returns the token that lets the node join.
    let token = m1.client().await.token(v1::TokenRequest {}).await.unwrap().into_inner().token;
    assert_eq!(token, created.token);
    assert_eq!(
        node_client.register(v1::RegisterRequest { token, ..join }).await.unwrap().into_inner().node,
        2
    );
    let nodes = m1.client().await.list_nodes(v1::ListNodesRequest {}).await.unwrap().into_inner().nodes;
    assert_eq!(nodes[0].data_address, "127.0.0.1:12", "refused registrations change nothing");
    m1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_with_a_wrong_member_fails_and_can_be_retried() {
    let dir = tempfile::tempdir().unwrap();
    let (m1, m2) = (start(dir.path(), 1).await, start(dir.path(), 2).await);
    let member = |id, address: &str| MetadMember { id, address: address.into(), voter: true, matched: None };
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    for (id, address, want) in [
        (2, "127.0.0.1", 1913),
        (2, "127.0.0.1:74o0", 1913),
        (0, m2.address.as_str(), 1913),
        (2, m1.address.as_str(), 1904),
        (3, m2.address.as_str(), 1904),
        (2, closed.as_str(), 1903),
    ] {
        let members = vec![member(id, address)];
        let init = v1::InitRequest {
            name: "t".into(),
            members,
            request_id: address.bytes().cycle().take(16).collect(),
        };
        let started = Instant::now();
        assert_eq!(code(m1.client().await.init(init).await), want, "{id}={address}");
        assert!(started.elapsed() < Duration::from_secs(3), "the client waits 5 s");
    }
    let twice = vec![member(2, &m2.address), member(2, "127.0.0.1:9")];
    let init = v1::InitRequest { name: "t".into(), members: twice, request_id: vec![5; 16] };
    assert_eq!(code(m1.client().await.init(init).await), 1913);
    // With the correct member list, the same metad creates the cluster.
    let members = vec![member(2, &m2.address)];
    let init = v1::InitRequest { name: "t".into(), members, request_id: vec![6; 16] };
    m1.client().await.init(init).await.unwrap();
    add_node(&[&m1, &m2], "a").await;
    // A member of that group cannot be an initial member of another.
    let m3 = start(dir.path(), 3).await;
    let members = vec![member(2, &m2.address)];
    let init = v1::InitRequest { name: "u".into(), members, request_id: vec![7; 16] };
    assert_eq!(code(m3.client().await.init(init).await), 1904);
    for m in [m1, m2, m3] {
        m.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_for_another_metad_or_cluster_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    m1.init_alone().await;
    let mut peer = RaftServiceClient::connect(format!("http://{}", m1.address)).await.unwrap();
    let envelope =
        |to, cluster: Vec<u8>| v1::RaftEnvelope { to, from: 2, cluster, voter: false, last_log_index: 0 };
    for (envelope, want) in [
        (envelope(7, Vec::new()), "this is metad 1, not 7"),
        (envelope(1, vec![5; 16]), "this metad belongs to another cluster"),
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
    let (m1, m2, m3) = (start(dir.path(), 1).await, start(dir.path(), 2).await, start(dir.path(), 3).await);
    let members = vec![m1.member(), m2.member(), m3.member()];
    let init = v1::InitRequest { name: "t".into(), members, request_id: vec![9; 16] };
    let created = m1.client().await.init(init).await.unwrap().into_inner();
    for n in 0..20 {
        add_node(&[&m1, &m2, &m3], &format!("n{n}")).await;
    }
    let lost = if m3.is_leader() { 2 } else { 3 };
    let (mut all, mut stopped) = (vec![m1], None);
    for m in [m2, m3] {
        if m.id == lost { stopped = Some(m) } else { all.push(m) }
    }
    stopped.unwrap().stop().await;
    // Reinstall the metad with its old id and address.
    let state = dir.path().join(format!("m{lost}"));
    let address = std::fs::read(state.join("metad.addr")).unwrap();
    std::fs::remove_dir_all(&state).unwrap();
    std::fs::create_dir(&state).unwrap();
    std::fs::write(state.join("metad.addr"), address).unwrap();
    let empty = start(dir.path(), lost).await;
    let others: Vec<&TestMetad> = all.iter().collect();
    add_node(&others, "later").await;
    wait_for_status(&others, &["METAD_DOWN"], false).await;
    assert_eq!(empty.raft.metrics().borrow().last_log_index, None);
    let mut peer = RaftServiceClient::connect(format!("http://{}", empty.address)).await.unwrap();
    let envelope =
        v1::RaftEnvelope { to: lost, from: 1, cluster: Vec::new(), voter: true, last_log_index: 100 };
    let call = v1::RaftRequest { envelope: Some(envelope), payload: Vec::new() };
    assert_eq!(peer.vote(call).await.unwrap_err().message(), format!("metad {lost} has lost its state_dir"));
    // The remedy is to remove it and to add a metad with a new id.
    let leader = leader(&others);
    leader.client().await.remove_metad(v1::RemoveMetadRequest { id: lost }).await.unwrap();
    empty.stop().await;
    std::fs::remove_dir_all(&state).unwrap();
    let new = start(dir.path(), 4).await;
    let join = v1::AddMetadRequest { id: 4, address: new.address.clone(), token: created.token };
    leader.client().await.add_metad(join).await.unwrap();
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
    add_node(&[&m1], "a").await;
    let mut stream =
        m1.client().await.backup(v1::BackupRequest { allow_stale: false }).await.unwrap().into_inner();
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
        m.client().await.restore(tokio_stream::iter(parts.to_vec())).await
    };
    let all_but_the_tail = &parts[..parts.len() - 1];
    assert_eq!(code(restore(&m2, all_but_the_tail).await), 1916);
    let created = restore(&m2, &parts).await.unwrap().into_inner();
    assert_eq!((created.cluster, created.token), (first.cluster, first.token));
    assert_eq!(code(restore(&m2, &parts).await), 1915, "a second restore is refused");
    add_node(&[&m2], "b").await;
    // The restored state survives a restart, and other metads can join.
    m2.stop().await;
    let (m2, m3) = (start(dir.path(), 2).await, start(dir.path(), 3).await);
    add_node(&[&m2], "c").await;
    let join = v1::AddMetadRequest { id: 3, address: m3.address.clone(), token: join_token(&m2).await };
    m2.client().await.add_metad(join).await.unwrap();
    let index = m2.raft.metrics().borrow().last_applied.unwrap().index;
    applied(&m3, index).await;
    assert_eq!(names(leader(&[&m2, &m3])).await, ["a", "b", "c"]);
    m3.stop().await;
    m2.stop().await;
}

async fn join_token(m: &TestMetad) -> String {
    m.client().await.token(v1::TokenRequest {}).await.unwrap().into_inner().token
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_becomes_a_voter_only_after_catching_up() {
    let dir = tempfile::tempdir().unwrap();
    let (m1, m2) = (start(dir.path(), 1).await, start(dir.path(), 2).await);
    let token = m1.init_alone().await.token;
    for n in 0..20 {
        add_node(&[&m1], &format!("n{n}")).await;
    }
    // A proxy passes the first connection, which verifies the identity, and then drops all connections for
    // one second.
    let proxy = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, target) = (proxy.local_addr().unwrap().to_string(), m2.address.clone());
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
    let mut client = m1.client().await;
    let joins = client.add_metad(v1::AddMetadRequest { id: 2, address, token });
    tokio::time::timeout(Duration::from_secs(20), joins).await.unwrap().unwrap();
    add_node(&[&m1, &m2], "later").await;
    m1.stop().await;
    m2.stop().await;
}
