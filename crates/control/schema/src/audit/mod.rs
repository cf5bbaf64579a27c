//! The records of the audit log, and the hash chain that connects them. `docs/reference/formats.md` describes both.
//!
//! Each [`Record`] contains the hash of the one before it, so the hash in the [`Head`] covers the whole log. The
//! replicated state holds the head and the newest records. A [`Verifier`] checks records against a head, whether they
//! come from that state or from a file of JSON lines.
//!
//! The hash of a record must never change, because all metads compute it and old files must remain verifiable.

mod json;
mod messages;
mod verify;

pub use messages::{ATTACH, METRICS, NBD_OPEN};
pub use verify::{Defect, Retained, TRIM, Verifier};

use sha2::{Digest, Sha256};
use std::fmt;
use std::str::FromStr;

/// The result of an action that has succeeded.
pub const OK: &str = "ok";
/// The result of an action for which the caller lacks the rights.
pub const DENIED: &str = "denied";
/// The caller if the client has presented no valid certificate or token.
pub const ANONYMOUS: &str = "anonymous";
/// The length in bytes beyond which `object` and `detail` are cut off.
pub const TEXT_MAX: usize = 512;
/// The same for the other texts of an entry.
const NAME_MAX: usize = 160;

/// A SHA-256 digest.
pub type Hash = [u8; 32];

/// Returns the SHA-256 digest of `fields`, each written as a netstring: its length, a colon, its bytes and a comma.
#[must_use]
pub fn hash(fields: &[&str]) -> Hash {
    let mut hasher = Sha256::new();
    fields.iter().for_each(|field| hasher.update(format!("{}:{field},", field.len())));
    hasher.finalize().into()
}

/// Who did what.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Entry {
    /// When, in Unix milliseconds.
    pub time_ms: u64,
    /// The caller, such as `user/ann` or `root@node01`.
    pub caller: String,
    /// The client's IP address, or `local` for a Unix socket.
    pub address: String,
    /// The call, such as `DeleteVolume`.
    pub action: String,
    /// The names of the objects, separated by spaces. Empty if there is none or it is unknown.
    pub object: String,
    /// The arguments of a change, or the reason for a denial.
    pub detail: String,
    /// [`OK`], [`DENIED`], or an error code such as `E1203`.
    pub result: String,
}

impl Entry {
    /// Limits the length of the texts and replaces their control characters, because clients choose parts of them.
    #[must_use]
    pub fn sanitized(self) -> Entry {
        let Entry { time_ms, caller, address, action, object, detail, result } = self;
        let [caller, address, action, result] =
            [caller, address, action, result].map(|t| clean(&t, NAME_MAX));
        let [object, detail] = [object, detail].map(|text| clean(&text, TEXT_MAX));
        Entry { time_ms, caller, address, action, object, detail, result }
    }
}

fn clean(text: &str, max: usize) -> String {
    let end = if text.len() <= max { text.len() } else { text.floor_char_boundary(max - 3) };
    text[..end].replace(char::is_control, "?") + if end < text.len() { "..." } else { "" }
}

/// An entry at its position in the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The position. The first record has number 1.
    pub number: u64,
    /// The contents.
    pub entry: Entry,
    /// The hash of the preceding record, or zeros for the first.
    pub previous: Hash,
    /// The hash of all other fields.
    pub hash: Hash,
}

impl Record {
    /// Computes the value that `hash` must have.
    #[must_use]
    pub fn expected_hash(&self) -> Hash {
        let Entry { time_ms, caller, address, action, object, detail, result } = &self.entry;
        let number = self.number.to_string();
        let time_ms = time_ms.to_string();
        let previous = hex::encode(self.previous);
        hash(&[&number, &time_ms, caller, address, action, object, detail, result, &previous])
    }
}

/// The extent of a log and the hash of its last record. It is written as `FIRST-LENGTH:HASH`, followed by `/MISSING`
/// if the log has gaps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Head {
    /// The number of records before the oldest that is retained.
    pub dropped: u64,
    /// The number of records that were ever appended, which is also the number of the last one.
    pub length: u64,
    /// The number of records in gaps. The hash cannot tell a complete copy from one that was trimmed afterwards.
    pub missing: u64,
    /// The hash of the last record, or zeros if there is none.
    pub hash: Hash,
}

impl Head {
    /// Advances the head, and returns the new last record.
    pub fn append(&mut self, entry: Entry) -> Record {
        let mut record =
            Record { number: self.length + 1, entry, previous: self.hash, hash: Hash::default() };
        record.hash = record.expected_hash();
        self.length = record.number;
        self.hash = record.hash;
        record
    }
}

impl fmt::Display for Head {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}:{}", self.dropped + 1, self.length, hex::encode(self.hash))?;
        if self.missing > 0 {
            write!(f, "/{}", self.missing)?;
        }
        Ok(())
    }
}

impl FromStr for Head {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Head, &'static str> {
        let parse = || {
            let (range, hash) = text.split_once(':')?;
            let (first, length) = range.split_once('-')?;
            let dropped = first.parse::<u64>().ok()?.checked_sub(1)?;
            let length = length.parse().ok()?;
            let (hash, missing) = hash.split_once('/').unwrap_or((hash, "0"));
            let missing = missing.parse().ok()?;
            let hash = json::parse_hash(hash).ok()?;
            (dropped <= length).then_some(Head { dropped, length, missing, hash })
        };
        parse().ok_or("expected FIRST-LAST:HASH, as `audit export` and `audit verify` print it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value is from `sha256sum`.
    #[test]
    fn the_hash_of_a_record_is_stable() {
        let texts = ["user/ann", "10.0.0.7", "DeleteVolume", "lab/db", "", OK];
        let [caller, address, action, object, detail, result] = texts.map(String::from);
        let mut head = Head::default();
        head.append(Entry { time_ms: 1000, caller, address, action, object, detail, result });
        assert_eq!(head.to_string(), "1-1:af3c5a600ed3d94c541269cda30bc2f80c52900fa71a9aa8ba9db7dde307e94e");
        assert_eq!(head.to_string().parse(), Ok(head));
    }

    #[test]
    fn texts_are_bounded_and_printable() {
        let entry = Entry { action: "a\n\x1b[2J".into(), detail: "ü".repeat(TEXT_MAX), ..Entry::default() };
        let entry = entry.sanitized();
        assert_eq!(entry.action, "a??[2J");
        assert!(entry.detail.len() <= TEXT_MAX && entry.detail.ends_with("ü..."));
        assert_eq!(entry.clone().sanitized(), entry);
    }
}
