//! The authorization code flow of OpenID Connect, with PKCE (RFC 7636). The functions that reach the provider block.
//!
//! An ID token is accepted only as the token endpoint's direct response over verified TLS, and never from a browser. TLS
//! then authenticates it in place of its signature (OpenID Connect Core 1.0, section 3.1.3.7, step 6).

use super::random_text;
use data_encoding::{BASE64, BASE64URL_NOPAD};
use errors::{ErrorCode, Failure};
use grpc::pki::Fingerprint;
use grpc::v1::LogInWithOidcRequest;
use https_client::Trust;
use schema::rows::Provider;
use serde::Deserialize;
use serde_json::Value;
use std::time::Duration;
use url::Url;

/// The timeout of one request. The leader's check of new settings must finish within one attempt of its client.
const TIMEOUT: Duration = Duration::from_secs(4);
const RESPONSE_MAX: u64 = 256 << 10;
/// How far this host's clock may be ahead of the provider's.
const SKEW: Duration = Duration::from_mins(2);

/// Builds the failure of a login or of the check of a provider.
pub fn failure(cause: impl AsRef<str>) -> Failure {
    Failure::new(ErrorCode::OIDC_FAILED, "single sign-on has failed")
        .cause(cause)
        .fix("try again; if it persists, compare `blockctl dashboard set` with the provider's settings")
}

/// The part of the provider's metadata that the flow uses (OpenID Connect Discovery 1.0, section 3).
#[derive(Deserialize)]
struct Endpoints {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    userinfo_endpoint: Option<String>,
    #[serde(default)]
    scopes_supported: Vec<String>,
    #[serde(default)]
    token_endpoint_auth_methods_supported: Vec<String>,
}

fn agent(provider: &Provider) -> Result<ureq::Agent, Failure> {
    let trust = match provider.ca_pem.as_str() {
        "" => Trust::system(),
        pem => Trust::none().with_pem(pem).map_err(failure)?,
    };
    let config = ureq::Agent::config_builder()
        .https_only(true)
        .max_redirects(0)
        .timeout_global(Some(TIMEOUT))
        .http_status_as_error(false);
    Ok(https_client::agent(config.build(), trust))
}

fn read(
    url: &str,
    response: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
) -> Result<Value, Failure> {
    let unreachable = |error: ureq::Error| failure(format!("{url}: {error}"));
    let mut response = response.map_err(unreachable)?;
    let body = response.body_mut().with_config().limit(RESPONSE_MAX).read_to_vec().map_err(unreachable)?;
    let json: Value = serde_json::from_slice(&body).unwrap_or_default();
    if response.status().is_success() && json.is_object() {
        return Ok(json);
    }
    let reason = json["error"].as_str().unwrap_or("not the expected JSON");
    Err(failure(format!("{url} responded with status {}: {reason:.80}", response.status())))
}

fn discover(provider: &Provider) -> Result<(Endpoints, Url), Failure> {
    let url = format!("{}/.well-known/openid-configuration", provider.issuer.trim_end_matches('/'));
    let found: Endpoints = serde_json::from_value(read(&url, agent(provider)?.get(&url).call())?)
        .map_err(|error| failure(format!("{url}: {error}")))?;
    if found.issuer != provider.issuer {
        return Err(failure(format!(
            "the provider's issuer is {:.200}, not {}",
            found.issuer, provider.issuer
        )));
    }
    match Url::parse(&found.authorization_endpoint) {
        Ok(page) if page.scheme() == "https" && found.token_endpoint.starts_with("https://") => {
            Ok((found, page))
        }
        _ => Err(failure("the provider's endpoints do not use HTTPS")),
    }
}

/// Fetches the provider's metadata.
///
/// # Errors
/// Fails unless the provider responds over HTTPS with a trusted certificate, and has the configured issuer.
pub fn check(provider: &Provider) -> Result<(), Failure> {
    discover(provider).map(drop)
}

/// A login for which the browser is at the provider.
pub(crate) struct Flow {
    provider: Provider,
    endpoints: Endpoints,
    redirect_uri: String,
    pub state: String,
    nonce: String,
    verifier: String,
}

impl Flow {
    /// Also returns the provider's page. The provider asks for credentials unless it has done so within `max_age`.
    pub fn start(
        provider: Provider,
        redirect_uri: String,
        max_age: Duration,
    ) -> Result<(Flow, String), Failure> {
        let (endpoints, mut page) = discover(&provider)?;
        // Some providers send the groups only for a scope of that name, and others refuse a scope that they do not know.
        let offered = ["profile", "email", "groups"]
            .into_iter()
            .filter(|scope| endpoints.scopes_supported.iter().any(|known| known == scope));
        let scope = Vec::from_iter(std::iter::once("openid").chain(offered)).join(" ");
        let flow = Flow {
            provider,
            endpoints,
            redirect_uri,
            state: random_text(),
            nonce: random_text(),
            verifier: random_text(),
        };
        page.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &flow.provider.client_id)
            .append_pair("redirect_uri", &flow.redirect_uri)
            .append_pair("scope", &scope)
            .append_pair("state", &flow.state)
            .append_pair("nonce", &flow.nonce)
            .append_pair(
                "code_challenge",
                &BASE64URL_NOPAD.encode(&Fingerprint::of(flow.verifier.as_bytes()).0),
            )
            .append_pair("code_challenge_method", "S256")
            .append_pair("max_age", &max_age.as_secs().to_string());
        if max_age.is_zero() {
            page.query_pairs_mut().append_pair("prompt", "login");
        }
        Ok((flow, page.into()))
    }

    /// Redeems the code. Returns the person, and how long ago the provider has checked the credentials, if it says so.
    pub fn finish(&self, code: &str) -> Result<(LogInWithOidcRequest, Option<Duration>), Failure> {
        let agent = agent(&self.provider)?;
        let tokens = self.redeem(&agent, code)?;
        let claims = payload(&tokens).ok_or_else(|| failure("the provider has sent no readable ID token"))?;
        let subject =
            check_claims(&claims, &self.provider, &self.nonce, Duration::from_millis(os::wall_ms()))
                .map_err(|claim| failure(format!("the claim \"{claim}\" of the ID token is not valid")))?;
        let mut profile = Value::Null;
        if claims[&self.provider.groups_claim].is_null()
            && let (Some(url), Some(token)) =
                (&self.endpoints.userinfo_endpoint, tokens["access_token"].as_str())
        {
            profile = read(url, agent.get(url).header("authorization", format!("Bearer {token}")).call())?;
            if profile["sub"] != subject {
                return Err(failure("the provider has described another person than in the ID token"));
            }
        }
        let claim =
            |name: &str| if claims[name].is_null() { profile[name].clone() } else { claims[name].clone() };
        let names = [claim("preferred_username"), claim("email")];
        let person = LogInWithOidcRequest {
            subject: subject.into(),
            name: names.iter().find_map(Value::as_str).unwrap_or(subject).into(),
            groups: strings(&claim(&self.provider.groups_claim)),
            ..Default::default()
        };
        // Both times are from the provider's clock.
        let age = time(&claims["iat"])
            .zip(time(&claims["auth_time"]))
            .map(|(issued, checked)| issued.saturating_sub(checked));
        Ok((person, age))
    }

    fn redeem(&self, agent: &ureq::Agent, code: &str) -> Result<Value, Failure> {
        let Endpoints { token_endpoint: url, token_endpoint_auth_methods_supported: methods, .. } =
            &self.endpoints;
        let id = self.provider.client_id.as_str();
        let secret = self.provider.client_secret.as_str();
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", self.redirect_uri.as_str()),
            ("code_verifier", self.verifier.as_str()),
        ];
        let mut request = agent.post(url);
        if secret.is_empty() {
            form.push(("client_id", id));
        } else if methods.is_empty() || methods.iter().any(|method| method == "client_secret_basic") {
            // RFC 6749, section 2.3.1, escapes both parts.
            let parts = [id, secret]
                .map(|part| String::from_iter(url::form_urlencoded::byte_serialize(part.as_bytes())));
            request = request
                .header("authorization", format!("Basic {}", BASE64.encode(parts.join(":").as_bytes())));
        } else {
            form.extend([("client_id", id), ("client_secret", secret)]);
        }
        read(url, request.send_form(form))
    }
}

fn payload(tokens: &Value) -> Option<Value> {
    let encoded = tokens["id_token"].as_str()?.split('.').nth(1)?;
    serde_json::from_slice(&BASE64URL_NOPAD.decode(encoded.as_bytes()).ok()?).ok()
}

fn time(claim: &Value) -> Option<Duration> {
    Duration::try_from_secs_f64(claim.as_f64()?).ok()
}

/// Reads a claim that is a string or a list of strings.
fn strings(claim: &Value) -> Vec<String> {
    let items = claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice);
    items.iter().filter_map(Value::as_str).map(String::from).collect()
}

/// Returns the subject, or the name of the first invalid claim. `now` is the time since the Unix epoch.
fn check_claims<'a>(
    claims: &'a Value,
    provider: &Provider,
    nonce: &str,
    now: Duration,
) -> Result<&'a str, &'static str> {
    let audience = strings(&claims["aud"]);
    let checks = [
        ("iss", claims["iss"] == provider.issuer),
        ("aud", audience.contains(&provider.client_id)),
        ("azp", claims["azp"] == provider.client_id || (claims["azp"].is_null() && audience.len() == 1)),
        ("nonce", claims["nonce"] == nonce),
        ("exp", time(&claims["exp"]).is_some_and(|expires| now.saturating_sub(SKEW) < expires)),
    ];
    match checks.into_iter().find(|(_, is_valid)| !is_valid) {
        Some((claim, _)) => Err(claim),
        None => claims["sub"].as_str().filter(|subject| (1..=255).contains(&subject.len())).ok_or("sub"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_token_of_another_issuer_client_login_or_time_is_refused() {
        let provider = Provider { issuer: "https://id".into(), client_id: "c".into(), ..Provider::default() };
        let good = json!({"iss": "https://id", "aud": ["c", "d"], "azp": "c", "nonce": "n", "exp": 1000, "sub": "s"});
        let now = Duration::from_secs(1000);
        assert_eq!(check_claims(&good, &provider, "n", now), Ok("s"));
        let bad = json!({"iss": "https://id/", "aud": "d", "azp": "d", "nonce": "m", "exp": 800, "sub": ""});
        for (name, wrong) in bad.as_object().unwrap() {
            for value in [wrong.clone(), Value::Null] {
                let mut claims = good.clone();
                claims[name] = value;
                assert_eq!(check_claims(&claims, &provider, "n", now), Err(name.as_str()));
            }
        }
    }
}
