//! Tests of the whole daemon with a fake node and a fake metad: joining, registration, the watch stream, the
//! admin API and shutdown.
#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use crate::common;

use blockd::config::{Config, LogFormat};
use blockd::startup;
use blockd::tools::format::format;
use common::{CLUSTER, FakeNode, Guest, SIZE, format_options};
use event_loop::StopOutcome;
use grpc::v1::blockd_admin_client::BlockdAdminClient;
use grpc::v1::enrollment_service_server::{EnrollmentService, EnrollmentServiceServer};
use grpc::v1::node_service_server::{NodeService, NodeServiceServer};
use grpc::v1::{
    self, AddDriveRequest, BlockdSessionsRequest, BlockdStatusRequest, NodeRequest, NodeResponse,
    RegisterRequest, RegisterResponse, ShutdownRequest, WatchEvent, WatchRequest,
};
use grpc::v1::{Certificates, EnrollRequest, EnrollResponse, RenewRequest, RenewResponse};
use nbd::client::{Event as ClientEvent, Goal};
use proto::control::{MetaRequest, MetaResponse, NodeSummary, VolumeSummary, WatchUpdate};
use proto::{BranchId, Geometry, NodeId, VolumeId};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio_stream::Stream;
use tonic::{Code, Request, Response, Status};

/// Starts the daemon on a new thread. `prepare` configures the fake node.
fn start_daemon(
    config: &Config,
    prepare: impl Fn(&mut FakeNode) + Send + Sync + 'static,
) -> (JoinHandle<StopOutcome>, mpsc::Receiver<&'static str>) {
    let (event_tx, events) = mpsc::channel();
    let (echo, _) = mpsc::channel();
    let (config, path) = (config.clone(), config.state_dir.join("../blockd.toml"));
    let thread = std::thread::spawn(move || {
        let log = os::logging::start("warn", LogFormat::Logfmt);
        startup::run(&config, path, log, |params| {
            assert_eq!((params.node, params.cluster.0, params.process.0), (NodeId(5), CLUSTER, 1));
            let mut fake = FakeNode::new(echo.clone(), event_tx.clone());
            prepare(&mut fake);
            fake
        })
        .unwrap()
    });
    (thread, events)
}

/// Requests a shutdown through the admin socket.
fn shut_down(config: &Config) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let uri = format!("unix://{}", config.admin_socket.display());
        let mut client = BlockdAdminClient::connect(uri).await.unwrap();
        client.shutdown(ShutdownRequest { reason: "the test ends".into() }).await.unwrap();
    });
}

/// A fake metad, which acts as the leader unless `leader` names another one.
#[derive(Clone)]
struct FakeMetad {
    leader: Option<String>,
    address: String,
    registered: Arc<Mutex<Vec<RegisterRequest>>>,
}

static AUTHORITY: LazyLock<grpc::pki::Authority> =
    LazyLock::new(|| grpc::pki::Authority::create(proto::ClusterId(CLUSTER)).unwrap());

fn issue(subject: grpc::pki::Subject, public_key: &[u8]) -> Certificates {
    let identity = grpc::pki::Identity { cluster: proto::ClusterId(CLUSTER), subject };
    let expires = std::time::SystemTime::now() + Duration::from_secs(3600);
    let certificate = AUTHORITY.issue(&identity, public_key, &[], expires).unwrap().der().to_vec();
    Certificates {
        certificate,
        authorities: vec![AUTHORITY.certificate.der().to_vec()],
        ..Default::default()
    }
}

/// Puts a join token for the metad at `address` into the state directory below `dir`.
fn write_token(dir: &Path, address: String) {
    let authority = AUTHORITY.certificate.fingerprint();
    let secret = grpc::pki::Secret::generate();
    let token = grpc::pki::Token { metads: vec![address], authority, secret, node_only: true };
    std::fs::create_dir_all(dir.join("state")).unwrap();
    std::fs::write(dir.join("state/join-token"), token.to_string()).unwrap();
}

#[tonic::async_trait]
impl EnrollmentService for FakeMetad {
    async fn enroll(&self, request: Request<EnrollRequest>) -> Result<Response<EnrollResponse>, Status> {
        if let Some(leader) = &self.leader {
            return Err(grpc::error::not_leader(Some(leader.clone())));
        }
        let certificates = Some(issue(grpc::pki::Subject::Node(NodeId(5)), &request.get_ref().public_key));
        let members = vec![grpc::v1::MetadMember { address: self.address.clone(), ..Default::default() }];
        Ok(Response::new(EnrollResponse { certificates, members }))
    }
    async fn renew(&self, _: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
        Ok(Response::new(RenewResponse::default()))
    }
}

#[tonic::async_trait]
impl NodeService for FakeMetad {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> Result<Response<RegisterResponse>, Status> {
        if let Some(leader) = &self.leader {
            return Err(grpc::error::not_leader(Some(leader.clone())));
        }
        let request = request.into_inner();
        let answer = RegisterResponse {
            node: request.node,
            name: request.name.clone(),
            cluster: CLUSTER.to_be_bytes().to_vec(),
            ..RegisterResponse::default()
        };
        self.registered.lock().unwrap().push(request);
        Ok(Response::new(answer))
    }
    async fn call(&self, request: Request<NodeRequest>) -> Result<Response<NodeResponse>, Status> {
        let request: MetaRequest = postcard::from_bytes(&request.into_inner().request).unwrap();
        let geometry = Geometry { size: SIZE, chunk_shift: 24 };
        let summary = VolumeSummary {
            volume: VolumeId(1),
            branch: BranchId(1),
            name: "mem".into(),
            geometry,
            ready: true,
        };
        let response = match request {
            MetaRequest::Volumes { .. } => MetaResponse::Volumes(vec![summary]),
            MetaRequest::Clients { .. } => MetaResponse::Ok,
            _ => panic!("the fake host sends no other request"),
        };
        let response = postcard::to_vec(&response).unwrap();
        Ok(Response::new(NodeResponse { response, metad: Vec::new() }))
    }
    async fn adopt_drive(
        &self,
        _: Request<grpc::v1::AdoptDriveRequest>,
    ) -> Result<Response<grpc::v1::Done>, Status> {
        Err(Status::unimplemented("the fake cluster has one host"))
    }
    async fn removed_drives(
        &self,
        _: Request<grpc::v1::DriveIds>,
    ) -> Result<Response<grpc::v1::DriveIds>, Status> {
        Ok(Response::new(grpc::v1::DriveIds::default()))
    }
    // A node must keep working while its calls for monitoring fail.
    async fn report(&self, _: Request<v1::NodeReport>) -> Result<Response<v1::ReportResponse>, Status> {
        Err(Status::unimplemented(""))
    }
    type ExaminationsStream = tokio_stream::Empty<Result<v1::ExaminationOrder, Status>>;
    async fn examinations(
        &self,
        _: Request<v1::ExaminationsRequest>,
    ) -> Result<Response<Self::ExaminationsStream>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn examined(&self, _: Request<v1::NodeExamination>) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn check_api_token(
        &self,
        _: Request<v1::CheckApiTokenRequest>,
    ) -> Result<Response<v1::CheckApiTokenResponse>, Status> {
        Err(Status::unimplemented(""))
    }
    async fn report_access(&self, _: Request<v1::AuditRecord>) -> Result<Response<v1::Done>, Status> {
        Err(Status::unimplemented(""))
    }
    type WatchStream = std::pin::Pin<Box<dyn Stream<Item = Result<WatchEvent, Status>> + Send>>;
    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        if let Some(leader) = &self.leader {
            return Err(grpc::error::not_leader(Some(leader.clone())));
        }
        assert_eq!(request.into_inner().node, 5);
        // Nothing listens at this address, so the fake node's dial fails and it reports "link closed".
        let peer =
            NodeSummary { node: NodeId(9), name: "n9".into(), address: "localhost:1".into(), up: true };
        let update = postcard::to_vec(&WatchUpdate::Nodes(vec![peer])).unwrap();
        let events = tokio_stream::iter([Ok(WatchEvent { update })]);
        Ok(Response::new(Box::pin(tokio_stream::StreamExt::merge(events, tokio_stream::pending()))))
    }
}

/// Starts a fake metad that runs until the test process exits. Returns its address and the registrations it
/// receives.
fn serve(leader: Option<String>) -> (String, Arc<Mutex<Vec<RegisterRequest>>>) {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    listener.set_nonblocking(true).unwrap();
    let metad = FakeMetad { leader, address: address.clone(), registered: Arc::default() };
    let key = grpc::pki::Key::generate().unwrap();
    let credential =
        grpc::enroll::credential(&issue(grpc::pki::Subject::Metad(1), &key.public_key()), key).unwrap();
    let registered = metad.registered.clone();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            let acceptor =
                tokio_rustls::TlsAcceptor::from(grpc::pki::Tls::new(credential).unwrap().open_server());
            // A plain copy of each connection stands in for tonic's own TLS support.
            let (connections, incoming) = tokio::sync::mpsc::unbounded_channel::<std::io::Result<_>>();
            tokio::spawn(async move {
                while let Ok((tcp, _)) = listener.accept().await {
                    let Ok(mut tls) = acceptor.accept(tcp).await else { continue };
                    let (mut ours, theirs) = tokio::io::duplex(1 << 16);
                    connections.send(Ok(theirs)).unwrap();
                    tokio::spawn(async move { tokio::io::copy_bidirectional(&mut tls, &mut ours).await });
                }
            });
            let incoming = tokio_stream::wrappers::UnboundedReceiverStream::new(incoming);
            let service = NodeServiceServer::new(metad.clone());
            tonic::transport::Server::builder()
                .add_service(service)
                .add_service(EnrollmentServiceServer::new(metad))
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
    });
    (address, registered)
}

fn config(dir: &Path, metad: Vec<String>) -> Config {
    metad.iter().take(1).for_each(|address| write_token(dir, address.clone()));
    let list = metad.iter().map(|m| format!("\"{m}\"")).collect::<Vec<_>>().join(", ");
    let text = format!(
        "name = \"test\"\nstate_dir = \"state\"\nnbd_socket = \"nbd.sock\"\nadmin_socket = \"admin.sock\"\n\
         admin_address = \"127.0.0.1:0\"\ndrives = [\"drive\"]\nmetad = [{list}]\n"
    );
    let config = Config::parse(&text, &dir.join("blockd.toml")).unwrap();
    assert_eq!(config.log_format, LogFormat::Logfmt);
    config
}

fn wait_for(path: PathBuf) -> String {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        if let Ok(text) = std::fs::read_to_string(&path) {
            return text.trim().to_string();
        }
        assert!(Instant::now() < deadline, "{}", path.display());
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn get(address: &str, page: &str) -> String {
    let mut s = TcpStream::connect(address).unwrap();
    write!(s, "GET {page} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    s.read_to_string(&mut text).unwrap();
    text
}

#[test]
fn node_joins_serves_reports_status_and_stops_cleanly() {
    let dir = tempfile::tempdir().unwrap();
    let (leader, registered) = serve(None);
    let (follower, _) = serve(Some(leader));
    let config = config(dir.path(), vec![follower]);
    let drive = format(&dir.path().join("drive"), &format_options()).unwrap().drive;
    let (thread, events) = start_daemon(&config, |_| {});
    let data = wait_for(dir.path().join("state/data.addr"));
    let admin = wait_for(dir.path().join("state/admin.addr"));
    assert_eq!(
        events.recv_timeout(Duration::from_secs(10)).unwrap(),
        "link closed",
        "the watch update triggered a dial, which failed"
    );

    let mut guest = Guest::open(&config.nbd_socket);
    guest.write(4096, &[7; 4096]);
    assert_eq!(guest.read(4096, 4096), [7; 4096]);
    let (_lister, event) = Guest::connect(&config.nbd_socket, "", Goal::List);
    assert!(matches!(event, ClientEvent::Listed(l) if l.len() == 1), "the list comes from metad");

    // The drive is mounted concurrently and may appear a little later.
    let sized = format!("drive\",drive=\"0000000000000064\"}} {}", 256 << 20);
    let deadline = Instant::now() + Duration::from_secs(10);
    while !get(&admin, "/metrics").contains(&sized) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(get(&admin, "/healthz").ends_with("ok\n"));
    let metrics = get(&admin, "/metrics");
    assert!(metrics.contains("blockd_export_connections{volume=\"mem\"} 1\n"), "{metrics}");
    assert!(metrics.contains(&sized), "{metrics}");

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        // The TCP port must not serve the admin API.
        let mut tcp_client = BlockdAdminClient::connect(format!("http://{admin}")).await.unwrap();
        let path = dir.path().join("drive").display().to_string();
        let add = AddDriveRequest { path, format: true, force: "mine now".into(), ..Default::default() };
        for refused in [
            tcp_client.shutdown(ShutdownRequest { reason: "by the port".into() }).await.map(|_| ()),
            tcp_client.add_drive(add).await.map(|_| ()),
            tcp_client.status(BlockdStatusRequest {}).await.map(|_| ()),
        ] {
            assert_eq!(refused.unwrap_err().code(), Code::Unimplemented);
        }
        let uri = format!("unix://{}", config.admin_socket.display());
        let mut client = BlockdAdminClient::connect(uri).await.unwrap();
        let status = client.status(BlockdStatusRequest {}).await.unwrap().into_inner();
        assert_eq!((status.node, status.process, status.data_address), (5, 1, data));
        assert_eq!((status.drives.len(), status.problems.len()), (1, 0));
        assert_eq!((&*status.drives[0].state().to_string(), &*status.drives[0].reason), ("serving", ""));
        assert!(client.sessions(BlockdSessionsRequest {}).await.is_ok());
        client.shutdown(ShutdownRequest { reason: "the test ends".into() }).await.unwrap();
    });
    assert_eq!(thread.join().unwrap(), StopOutcome::Clean);
    assert!(!config.nbd_socket.exists() && !config.admin_socket.exists());
    let requests = registered.lock().unwrap();
    assert_eq!(requests[0].process, 0, "the first registration is a join");
    assert!(!dir.path().join("state/join-token").exists());
    let last = requests.last().unwrap();
    assert_eq!((last.node, last.drives.len()), (5, 1));
    assert_eq!(last.drives[0].drive, drive.0);
}

#[test]
fn healthz_lists_each_problem_with_cause_and_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let (metad, _) = serve(None);
    let mut config = config(dir.path(), vec![metad]);
    format(&dir.path().join("drive"), &format_options()).unwrap();
    config.drives.push(dir.path().join("gone"));
    let (thread, _events) = start_daemon(&config, |fake| {
        fake.mount_results.push_back(node::DriveState::RolledBack);
        fake.attaching.push(node::PendingAttachment {
            volume: "v7".into(),
            kind: proto::control::SessionKind::Guest,
            since: proto::Time(1),
            reason: "the volume is attached on host n3".into(),
            exports: 1,
            queued_requests: 4,
        });
    });
    let admin = wait_for(dir.path().join("state/admin.addr"));
    let deadline = Instant::now() + Duration::from_secs(10);
    let page = loop {
        let page = get(&admin, "/healthz");
        if page.contains("rolled-back") && page.contains("gone is not") {
            break page;
        }
        assert!(Instant::now() < deadline, "{page}");
        std::thread::sleep(Duration::from_millis(10));
    };
    assert!(page.starts_with("HTTP/1.1 503"), "{page}");
    for want in [
        "/drive (0000000000000064) is not serving (rolled-back for ",
        "s): the drive was restored from an image or copied",
        "blockctl drive replace",
        "/gone is not serving (failed for ",
        "s): cannot mount it: ",
        "No such file",
        "Retrying every 30 s",
        "volume v7 has been waiting to attach for ",
        "(exports: 1, blocked requests: 4): the volume is attached on host n3",
    ] {
        assert!(page.contains(want), "{want}: {page}");
    }
    let metrics = get(&admin, "/metrics");
    assert!(metrics.contains("/drive\",drive=\"0000000000000064\"} 0\n"), "{metrics}");
    assert!(metrics.contains("blockd_session_waiting{branch=\"\",volume=\"v7\",reason=\"attaching\"} 1\n"));
    shut_down(&config);
    assert_eq!(thread.join().unwrap(), StopOutcome::Clean);
}

#[test]
fn node_accepts_no_clients_before_it_has_joined() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), Vec::new());
    let (thread, _events) = start_daemon(&config, |_| {});
    wait_for(dir.path().join("state/data.addr"));
    std::thread::sleep(Duration::from_millis(300));
    assert!(!config.nbd_socket.exists() && !config.admin_socket.exists(), "the sockets are not bound yet");
    let (metad, _) = serve(None);
    write_token(dir.path(), metad);
    wait_for(dir.path().join("state/admin.addr"));
    Guest::open(&config.nbd_socket).write(0, &[1; 4096]);
    shut_down(&config);
    assert_eq!(thread.join().unwrap(), StopOutcome::Clean);
}
