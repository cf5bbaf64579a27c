//! Verifies passwords, codes and the responses of an OpenID Connect provider. `docs/guides/users.md` describes the result.
//!
//! The leader and the dashboards both use these parts. [`schema::rows::Account`] is the stored form of a login.

pub mod oidc;
pub mod passwords;
pub mod site;
pub(crate) mod throttle;
pub mod totp;

/// Returns 256 random bits.
///
/// # Panics
/// Panics if the system has no source of randomness.
#[must_use]
pub fn random() -> [u8; 32] {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes).expect("the operating system provides random bytes");
    bytes
}

/// Returns a random secret that needs no escaping in a URL or a cookie.
#[must_use]
pub fn random_text() -> String {
    hex::encode(random())
}

/// Runs blocking `work` on a thread of its own at normal priority, because the leader's threads have real-time priority.
///
/// # Errors
/// Fails if the system cannot start a thread.
pub async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, errors::Failure> {
    let (done, result) = tokio::sync::oneshot::channel();
    // A failure drops `done`.
    let _ = std::thread::Builder::new().name("login".into()).spawn(move || {
        os::priority::lower();
        let _ = done.send(work());
    });
    result.await.map_err(|_| throttle::busy())
}
