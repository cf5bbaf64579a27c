//! Names and patterns. A *policy* is the part of a plan that backs up to one repository.

/// The longest name of a repository or a hook. It leaves room for them in labels and snapshot names.
const NAME_MAX: usize = 64;

/// Returns the name under which a plan makes and retains its backups in a repository.
#[must_use]
pub fn policy_name(plan: &str, repository: &str) -> String {
    format!("{plan}.{repository}")
}

/// Returns the plan in a [`policy_name`], for messages. The name of a plan has no dot.
#[must_use]
pub fn plan_of_policy(policy: &str) -> &str {
    policy.split_once('.').map_or(policy, |(plan, _)| plan)
}

/// Returns whether `name` can name a repository or a hook. Such a name is also a safe file name.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_MAX && proto::names::check(name).is_ok()
}

/// Returns whether all of `name` matches `pattern`, in which `*` stands for any text and `?` for any character.
#[must_use]
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    let name = name.as_bytes();
    // `matched[i]` says whether the pattern so far matches the first `i` bytes of the name.
    let mut matched = vec![false; name.len() + 1];
    matched[0] = true;
    for symbol in pattern.bytes() {
        if symbol == b'*' {
            (1..matched.len()).for_each(|i| matched[i] = matched[i] || matched[i - 1]);
        } else {
            for i in (1..matched.len()).rev() {
                matched[i] = matched[i - 1] && (symbol == b'?' || symbol == name[i - 1]);
            }
            matched[0] = false;
        }
    }
    matched[name.len()]
}

/// Returns the name of a row that concerns one volume in one repository.
#[must_use]
pub fn volume_record_name(repository: &str, volume: &str) -> String {
    format!("{repository}/{volume}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_must_match_the_whole_name() {
        for (pattern, name) in [("*", "a/b"), ("vm-*", "vm-"), ("*-disk-?", "vm-1-disk-0"), ("a*a*a", "aaa")]
        {
            assert!(matches_pattern(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [("", "a"), ("vm", "vm-1"), ("m-*", "vm-1"), ("a?", "a"), ("a*a*a", "aa")] {
            assert!(!matches_pattern(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn a_name_cannot_leave_the_hooks_directory() {
        assert!(is_valid_name("pg-freeze.sh"));
        assert!(!["", "..", "../x", "/bin/sh", "a b", "-x"].into_iter().any(is_valid_name));
    }
}
