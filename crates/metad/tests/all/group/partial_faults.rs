//! Members that run and respond, but whose disks or links do not work.

use super::*;
use client::control::request_id;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

/// Creates a cluster of three metads and returns them, the leader first.
async fn group(dir: &Path) -> [TestMetad; 3] {
    let mut all = <[TestMetad; 3]>::from(start_three(dir).await);
    add_node(&all.each_ref(), "first").await;
    all.sort_by_key(|metad| !metad.is_leader());
    all
}

async fn stop_all(all: impl IntoIterator<Item = TestMetad>) {
    for metad in all {
        metad.stop().await;
    }
}

fn hang_disk(metad: &TestMetad) -> redb::WriteTransaction {
    (metad.database_lock)().unwrap()
}

/// Returns a client like those of the CSI driver and the mapping service, which knows only this metad.
fn remote_client(metad: &TestMetad) -> Control {
    Control::with_tls(vec![metad.address.clone()], metad.tls(), TIMEOUT).unwrap()
}

/// Commits a command. The client has no timeout for one attempt, so it leaves a metad only if that sends it away.
async fn commit(control: Control, name: &str) {
    let request = v1::AddNodeRequest {
        name: name.into(),
        zone: String::new(),
        data_address: "127.0.0.1:1".into(),
        request_id: request_id(),
    };
    control.patient(TIMEOUT).call(request, Rpc::add_node).await.unwrap();
}

/// Waits until the status has exactly these codes about single metads.
async fn wait_for_faults(asked: &TestMetad, expected: &[(&str, u64)]) {
    wait_until(&format!("the faults {expected:?}"), async || {
        let Ok(status) = asked.local().status(v1::StatusRequest {}).await else { return false };
        let checks = status.get_ref().checks.iter().filter(|check| check.code.starts_with("METADATA_"));
        let faults = checks.filter_map(|check| Some((check.code.as_str(), check.subject.as_ref()?.metad?)));
        Vec::from_iter(faults) == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_disk_hangs_gives_way_and_sends_its_clients_on() {
    let dir = tempfile::tempdir().unwrap();
    let all = group(dir.path()).await;
    let faulty = &all[0];
    let mut node = NodeServiceClient::new(faulty.channel(&enroll_node(faulty, "second").await));
    let watch = v1::WatchRequest { node: 2, process: 1, ..Default::default() };
    let mut updates = node.watch(watch.clone()).await.unwrap().into_inner();

    let hang = hang_disk(faulty);
    tokio::join!(
        commit(faulty.control(), "local"),
        commit(all[1].control(), "forwarded"),
        commit(remote_client(faulty), "remote"),
    );
    let stream_ends = async { while let Ok(Some(_)) = updates.message().await {} };
    tokio::time::timeout(TIMEOUT, stream_ends).await.unwrap();
    let redirect = grpc::error::detail(&node.watch(watch).await.unwrap_err()).unwrap();
    assert!(all[1..].iter().any(|sound| redirect.leader.as_ref() == Some(&sound.address)), "{redirect:?}");
    wait_for_faults(faulty, &[("METADATA_DISK_SLOW", faulty.id)]).await;

    drop(hang);
    wait_for_faults(faulty, &[]).await;
    let listed = faulty.control().call(v1::ListNodesRequest {}, Rpc::list_nodes).await.unwrap();
    assert_eq!(listed.nodes.len(), 5);
    stop_all(all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_whose_disk_hangs_is_named_and_still_forwards_requests() {
    let dir = tempfile::tempdir().unwrap();
    let all = group(dir.path()).await;
    let hang = hang_disk(&all[2]);
    commit(all[0].control(), "a").await;
    wait_for_faults(&all[2], &[("METADATA_DISK_SLOW", all[2].id)]).await;
    drop(hang);
    wait_for_faults(&all[2], &[]).await;
    stop_all(all).await;
}

/// Stalls all disks for longer than the grace period of the leader, which is the first metad.
async fn assert_leader_outlasts_a_stall(all: &[TestMetad]) {
    let term = || all[0].raft().metrics().borrow().current_term;
    let before = term();
    let hangs = Vec::from_iter(all.iter().map(hang_disk));
    let recover = async {
        wait_until("a long stall", async || {
            let info = all[0].local().metad(v1::MetadRequest::default()).await.unwrap().into_inner();
            assert_eq!(info.role(), v1::MetadRole::Leader);
            info.disk_delay_ms > 4500
        })
        .await;
        drop(hangs);
    };
    tokio::join!(commit(all[0].control(), "a"), recover);
    assert_eq!(term(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_whose_disks_all_stall_keeps_its_leader() {
    let dir = tempfile::tempdir().unwrap();
    let all = group(dir.path()).await;
    assert_leader_outlasts_a_stall(&all).await;
    stop_all(all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_voter_whose_disk_stalls_keeps_leading() {
    let dir = tempfile::tempdir().unwrap();
    let all = [start(dir.path(), 1).await];
    all[0].init_alone().await;
    assert_leader_outlasts_a_stall(&all).await;
    stop_all(all).await;
}

/// Copies bytes until more than `mtu` arrive at once. As with TCP, nothing passes after the packet that is lost.
async fn relay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mtu: Arc<AtomicUsize>,
) -> std::io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        while length > mtu.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        to.write_all(&buffer[..length]).await?;
    }
}

/// Only the connections to the leader are affected, so all of its heartbeats and log entries still pass.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_receives_only_small_packets_gives_way_and_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let all = group(dir.path()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let target = all[0].address.clone();
    let mtu = Arc::new(AtomicUsize::new(usize::MAX));
    let proxy_mtu = mtu.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let Ok(server) = TcpStream::connect(&target).await else { return };
            let (from_client, to_client) = client.into_split();
            let (from_server, to_server) = server.into_split();
            tokio::spawn(relay(from_client, to_server, proxy_mtu.clone()));
            tokio::spawn(relay(from_server, to_client, proxy_mtu.clone()));
        }
    });
    let members = vec![MetadMember { address, ..all[0].member() }];
    all[0].client().set_metad_addresses(v1::SetMetadAddressesRequest { members }).await.unwrap();

    mtu.store(8000, Ordering::Relaxed);
    wait_until("another leader", async || all[1..].iter().any(TestMetad::is_leader)).await;
    commit(all[1].control(), "a").await;
    wait_for_faults(&all[1], &[("METADATA_NOT_REPLICATING", all[0].id)]).await;
    mtu.store(usize::MAX, Ordering::Relaxed);
    wait_for_faults(&all[1], &[]).await;
    stop_all(all).await;
}
