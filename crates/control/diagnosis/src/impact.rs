//! Says what the guests notice of all problems together. That is the first line of bad news in the status, on the
//! dashboard and in an alert.

use crate::report::{Finding, Grade};
use errors::health_codes as codes;
use grpc::v1::{HealthCheck, Impact};
use std::collections::BTreeSet;

/// A sentence names this many guests, and counts the others.
const NAMES_SHOWN_MAX: usize = 3;

/// What happens to the guests of the problems with some codes.
struct Harm {
    codes: &'static [&'static str],
    /// The predicate for one guest.
    singular: &'static str,
    /// The predicate for several guests.
    plural: &'static str,
}

/// The harms to guests, worst first.
const HARMS: &[Harm] = &[
    Harm {
        codes: &[codes::VOLUME_DAMAGED],
        singular: "has lost data, and gets errors when it reads that",
        plural: "have lost data, and get errors when they read that",
    },
    Harm {
        codes: &[codes::FLUSHED_WRITES_LOST],
        singular: "has lost writes in a power failure",
        plural: "have lost writes in a power failure",
    },
    Harm {
        codes: &[codes::GUEST_FENCED],
        singular: "gets only I/O errors until it is restarted",
        plural: "get only I/O errors until they are restarted",
    },
    Harm {
        codes: &[codes::COPY_DIFFERS, codes::FIRE_DRILL_FAILED, codes::TIER_CONFLICT],
        singular: "may read wrong data",
        plural: "may read wrong data",
    },
    Harm {
        codes: &[
            codes::AWAITING_ABSENT_HOST,
            codes::COPIES_UNDECIDED,
            codes::HOST_DOWN,
            codes::HOST_FLAPPING,
            codes::HOST_MAINTENANCE,
            codes::KEY_MISSING,
            codes::RESCUE_UNFINISHED,
            codes::SHARE_UNAVAILABLE,
            codes::VOLUME_FROZEN,
            codes::VOLUME_UNAVAILABLE,
        ],
        singular: "cannot use its disks",
        plural: "cannot use their disks",
    },
    Harm { codes: &[codes::VOLUME_BELOW_MIN], singular: "cannot write", plural: "cannot write" },
    Harm {
        codes: &[codes::DRIVE_FULL],
        singular: "has no space for new data",
        plural: "have no space for new data",
    },
    Harm {
        codes: &[codes::VOLUME_STALLED],
        singular: "is waiting for its disks",
        plural: "are waiting for their disks",
    },
];

const NO_LEADER: &[&str] = &[codes::METADATA_NO_QUORUM, codes::METADATA_UNREACHABLE];
/// While one of these lasts, a host may have a problem that the leader does not know.
const UNCERTAIN: &[&str] = &[codes::HOST_PROBLEM, codes::HOST_UNREPORTED, codes::HOST_UNRESPONSIVE];
const ABSENT_HOST: &[&str] = &[codes::HOST_DOWN, codes::HOST_FLAPPING, codes::HOST_MAINTENANCE];
const DAMAGED_POINTS: &[&str] = &[codes::BACKUP_DAMAGED, codes::SNAPSHOT_DAMAGED];
const SLOW: &[&str] = &[
    codes::DRIVE_SLOW,
    codes::HOST_OVERLOADED,
    codes::LINK_CORRUPTING,
    codes::LINK_LOSSY,
    codes::LINK_SLOW,
    codes::VOLUME_SLOW,
];

/// Returns what the guests notice of these problems. `guest_count` is the number of all guests, if it is known.
pub(crate) fn impact(findings: &[Finding], guest_count: Option<usize>) -> Impact {
    let with = |codes: &'static [&str]| findings.iter().filter(move |one| codes.contains(&one.code.as_str()));
    let has = |codes| with(codes).next().is_some();
    if has(NO_LEADER) {
        return Impact::without_quorum();
    }

    let mut sentences = Vec::new();
    let mut named = BTreeSet::new();
    let mut are_all_named = true;
    for harm in HARMS {
        // The guests of a dead host have ended with it, and wait for no disk.
        let is_harmful = |one: &&Finding| !ABSENT_HOST.contains(&one.code.as_str()) || one.strands_guests;
        let causes = Vec::from_iter(with(harm.codes).filter(is_harmful));
        let is_complete = causes.iter().all(|one| (1..HealthCheck::GUESTS_MAX).contains(&one.guests().len()));
        are_all_named &= is_complete;

        // Each guest is named once, with the worst that happens to it.
        let mut guests = Vec::from_iter(causes.iter().flat_map(|one| one.guests()).cloned());
        guests.retain(|guest| named.insert(guest.clone()));
        match (&guests[..], is_complete) {
            ([], true) => {}
            ([], false) => sentences.push(format!("Some guests {}.", harm.plural)),
            ([guest], true) => sentences.push(format!("{guest} {}.", harm.singular)),
            (_, true) => sentences.push(format!("{} {}.", enumerate(&guests), harm.plural)),
            ([first, ..], false) => sentences.push(format!("{first} and other guests {}.", harm.plural)),
        }
    }

    let lacks_keys = with(&[codes::KEYS_UNAVAILABLE]).any(|one| one.severity() == Grade::Error);
    if lacks_keys {
        sentences.push("Guests with encrypted disks cannot start.".into());
    }

    // Proxmox VE may start the guests of a dead host elsewhere, so their loss is serious only if no guest is left.
    let is_harmed = !sentences.is_empty();
    let mut ended = Vec::from_iter(with(ABSENT_HOST).flat_map(|one| one.guests()).cloned());
    ended.retain(|guest| named.insert(guest.clone()));

    // The second line names only the guests of the first problem.
    let named_below = findings
        .first()
        .filter(|one| ABSENT_HOST.contains(&one.code.as_str()))
        .map_or(&[][..], Finding::guests);
    let is_any_spared = guest_count.is_none_or(|count| named.len() < count);
    if ended.iter().any(|guest| !is_any_spared || !named_below.contains(guest)) {
        let is_one_host = with(ABSENT_HOST).filter(|one| !one.guests().is_empty()).count() == 1;
        let hosts = if is_one_host { "a host that is" } else { "hosts that are" };
        sentences.push(format!("{} ran on {hosts} down.", enumerate(&ended)));
    }

    // The reassurance comes only if every guest that is affected has been named, and another one exists.
    let is_certain = are_all_named && !has(UNCERTAIN);
    let are_all_affected = !sentences.is_empty() && !is_any_spared;
    if is_certain && !are_all_affected {
        let guests = if is_harmed || !ended.is_empty() { "Your other guests" } else { "Your guests" };
        let caveat = if has(&[codes::DRIVE_NEARLY_FULL]) {
            // A large write is refused before the drive counts as full.
            ", but their writes may fail for lack of space"
        } else if has(SLOW) {
            ", but their disks may be slow"
        } else {
            ""
        };
        sentences.push(format!("{guests} keep running{caveat}."));
    } else if sentences.is_empty() {
        sentences.push("No effect on your guests is known.".into());
    }

    let is_point_damaged = with(DAMAGED_POINTS).any(|one| one.severity() == Grade::Error);
    if is_point_damaged {
        sentences.push("A snapshot or a backup is damaged.".into());
    }
    Impact { text: sentences.join(" "), is_serious: is_harmed || are_all_affected || is_point_damaged }
}

/// Joins names as in `a, b and c`. Of a long list, only the first few are named.
pub(crate) fn enumerate(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [only] => only.clone(),
        [first @ .., last] if first.len() <= NAMES_SHOWN_MAX => format!("{} and {last}", first.join(", ")),
        _ => format!("{} and {} more", names[..NAMES_SHOWN_MAX].join(", "), names.len() - NAMES_SHOWN_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use grpc::v1::Health;

    /// Parses problems such as `CODE=a,b`, which has the guests `a` and `b`. All of them are errors, and the cluster has six guests.
    fn impact_of(problems: &str) -> (String, bool) {
        let parse = |word: &str| {
            let (code, guests) = word.split_once('=').unwrap_or((word, ""));
            let guests = guests.split_terminator(',').map(String::from).collect();
            let check =
                HealthCheck { code: code.into(), health: Health::Err.into(), guests, ..Default::default() };
            crate::rules::convert(&check)
        };
        let impact = impact(&Vec::from_iter(problems.split_whitespace().map(parse)), Some(6));
        (impact.text, impact.is_serious)
    }

    #[test]
    fn a_survivable_fault_is_not_serious() {
        for (problems, text) in [
            ("DRIVE_DOWN VOLUME_DEGRADED BACKUP_FAILED=a", "Your guests keep running."),
            ("HOST_DOWN=a VOLUME_DEGRADED", "Your other guests keep running."),
            (
                "HOST_DOWN=a HOST_DOWN=b",
                "a and b ran on hosts that are down. Your other guests keep running.",
            ),
            ("DRIVE_NEARLY_FULL", "Your guests keep running, but their writes may fail for lack of space."),
            ("DRIVE_SLOW", "Your guests keep running, but their disks may be slow."),
            ("HOST_UNREPORTED", "No effect on your guests is known."),
        ] {
            assert_eq!(impact_of(problems), (text.into(), false));
        }
    }

    #[test]
    fn each_guest_is_named_once_with_its_worst_harm() {
        let text =
            "a and b cannot use their disks. c is waiting for its disks. Your other guests keep running.";
        assert_eq!(
            impact_of("VOLUME_STALLED=a VOLUME_STALLED=c VOLUME_UNAVAILABLE=a,b"),
            (text.into(), true)
        );
        assert!(impact_of("VOLUME_BELOW_MIN=a,b,c,d,e").0.starts_with("a, b, c and 2 more cannot write."));
    }

    #[test]
    fn nothing_reassures_if_an_affected_guest_is_unknown_or_none_is_any_spared() {
        for problems in [
            "KEY_MISSING",
            "VOLUME_FROZEN=a KEY_MISSING",
            "DRIVE_FULL=a HOST_UNREPORTED",
            "DRIVE_FULL=a,b,c,d,e,f",
            "HOST_DOWN=a,b,c HOST_DOWN=d,e,f",
            "METADATA_NO_QUORUM",
        ] {
            let (text, is_serious) = impact_of(problems);
            assert!(is_serious && !text.contains("keep running"), "{problems}: {text}");
        }
    }
}
