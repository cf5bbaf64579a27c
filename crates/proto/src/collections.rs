//! Hash maps with a fixed hasher, so that a simulator seed produces the same run in every process.

/// A hash map whose iteration order depends only on the operations applied to it.
pub type Map<K, V> = hashbrown::HashMap<K, V, rustc_hash::FxBuildHasher>;
/// A hash set whose iteration order depends only on the operations applied to it.
pub type Set<K> = hashbrown::HashSet<K, rustc_hash::FxBuildHasher>;

/// Hashes `value` with the fixed hasher, so that the result is the same in every process.
pub fn stable_hash(value: &impl std::hash::Hash) -> u64 {
    std::hash::BuildHasher::hash_one(&rustc_hash::FxBuildHasher, value)
}
