//! Attacks on the data port: reading a snapshot, and posing as a newer process of another node, which would lock the
//! real one out and freeze its guests.

use super::{open, write};
use anyhow::{Context, Result, bail, ensure};
use e2e::{Cluster, Host, Json, Run, eventually, wait_until};
use grpc::pki::rustls::{ClientConfig, ClientConnection, StreamOwned};
use grpc::pki::{Authority, Credential, Key, Tls};
use proto::deframer::{Deframer, Message};
use proto::handshake::Identity;
use proto::message::{Reply, ReplyFrame, Request, RequestFrame, Scope, View};
use proto::{
    BlockRange, BranchId, ClusterId, ConnectionNumber, DriveId, Generation, NodeId, ProcessNumber, frame,
};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

const DATA: [u8; 4096] = [0x5a; 4096];

trait Transport: Read + Write {}
impl<T: Read + Write> Transport for T {}

/// Everything that an attacker needs to know about a replica of the snapshot on n1.
struct Target {
    address: SocketAddr,
    cluster: ClusterId,
    node: NodeId,
    scope: Scope,
}

struct Link {
    transport: Box<dyn Transport>,
    deframer: Deframer,
}

impl Target {
    fn of(cluster: &Cluster) -> Result<Target> {
        let shown = cluster.show("v")?;
        let replica =
            shown.list("placement")?.iter().find(|share| share["node"] == "n1").context("no copy")?;
        let drive = DriveId(u64::from_str_radix(replica["drive"].as_str().context("no drive")?, 16)?);
        Ok(Target {
            address: cluster.address("n1", "data")?,
            cluster: credential(cluster, "n1")?.identity().cluster,
            node: node_id(cluster, "n1")?,
            scope: Scope { drive, branch: BranchId(shown.uint("branch")?), ..Scope::default() },
        })
    }

    /// Connects, with TLS if there is a configuration, and claims to be a future process of the node `claimed`.
    fn connect(&self, tls: Option<Arc<ClientConfig>>, claimed: NodeId) -> Result<Link> {
        let socket = TcpStream::connect(self.address)?;
        socket.set_read_timeout(Some(Duration::from_secs(30)))?;
        let transport: Box<dyn Transport> = match tls {
            None => Box::new(socket),
            Some(config) => {
                let mut stream =
                    StreamOwned::new(ClientConnection::new(config, grpc::pki::server_name())?, socket);
                stream.write_all(&[1])?;
                stream.read_exact(&mut [0])?;
                Box::new(stream)
            }
        };
        let mut link = Link { transport, deframer: Deframer::new() };
        let mut hello = Vec::new();
        let me = Identity {
            cluster: self.cluster,
            node: claimed,
            process: ProcessNumber(1 << 40),
            shard: proto::ShardId::ONLY,
        };
        frame::encode_hello(&mut hello, &me.initiate(self.node, ConnectionNumber(1)));
        match link.call(&hello)? {
            Message::Hello(hello) => link.deframer.end_handshake(hello.protocol, self.cluster),
            other => bail!("{other:?}"),
        }
        Ok(link)
    }

    fn read_snapshot(&self, link: &mut Link) -> Result<Vec<u8>> {
        let view = View::At(Generation::FIRST);
        let range = BlockRange { first: 0, count: 1 };
        // The replica is one of the first two that the cluster has created.
        for incarnation in [1, 2].map(proto::Incarnation) {
            let request = Request::Read { view, range, bypass_cache: false, source_process: None };
            let scope = Scope { incarnation, ..self.scope };
            let mut bytes = Vec::new();
            frame::encode_request(&mut bytes, &RequestFrame { token: 1, scope, request });
            if let Message::Reply(ReplyFrame { reply: Reply::ReadDone { payload, .. }, .. }) =
                link.call(&bytes)?
            {
                return Ok(payload.bytes().to_vec());
            }
        }
        bail!("n1 refused to read the snapshot")
    }
}

impl Link {
    fn call(&mut self, bytes: &[u8]) -> Result<Message> {
        self.transport.write_all(bytes)?;
        loop {
            let mut byte = [0];
            self.transport.read_exact(&mut byte)?;
            if let Some(message) = self.deframer.next(&mut &byte[..])? {
                return Ok(message);
            }
        }
    }
}

fn credential(cluster: &Cluster, daemon: &str) -> Result<Credential> {
    Credential::load(&cluster.dir().join(daemon).join("state/credential.pem"))?.context("no credential")
}

fn node_id(cluster: &Cluster, node: &str) -> Result<NodeId> {
    let grpc::pki::Subject::Node(id) = credential(cluster, node)?.identity().subject else {
        bail!("{node} is no host")
    };
    Ok(id)
}

fn config(credential: Credential) -> Result<Option<Arc<ClientConfig>>> {
    Ok(Some(Tls::new(credential)?.client()))
}

/// Returns a credential that equals `real`, except that another authority has issued it.
fn imitate(real: &Credential) -> Result<Credential> {
    let authority = Authority::create(real.identity().cluster)?;
    let key = Key::generate()?;
    let expires = SystemTime::now() + Duration::from_secs(3600);
    let certificate = authority.issue(real.identity(), &key.public_key(), &[], expires)?;
    Ok(Credential::new(key, certificate, real.authorities().to_vec())?)
}

#[test]
fn only_a_current_member_can_use_the_data_port_and_only_as_itself() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    // n3 has no replicas, so that it can be removed later.
    cluster.ctl("host drain n3 --wait")?;
    cluster.create_volume("v", "16MiB --copies 2")?;
    write(&cluster.uri("n2", "v"), &DATA)?;
    cluster.ctl("snapshot create v@s")?;
    cluster.ctl("user create admin --role admin --output admin")?;
    let files =
        ["client-key", "client-cert", "ca-cert"].map(|name| cluster.path(&format!("admin/{name}.pem")));
    let user = files.iter().map(std::fs::read_to_string).collect::<Result<String, _>>()?;
    let target = Target::of(&cluster)?;
    let n2 = credential(&cluster, "n2")?;
    let n3 = credential(&cluster, "n3")?;

    let victim = node_id(&cluster, "n2")?;
    let anonymous = ClientConfig::clone(&grpc::pki::pinned_client(n2.authorities()[0].fingerprint()));
    let mut anonymous_trusting = ClientConfig::clone(&Tls::new(n2.clone())?.client());
    anonymous_trusting.client_auth_cert_resolver = anonymous.client_auth_cert_resolver;
    for (attacker, tls, symptom) in [
        ("no TLS", None, ""),
        ("no certificate", Some(Arc::new(anonymous_trusting)), "CertificateRequired"),
        ("another cluster", config(imitate(&n2)?)?, "UnknownCA"),
        ("a user", config(Credential::from_pem(&user)?)?, ""),
        ("a metadata server", config(credential(&cluster, "m1")?)?, ""),
        ("another host", config(n3.clone())?, "WrongIdentity"),
    ] {
        let error = target.connect(tls, victim).err().with_context(|| format!("{attacker} was accepted"))?;
        ensure!(format!("{error:#}").contains(symptom), "{attacker}: {error:#}");
    }
    // n2 has not been displaced: its next process still gets a link.
    cluster.kill("n2")?;
    cluster.start("n2")?;
    write(&cluster.uri("n2", "v"), &[1; 4096])?;
    cluster.wait("v", "healthy")?;
    assert_eq!(open(&cluster.uri("n2", "v@s"))?.read(0, DATA.len())?, DATA);

    // With a member's key, the same frames succeed until that member is removed.
    let thief = node_id(&cluster, "n3")?;
    cluster.kill("n3")?;
    wait_until("n3 to be down", 60, || {
        Ok(cluster.json("host list")?.strings("nodes", "state")?.contains(&"down".into()))
    })?;
    let mut link = target.connect(config(n3.clone())?, thief)?;
    assert_eq!(target.read_snapshot(&mut link)?, DATA);
    std::thread::scope(|scope| {
        // The reads keep the link from timing out.
        let removal = scope.spawn(|| cluster.ctl("host remove n3 --yes"));
        wait_until("the link to close", 60, || Ok(target.read_snapshot(&mut link).is_err()))?;
        removal.join().expect("the command does not panic").map(drop)
    })?;
    let members = cluster.dir().join("n1/state/members");
    wait_until(
        "n1 to store the members",
        60,
        || Ok(std::fs::read_to_string(&members)?.lines().count() == 2),
    )?;

    // Without metad, a restarted node still knows who is a member.
    cluster.kill("m1 m2 m3 n1 n2")?;
    let n1 =
        cluster.host().command("blockd").arg("--config").arg(cluster.dir().join("n1/blockd.toml")).start()?;
    eventually(60, || target.connect(config(n2.clone())?, victim))?;
    assert!(target.connect(config(n3)?, thief).is_err());
    drop(n1);
    cluster.destroy()
}
