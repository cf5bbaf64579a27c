//! The file of a recovery kit: JSON, encrypted with a passphrase in the format of [age](https://age-encryption.org/v1).
//!
//! Both directions stretch the passphrase, which blocks the thread and takes 256 MiB of memory.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

use age::secrecy::SecretString;
use age::{DecryptError, scrypt};
use errors::{ErrorCode, Failure};
use schema::v1::KitContents;
use schema::{json, reflect};
use zeroize::Zeroizing;

const SCHEMA: &str = "kit/1";
/// The fewest characters in a passphrase. An attacker with the file can guess without any limit.
const PASSPHRASE_MIN: usize = 12;
/// The binary logarithm of scrypt's cost, as in the `age` program. The library would choose it by timing this host, so
/// that a busy host would write a weak kit, and a slow one would refuse a good kit.
const WORK_FACTOR: u8 = 18;

/// Checks a passphrase for a new kit.
///
/// # Errors
/// Fails if it is too short, or could not be typed as one line.
pub fn check_passphrase(passphrase: &str) -> Result<(), Failure> {
    if passphrase.chars().count() < PASSPHRASE_MIN || passphrase.chars().any(char::is_control) {
        let message = format!("the passphrase must be one line of at least {PASSPHRASE_MIN} characters");
        return Err(Failure::usage(message, "use six random words, or let a password manager choose"));
    }
    Ok(())
}

/// Returns the text of a kit's file. The passphrase should have passed [`check_passphrase`].
pub fn seal(kit: &KitContents, passphrase: &str) -> String {
    seal_with(kit, passphrase, WORK_FACTOR)
}

fn seal_with(kit: &KitContents, passphrase: &str, work_factor: u8) -> String {
    let mut object = json::of(kit);
    object["schema"] = SCHEMA.into();
    let plaintext = Zeroizing::new(format!("{object:#}\n"));
    let mut recipient = scrypt::Recipient::new(SecretString::from(passphrase.to_owned()));
    recipient.set_work_factor(work_factor);
    age::encrypt_and_armor(&recipient, plaintext.as_bytes()).expect("writing to memory cannot fail")
}

/// Reverses [`seal`].
///
/// # Errors
/// Fails if the passphrase is wrong, or if the file is not a complete kit of a known version. The error quotes neither.
pub fn open(file: &[u8], passphrase: &str) -> Result<KitContents, Failure> {
    let unusable = |cause: &str, fix: &str| {
        Failure::new(ErrorCode::UNUSABLE_KIT, "cannot open the recovery kit").cause(cause).fix(fix)
    };
    let mut identity = scrypt::Identity::new(SecretString::from(passphrase.to_owned()));
    // A forged file must not exhaust the leader's memory.
    identity.set_max_work_factor(WORK_FACTOR);
    let plaintext = age::decrypt(&identity, file).map_err(|error| match error {
        DecryptError::DecryptionFailed => unusable("the passphrase is wrong", "type it again"),
        _ => unusable("the file is damaged, or is not a kit", "use another copy"),
    })?;
    parse(&Zeroizing::new(plaintext))
        .ok_or_else(|| unusable("this release does not know its contents", "use the release that saved it"))
}

fn parse(plaintext: &[u8]) -> Option<KitContents> {
    let mut object: json::Object = serde_json::from_slice(plaintext).ok()?;
    if object.remove("schema")? != SCHEMA {
        return None;
    }
    json::read(&reflect::descriptor::<KitContents>(), &object).ok()?.transcode_to().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Saved kits must stay readable, so this text never changes.
    const FIRST: &str = r#"{
        "schema": "kit/1", "cluster": "7", "cluster_name": "lab", "saved_ms": 1, "metadata_key": "hunter2",
        "wrapping_keys": ["file:1"], "wrapping_secrets": ["ab"], "parts": {"repository far": "9"},
        "repositories": [{
            "name": "far", "url": "s3://b", "key": "k", "s3_endpoint": "https://s3", "s3_region": "eu",
            "ca_pem": null, "allow_http": false, "as_of_ms": null, "recovered_from": "7", "lock_ms": 10000,
            "credentials": {"access_key_id": "a", "secret_access_key": "s"}
        }]
    }"#;

    #[test]
    fn a_kit_opens_only_if_it_is_complete_and_the_passphrase_is_right() {
        let kit = parse(FIRST.as_bytes()).unwrap();
        let text = seal_with(&kit, "right", 2);
        assert!(text.starts_with("-----BEGIN AGE ENCRYPTED FILE-----"));
        assert_eq!(open(text.as_bytes(), "right"), Ok(kit));
        assert!(open(text.as_bytes(), "wrong").unwrap_err().cause.contains("passphrase"));
        for file in [&text[..text.len() - 100], FIRST, ""] {
            assert!(open(file.as_bytes(), "right").unwrap_err().cause.contains("damaged"));
        }
        assert_eq!(parse(FIRST.replace("kit/1", "kit/2").as_bytes()), None);
    }

    #[test]
    fn a_passphrase_is_one_long_line() {
        assert!(check_passphrase("twelve chars").is_ok());
        assert!(check_passphrase("eleven char").is_err());
        assert!(check_passphrase("twelve chars\n").is_err());
    }
}
