//! Members that the others cannot reach, and changes of their addresses.

use super::*;
use grpc::v1;

/// An IP address that differs from the one on which the metads start.
const NEW_IP: &str = "127.0.1.1";

async fn info(metad: &TestMetad) -> v1::MetadInfo {
    metad.local().metad(v1::MetadRequest::default()).await.unwrap().into_inner()
}

/// Creates a cluster of three metads and returns them, the leader first.
async fn group(dir: &Path) -> Vec<TestMetad> {
    let mut all = Vec::from(<[TestMetad; 3]>::from(start_three(dir).await));
    add_node(&Vec::from_iter(&all), "a").await;
    for metad in &all {
        wait_until("the log", async || !info(metad).await.cluster.is_empty()).await;
    }
    all.sort_by_key(|metad| !metad.is_leader());
    all
}

async fn restart_at_new_ip(dir: &Path, metad: TestMetad) -> TestMetad {
    let id = metad.id;
    metad.stop().await;
    start_at(dir, id, NEW_IP).await
}

/// Repeats the call on each metad in turn, as blockctl does, and waits until all have recorded the addresses.
async fn set_addresses(all: &[TestMetad], moved: &[TestMetad]) {
    let request = v1::SetMetadAddressesRequest { members: moved.iter().map(TestMetad::member).collect() };
    let mut turns = all.iter().cycle();
    wait_until("the change", async || {
        turns.next().unwrap().client().set_metad_addresses(request.clone()).await.is_ok()
    })
    .await;
    for metad in all {
        wait_until("the new addresses", async || {
            let members = info(metad).await.members;
            all.iter()
                .all(|m| members.iter().any(|listed| (listed.id, &listed.address) == (m.id, &m.address)))
        })
        .await;
    }
}

async fn stop(all: Vec<TestMetad>) {
    for metad in all {
        metad.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_at_a_new_address_starts_no_election_until_its_address_is_set() {
    let dir = tempfile::tempdir().unwrap();
    let mut all = group(dir.path()).await;
    let moved = restart_at_new_ip(dir.path(), all.remove(2)).await;
    let term = info(&moved).await.term;
    wait_until("the election timeout", async || info(&moved).await.role() == v1::MetadRole::Candidate).await;
    add_node(&[&all[0], &all[1]], "b").await;
    // Even without a leader, the remaining member does not support a candidate that it cannot reach.
    let leader_id = all[0].id;
    all.remove(0).stop().await;
    wait_until("the election timeout", async || info(&all[0]).await.role() == v1::MetadRole::Candidate).await;
    assert_eq!((info(&moved).await.term, info(&moved).await.leader), (term, 0));

    all.extend([start(dir.path(), leader_id).await, moved]);
    let wrong =
        v1::SetMetadAddressesRequest { members: vec![MetadMember { id: all[0].id, ..all[2].member() }] };
    assert_eq!(code(all[0].client().set_metad_addresses(wrong).await), 1904);
    set_addresses(&all, &all[2..]).await;
    stop(all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_restarts_at_a_new_address_does_not_lead() {
    let dir = tempfile::tempdir().unwrap();
    let mut all = group(dir.path()).await;
    let moved = restart_at_new_ip(dir.path(), all.remove(0)).await;
    wait_until("another leader", async || all.iter().any(TestMetad::is_leader)).await;
    add_node(&[&all[0], &all[1]], "b").await;
    assert_eq!(
        code(moved.client().list_nodes(v1::ListNodesRequest {}).await),
        errors::ErrorCode::NOT_LEADER.number()
    );
    all.push(moved);
    set_addresses(&all, &all[2..]).await;
    stop(all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_leader_gives_way_when_it_no_longer_accepts_connections() {
    let dir = tempfile::tempdir().unwrap();
    let all = group(dir.path()).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let target = all[0].address.clone();
    let proxy = tokio::spawn(async move {
        while let Ok((mut from, _)) = listener.accept().await {
            let mut to = tokio::net::TcpStream::connect(&target).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
        }
    });
    let members = vec![MetadMember { address, ..all[0].member() }];
    all[0].client().set_metad_addresses(v1::SetMetadAddressesRequest { members }).await.unwrap();
    proxy.abort();
    wait_until("another leader", async || all[1..].iter().any(TestMetad::is_leader)).await;
    stop(all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_members_move_at_once_and_keep_their_addresses_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    stop(group(dir.path()).await).await;
    let start_all = async || {
        vec![
            start_at(dir.path(), 1, NEW_IP).await,
            start_at(dir.path(), 2, NEW_IP).await,
            start_at(dir.path(), 3, NEW_IP).await,
        ]
    };
    let all = start_all().await;
    set_addresses(&all, &all).await;
    stop(all).await;
    let all = start_all().await;
    add_node(&Vec::from_iter(&all), "b").await;
    assert_eq!(names(leader(&Vec::from_iter(&all))).await, ["a", "b"]);
    stop(all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_of_a_sole_voter_does_not_start_even_after_the_original_has_stopped() {
    check_clone_stays_out(NEW_IP).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_is_recognized_although_it_cannot_bind_its_address() {
    check_clone_stays_out("203.0.113.77").await;
}

/// Starts a clone at `first_ip` beside its original, and then alone at a usable address.
async fn check_clone_stays_out(first_ip: &str) {
    let dir = tempfile::tempdir().unwrap();
    let original = start(dir.path(), 1).await;
    original.init_alone().await;
    std::fs::create_dir(dir.path().join("clone")).unwrap();
    for file in ["format", "advertised", "credential.pem", "metad.redb"] {
        std::fs::copy(original.state_dir.join(file), dir.path().join("clone").join(file)).unwrap();
    }
    let refusal = async |ip: &str| {
        let text = format!("state_dir = 'clone'\nadmin_socket = 'clone/sock'\naddress = '{ip}:0'\n");
        let config = Config::parse(&text, &dir.path().join("metad.toml")).unwrap();
        Host::open(&config).await.map(drop).unwrap_err().to_string()
    };
    assert!(refusal(first_ip).await.contains("is a clone of metadata server 1"));
    original.stop().await;
    assert!(refusal(NEW_IP).await.contains("is a clone of metadata server 1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_probe_counts_only_if_its_sender_is_the_process_at_the_members_address() {
    let dir = tempfile::tempdir().unwrap();
    let all = group(dir.path()).await;
    let sender = &all[0];
    let receiver = &all[1];
    let is_reachable = async |process: u32| {
        let envelope =
            Some(v1::RaftEnvelope { to: receiver.id, from: sender.id, process, ..Default::default() });
        // A leader's probe has an address, no log position and no vote.
        let payload = postcard::to_vec(&(&sender.address, None::<()>, None::<()>)).unwrap();
        let mut client = RaftServiceClient::new(receiver.channel(&sender.tls()));
        // The first verdict is `Unreachable`.
        client.probe(v1::RaftRequest { envelope, payload }).await.unwrap().into_inner().payload != [0]
    };
    let process = info(sender).await.process;
    wait_until("the original's probe", async || is_reachable(process).await).await;
    assert!(!is_reachable(!process).await);
    stop(all).await;
}
