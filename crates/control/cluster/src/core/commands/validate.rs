//! Validation of the names, sizes and labels that administrators supply.
//!
//! Each check depends only on its arguments and on [`proto::limits`], so a command can run it on every metad with the
//! same result. A refusal repeats at most a bounded part of the input.

use proto::limits::{
    CHUNK_SHIFT_MAX, CHUNK_SHIFT_MIN, COPIES_MAX, NAME_MAX, VOLUME_SIZE_MAX, VOLUME_SIZE_MIN,
    VOLUME_SIZE_STEP,
};
use proto::names::NameError;
use schema::refusal::AdminRefusal;
use std::collections::BTreeMap;

/// Checks a name: 1 to [`NAME_MAX`] ASCII letters, digits, `-`, `_` or `.`, not beginning with `-` or `.`.
///
/// # Errors
///
/// Returns [`AdminRefusal::BadName`] with the rule that was violated.
pub fn check_name(name: &str) -> Result<(), AdminRefusal> {
    proto::names::check(name).map_err(|fault| bad_name(name, fault))
}

/// Checks the form of a volume's name, which is `VOLUME` or `PROJECT/VOLUME`.
pub(crate) fn check_volume_name(name: &str) -> Result<(), AdminRefusal> {
    let Some((project, volume)) = name.split_once('/') else {
        return check_name(name);
    };
    if name.len() > NAME_MAX {
        return Err(bad_name(name, NameError::TooLong));
    }
    for part in [project, volume] {
        proto::names::check(part).map_err(|fault| bad_name(name, fault))?;
    }
    Ok(())
}

fn bad_name(name: &str, fault: NameError) -> AdminRefusal {
    AdminRefusal::BadName { name: name.chars().take(2 * NAME_MAX).collect(), fault }
}

/// Returns the valid volume size that is closest to `size`, in bytes.
pub fn nearest_size(size: u64) -> u64 {
    let rest = size % VOLUME_SIZE_STEP;
    let down = size - rest;
    let near = if rest * 2 >= VOLUME_SIZE_STEP { down.saturating_add(VOLUME_SIZE_STEP) } else { down };
    near.clamp(VOLUME_SIZE_MIN, VOLUME_SIZE_MAX)
}

/// Checks that a volume size is a multiple of 512 bytes between 4 KiB and 16 TiB.
///
/// # Errors
///
/// Returns [`AdminRefusal::BadSize`] with the nearest valid size.
pub fn check_size(size: u64) -> Result<(), AdminRefusal> {
    if size.is_multiple_of(VOLUME_SIZE_STEP) && (VOLUME_SIZE_MIN..=VOLUME_SIZE_MAX).contains(&size) {
        return Ok(());
    }
    Err(AdminRefusal::BadSize { size, nearest: nearest_size(size) })
}

/// Checks the base-2 logarithm of a chunk size.
///
/// # Errors
///
/// Returns [`AdminRefusal::BadChunkSize`] with the valid range.
pub fn check_chunk_shift(shift: u8) -> Result<(), AdminRefusal> {
    if (CHUNK_SHIFT_MIN..=CHUNK_SHIFT_MAX).contains(&shift) {
        return Ok(());
    }
    Err(AdminRefusal::BadChunkSize { low: 1 << CHUNK_SHIFT_MIN, high: 1 << CHUNK_SHIFT_MAX })
}

/// The maximum number of labels on one object.
pub const LABELS_MAX: usize = 32;
/// The maximum length of a label's value in bytes.
pub const LABEL_MAX: usize = 255;

/// Checks the number of labels, that keys are valid names, and that values are short and printable.
///
/// # Errors
///
/// Returns [`AdminRefusal::BadLabel`] with the first offending key.
pub fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), AdminRefusal> {
    let bad = |(key, value): &(&String, &String)| {
        check_name(key).is_err() || value.len() > LABEL_MAX || value.chars().any(char::is_control)
    };
    let too_many = || labels.iter().nth(LABELS_MAX);
    match labels.iter().find(bad).or_else(too_many) {
        Some((key, _)) => Err(AdminRefusal::BadLabel { key: key.chars().take(80).collect() }),
        None => Ok(()),
    }
}

/// Checks that `1 <= min_in_sync <= copies <= COPIES_MAX`.
///
/// # Errors
///
/// Returns [`AdminRefusal::BadCopies`] or [`AdminRefusal::BadMinInSync`] with the valid range.
pub fn check_copies(copies: u8, min_in_sync: u8) -> Result<(), AdminRefusal> {
    if !(1..=COPIES_MAX).contains(&copies) {
        return Err(AdminRefusal::BadCopies { copies: copies.into(), max: COPIES_MAX });
    }
    if !(1..=copies).contains(&min_in_sync) {
        return Err(AdminRefusal::BadMinInSync { min_in_sync: min_in_sync.into(), copies });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_size_is_refused_with_the_nearest_valid_one() {
        for size in [4096, 4608, 528 << 10, 16 << 40] {
            assert_eq!(check_size(size), Ok(()));
        }
        for (size, nearest) in [
            (0, 4096),
            (3584, 4096),
            ((1 << 20) + 1, 1 << 20),
            ((1 << 20) + 256, (1 << 20) + 512),
            ((16 << 40) + 4096, 16 << 40),
            (u64::MAX, 16 << 40),
        ] {
            assert_eq!(check_size(size), Err(AdminRefusal::BadSize { size, nearest }));
        }
    }

    #[test]
    fn an_invalid_name_is_refused_with_the_reason() {
        for good in ["v", "vol-1", "a.b_c", "7", "__base__", "old_", "pre-", &"x".repeat(128)] {
            assert_eq!(check_name(good), Ok(()), "{good}");
        }
        for (bad, fault) in [
            ("", NameError::Empty),
            (&"x".repeat(129) as &str, NameError::TooLong),
            ("a b", NameError::Character),
            ("a@s", NameError::Character),
            ("a/b", NameError::Character),
            ("\u{e9}", NameError::Character),
            ("-a", NameError::First),
            ("..", NameError::First),
        ] {
            assert_eq!(check_name(bad), Err(AdminRefusal::BadName { name: bad.to_owned(), fault }));
        }
    }

    #[test]
    fn copies_and_min_in_sync_have_ranges() {
        assert_eq!(check_copies(3, 2), Ok(()));
        assert_eq!(check_copies(1, 1), Ok(()));
        assert_eq!(check_copies(0, 0), Err(AdminRefusal::BadCopies { copies: 0, max: 5 }));
        assert_eq!(check_copies(6, 2), Err(AdminRefusal::BadCopies { copies: 6, max: 5 }));
        assert_eq!(check_copies(2, 3), Err(AdminRefusal::BadMinInSync { min_in_sync: 3, copies: 2 }));
        assert!(
            check_chunk_shift(28).is_ok() && check_chunk_shift(23).is_err() && check_chunk_shift(33).is_err()
        );
    }
}
