//! A client for the HTTPS ports of a development cluster.

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Json, eventually};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use ureq::http::{HeaderMap, Request, Response};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// The timeout of a request, including the time to read its response.
const TIMEOUT: Duration = Duration::from_secs(120);

/// A complete response.
#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: String,
}

impl Reply {
    /// Fails unless the response has this status.
    pub fn expect(self, status: u16) -> Result<Reply> {
        ensure!(self.status == status, "expected status {status}, got {}: {}", self.status, self.body);
        Ok(self)
    }

    /// Parses the body.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).with_context(|| format!("not JSON: {}", self.body))
    }

    /// Returns the value of a header that must be present.
    pub fn header(&self, name: &str) -> Result<&str> {
        Ok(self.headers.get(name).with_context(|| format!("no header {name} in {self:?}"))?.to_str()?)
    }
}

/// Sends requests to daemons whose certificates are from the cluster's authority.
#[derive(Clone)]
pub struct Https {
    agent: ureq::Agent,
    /// The server for targets that are only a path, such as `https://127.0.0.1:7443`.
    pub url: String,
    /// The token for the `Authorization` header.
    pub token: Option<String>,
}

impl Https {
    /// Returns a client for the dashboard of a running metad, with the cluster's admin token.
    pub fn new(cluster: &Cluster) -> Result<Https> {
        let pem = cluster.ctl("dashboard --ca")?;
        let roots = RootCerts::new_with_certs(&[Certificate::from_pem(pem.as_bytes())?]);
        let provider = Arc::new(grpc::pki::rustls::crypto::aws_lc_rs::default_provider());
        let tls = TlsConfig::builder().root_certs(roots).unversioned_rustls_crypto_provider(provider);
        let config = ureq::Agent::config_builder()
            .tls_config(tls.build())
            .proxy(None)
            .timeout_global(Some(TIMEOUT))
            .http_status_as_error(false)
            // The server closes a connection after some seconds unless it has seen a valid token on it.
            .max_idle_connections(0)
            .max_redirects(0);
        let (url, token) = eventually(30, || {
            let status = cluster.json("dev status")?;
            Ok((status.string("dashboard")?.to_owned(), status.string("dashboard_token")?.to_owned()))
        })?;
        let url = url.trim_end_matches('/').to_owned();
        Ok(Https { agent: config.build().new_agent(), url, token: Some(token) })
    }

    /// Returns a client with another token, or with none.
    pub fn with_token(&self, token: Option<&str>) -> Https {
        Https { token: token.map(String::from), ..self.clone() }
    }

    /// Sends a GET request. `target` is a path or a whole URL.
    pub fn get(&self, target: &str) -> Result<Reply> {
        self.send("GET", target, &[], None)
    }

    /// Sends a request with additional headers and an optional JSON body.
    pub fn send(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<Reply> {
        let (head, body) = self.open(method, target, headers, body)?.into_parts();
        let body = std::io::read_to_string(body.into_reader())?;
        Ok(Reply { status: head.status.as_u16(), headers: head.headers, body })
    }

    /// Sends the head of a POST request, then calls `meanwhile`, and only then sends the body. Returns the status.
    pub fn post_slowly(&self, path: &str, body: &Value, meanwhile: impl FnOnce()) -> Result<u16> {
        struct Pause<F>(Option<F>);
        impl<F: FnOnce()> std::io::Read for Pause<F> {
            fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
                self.0.take().into_iter().for_each(|action| action());
                Ok(0)
            }
        }
        let text = body.to_string();
        let mut reader = std::io::Read::chain(Pause(Some(meanwhile)), text.as_bytes());
        let request = self.agent.post(format!("{}{path}", self.url)).content_type("application/json");
        let request =
            request.header("authorization", format!("Bearer {}", self.token.as_deref().unwrap_or("")));
        Ok(request.send(ureq::SendBody::from_reader(&mut reader))?.status().as_u16())
    }

    /// Like [`Https::send`], but leaves the body of the response unread.
    pub fn open(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<Response<ureq::Body>> {
        let url = if target.starts_with('/') { format!("{}{target}", self.url) } else { target.to_owned() };
        let mut request = Request::builder().method(method).uri(&url);
        if let Some(token) = &self.token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = match body {
            Some(body) => {
                self.agent.run(request.header("content-type", "application/json").body(body.to_string())?)
            }
            None => self.agent.run(request.body(())?),
        };
        response.with_context(|| format!("{method} {url} failed"))
    }
}
