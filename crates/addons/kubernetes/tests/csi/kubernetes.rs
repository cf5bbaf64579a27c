//! A real Kubernetes control plane that binds claims and attaches volumes. The tests play the kubelets.

use anyhow::{Result, ensure};
use e2e::{Process, Run, eventually, prerequisites};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

const TOKEN: &str = "test";

pub struct Kubernetes {
    pub port: u16,
    /// Has the logs, and the files of a service account.
    pub dir: PathBuf,
    agent: ureq::Agent,
    processes: Vec<Process>,
}

fn spawn(dir: &Path, program: &str, args: &str) -> Result<Process> {
    let log = File::create(dir.join(format!("{program}.log")))?;
    Command::new(program).current_dir(dir).stderr(log).words(args).start_uncaptured()
}

fn free_ports() -> Result<[u16; 3]> {
    let [a, b, c] = ["127.0.0.1:0"; 3].map(TcpListener::bind);
    Ok([a?.local_addr()?.port(), b?.local_addr()?.port(), c?.local_addr()?.port()])
}

impl Kubernetes {
    pub fn start(dir: PathBuf) -> Result<Kubernetes> {
        prerequisites::require(&["openssl"])?;
        fs::create_dir_all(&dir)?;
        Command::new("openssl").current_dir(&dir).words("genrsa -out accounts.key 2048").run()?;
        fs::write(dir.join("token"), TOKEN)?;
        fs::write(dir.join("tokens.csv"), format!("{TOKEN},test,test,system:masters\n"))?;
        let [port, client, peer] = free_ports()?;
        let store = format!("http://127.0.0.1:{client}");
        let etcd = format!(
            "--listen-client-urls={store} --advertise-client-urls={store} --listen-peer-urls=http://127.0.0.1:{peer}"
        );
        let server = format!(
            "--etcd-servers={store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={port} \
             --endpoint-reconciler-type=none --cert-dir=. --token-auth-file=tokens.csv \
             --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key \
             --service-account-issuer=https://test --disable-admission-plugins=ServiceAccount"
        );
        let processes = vec![spawn(&dir, "etcd", &etcd)?, spawn(&dir, "kube-apiserver", &server)?];
        let crypto = Arc::new(grpc::pki::rustls::crypto::aws_lc_rs::default_provider());
        let tls = ureq::tls::TlsConfig::builder()
            .disable_verification(true)
            .unversioned_rustls_crypto_provider(crypto);
        let config =
            ureq::Agent::config_builder().tls_config(tls.build()).http_status_as_error(false).proxy(None);
        let mut kubernetes =
            Kubernetes { port, dir: dir.clone(), agent: config.build().new_agent(), processes };
        eventually(120, || kubernetes.get("api/v1/namespaces/default"))?;
        // The file includes the authority that has signed the server's certificate.
        fs::copy(dir.join("apiserver.crt"), dir.join("ca.crt"))?;
        let cluster =
            json!({"server": format!("https://127.0.0.1:{port}"), "certificate-authority": "ca.crt"});
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        });
        fs::write(dir.join("kubeconfig"), config.to_string())?;
        let manager = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --flex-volume-plugin-dir=flex \
                       --controllers=persistentvolume-binder-controller,persistentvolume-attach-detach-controller";
        kubernetes.processes.insert(0, spawn(&dir, "kube-controller-manager", manager)?);
        Ok(kubernetes)
    }

    fn send(&self, method: &str, path: &str, format: &str, body: impl ureq::AsSendBody) -> Result<Value> {
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("https://127.0.0.1:{}/{path}", self.port))
            .header("Authorization", format!("Bearer {TOKEN}"))
            .header("Content-Type", format);
        let mut response = self.agent.run(request.body(body)?)?;
        let text = response.body_mut().read_to_string()?;
        ensure!(response.status().is_success(), "{method} {path}: {text}");
        Ok(serde_json::from_str(&text)?)
    }

    pub fn get(&self, path: &str) -> Result<Value> {
        self.send("GET", path, "application/json", ())
    }

    pub fn create(&self, collection: &str, metadata: Value, spec: Value) -> Result<()> {
        let object = json!({"metadata": metadata, "spec": spec});
        self.send("POST", collection, "application/json", object.to_string()).map(drop)
    }

    pub fn set_status(&self, collection: &str, name: &str, status: Value) -> Result<()> {
        let patch = json!({"status": status}).to_string();
        self.send("PATCH", &format!("{collection}/{name}/status"), "application/merge-patch+json", patch)
            .map(drop)
    }

    /// Returns the string at the JSON `pointer` of each object that is not being deleted, in sorted order.
    pub fn list(&self, collection: &str, pointer: &str) -> Result<Vec<String>> {
        let list = self.get(collection)?;
        let objects = list["items"].as_array().into_iter().flatten();
        let live = objects.filter(|object| object["metadata"]["deletionTimestamp"].is_null());
        let mut values =
            Vec::from_iter(live.filter_map(|object| object.pointer(pointer)?.as_str()).map(String::from));
        values.sort();
        Ok(values)
    }
}
