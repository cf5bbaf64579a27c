//! Time-based one-time passwords (RFC 6238), with the parameters that every app supports: SHA-1, six digits, 30 seconds.

use aws_lc_rs::hmac;
use data_encoding::BASE32_NOPAD;
use grpc::v1::TotpOffer;
use qrcodegen::{QrCode, QrCodeEcc};

const STEP_MS: u64 = 30_000;
/// The length that RFC 4226 recommends.
const SECRET_BYTES: usize = 20;

/// Generates a secret, which an app will list under the name of `user`.
///
/// # Panics
/// Panics if `user` is far longer than a valid name.
#[must_use]
pub fn offer(user: &str) -> TotpOffer {
    let secret = BASE32_NOPAD.encode(&super::random()[..SECRET_BYTES]);
    let uri = format!("otpauth://totp/blockd:{user}?secret={secret}&issuer=blockd");
    let code = QrCode::encode_text(&uri, QrCodeEcc::Medium).expect("a name fits into a QR code");
    let row = |y| String::from_iter((0..code.size()).map(|x| if code.get_module(x, y) { '1' } else { '0' }));
    TotpOffer { secret, qr_rows: (0..code.size()).map(row).collect() }
}

/// Returns the time step to which `code` belongs, if that is the step of `wall_ms` or next to it.
#[must_use]
pub fn step_of(secret: &str, code: &str, wall_ms: u64) -> Option<u64> {
    let secret = BASE32_NOPAD.decode(secret.as_bytes()).ok().filter(|secret| secret.len() == SECRET_BYTES)?;
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &secret);
    let code: u32 = code.replace(' ', "").parse().ok()?;
    let now = wall_ms / STEP_MS;
    (now.saturating_sub(1)..=now + 1).rfind(|step| {
        let tag = hmac::sign(&key, &step.to_be_bytes());
        let digest: &[u8] = tag.as_ref();
        let part = &digest[usize::from(digest[19] & 15)..];
        u32::from_be_bytes([part[0] & 127, part[1], part[2], part[3]]) % 1_000_000 == code
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_codes_of_rfc_6238_are_valid_for_three_steps() {
        let secret = BASE32_NOPAD.encode(b"12345678901234567890");
        for (secs, code) in [(1_111_111_109_u64, "081804"), (20_000_000_000, "353 130")] {
            let steps = [secs - 60, secs - 30, secs, secs + 30, secs + 60]
                .map(|now| step_of(&secret, code, now * 1000));
            let step = Some(secs / 30);
            assert_eq!(steps, [None, step, step, step, None]);
        }
    }
}
