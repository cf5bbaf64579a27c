//! Authenticates the API tokens that HTTPS clients present.
//!
//! Every request is checked with the metad leader, so a revocation takes effect at once. While there is no leader, the
//! tokens that were in recent use still work for [`OUTAGE_GRACE`], because monitoring matters most during an outage.

use crate::allowances::Allowances;
use crate::pki::Fingerprint;
use crate::v1::{ApiToken, CheckApiTokenResponse};
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep, timeout};

/// The gRPC header with which a client of metad's local socket names the token for which it acts. The leader then
/// allows only what that token may do, and logs the caller as `token/NAME`.
pub const CALLER_HEADER: &str = "blockd-token";
/// In [`CALLER_HEADER`], this prefix and a stamp in hexadecimal stand for a user's login. No token has such a name.
pub const LOGIN_PREFIX: &str = "login:";
/// The gRPC header that marks the request of a session whose login is not fresh. It can only reduce a caller's rights.
pub const STALE_HEADER: &str = "blockd-stale-login";
/// The gRPC header with the IP address of the client for which a request is made. metad believes it only from its
/// local socket and from other metads.
pub const ADDRESS_HEADER: &str = "blockd-client-address";

/// How long a daemon relies on its own knowledge of a token. It cannot tell a lost quorum from being cut off, in which
/// case it misses revocations.
pub const OUTAGE_GRACE: Duration = Duration::from_hours(1);
/// How often a daemon asks the leader whether the tokens that it remembers are still valid.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for the leader if the token has been valid before.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the leader otherwise, including the wait for other unknown tokens.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(4);
/// After a failed lookup, known tokens are accepted without one for this long.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// A token that has not been used for this long is forgotten, because it may have been revoked since.
const REMEMBERED_FOR: Duration = Duration::from_mins(10);
/// The pause after each invalid token. It limits the load that anonymous clients can put on the leader.
const INVALID_PAUSE: Duration = Duration::from_millis(10);

/// Returns the digest of the token in the `Authorization: Bearer` header, if there is a well-formed one.
#[must_use]
pub fn bearer(headers: &HeaderMap) -> Option<Fingerprint> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    crate::pki::api_token_hash(token).filter(|_| scheme.eq_ignore_ascii_case("bearer"))
}

/// The reason why a token was not accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rejection {
    /// The token is unknown, revoked or expired.
    Invalid,
    /// No leader is reachable, and this server has not seen the token recently.
    Unverifiable,
}

struct Remembered {
    token: ApiToken,
    used_at: Instant,
    /// Only a successful lookup postpones this.
    trusted_until: Instant,
}

#[derive(Default)]
struct Known {
    tokens: BTreeMap<[u8; 32], Remembered>,
    failed_at: Option<Instant>,
}

/// Checks tokens, and remembers the valid ones.
#[derive(Default)]
pub struct Authenticator {
    /// Paces the requests of projects, because this server asks the leader about each in its own name.
    pub allowances: Allowances,
    known: Mutex<Known>,
    /// Held during the lookup of an unknown token.
    unknown: tokio::sync::Mutex<()>,
}

impl Authenticator {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the token with the digest `hash`. `lookup` calls `CheckApiToken`, and yields `None` if that fails.
    ///
    /// # Errors
    /// Fails if the token is invalid or cannot be checked.
    pub async fn check(
        &self,
        hash: Fingerprint,
        lookup: impl Future<Output = Option<CheckApiTokenResponse>>,
    ) -> Result<ApiToken, Rejection> {
        let project = self.known().tokens.get(&hash.0).and_then(|entry| entry.token.rights()?.project);
        if let Some(project) = project {
            self.allowances.of(&project).admit().await;
        }
        let (remembered, has_just_failed) = {
            let mut known = self.known();
            known.tokens.retain(|_, entry| {
                entry.used_at.elapsed() < REMEMBERED_FOR && Instant::now() < entry.trusted_until
            });
            let remembered = known.tokens.get_mut(&hash.0).map(|Remembered { token, used_at, .. }| {
                *used_at = Instant::now();
                token.clone()
            });
            (remembered, known.failed_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL))
        };
        let response = match remembered {
            Some(token) if has_just_failed => return unexpired(token),
            Some(_) => timeout(KNOWN_TIMEOUT, lookup).await,
            None => timeout(UNKNOWN_TIMEOUT, self.look_up_unknown(lookup)).await,
        };
        let mut known = self.known();
        match response.ok().flatten().map(|response| response.token) {
            Some(Some(token)) => {
                let now = Instant::now();
                let entry =
                    Remembered { token: token.clone(), used_at: now, trusted_until: now + OUTAGE_GRACE };
                known.tokens.insert(hash.0, entry);
                Ok(token)
            }
            Some(None) => {
                known.tokens.remove(&hash.0);
                Err(Rejection::Invalid)
            }
            // Only a known token suspends the lookups. Otherwise a flood of unknown ones could delay a revocation.
            None => {
                let token = known.tokens.get(&hash.0).ok_or(Rejection::Unverifiable)?.token.clone();
                known.failed_at = Some(Instant::now());
                unexpired(token)
            }
        }
    }

    /// Forgets each remembered token soon after its revocation, so that a later outage does not make it valid again.
    /// A session likewise takes on its user's new role. Never returns. `lookup` is as for [`check`](Self::check).
    pub async fn follow_revocations<F>(&self, lookup: impl Fn(Fingerprint) -> F)
    where
        F: Future<Output = Option<CheckApiTokenResponse>>,
    {
        loop {
            sleep(RECHECK_INTERVAL).await;
            self.known().tokens.retain(|_, entry| entry.used_at.elapsed() < REMEMBERED_FOR);
            let hashes = Vec::from_iter(self.known().tokens.keys().copied());
            for hash in hashes {
                let Ok(Some(response)) = timeout(KNOWN_TIMEOUT, lookup(Fingerprint(hash))).await else {
                    break;
                };
                let tokens = &mut self.known().tokens;
                if let Some((current, entry)) = response.token.zip(tokens.get_mut(&hash)) {
                    entry.token = current;
                } else {
                    tokens.remove(&hash);
                }
            }
        }
    }

    async fn look_up_unknown(
        &self,
        lookup: impl Future<Output = Option<CheckApiTokenResponse>>,
    ) -> Option<CheckApiTokenResponse> {
        let _turn = self.unknown.lock().await;
        let response = lookup.await?;
        if response.token.is_none() {
            sleep(INVALID_PAUSE).await;
        }
        Some(response)
    }
}

fn unexpired(token: ApiToken) -> Result<ApiToken, Rejection> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let has_expired = token.expires_ms.is_some_and(|expires| Duration::from_millis(expires) <= now);
    if has_expired { Err(Rejection::Invalid) } else { Ok(token) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_project_beyond_its_share_causes_no_lookup() {
        let hash = Fingerprint::of(b"a");
        let server = Authenticator::default();
        let token = Some(ApiToken { role: "viewer:lab".into(), ..ApiToken::default() });
        let leader = || std::future::ready(Some(CheckApiTokenResponse { token: token.clone() }));
        server.check(hash, leader()).await.unwrap();
        server.allowances.of("lab").charge(Duration::from_hours(1));
        assert!(timeout(Duration::ZERO, server.check(hash, leader())).await.is_err());
    }

    #[tokio::test]
    async fn constant_use_does_not_keep_a_token_valid_without_a_leader() {
        let hash = Fingerprint::of(b"a");
        let server = Authenticator::default();
        let valid = CheckApiTokenResponse { token: Some(ApiToken::default()) };
        server.check(hash, std::future::ready(Some(valid))).await.unwrap();
        for is_accepted in [true, false] {
            server.known().tokens.values_mut().for_each(|entry| entry.trusted_until -= OUTAGE_GRACE / 2);
            assert_eq!(server.check(hash, std::future::ready(None)).await.is_ok(), is_accepted);
        }
    }

    #[tokio::test]
    async fn an_outage_does_not_revive_a_token_that_was_not_used_since_its_revocation() {
        let hash = Fingerprint::of(b"a");
        let server = Authenticator::default();
        let leader = |token| std::future::ready(Some(CheckApiTokenResponse { token }));
        server.check(hash, leader(Some(ApiToken::default()))).await.unwrap();
        timeout(RECHECK_INTERVAL * 2, server.follow_revocations(|_| leader(None))).await.unwrap_err();
        assert_eq!(server.check(hash, std::future::ready(None)).await, Err(Rejection::Unverifiable));
    }

    #[tokio::test]
    async fn an_outage_does_not_give_a_session_its_former_role() {
        let hash = Fingerprint::of(b"a");
        let server = Authenticator::default();
        let leader = |role: &str| {
            let token = Some(ApiToken { role: role.into(), ..ApiToken::default() });
            std::future::ready(Some(CheckApiTokenResponse { token }))
        };
        server.check(hash, leader("admin")).await.unwrap();
        timeout(RECHECK_INTERVAL * 2, server.follow_revocations(|_| leader("viewer:lab"))).await.unwrap_err();
        assert_eq!(server.check(hash, std::future::ready(None)).await.unwrap().role, "viewer:lab");
    }

    #[tokio::test]
    async fn a_token_outlasts_the_leader_but_not_its_revocation_or_expiry() {
        let hash = Fingerprint::of(b"a");
        let token = ApiToken { name: "a".into(), ..ApiToken::default() };
        let leader = |token: Option<&ApiToken>| {
            std::future::ready(Some(CheckApiTokenResponse { token: token.cloned() }))
        };
        let no_leader = || std::future::ready(None);

        let server = Authenticator::default();
        assert_eq!(server.check(hash, no_leader()).await, Err(Rejection::Unverifiable));
        assert_eq!(server.check(hash, leader(Some(&token))).await, Ok(token.clone()));
        assert_eq!(server.check(hash, leader(None)).await, Err(Rejection::Invalid));
        assert_eq!(server.check(hash, no_leader()).await, Err(Rejection::Unverifiable));
        assert_eq!(server.check(hash, leader(Some(&token))).await, Ok(token.clone()));
        assert_eq!(server.check(hash, no_leader()).await, Ok(token.clone()));
        server.known().tokens.values_mut().for_each(|entry| entry.used_at -= REMEMBERED_FOR);
        assert_eq!(server.check(hash, no_leader()).await, Err(Rejection::Unverifiable));

        let server = Authenticator::default();
        let old = ApiToken { expires_ms: Some(1), ..token };
        server.check(hash, leader(Some(&old))).await.unwrap();
        assert_eq!(server.check(hash, no_leader()).await, Err(Rejection::Invalid));
    }
}
