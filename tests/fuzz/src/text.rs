//! Fuzz targets for text: URIs, sizes, dates, settings, schedules and blockctl's command line.

use client::uri::Uri;
use cluster::stored::setting_set::Setting;

/// Passes the text to the parser that the first byte selects.
pub fn parsers(data: &[u8]) {
    let ([which], data) = crate::input::split_prefix(data);
    let Ok(text) = std::str::from_utf8(data) else { return };
    match which % 6 {
        0 => {
            if let Ok(uri) = text.parse::<Uri>() {
                assert_eq!(uri.to_string().parse(), Ok(uri), "the URI must round-trip");
            }
        }
        1 => {
            let _ = proto::text::parse_size(text);
        }
        2 => {
            let _ = proto::text::parse_date(text);
        }
        3 => {
            let (key, value) = text.split_once('=').unwrap_or((text, ""));
            let _ = Setting::parse(key, value);
        }
        5 => {
            let _ = declarative::apply::is_well_formed(text);
        }
        _ => {
            if let Ok(schedule) = schedule::Schedule::parse(text) {
                let now = 1_800_000_000_000;
                assert!(schedule.next_after(now).is_none_or(|next| next > now));
                assert!(schedule.last_until(now).is_none_or(|last| last <= now));
            }
        }
    }
}

/// Parses space-separated blockctl arguments. Every rejection must have a message.
pub fn command_line(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let refused = blockctl::check(["blockctl"].into_iter().chain(text.split(' '))).err();
    assert_ne!(refused.as_deref(), Some(""));
}
