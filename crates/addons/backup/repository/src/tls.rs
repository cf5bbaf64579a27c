//! An HTTP client for S3 that trusts a CA file, in addition to the system's authorities.

use std::time::Duration;

use https_client::Trust;
use object_store::ClientOptions;
use object_store::client::{HttpClient, HttpConnector};
use rustls::ClientConfig;

/// The default of object_store.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates HTTP clients that trust a CA file.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    tls: ClientConfig,
    allow_http: bool,
    timeout: Duration,
}

impl Connector {
    /// Fails with a clause that describes the defect of `pem`.
    pub fn new(pem: &str, allow_http: bool, timeout: Duration) -> Result<Self, String> {
        let tls = Trust::system().with_pem(pem)?.into_config();
        Ok(Self { tls, allow_http, timeout })
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        reqwest::Client::builder()
            .tls_backend_preconfigured(self.tls.clone())
            .user_agent("blockd")
            .default_headers(options.get_default_headers().cloned().unwrap_or_default())
            .https_only(!self.allow_http)
            .http1_only()
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(self.timeout)
            .build()
            .map(HttpClient::new)
            .map_err(|error| object_store::Error::Generic { store: "S3", source: Box::new(error) })
    }
}
