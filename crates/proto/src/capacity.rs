//! How much data fits on hosts of unequal sizes.

/// Returns the bytes of a drive's `capacity` that guests may fill under the cluster setting `full_percent`.
#[must_use]
pub fn guest_limit(capacity: u64, full_percent: u64) -> u64 {
    capacity / 100 * full_percent.min(100)
}

/// Returns the most data of which `copies` copies fit, if no two copies may share a failure domain.
///
/// `domains` has the bytes that each host or zone offers, after [`guest_limit`]. For example, hosts with 1, 3 and
/// 100 TiB hold 1 TiB with three copies, and 4 TiB with two. The result is 0 if there are fewer domains than copies, or
/// if `copies` is 0.
#[must_use]
pub fn usable_bytes(domains: impl IntoIterator<Item = u64>, copies: usize) -> u64 {
    let mut domains = Vec::from_iter(domains);
    domains.sort_unstable_by(|a, b| b.cmp(a));
    // The largest k domains hold at most k copies, so the others must hold the remaining copies.
    let limit = |k: usize| domains.iter().skip(k).copied().fold(0, u64::saturating_add) / (copies - k) as u64;
    (0..copies).map(limit).min().unwrap_or(0)
}

/// Estimates the uncompressed size of `part` of the space `used`, beside which compression has `saved` some. All three
/// have the same unit. The result is exact for the whole.
pub fn uncompressed(part: u64, used: u64, saved: u64) -> u64 {
    let share = u128::from(saved) * u128::from(part) / u128::from(used.max(1));
    part.saturating_add(u64::try_from(share).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_host_counts_for_only_one_copy() {
        assert_eq!(usable_bytes([90, 90, 90, 90], 3), 120);
        assert_eq!([0, 1, 2, 3, 4].map(|copies| usable_bytes([1, 100, 3], copies)), [0, 104, 4, 1, 0]);
    }
}
