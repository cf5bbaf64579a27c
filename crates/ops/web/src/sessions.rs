//! The login sessions of browsers.
//!
//! A session only stands for a token, which is checked again on every request. Sessions exist in the memory of one
//! metad, so a restart ends them.

use api::pki::Fingerprint;
use platform::locked;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a session lasts after the login.
pub const LIFETIME: Duration = Duration::from_secs(24 * 3600);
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

struct Session {
    token: Fingerprint,
    expires: Instant,
}

/// The open sessions.
#[derive(Default)]
pub struct Sessions(Mutex<BTreeMap<SessionId, Session>>);

impl Sessions {
    /// Opens a session for the token with this digest, and returns the value for its cookie.
    pub fn open(&self, token: Fingerprint, now: Instant) -> String {
        let mut secret = [0; 32];
        getrandom::fill(&mut secret).expect("the operating system provides random bytes");
        let (cookie, mut all) = (hex::encode(secret), locked(&self.0));
        all.retain(|_, session| session.expires > now);
        let same = all.iter().filter(|(_, session)| session.token == token);
        let same: Vec<_> = same.map(|(id, session)| (session.expires, *id)).collect();
        if let Some((_, oldest)) = same.iter().min().filter(|_| same.len() >= PER_TOKEN_MAX) {
            all.remove(oldest);
        }
        all.insert(SessionId::of(&cookie), Session { token, expires: now + LIFETIME });
        cookie
    }

    /// Returns the digest of the session's token, unless the session has ended.
    pub fn token(&self, id: SessionId, now: Instant) -> Option<Fingerprint> {
        locked(&self.0).get(&id).filter(|session| session.expires > now).map(|session| session.token)
    }

    pub fn close(&self, id: SessionId) {
        locked(&self.0).remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_expire_and_are_limited_per_token() {
        let (sessions, start) = (Sessions::default(), Instant::now());
        let (ann, bob) = (Fingerprint::of(b"ann"), Fingerprint::of(b"bob"));
        let open = |token, ms| SessionId::of(&sessions.open(token, start + Duration::from_millis(ms)));
        let first = open(ann, 0);
        let flood: Vec<_> = (1..=PER_TOKEN_MAX as u64 + 1).map(|ms| open(bob, ms)).collect();
        assert_eq!(sessions.token(first, start), Some(ann));
        assert_eq!((sessions.token(flood[0], start), sessions.token(flood[1], start)), (None, Some(bob)));
        assert_eq!(sessions.token(first, start + LIFETIME), None);
    }
}
