//! The few requests to the Kubernetes API that the controller needs. All of them block.

use super::selection::{Node, Pod};
use crate::names::DRIVER;
use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use std::io::BufReader;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use ureq::tls::{PemItem, RootCerts, TlsConfig};

const TIMEOUT: Duration = Duration::from_secs(10);
/// The kinds of volume through which a pod cannot write anything that its replacement on another node would use.
const LOCAL_VOLUMES: [&str; 7] =
    ["configMap", "downwardAPI", "emptyDir", "hostPath", "image", "projected", "secret"];

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn is_name(name: &str) -> bool {
    name.starts_with(char::is_alphanumeric)
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

/// Returns the volume that an entry of `status.volumesInUse` denotes, if it is one of blockd.
pub fn volume_in_use(entry: &str) -> Option<&str> {
    entry.strip_prefix("kubernetes.io/csi/")?.strip_prefix(DRIVER)?.strip_prefix('^')
}

pub struct Kubernetes {
    agent: ureq::Agent,
    url: String,
    account: PathBuf,
}

impl Kubernetes {
    /// Returns the directory of the pod's service account, or `None` outside Kubernetes.
    pub fn own_account() -> Option<PathBuf> {
        std::env::var_os("KUBERNETES_SERVICE_HOST")
            .map(|_| "/var/run/secrets/kubernetes.io/serviceaccount".into())
    }

    /// Finds the API server through the environment of a pod. `account` is the service account's directory.
    pub fn new(account: PathBuf) -> Result<Kubernetes> {
        let variable = |name: &str| {
            std::env::var(name).with_context(|| format!("{name} is not set; run the controller in a pod"))
        };
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let url = format!("https://{host}:{}/api/v1", variable("KUBERNETES_SERVICE_PORT")?);
        let path = account.join("ca.crt");
        let pem = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let roots: Vec<_> = ureq::tls::parse_pem(&pem)
            .map_while(Result::ok)
            .filter_map(|item| if let PemItem::Certificate(root) = item { Some(root) } else { None })
            .collect();
        let crypto = Arc::new(grpc::pki::rustls::crypto::aws_lc_rs::default_provider());
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&roots))
            .unversioned_rustls_crypto_provider(crypto);
        let config = ureq::Agent::config_builder()
            .tls_config(tls.build())
            .timeout_global(Some(TIMEOUT))
            .http_status_as_error(false)
            .proxy(None)
            .max_redirects(0);
        Ok(Kubernetes { agent: config.build().new_agent(), url, account })
    }

    /// Returns null if the object does not exist, or if a precondition shows that it has changed.
    fn send(&self, method: &str, path: &str, body: Option<Value>) -> Result<Value> {
        // The kubelet replaces the token before it expires.
        let token = std::fs::read_to_string(self.account.join("token")).context("cannot read the token")?;
        let format = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = ureq::http::Request::builder()
            .method(method)
            .uri(format!("{}/{path}", self.url))
            .header("Authorization", format!("Bearer {}", token.trim()))
            .header("Content-Type", format);
        let response = match body {
            Some(body) => self.agent.run(request.body(body.to_string())?),
            None => self.agent.run(request.body(())?),
        };
        let mut response = response.with_context(|| format!("cannot reach Kubernetes at {}", self.url))?;
        let status = response.status();
        let value: Value = serde_json::from_reader(BufReader::new(response.body_mut().as_reader()))
            .with_context(|| format!("invalid response to {method} {path} ({status})"))?;
        if matches!(status.as_u16(), 404 | 409) {
            return Ok(Value::Null);
        }
        ensure!(status.is_success(), "Kubernetes refused {method} {path}: {}", text(&value["message"]));
        Ok(value)
    }

    fn list(&self, path: &str) -> Result<Value> {
        let list = self.send("GET", path, None)?.get_mut("items").map(Value::take);
        list.with_context(|| format!("Kubernetes has returned no list for {path}"))
    }

    pub fn nodes(&self) -> Result<Vec<Node>> {
        let parse = |node: &Value| Node {
            name: text(&node["metadata"]["name"]).into(),
            version: text(&node["metadata"]["resourceVersion"]).into(),
            is_failed: items(&node["status"]["conditions"])
                .any(|condition| condition["type"] == "Ready" && condition["status"] != "True"),
            is_out_of_service: items(&node["spec"]["taints"])
                .any(|taint| taint["key"] == "node.kubernetes.io/out-of-service"),
            in_use: items(&node["status"]["volumesInUse"]).map(|entry| text(entry).to_owned()).collect(),
        };
        Ok(items(&self.list("nodes")?).map(parse).collect())
    }

    /// Returns the node's unfinished pods that have volumes in blockd.
    pub fn pods(&self, node: &str) -> Result<Vec<Pod>> {
        let list = self.list(&format!("pods?fieldSelector=spec.nodeName%3D{node}"))?;
        let unfinished =
            items(&list).filter(|pod| !matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed"));
        let mut pods = unfinished.map(|pod| self.describe(pod)).collect::<Result<Vec<Pod>>>()?;
        pods.retain(|pod| !pod.volumes.is_empty());
        Ok(pods)
    }

    fn describe(&self, object: &Value) -> Result<Pod> {
        let metadata = &object["metadata"];
        let [namespace, name, uid] = ["namespace", "name", "uid"].map(|key| text(&metadata[key]).to_owned());
        let mut pod = Pod { namespace, name, uid, ..Pod::default() };
        let replaces =
            |owner: &Value| owner["controller"].as_bool() == Some(true) && owner["kind"] != "DaemonSet";
        if metadata["deletionTimestamp"].is_null() && !items(&metadata["ownerReferences"]).any(replaces) {
            pod.obstacle = Some("no controller would start it on another node");
        }
        for volume in items(&object["spec"]["volumes"]) {
            let is_harmless = |(kind, source): (&String, &Value)| {
                LOCAL_VOLUMES.contains(&kind.as_str()) || source["readOnly"].as_bool() == Some(true)
            };
            if let Some(name) = self.resolve(&pod, volume)? {
                pod.volumes.insert(name);
            } else if !volume.as_object().into_iter().flatten().any(is_harmless) {
                pod.obstacle = Some("it also writes to storage that blockd cannot fence");
            }
        }
        Ok(pod)
    }

    /// Returns the name in blockd of one of the pod's volumes, if it has one.
    fn resolve(&self, pod: &Pod, volume: &Value) -> Result<Option<String>> {
        let claim = match volume["persistentVolumeClaim"]["claimName"].as_str() {
            Some(claim) => claim.to_owned(),
            None if volume["ephemeral"].is_object() => format!("{}-{}", pod.name, text(&volume["name"])),
            None => return Ok(None),
        };
        let claim = self.get(&format!("namespaces/{}/persistentvolumeclaims", pod.namespace), &claim)?;
        // A user can name any volume in a claim, but Kubernetes binds only the claim that owns it.
        if claim["status"]["phase"] != "Bound" {
            return Ok(None);
        }
        let bound = self.get("persistentvolumes", text(&claim["spec"]["volumeName"]))?;
        let source = &bound["spec"]["csi"];
        Ok((source["driver"] == DRIVER).then(|| text(&source["volumeHandle"]).to_owned()))
    }

    /// Returns the value of a claim's label, unless the claim or the label is missing.
    pub fn claim_label(&self, namespace: &str, claim: &str, key: &str) -> Result<Option<String>> {
        ensure!(is_name(namespace), "{namespace:?} is not a namespace");
        let claim = self.get(&format!("namespaces/{namespace}/persistentvolumeclaims"), claim)?;
        Ok(claim["metadata"]["labels"][key].as_str().map(String::from))
    }

    /// Returns an object or null. The name comes from a user, and must not change the request's path.
    fn get(&self, collection: &str, name: &str) -> Result<Value> {
        if is_name(name) { self.send("GET", &format!("{collection}/{name}"), None) } else { Ok(Value::Null) }
    }

    /// Deletes a pod, but not a replacement of the same name. With `force`, Kubernetes does not wait for its kubelet.
    pub fn delete(&self, pod: &Pod, force: bool) -> Result<()> {
        let options = json!({"gracePeriodSeconds": force.then_some(0), "preconditions": {"uid": pod.uid}});
        self.send("DELETE", &format!("namespaces/{}/pods/{}", pod.namespace, pod.name), Some(options))
            .map(drop)
    }

    /// Reports volumes as unmounted in place of the dead kubelet, unless the node has changed. Kubernetes then detaches
    /// them at once instead of after six minutes.
    pub fn release(&self, node: &Node, is_fenced: impl Fn(&str) -> bool) -> Result<()> {
        let rest =
            Vec::from_iter(node.in_use.iter().filter(|entry| !volume_in_use(entry).is_some_and(&is_fenced)));
        if rest.len() == node.in_use.len() {
            return Ok(());
        }
        let patch = json!({"metadata": {"resourceVersion": node.version}, "status": {"volumesInUse": rest}});
        self.send("PATCH", &format!("nodes/{}/status", node.name), Some(patch)).map(drop)
    }
}
