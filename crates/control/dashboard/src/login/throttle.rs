//! Limits the rate of login attempts. It uses the monotonic clock, so a wrong date neither lifts nor prolongs a limit.

use errors::{ErrorCode, Failure};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

/// Further keys are refused. Evicting one instead would let an attacker reset a limit.
const KEYS_MAX: usize = 50_000;

/// A token bucket for each key.
pub struct Throttle<K> {
    burst: u32,
    interval: Duration,
    full_at: BTreeMap<K, Instant>,
}

impl<K: Ord> Throttle<K> {
    /// Allows `burst` attempts in a row, and then one in each `interval`.
    pub fn new(burst: u32, interval: Duration) -> Throttle<K> {
        Throttle { burst, interval, full_at: BTreeMap::new() }
    }

    /// Counts an attempt, or refuses it. A refused attempt does not prolong the wait.
    pub fn charge(&mut self, key: K, now: Instant) -> Result<(), Failure> {
        if !self.full_at.contains_key(&key) {
            self.full_at.retain(|_, full_at| *full_at > now);
            if self.full_at.len() >= KEYS_MAX {
                return Err(busy());
            }
        }
        let full_at = self.full_at.entry(key).or_insert(now);
        let wait = full_at.saturating_duration_since(now + self.interval * (self.burst - 1));
        if !wait.is_zero() {
            return Err(Failure::new(ErrorCode::TOO_MANY_LOGINS, "too many attempts")
                .cause("the attempts for each user and from each address are limited")
                .fix(format!("try again in {}", proto::text::approximate_duration(wait.as_secs() + 1))));
        }
        *full_at = now.max(*full_at) + self.interval;
        Ok(())
    }

    /// Takes back the charge for an attempt that has succeeded. Earlier failures still count.
    pub fn refund(&mut self, key: &K) {
        if let Some(full_at) = self.full_at.get_mut(key) {
            *full_at -= self.interval;
        }
    }
}

pub fn busy() -> Failure {
    Failure::new(ErrorCode::TOO_MANY_LOGINS, "too many attempts")
        .cause("the server is busy with other logins")
        .fix("try again")
}

/// Returns the key for an address. One IPv6 host can use a whole /64.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_followed_by_one_attempt_in_each_interval() {
        let mut throttle = Throttle::new(2, Duration::from_secs(10));
        let start = Instant::now();
        let results = [0, 0, 0, 9, 10, 10, 99, 99, 99]
            .map(|secs| throttle.charge("ann", start + Duration::from_secs(secs)).is_ok());
        assert_eq!(results, [true, true, false, false, true, false, true, true, false]);
        assert!(throttle.charge("bob", start).is_ok());
        assert_eq!(network("fd00::1".parse().unwrap()), network("fd00::2:3".parse().unwrap()));
    }
}
