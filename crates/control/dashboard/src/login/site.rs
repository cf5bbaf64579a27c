//! A dashboard's copy of the login settings, and the certificate that an administrator has installed.
//!
//! The certificate is served only to clients that ask for one of its names. Clients that use an IP address, such as
//! Prometheus, still get the cluster's certificate, and so does an administrator whose own has expired.

use grpc::pki::Certificate;
use grpc::pki::rustls::ServerConfig;
use grpc::pki::rustls::pki_types::CertificateDer;
use grpc::pki::rustls::pki_types::pem::PemObject;
use grpc::pki::rustls::server::{ClientHello, ResolvesServerCert};
use grpc::pki::rustls::sign::CertifiedKey;
use os::locked;
use schema::rows::{HttpsCertificate, Site};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

/// A usable certificate with its key.
#[derive(Debug)]
pub struct Installed {
    /// The host names in the certificate. There is at least one.
    pub names: Vec<String>,
    /// When it expires, in Unix milliseconds.
    pub expires_ms: u64,
    resolver: Arc<dyn ResolvesServerCert>,
}

impl Installed {
    /// Parses the stored form.
    ///
    /// # Errors
    /// Returns the reason if a part is malformed, the key does not match, or the certificate has no host name.
    pub fn parse(stored: &HttpsCertificate) -> Result<Installed, String> {
        let chain = stored.chain_pem.as_bytes();
        let config = grpc::pki::web_server_from_pem(chain, stored.key_pem.as_bytes())
            .map_err(|error| error.to_string())?;
        let first = CertificateDer::from_pem_slice(chain).map_err(|error| error.to_string())?;
        let first = Certificate::from_der(&first).map_err(|error| error.to_string())?;
        let names =
            Vec::from_iter(first.hosts().iter().filter(|host| host.parse::<IpAddr>().is_err()).cloned());
        if names.is_empty() {
            return Err("it has no host name among its subject alternative names".into());
        }
        Ok(Installed { names, expires_ms: first.expires_ms(), resolver: config.cert_resolver.clone() })
    }

    /// Returns when a stored certificate expires, in Unix milliseconds, without the cost of loading its key.
    #[must_use]
    pub fn expiry_of(stored: &HttpsCertificate) -> Option<u64> {
        let first = CertificateDer::from_pem_slice(stored.chain_pem.as_bytes()).ok()?;
        Some(Certificate::from_der(&first).ok()?.expires_ms())
    }

    fn is_for(&self, host: &str) -> bool {
        let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}")).unwrap_or_default();
        self.names.iter().any(|name| name.eq_ignore_ascii_case(host) || name.eq_ignore_ascii_case(&wildcard))
    }
}

#[derive(Debug)]
struct ByName {
    installed: Arc<Installed>,
    other: Arc<dyn ResolvesServerCert>,
}

impl ResolvesServerCert for ByName {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_installed = hello.server_name().is_some_and(|host| self.installed.is_for(host));
        let resolver = if is_installed { &self.installed.resolver } else { &self.other };
        resolver.resolve(hello)
    }
}

/// The latest known settings. Anonymous clients are served from them, and cause no call to the leader.
#[derive(Default)]
pub struct SiteCache(Mutex<(Site, Option<Arc<Installed>>)>);

impl SiteCache {
    pub(crate) fn update(&self, site: Site) {
        let mut known = locked(&self.0);
        if known.0 != site {
            known.1 = site.certificate.as_ref().and_then(|stored| {
                let parsed = Installed::parse(stored).map(Arc::new);
                parsed
                    .inspect_err(|error| tracing::warn!(%error, "cannot use the installed certificate"))
                    .ok()
            });
            known.0 = site;
        }
    }

    pub(crate) fn has_provider(&self) -> bool {
        locked(&self.0).0.provider.is_some()
    }

    /// Adds the installed certificate to a server's configuration.
    pub fn server_config(&self, base: Arc<ServerConfig>) -> Arc<ServerConfig> {
        let Some(installed) = locked(&self.0).1.clone() else { return base };
        let mut config = ServerConfig::clone(&base);
        config.cert_resolver = Arc::new(ByName { installed, other: base.cert_resolver.clone() });
        Arc::new(config)
    }
}
