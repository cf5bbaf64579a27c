//! Converts between the bytes of a guest's names and text that is safe to show. `files.proto` defines the escapes.

use crate::Result;
use errors::Failure;
use std::fmt::Write;

/// The most bytes of a message from an appliance that are shown.
const MESSAGE_MAX: usize = 300;

/// Returns whether the character is invisible, or reorders the text around it. With one of these, `exe.txt` can be made to
/// look like `txt.exe`.
fn is_deceptive(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}'
                | '\u{61c}'
                | '\u{180e}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{fff9}'..='\u{fffb}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

/// Escapes a name or a path.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    let add_escaped = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            write!(text, "\\x{byte:02x}").expect("a string accepts any text");
        }
    };

    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => text.push_str("\\\\"),
                _ if is_deceptive(character) => {
                    add_escaped(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes())
                }
                _ => text.push(character),
            }
        }
        add_escaped(&mut text, chunk.invalid());
    }
    text
}

/// Shortens and escapes a message that an appliance has written. Each of its characters stands for one byte.
pub fn escape_message(message: &str) -> String {
    let bytes = message.chars().take(MESSAGE_MAX).map(|character| match character {
        '\n' => b' ',
        _ => u8::try_from(character).unwrap_or(b'?'),
    });
    escape(&Vec::from_iter(bytes))
}

/// Reverses [`escape`].
///
/// # Errors
///
/// Fails if a backslash begins no escape, or if the text stands for a zero byte.
pub fn unescape(text: &str) -> Result<Vec<u8>> {
    let invalid = || {
        let message = format!("\"{}\" is not a valid path", escape(text.as_bytes()).replace("\\\\", "\\"));
        Failure::usage(message, "separate folders with /, and write a backslash in a name as \\\\")
    };

    let mut bytes = Vec::new();
    let mut rest = text.as_bytes();
    while !rest.is_empty() {
        let (byte, after) = match rest {
            [b'\\', b'\\', after @ ..] => (b'\\', after),
            [b'\\', b'x', high, low, after @ ..] => {
                (hex::decode([*high, *low]).map_err(|_| invalid())?[0], after)
            }
            [b'\\', ..] | [] => return Err(invalid()),
            [byte, after @ ..] => (*byte, after),
        };
        bytes.push(byte);
        rest = after;
    }
    if bytes.contains(&0) { Err(invalid()) } else { Ok(bytes) }
}

/// Unescapes a path, and makes it absolute and free of `.` and `..`.
///
/// # Errors
///
/// Fails like [`unescape`].
pub fn parse_path(text: &str) -> Result<Vec<u8>> {
    let bytes = unescape(text)?;
    let mut names = Vec::new();
    for name in bytes.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." => drop(names.pop()),
            _ => names.push(name),
        }
    }
    Ok([b"/".to_vec(), names.join(&b'/')].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_escaped_name_is_printable_and_leads_back_to_its_bytes() {
        let cases: [(&[u8], &str); 5] = [
            ("Grüße <b>.txt".as_bytes(), "Grüße <b>.txt"),
            (b"a\nb\x1b[2J", r"a\x0ab\x1b[2J"),
            (b"\xff\xc3", r"\xff\xc3"),
            (br"\x41", r"\\x41"),
            ("a\u{202e}txt.exe".as_bytes(), r"a\xe2\x80\xaetxt.exe"),
        ];
        for (bytes, text) in cases {
            assert_eq!(escape(bytes), text);
            assert_eq!(unescape(text).unwrap(), bytes);
        }
    }

    #[test]
    fn a_path_cannot_lead_above_the_root() {
        for (text, path) in
            [("", "/"), ("etc//./a/", "/etc/a"), ("/../../a/../b", "/b"), (r"/\x2e\x2e/a", "/a")]
        {
            assert_eq!(parse_path(text).unwrap(), path.as_bytes());
        }
        for text in [r"C:\Users", r"a\x0", r"a\x00b", r"a\xzz", "a\\"] {
            assert!(parse_path(text).is_err(), "{text}");
        }
    }
}
