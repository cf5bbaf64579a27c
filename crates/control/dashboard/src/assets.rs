//! The files of the pages, which are embedded in the binary.

use axum::extract::Path;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use grpc::pki::Fingerprint;
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::LazyLock;

macro_rules! files {
    ($($name:literal),+ $(,)?) => { &[$(($name, include_bytes!(concat!("../assets/", $name)))),+] };
}

const FILES: &[(&str, &[u8])] = files![
    "account.js",
    "api.js",
    "attach.js",
    "charts.js",
    "dialog.js",
    "dom.js",
    "format.js",
    "index.html",
    "logo.svg",
    "main.js",
    "moment.js",
    "pages/backups.js",
    "pages/doctor.js",
    "pages/events.js",
    "pages/files.js",
    "pages/guest.js",
    "pages/guests.js",
    "pages/jobs.js",
    "pages/login.js",
    "pages/nodes.js",
    "pages/overview.js",
    "pages/plans.js",
    "pages/project.js",
    "pages/projects.js",
    "pages/settings.js",
    "pages/shares.js",
    "pages/trash.js",
    "pages/volume.js",
    "pages/volumes.js",
    "problems.js",
    "settings/alerts.js",
    "settings/audit.js",
    "settings/cluster.js",
    "settings/keys.js",
    "settings/login.js",
    "settings/users.js",
    "start.js",
    "style.css",
    "tasks/backups.js",
    "tasks/catalog.js",
    "tasks/guests.js",
    "tasks/hosts.js",
    "tasks/jobs.js",
    "tasks/kit.js",
    "tasks/plans.js",
    "tasks/restore.js",
    "tasks/shares.js",
    "tasks/volumes.js",
    "vendor/uPlot.LICENSE",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
    "widgets.js",
];

struct Asset {
    plain: &'static [u8],
    gzip: Vec<u8>,
    /// It is weak, because it is the same for both encodings.
    etag: String,
}

static ASSETS: LazyLock<BTreeMap<&str, Asset>> = LazyLock::new(|| {
    let prepare = |plain: &'static [u8]| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        let gzip =
            encoder.write_all(plain).and_then(|()| encoder.finish()).expect("writing to memory succeeds");
        Asset { plain, gzip, etag: format!("W/\"{}\"", hex::encode(&Fingerprint::of(plain).0[..12])) }
    };
    FILES.iter().map(|(name, plain)| (*name, prepare(plain))).collect()
});

/// Returns the dashboard's page.
pub async fn show_page(headers: HeaderMap) -> Response {
    respond("index.html", &headers)
}

/// Returns a script, style sheet or image of the dashboard.
pub async fn show_asset(Path(file): Path<String>, headers: HeaderMap) -> Response {
    respond(&file, &headers)
}

/// Returns the media type for the extension of a file's name.
pub fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("png") => "image/png",
        Some("svg") => "image/svg+xml",
        Some("woff2") => "font/woff2",
        _ => "text/plain; charset=utf-8",
    }
}

fn respond(name: &str, request: &HeaderMap) -> Response {
    let Some(asset) = ASSETS.get(name) else { return StatusCode::NOT_FOUND.into_response() };
    // `no-cache` makes browsers revalidate, so that they see an upgrade at once.
    let headers = [
        (header::CONTENT_TYPE, content_type(name)),
        (header::CACHE_CONTROL, "no-cache"),
        (header::ETAG, &asset.etag),
        (header::VARY, "accept-encoding"),
    ];
    let lists = |name: HeaderName, item: &str| {
        let value = request.get(name).and_then(|value| value.to_str().ok());
        value.is_some_and(|value| value.split(',').any(|other| other.trim() == item))
    };
    if lists(header::IF_NONE_MATCH, &asset.etag) {
        (StatusCode::NOT_MODIFIED, headers).into_response()
    } else if lists(header::ACCEPT_ENCODING, "gzip") {
        (headers, [(header::CONTENT_ENCODING, "gzip")], &asset.gzip[..]).into_response()
    } else {
        (headers, asset.plain).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_is_embedded() {
        let mut pending = vec![std::path::PathBuf::from("assets")];
        while let Some(path) = pending.pop() {
            match path.read_dir() {
                Ok(entries) => pending.extend(entries.map(|entry| entry.unwrap().path())),
                Err(_) => {
                    let name = path.strip_prefix("assets").unwrap().to_str().unwrap();
                    assert!(ASSETS.contains_key(name), "add {name} to FILES");
                }
            }
        }
    }

    #[test]
    fn files_are_compressed_and_revalidated() {
        let with = |name, value| respond("main.js", &HeaderMap::from_iter([(name, value)]));
        let compressed = with(header::ACCEPT_ENCODING, "br, gzip".parse().unwrap());
        assert_eq!(compressed.headers()[header::CONTENT_ENCODING], "gzip");
        assert_eq!(with(header::IF_NONE_MATCH, compressed.headers()[header::ETAG].clone()).status(), 304);
        let plain = with(header::IF_NONE_MATCH, "W/\"old\"".parse().unwrap());
        assert!(plain.status() == 200 && !plain.headers().contains_key(header::CONTENT_ENCODING));
    }
}
