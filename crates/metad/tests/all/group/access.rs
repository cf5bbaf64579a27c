//! What each kind of client may do on metad's port.

use super::volumes::{create_volumes, grant};
use super::*;
use grpc::pki::{Authority, Identity, Subject};
use grpc::v1::enrollment_service_client::EnrollmentServiceClient;
use grpc::v1::local_service_client::LocalServiceClient;
use proto::control::MetaRequest;
use proto::{NodeId, ProcessNumber};

pub async fn create_user(metad: &TestMetad, name: &str, role: &str) -> Tls {
    let key = Key::generate().unwrap();
    let request = v1::CreateUserRequest {
        name: name.into(),
        role: role.into(),
        public_key: key.public_key(),
        ttl_ms: 3_600_000,
        replace: true,
        request_id: Vec::new(),
    };
    let certificates = metad.local().create_user(request).await.unwrap().into_inner();
    Tls::new(grpc::enroll::credential(&certificates, key).unwrap()).unwrap()
}

pub fn node_request(request: &MetaRequest) -> v1::NodeRequest {
    v1::NodeRequest { request: postcard::to_vec(request).unwrap(), wall_ms: 0 }
}

/// Tries to obtain a token, erase a volume, take a backup, report a node as stopped, and vote. Returns the codes.
async fn attack(channel: Channel) -> [u32; 5] {
    let mut cluster = ClusterServiceClient::new(channel.clone());
    let erase =
        v1::DeleteVolumeRequest { name: "v".into(), force: "mine".into(), now: true, ..Default::default() };
    let stopped = node_request(&MetaRequest::Stopped { node: NodeId(1), process: ProcessNumber(1) });
    let envelope = Some(v1::RaftEnvelope { to: 1, from: 2, ..Default::default() });
    [
        code(cluster.token(v1::TokenRequest::default()).await),
        code(cluster.delete_volume(erase).await),
        code(cluster.backup(v1::BackupRequest { allow_stale: true }).await),
        code(NodeServiceClient::new(channel.clone()).call(stopped).await),
        code(RaftServiceClient::new(channel).vote(v1::RaftRequest { envelope, payload: Vec::new() }).await),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_administrators_administer_and_a_node_acts_only_as_itself() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    m1.init_alone().await;
    let victim = enroll_node(&m1, "victim").await;
    create_volumes(&m1, &victim, &["v"]).await;
    let node = enroll_node(&m1, "intruder").await;

    let anonymous = Security::Joining(m1.tls().credential().authorities()[0].fingerprint());
    let anonymous = grpc::tls::channel(&m1.address, anonymous, KEEPALIVE).unwrap();
    assert_eq!(attack(anonymous.clone()).await, [2100; 5]);
    assert_eq!(code(EnrollmentServiceClient::new(anonymous).renew(v1::RenewRequest::default()).await), 2100);
    assert_eq!(attack(m1.channel(&node)).await, [2101; 5]);
    assert_eq!(attack(m1.channel(&create_user(&m1, "guest", "nbd").await)).await, [2101; 5]);

    let provisioner = m1.channel(&create_user(&m1, "k8s", "provisioner").await);
    assert_eq!(attack(provisioner.clone()).await, [2101; 5]);
    let mut provisioner = ClusterServiceClient::new(provisioner);
    assert_eq!(
        provisioner.describe_storage(v1::DescribeStorageRequest {}).await.unwrap().get_ref().nodes.len(),
        2
    );
    assert_eq!(code(provisioner.list_nodes(v1::ListNodesRequest {}).await), 2101);
    let shrink = v1::ResizeVolumeRequest { name: "v".into(), shrink: true, ..Default::default() };
    let throttle =
        v1::VolumeConfig { properties: [("iops".into(), "1000".into())].into(), ..Default::default() };
    let throttle = v1::SetVolumeRequest { name: "v".into(), config: Some(throttle), ..Default::default() };
    assert_eq!(code(provisioner.set_volume(throttle).await), 1007, "a volume without a grant is hidden");
    assert_eq!(code(provisioner.resize_volume(shrink.clone()).await), 1007);
    grant(&m1, "v", "k8s").await;
    assert_eq!(code(provisioner.resize_volume(shrink).await), 2101);

    // Even an administrator is neither a node nor a metad, and cannot use the calls of the local socket.
    let admin = m1.channel(&create_user(&m1, "ann", "admin").await);
    let mut cluster = ClusterServiceClient::new(admin.clone());
    cluster.token(v1::TokenRequest::default()).await.unwrap();
    assert_eq!(code(cluster.backup(v1::BackupRequest { allow_stale: true }).await), 2101);
    assert_eq!(code(RaftServiceClient::new(admin.clone()).vote(v1::RaftRequest::default()).await), 2101);
    assert_eq!(code(NodeServiceClient::new(admin.clone()).watch(v1::WatchRequest::default()).await), 2101);
    assert_eq!(code(LocalServiceClient::new(admin).init(v1::InitRequest::default()).await), 2101);

    let mut plain = ClusterServiceClient::connect(format!("http://{}", m1.address)).await.unwrap();
    assert!(grpc::error::detail(&plain.status(v1::StatusRequest {}).await.unwrap_err()).is_none());
    m1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_of_another_authority_is_refused_in_both_directions() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    m1.init_alone().await;
    // The forger copies metad 1's identity, and trusts the real authority so that the handshake gets far enough.
    let real = m1.tls().credential();
    let forger = Authority::create(real.identity().cluster).unwrap();
    let key = Key::generate().unwrap();
    let identity = Identity { cluster: real.identity().cluster, subject: Subject::Metad(1) };
    let certificate = forger.issue(&identity, &key.public_key(), &[], real.certificate().expires()).unwrap();
    for (trusted, want) in
        [(real.authorities().to_vec(), "alert"), (vec![forger.certificate], "invalid peer")]
    {
        let tls = Tls::new(Credential::new(key.clone(), certificate.clone(), trusted).unwrap()).unwrap();
        let error = grpc::tls::connect(&m1.address, &Security::AnyMetad(tls)).await.unwrap_err();
        assert!(error.to_string().contains(want), "{error}");
    }
    let error = grpc::tls::connect(&m1.address, &Security::Metad(m1.tls(), 2)).await.unwrap_err();
    assert!(error.to_string().contains("the server is metad/1"), "{error}");
    m1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_enrolls_one_daemon_until_it_expires() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    let m2 = start(dir.path(), 2).await;
    m1.init_alone().await;
    let token = m1.token(0, true).await;
    let key = Key::generate().unwrap();
    let refused = m2.bootstrap().join(v1::JoinRequest { token: token.to_string(), name: "m2".into() }).await;
    assert_eq!(refused.unwrap_err().message(), "The join token cannot enroll a metadata server");

    let first = try_enroll(&token, &key, "a").await.unwrap();
    assert_eq!(try_enroll(&token, &key, "b").await.unwrap().identity(), first.identity(), "a retry succeeds");
    let other = Key::generate().unwrap();
    assert_eq!(code(try_enroll(&token, &other, "c").await), 1003);
    assert_eq!(code(try_enroll(&m1.token(1, true).await, &other, "c").await), 1003);
    assert_eq!(
        code(
            try_enroll(&Token { secret: grpc::pki::Secret::generate(), ..token.clone() }, &other, "c").await
        ),
        1003
    );
    assert_eq!(code(try_enroll(&m1.token(0, true).await, &other, "a").await), 1107, "the name is taken");
    assert_eq!(names(&m1).await, ["a"]);

    let database = std::fs::read(dir.path().join("m1/metad.redb")).unwrap();
    let contains = |bytes: &[u8]| database.windows(bytes.len()).any(|window| window == bytes);
    assert!(contains(&token.secret.hash().0) && !contains(&token.secret.0));
    m1.stop().await;
    m2.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotation_locks_a_silent_node_out_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    m1.init_alone().await;
    enroll_node(&m1, "silent").await;
    let mut client = m1.local();
    let request = |step: v1::RotationStep, skip_down| v1::RotateCaRequest { step: step.into(), skip_down };
    client.rotate_ca(request(v1::RotationStep::Trust, false)).await.unwrap();
    assert_eq!(code(client.rotate_ca(request(v1::RotationStep::Sign, false)).await), 2106);
    client.rotate_ca(request(v1::RotationStep::Sign, true)).await.unwrap();
    client.rotate_ca(request(v1::RotationStep::Sign, false)).await.expect("a repetition has no effect");
    assert_eq!(code(client.rotate_ca(request(v1::RotationStep::Retire, false)).await), 2106);
    m1.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_takes_effect_on_established_connections() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    let m2 = start(dir.path(), 2).await;
    m1.init_alone().await;
    m2.join(&m1).await;

    let mut node = NodeServiceClient::new(m1.channel(&enroll_node(&m1, "a").await));
    let lookup = node_request(&MetaRequest::Volumes { name: None });
    node.call(lookup.clone()).await.unwrap();
    let mut updates =
        node.watch(v1::WatchRequest { node: 1, ..Default::default() }).await.unwrap().into_inner();
    updates.message().await.unwrap().unwrap();
    m1.local().remove_node(v1::RemoveNodeRequest { node: "a".into(), request_id: Vec::new() }).await.unwrap();
    assert_eq!(code(node.call(lookup).await), 2102);
    let ended = async { while let Ok(Some(_)) = updates.message().await {} };
    tokio::time::timeout(Duration::from_secs(20), ended).await.unwrap();

    let mut ann = ClusterServiceClient::new(m1.channel(&create_user(&m1, "ann", "admin").await));
    ann.status(v1::StatusRequest {}).await.unwrap();
    m1.local()
        .delete_user(v1::DeleteUserRequest { name: "ann".into(), request_id: Vec::new() })
        .await
        .unwrap();
    assert_eq!(code(ann.status(v1::StatusRequest {}).await), 2102);
    create_user(&m1, "ann", "admin").await;
    assert_eq!(
        code(ann.status(v1::StatusRequest {}).await),
        2102,
        "a new user does not revive the certificate"
    );

    let standby = m1.channel(&m2.tls());
    ClusterServiceClient::new(standby.clone()).status(v1::StatusRequest {}).await.unwrap();
    m1.local().remove_metad(remove(2)).await.unwrap();
    assert_eq!(attack(standby).await, [2102, 2102, 2102, 2101, 2102]);
    assert_eq!(code(m2.local().status(v1::StatusRequest {}).await), 2102);
    let rejoin = v1::JoinRequest { token: m1.token(0, false).await.to_string(), name: "m2".into() };
    assert_eq!(code(m2.bootstrap().join(rejoin).await), 2102);
    m1.stop().await;
    m2.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_forwards_in_its_callers_name_and_holds_no_metadata() {
    let dir = tempfile::tempdir().unwrap();
    let m1 = start(dir.path(), 1).await;
    let m2 = start(dir.path(), 2).await;
    m1.init_alone().await;
    m2.join(&m1).await;
    m2.join(&m1).await;
    m2.stop().await;
    let m2 = start(dir.path(), 2).await;

    create_user(&m2, "ann", "admin").await;
    let events = m2.local().list_events(v1::ListEventsRequest { after: 0, limit: 1 }).await.unwrap();
    let event = &events.get_ref().events[0];
    assert!(event.kind() == grpc::v1::EventKind::UserCreated && event.caller.ends_with("@m2"), "{event:?}");
    let metads = m2.local().list_metads(v1::ListMetadsRequest {}).await.unwrap().into_inner().metads;
    assert_eq!(Vec::from_iter(metads.iter().map(|m| (&*m.name, m.voter))), [("m1", true), ("m2", false)]);
    assert_eq!(m2.raft().metrics().borrow().last_log_index, None);
    assert_eq!(
        code(m2.bootstrap().init(v1::InitRequest { name: "u".into(), host_name: "m2".into() }).await),
        1002
    );

    // The leader can be removed through its own socket, and is then refused.
    m2.local().add_metad(promote(2)).await.unwrap();
    let is_removed = async || {
        // The successor may complete the removal before the call is repeated.
        let result = m1.local().remove_metad(remove(1)).await;
        result.is_ok() || code(result) == 2102
    };
    wait_until("the removal", is_removed).await;
    let is_refused = async || {
        let result = m1.local().status(v1::StatusRequest {}).await;
        result.is_err() && code(result) == 2102
    };
    wait_until("the refusal", is_refused).await;
    m1.stop().await;
    m2.stop().await;
}
