//! Floods of connections from clients without a certificate.

use super::*;
use grpc::tls::Security;
use grpc::v1::cluster_service_client::ClusterServiceClient;
use grpc::v1::local_service_client::LocalServiceClient;
use grpc::v1::{InitRequest, StatusRequest};
use rustix::process::{Resource, Rlimit, getrlimit, prlimit, setrlimit};
use std::io::{Read, Write};
use tokio::io::AsyncWriteExt;

const CONNECTIONS: usize = 3000;

impl Daemon {
    fn proc_file(&self, name: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{name}", self.child.id())).unwrap()
    }

    /// Returns the largest resident size so far, in KiB.
    fn peak_memory(&self) -> u64 {
        self.proc_file("status")
            .split("VmHWM:")
            .nth(1)
            .unwrap()
            .split_whitespace()
            .next()
            .unwrap()
            .parse()
            .unwrap()
    }

    /// Returns the CPU time so far, in hundredths of a second.
    fn cpu_ticks(&self) -> u64 {
        self.proc_file("stat").split(' ').skip(13).take(2).map(|field| field.parse::<u64>().unwrap()).sum()
    }

    /// Returns how often the threads with this name have gone to sleep.
    fn sleeps(&self, name: &str) -> u64 {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap();
        let all =
            threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("status")).ok());
        let count = |status: String| -> Option<u64> {
            status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?.trim().parse().ok()
        };
        all.filter(|status| status.starts_with(&format!("Name:\t{name}\n"))).filter_map(count).sum()
    }

    fn limit_files(&self, count: u64) {
        let limit = Rlimit { current: Some(count), maximum: getrlimit(Resource::Nofile).maximum };
        prlimit(Some(Pid::from_child(&self.child)), Resource::Nofile, limit).unwrap();
    }
}

/// Opens connections that send nothing, or `start` and then nothing.
fn flood(address: &str, start: &[u8]) -> Vec<TcpStream> {
    let open = |number| {
        let mut stream = TcpStream::connect(address).unwrap();
        // metad may already have closed the connection.
        let _ = stream.write_all(if number % 2 == 0 { start } else { &[] });
        stream
    };
    (0..CONNECTIONS).map(open).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_and_half_open_connections_cost_little_and_block_no_client() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let metad =
        Daemon::start(dir.path(), &(config("info") + "metrics_address = '127.0.0.1:0'"), &[], 1 << 20);
    let mut local =
        LocalServiceClient::connect(format!("unix://{}/sock", dir.path().display())).await.unwrap();
    local.init(InitRequest { name: "t".into(), host_name: "m1".into() }).await.unwrap();
    let read = |file| std::fs::read_to_string(dir.path().join("state").join(file)).unwrap();
    let port = read("metad.addr").trim().to_owned();
    let metrics = read("metrics.addr").trim().to_owned();
    let credential = grpc::pki::Credential::from_pem(&read("credential.pem")).unwrap();
    let anonymous = Security::Joining(credential.authorities()[0].fingerprint());
    let member = Security::AnyMetad(grpc::pki::Tls::new(credential).unwrap());
    let status = async || {
        let channel = grpc::tls::channel(&port, member.clone(), Duration::from_secs(20)).unwrap();
        ClusterServiceClient::new(channel).status(StatusRequest {}).await
    };
    status().await.unwrap();
    metad.limit_files(1024);
    let before = metad.peak_memory();
    let sleeps = ["port", "metrics"].map(|name| (name, metad.sleeps(name)));

    // A TLS record that lacks its last byte, and an HTTP header without an end.
    let mut held = flood(&port, &[&[22, 3, 1, 0x40, 0][..], &[1; 0x3fff]].concat());
    held.extend(flood(&metrics, &[b"GET /metrics HTTP/1.1\r\nX: ", &[b'x'; 30_000][..]].concat()));
    let mut handshaken = Vec::new();
    for _ in 0..2 * grpc::listener::CONNECTIONS_MAX {
        let mut stream = grpc::tls::connect(&port, &anonymous).await.unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        handshaken.push(stream);
    }
    let started = Instant::now();
    status().await.unwrap();
    let took = started.elapsed();
    let grown = metad.peak_memory() - before;
    println!("status took {took:?}, and memory grew by {grown} KiB");
    assert!(took < Duration::from_secs(1) && grown < 97_000);
    let mut scrape = TcpStream::connect(&metrics).unwrap();
    scrape.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").unwrap();
    assert!(std::io::read_to_string(scrape).unwrap().contains("200 OK"));

    // Without a free file, a waiting connection must not make metad spin.
    let mut idle = TcpStream::connect(&port).unwrap();
    status().await.unwrap();
    metad.limit_files(3);
    let _waiting = [&port, &metrics].map(|address| TcpStream::connect(address).unwrap());
    let ticks = metad.cpu_ticks();
    // The deadline ends even a connection that nothing evicts.
    idle.set_read_timeout(Some(3 * grpc::listener::DEADLINE)).unwrap();
    assert_eq!(idle.read(&mut [0]).unwrap(), 0);
    for (name, before) in sleeps {
        assert!(metad.sleeps(name) > before, "the floods did not reach the thread {name}");
    }
    assert!(metad.cpu_ticks() - ticks < 150, "{} ticks", metad.cpu_ticks() - ticks);
    metad.limit_files(1024);
    status().await.unwrap();
}
