//! The login sessions of browsers.
//!
//! A session only stands for a token or a user's stamp, which is checked again on every request. Sessions exist in the
//! memory of one metad, so a restart ends them.

use crate::login::oidc::Flow;
use crate::login::random_text;
use grpc::pki::Fingerprint;
use os::locked;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a session lasts after the login.
pub const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How long after the login a session may make sensitive changes.
pub const FRESH_FOR: Duration = Duration::from_mins(10);
/// How long a person may take at the provider.
pub const FLOW_LIFETIME: Duration = Duration::from_mins(10);
/// A further login at the provider displaces the oldest.
const FLOWS_MAX: usize = 1024;
/// A further login ends the token's oldest session. The limit is per token, so that the holder of one token cannot
/// log out the users of another.
const PER_TOKEN_MAX: usize = 64;

/// The digest of a session's cookie. The time that a lookup takes therefore reveals nothing about valid cookies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SessionId([u8; 32]);

impl SessionId {
    pub fn of(cookie: &str) -> SessionId {
        SessionId(Fingerprint::of(cookie.as_bytes()).0)
    }
}

/// The credential with which a session was opened.
#[derive(Clone, Copy, Debug, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Proof {
    Token,
    Password,
    Oidc,
}

/// One browser's login.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    /// The digest of the token, or the user's stamp.
    pub token: Fingerprint,
    pub proof: Proof,
    pub opened: Instant,
    pub fresh_for: Duration,
    /// No leader has confirmed the login or used up its code. The session only reads, and ends with the outage.
    pub is_provisional: bool,
}

impl Session {
    pub fn new(token: Fingerprint, proof: Proof, now: Instant) -> Session {
        Session { token, proof, opened: now, fresh_for: FRESH_FOR, is_provisional: false }
    }

    pub fn is_fresh(&self, now: Instant) -> bool {
        now < self.opened + self.fresh_for
    }
}

/// The open sessions.
#[derive(Default)]
pub struct Sessions(Mutex<BTreeMap<SessionId, Session>>);

impl Sessions {
    /// Opens a session, and returns the value for its cookie.
    pub fn open(&self, new: Session) -> String {
        let cookie = random_text();
        let mut all = locked(&self.0);
        all.retain(|_, session| new.opened < session.opened + LIFETIME);
        let same = all.iter().filter(|(_, session)| session.token == new.token);
        let same: Vec<_> = same.map(|(id, session)| (session.opened, *id)).collect();
        if let Some((_, oldest)) = same.iter().min().filter(|_| same.len() >= PER_TOKEN_MAX) {
            all.remove(oldest);
        }
        all.insert(SessionId::of(&cookie), new);
        cookie
    }

    /// Returns the session, unless it has ended.
    pub fn get(&self, id: SessionId, now: Instant) -> Option<Session> {
        locked(&self.0).get(&id).filter(|session| now < session.opened + LIFETIME).copied()
    }

    pub fn end_freshness(&self, id: SessionId) {
        locked(&self.0).entry(id).and_modify(|session| session.fresh_for = Duration::ZERO);
    }

    pub fn close(&self, id: SessionId) {
        locked(&self.0).remove(&id);
    }
}

/// A login that waits for the provider's code.
pub struct Pending {
    pub flow: Flow,
    /// The revision of the provider's settings.
    pub revision: u64,
    pub must_be_fresh: bool,
    pub started: Instant,
}

/// The pending logins, by the digest of their cookie.
#[derive(Default)]
pub struct Flows(Mutex<BTreeMap<SessionId, Pending>>);

impl Flows {
    /// Returns the value for the cookie.
    pub fn open(&self, new: Pending) -> String {
        let cookie = random_text();
        let mut all = locked(&self.0);
        let oldest = all.iter().min_by_key(|(_, pending)| pending.started).map(|(id, _)| *id);
        if let Some(oldest) = oldest.filter(|_| all.len() >= FLOWS_MAX) {
            all.remove(&oldest);
        }
        all.insert(SessionId::of(&cookie), new);
        cookie
    }

    /// Returns each login at most once.
    pub fn take(&self, id: SessionId, now: Instant) -> Option<Pending> {
        locked(&self.0).remove(&id).filter(|pending| now < pending.started + FLOW_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_expire_and_are_limited_per_token() {
        let sessions = Sessions::default();
        let start = Instant::now();
        let ann = Fingerprint::of(b"ann");
        let bob = Fingerprint::of(b"bob");
        let open = |token, ms| {
            SessionId::of(&sessions.open(Session::new(
                token,
                Proof::Token,
                start + Duration::from_millis(ms),
            )))
        };
        let token = |id, now| sessions.get(id, now).map(|session| session.token);
        let first = open(ann, 0);
        let flood: Vec<_> = (1..=PER_TOKEN_MAX as u64 + 1).map(|ms| open(bob, ms)).collect();
        assert_eq!(token(first, start), Some(ann));
        assert_eq!((token(flood[0], start), token(flood[1], start)), (None, Some(bob)));
        assert_eq!(token(first, start + LIFETIME), None);
        let session = sessions.get(first, start).unwrap();
        assert!(session.is_fresh(start + FRESH_FOR / 2) && !session.is_fresh(start + FRESH_FOR));
    }
}
