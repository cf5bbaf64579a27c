//! Divides a fuzzer's input.

/// Splits off the first `N` bytes, padding them with zeroes if the input is shorter.
pub(crate) fn split_prefix<const N: usize>(data: &[u8]) -> ([u8; N], &[u8]) {
    let mut first = [0; N];
    let (a, rest) = data.split_at(N.min(data.len()));
    first[..a.len()].copy_from_slice(a);
    (first, rest)
}
