//! Posts changes of the cluster's health to a URL. `docs/guides/monitoring.md` describes the message.
//!
//! Every metad follows the changes, so that a new leader does not repeat old ones, but only the leader posts them. The
//! exception is the loss of the quorum, which each remaining voter posts by itself.

use super::{LocalMetad, View, severity_name};
use api::v1::{Health, HealthCheck};
use proto::health_codes;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use ureq::http::Uri;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// A problem must be present, or absent, for this long before it is posted. Restarts and elections cause shorter ones.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The timeout of a delivery. A test message must finish within one attempt of the client.
const TIMEOUT: Duration = Duration::from_secs(4);
const URL_MAX: usize = 2000;

/// Returns the scheme, host and port of a webhook's URL, which unlike the rest are not secret.
///
/// # Errors
/// Returns the reason if `url` cannot be used.
pub fn origin(url: &str) -> Result<String, String> {
    let uri: Uri = url.parse().map_err(|error| format!("{error}"))?;
    let has_port = uri.authority().is_some_and(|authority| !authority.as_str().ends_with(authority.host()));
    match (uri.scheme_str(), uri.host()) {
        _ if url.len() > URL_MAX => Err(format!("it is longer than {URL_MAX} characters")),
        // The parser reports no port in this case, so the secret would go to the default port.
        _ if has_port && uri.port().is_none() => Err("its port is not a number up to 65535".into()),
        (Some(scheme @ ("http" | "https")), Some(host)) if !host.is_empty() => {
            Ok(format!("{scheme}://{host}{}", uri.port().map(|port| format!(":{port}")).unwrap_or_default()))
        }
        _ => Err("it must start with http:// or https:// and a host name".into()),
    }
}

/// Posts `message`, and blocks for up to four seconds. HTTPS servers are verified with the system's authorities.
///
/// # Errors
/// Returns the reason, without the secret part of the URL, unless the server responds with a 2xx status.
pub fn post(url: &str, message: &Value) -> Result<(), String> {
    let roots = rustls_native_certs::load_native_certs().certs;
    let roots: Vec<_> = roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(&roots))
        .unversioned_rustls_crypto_provider(
            Arc::new(api::pki::rustls::crypto::aws_lc_rs::default_provider()),
        );
    let config = ureq::Agent::config_builder()
        .tls_config(tls.build())
        .timeout_global(Some(TIMEOUT))
        .http_status_as_error(false)
        .max_redirects(0)
        .user_agent(format!("blockd/{}", proto::compat::VERSION));
    let request = config.build().new_agent().post(url).content_type("application/json");
    match request.send(message.to_string()) {
        Ok(response) if response.status().is_success() => Ok(()),
        Ok(response) => Err(format!("the server responded with status {}", response.status())),
        Err(error) => Err(error.to_string().replace(url, "the URL")),
    }
}

/// Returns the message that `blockctl webhook test` posts.
#[must_use]
pub fn test_message(cluster: &str, sender: &str, problems: &[HealthCheck]) -> Value {
    let mut message = message(cluster, sender, problems, &[], &[]);
    message["kind"] = "test".into();
    message["text"] = format!("Cluster {cluster}: this is a test of the webhook.").into();
    message
}

fn message(
    cluster: &str,
    sender: &str,
    all: &[HealthCheck],
    new: &[HealthCheck],
    resolved: &[HealthCheck],
) -> Value {
    let health = severity_name(all.iter().map(|check| check.health).max().unwrap_or(Health::Ok.into()));
    let state = match health {
        "ok" => "is healthy",
        "warn" => "needs attention",
        _ => "has a serious problem",
    };
    let mut text = format!("Cluster {cluster} {state}.");
    text.extend(
        new.iter().map(|check| format!("\n{}: {}. Action: {}.", check.code, check.text, check.action)),
    );
    text.extend(resolved.iter().map(|check| format!("\nResolved: {}.", check.text)));
    let list = |checks: &[HealthCheck]| -> Vec<Value> {
        let one = |c: &HealthCheck| json!({ "code": c.code, "severity": severity_name(c.health), "text": c.text, "action": c.action });
        checks.iter().map(one).collect()
    };
    json!({
        "kind": "health", "text": text, "cluster": cluster, "sender": sender, "time_ms": platform::wall_ms(),
        "health": health, "problems": list(all), "new": list(new), "resolved": list(resolved),
    })
}

/// Identifies a problem while its text changes. The texts of most codes contain counts, times or percentages.
type Key = (String, String);
type Problems = BTreeMap<Key, HealthCheck>;

fn key(check: &HealthCheck) -> Key {
    let words: Vec<&str> = check.text.splitn(3, ' ').collect();
    let subject = match words[..] {
        ["Node" | "Drive" | "metad" | "Metad", name, _] => name,
        _ => "",
    };
    (check.code.clone(), subject.into())
}

/// Removes the changes that are undone within [`SETTLE_TIME`].
#[derive(Default)]
struct Debouncer {
    settled: Problems,
    /// Since when each of these problems has differed from `settled`.
    differing: BTreeMap<Key, Instant>,
}

impl Debouncer {
    fn update(&mut self, mut current: Problems, now: Instant) {
        let keys: Vec<Key> = current.keys().chain(self.settled.keys()).cloned().collect();
        let differs = |key: &Key| current.contains_key(key) != self.settled.contains_key(key);
        let since = |key: Key| (key.clone(), self.differing.get(&key).copied().unwrap_or(now));
        self.differing = keys.into_iter().filter(differs).map(since).collect();
        self.differing.retain(|_, since| now.duration_since(*since) < SETTLE_TIME);
        for key in self.differing.keys() {
            match self.settled.remove(key) {
                Some(old) => current.insert(key.clone(), old),
                None => current.remove(key),
            };
        }
        self.settled = current;
    }
}

/// A delivery on another thread, and the problems that the receiver knows of if it succeeds.
struct Delivery {
    thread: tokio::task::JoinHandle<()>,
    succeeded: Arc<AtomicBool>,
    problems: Problems,
}

/// Decides what to post, and when.
pub(crate) struct Notifier {
    local: Arc<dyn LocalMetad>,
    debouncer: Debouncer,
    /// The problems that the receiver is assumed to know of.
    announced: Problems,
    delivery: Option<Delivery>,
    retry_at: Instant,
}

impl Notifier {
    pub fn new(local: Arc<dyn LocalMetad>) -> Notifier {
        let (debouncer, announced) = Default::default();
        Notifier { local, debouncer, announced, delivery: None, retry_at: Instant::now() }
    }

    /// Takes the result of a poll, and starts a delivery if one is due.
    pub fn observe(&mut self, view: &View) {
        let status = view.sample.as_ref().and_then(|sample| sample.status.as_ref());
        let checks = status.iter().flat_map(|status| &status.checks).chain(&view.outage);
        // An outage has no diagnosis, and neither have the checks of an older leader.
        let mut diagnosed = status.iter().flat_map(|status| &status.problems);
        let current = Vec::from_iter(checks.map(|check| {
            let stable = diagnosed.next().map(|problem| (problem.key.clone(), String::new()));
            (stable.unwrap_or_else(|| key(check)), check.clone())
        }));
        self.debouncer.update(current.iter().cloned().collect(), Instant::now());
        if let Some(finished) = self.delivery.take_if(|delivery| delivery.thread.is_finished()) {
            match finished.succeeded.load(Ordering::Acquire) {
                true => self.announced = finished.problems,
                false => self.retry_at = Instant::now() + RETRY_INTERVAL,
            }
        }
        let problems = self.debouncer.settled.clone();
        let only_in = |these: &Problems, others: &Problems| -> Vec<HealthCheck> {
            let mut only = Vec::from_iter(these.iter().filter(|(key, _)| !others.contains_key(*key)));
            only.sort_by_cached_key(|(key, _)| current.iter().take_while(|(other, _)| other != *key).count());
            only.into_iter().map(|(_, check)| check.clone()).collect()
        };
        let (new, resolved) = (only_in(&problems, &self.announced), only_in(&self.announced, &problems));
        let is_sender = self.local.is_leader()
            || new.iter().chain(&resolved).any(|check| check.code == health_codes::METAD_NO_QUORUM);
        let url = self.local.webhook().filter(|_| is_sender && new.len() + resolved.len() > 0);
        match url {
            _ if self.delivery.is_some() => {}
            None => self.announced = problems,
            Some(_) if Instant::now() < self.retry_at => {}
            Some(url) => {
                let all: Vec<HealthCheck> = only_in(&problems, &Problems::new());
                let cluster = status.map_or("", |status| &status.name);
                self.deliver(url, message(cluster, &self.local.host_name(), &all, &new, &resolved), problems);
            }
        }
    }

    fn deliver(&mut self, url: String, message: Value, problems: Problems) {
        let succeeded = Arc::new(AtomicBool::new(false));
        let (local, outcome) = (self.local.clone(), succeeded.clone());
        let thread = tokio::task::spawn_blocking(move || {
            let result = post(&url, &message);
            if let Err(error) = &result {
                tracing::warn!(error, "cannot post a health change to the webhook; retrying in 30 s");
            }
            outcome.store(result.is_ok(), Ordering::Release);
            local.set_webhook_result(result);
        });
        self.delivery = Some(Delivery { thread, succeeded, problems });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_that_last_ten_seconds_settle() {
        let (mut debouncer, start) = (Debouncer::default(), Instant::now());
        let mut settled = |secs, texts: &[&str]| {
            let check = |text: &&str| HealthCheck { text: (*text).into(), ..HealthCheck::default() };
            let current = texts.iter().map(check).map(|check| (key(&check), check)).collect();
            debouncer.update(current, start + Duration::from_secs(secs));
            debouncer.settled.values().map(|check| check.text.clone()).collect::<Vec<_>>().join(", ")
        };
        assert_eq!(settled(0, &["Node a is down", "Node b is down"]), "");
        assert_eq!(settled(5, &["Node a is down"]), "");
        assert_eq!(settled(10, &["Node a was stopped", "Node b is down"]), "Node a was stopped");
        assert_eq!(settled(12, &["Node b is down"]), "Node a was stopped");
        assert_eq!(settled(20, &["Node b is down"]), "Node a was stopped, Node b is down");
        assert_eq!(settled(22, &["Node b is down"]), "Node b is down");
    }

    #[test]
    fn the_origin_omits_credentials_and_the_path() {
        assert_eq!(
            origin("https://ann:pw@chat.example:8443/hooks/x?y").unwrap(),
            "https://chat.example:8443"
        );
        assert!(origin("http://host:99999/x").is_err() && origin("http://ann:pass/word@host/x").is_err());
        assert_eq!(origin("http://[::1]/x").unwrap(), "http://[::1]");
        for url in ["chat.example/x", "ftp://a/b", "https://", "http://a b/", ""] {
            assert!(origin(url).is_err(), "{url}");
        }
    }
}
