//! Hashes and verifies passwords with Argon2id, one at a time, and limits the guesses for each user.
//!
//! A wrong name, password or code causes the same work and the same refusal.

use super::throttle::{Throttle, busy};
use super::{in_background, random, totp};
use argon2::{Argon2, PasswordHasher, PasswordVerifier};
use errors::{ErrorCode, Failure};
use grpc::v1::LogInRequest;
use schema::access::AccessRefusal;
use schema::access::login::Stamp;
use schema::rows::credential::Method;
use schema::rows::{Account, Password};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

const GUESSES: u32 = 10;
const GUESS_INTERVAL: Duration = Duration::from_mins(5);
/// How long an attempt waits for the earlier ones. It must be shorter than one attempt of the leader's client.
const TURN_TIMEOUT: Duration = Duration::from_secs(3);

struct State {
    guesses: Throttle<[u8; 32]>,
    /// The guesses from the addresses in [`Account::familiar`]. Other addresses cannot fill this table with invented names.
    familiar_guesses: Throttle<[u8; 32]>,
    /// The time step of each user's latest code. Without a leader, the metadata cannot record it.
    last_steps: BTreeMap<Stamp, u64>,
}

/// Verifies passwords. Clones share their state, which exists only in memory.
#[derive(Clone)]
pub struct Verifier {
    state: Arc<Mutex<State>>,
    /// Attempts from unfamiliar addresses queue here first, so that a flood of them does not delay the others.
    unfamiliar: Arc<Mutex<()>>,
}

impl Default for Verifier {
    fn default() -> Verifier {
        let state = State {
            guesses: Throttle::new(GUESSES, GUESS_INTERVAL),
            familiar_guesses: Throttle::new(GUESSES, GUESS_INTERVAL),
            last_steps: BTreeMap::new(),
        };
        Verifier { state: Arc::new(Mutex::new(state)), unfamiliar: Arc::default() }
    }
}

fn is_familiar(account: Option<&Account>, request: &LogInRequest) -> bool {
    account.is_some_and(|account| account.familiar.contains(&request.address))
}

impl Verifier {
    /// The thread holds the lock, so a client that disconnects can neither skip its charge nor start a second hash.
    async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut State) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let mut state =
            tokio::time::timeout(TURN_TIMEOUT, self.state.clone().lock_owned()).await.map_err(|_| busy())?;
        in_background(move || work(&mut state)).await?
    }

    /// Returns the stamp of `account` and the time step of the code, if the credentials are right.
    ///
    /// # Errors
    /// Fails if they are wrong, or if there have been too many attempts.
    pub async fn verify(
        &self,
        account: Option<Account>,
        request: LogInRequest,
    ) -> Result<(Stamp, Option<u64>), Failure> {
        let _place = if is_familiar(account.as_ref(), &request) {
            None
        } else {
            Some(tokio::time::timeout(TURN_TIMEOUT, self.unfamiliar.lock()).await.map_err(|_| busy())?)
        };
        self.in_turn(move |state| state.verify(account.as_ref(), &request, Instant::now(), os::wall_ms()))
            .await
    }

    /// Returns the stored form of a new password.
    ///
    /// # Errors
    /// Fails if the password is too weak, or if metad is busy.
    pub async fn hash(&self, password: String) -> Result<String, Failure> {
        let distinct = std::collections::BTreeSet::from_iter(password.chars()).len();
        if !(12..=256).contains(&password.chars().count()) || distinct < 5 {
            return Err(Failure::new(ErrorCode::WEAK_PASSWORD, "this password cannot be used")
                .cause("a password needs 12 to 256 characters, and at least five different ones")
                .fix("choose another, for example four unrelated words"));
        }
        self.in_turn(move |_| hash(&password)).await
    }

    /// Counts a change of a user's own login, so that a viewer cannot flood the audit log with them.
    ///
    /// # Errors
    /// Fails if there have been too many.
    pub async fn count_change(&self, user: &str) -> Result<(), Failure> {
        self.state.lock().await.guesses.charge(schema::audit::hash(&["change", user]), Instant::now())
    }
}

/// The library's defaults are OWASP's recommendation: 19 MiB and two passes. It fails only for lack of memory.
fn hash(password: &str) -> Result<String, Failure> {
    let hash: argon2::PasswordHash = Argon2::default()
        .hash_password_with_salt(password.as_bytes(), &random()[..16])
        .map_err(|_| busy())?;
    Ok(hash.to_string())
}

impl State {
    fn verify(
        &mut self,
        account: Option<&Account>,
        request: &LogInRequest,
        now: Instant,
        wall_ms: u64,
    ) -> Result<(Stamp, Option<u64>), Failure> {
        let LogInRequest { name, password, code, address, .. } = request;
        let wrong = || AccessRefusal::BadLogin.failure();
        let account = account.filter(|account| account.valid_stamp().is_some());
        let stamp = account.and_then(Account::valid_stamp).unwrap_or_default();
        let (guesses, place) = if is_familiar(account, request) {
            (&mut self.familiar_guesses, address.as_str())
        } else {
            (&mut self.guesses, "")
        };
        // The stamp is part of the key, so that a reset of the password also lifts the limit.
        let key = schema::audit::hash(&[hex::encode(stamp).as_str(), place, name.as_str()]);
        guesses.charge(key, now)?;
        let Some(Method::Password(Password { hash: stored, totp: factor })) =
            account.and_then(Account::method)
        else {
            std::hint::black_box(hash(password)?);
            return Err(wrong());
        };
        Argon2::default().verify_password(password.as_bytes(), stored.as_str()).map_err(|_| wrong())?;
        let last_step = self.last_steps.entry(stamp).or_default();
        if let Some(factor) = factor {
            let used = factor.last_step.max(*last_step);
            *last_step =
                totp::step_of(&factor.secret, code, wall_ms).filter(|step| *step > used).ok_or_else(wrong)?;
        }
        guesses.refund(&key);
        Ok((stamp, factor.is_some().then_some(*last_step)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn guesses_from_many_addresses_share_one_limit_that_spares_a_familiar_address() {
        let verifier = Verifier::default();
        let hash = verifier.hash("the right password".into()).await.unwrap();
        assert!(hash.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"));
        let mut account = Account::new(&[1; 32], Method::Password(Password { hash, totp: None }));
        // Like that of a new leader, this verifier has not seen the earlier login.
        account.familiar.push("10.0.0.100".into());
        let attempt = async |password: &str, host: u32| {
            let request = LogInRequest {
                password: password.into(),
                address: format!("10.0.0.{host}"),
                ..Default::default()
            };
            verifier.verify(Some(account.clone()), request).await.err().map(|failure| failure.code)
        };
        for host in 0..GUESSES {
            assert_eq!(attempt("a guess", host).await, Some(ErrorCode::LOGIN_FAILED));
        }
        assert_eq!(attempt("the right password", 99).await, Some(ErrorCode::TOO_MANY_LOGINS));
        let _flood = verifier.unfamiliar.lock().await;
        assert_eq!(attempt("the right password", 100).await, None);
    }
}
