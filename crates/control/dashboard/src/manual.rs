//! Serves the manual that the package installs. It needs neither a login nor a quorum.
//!
//! The first request loads all files into memory. A request therefore never chooses a path on the host, and any number
//! of anonymous clients share one copy. An upgrade restarts metad, which discards that copy.

use crate::assets::content_type;
use axum::body::Bytes;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Redirect, Response};
use data_encoding::BASE64;
use grpc::pki::Fingerprint;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::LazyLock;

/// Where the package installs the manual.
const DIR: &str = "/usr/share/blockd/docs";
/// The content security policy, to which each page adds the hashes of its inline scripts. The manual shares the
/// dashboard's origin and cookie, so the policy allows no other inline script, no `fetch` and no form.
const POLICY: &str = "default-src 'none'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; font-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; script-src 'self'";

struct File {
    content: Bytes,
    policy: String,
}

/// The files, by the paths of their URLs.
type Files = BTreeMap<String, File>;

static FILES: LazyLock<io::Result<Files>> = LazyLock::new(|| load(Path::new(DIR), "/docs"));

/// Returns a page of the manual, or one of its scripts, fonts or images.
pub async fn show(uri: Uri) -> Response {
    let response = tokio::task::spawn_blocking(move || match &*FILES {
        Ok(files) => respond(files, uri.path()),
        Err(error) => {
            let text = format!(
                "Cannot read the manual in {DIR}: {error}.\nInstall the package blockd and restart metad. If you run \
                 blockd from its source code, read docs/README.md there.\n"
            );
            (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
        }
    });
    response.await.unwrap_or_else(|_| StatusCode::SERVICE_UNAVAILABLE.into_response())
}

/// Reads the files below `dir`, whose URL has the path `prefix`. Symbolic links and Markdown files are left out.
fn load(dir: &Path, prefix: &str) -> io::Result<Files> {
    let mut files = Files::new();
    for entry in dir.read_dir()? {
        let entry = entry?;
        let path = format!("{prefix}/{}", entry.file_name().display());
        let kind = entry.file_type()?;
        if kind.is_dir() {
            files.extend(load(&entry.path(), &path)?);
        } else if kind.is_file() && !path.ends_with(".md") {
            let content = Bytes::from(std::fs::read(entry.path())?);
            let policy = if path.ends_with(".html") {
                policy_of(&String::from_utf8_lossy(&content))
            } else {
                POLICY.into()
            };
            files.insert(path, File { content, policy });
        }
    }
    Ok(files)
}

fn policy_of(html: &str) -> String {
    let scripts = html.split("<script>").skip(1).filter_map(|rest| rest.split_once("</script>"));
    scripts.fold(POLICY.to_owned(), |policy, (script, _)| {
        format!("{policy} 'sha256-{}'", BASE64.encode(&Fingerprint::of(script.as_bytes()).0))
    })
}

fn respond(files: &Files, path: &str) -> Response {
    if let Some(file) = files.get(path) {
        let headers = [
            (header::CONTENT_TYPE, content_type(path)),
            (header::CONTENT_SECURITY_POLICY, file.policy.as_str()),
            // Every page uses the same fonts and scripts.
            (header::CACHE_CONTROL, "max-age=300"),
        ];
        return (headers, file.content.clone()).into_response();
    }
    // Errors and alerts cite the Markdown files.
    let page = match path.strip_suffix(".md") {
        Some(stem) => format!("{}.html", stem.replace("README", "index")),
        None => format!("{}/index.html", path.trim_end_matches('/')),
    };
    if files.contains_key(&page) {
        // The address is relative, because a reverse proxy may have removed a prefix.
        let to_root = "../".repeat(path.matches('/').count().saturating_sub(1));
        Redirect::temporary(&format!("{to_root}{}", page.trim_start_matches('/'))).into_response()
    } else {
        StatusCode::NOT_FOUND.into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn citations_lead_to_pages_and_nothing_outside_the_manual_is_served() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("book/guides")).unwrap();
        for name in ["key", "book/index.html", "book/guides/a.html", "book/guides/a.md"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        std::os::unix::fs::symlink("../key", dir.path().join("book/link")).unwrap();
        let files = load(&dir.path().join("book"), "/m").unwrap();

        for (path, to_root, page) in
            [("/m/guides/a.md", "../..", "/m/guides/a.html"), ("/m/", "..", "/m/index.html")]
        {
            assert_eq!(respond(&files, path).headers()[header::LOCATION], format!("{to_root}{page}"));
            assert_eq!(respond(&files, page).status(), 200);
        }
        for path in ["/m/../key", "/m/link", "/m/guides/b.md"] {
            assert_eq!(respond(&files, path).status(), 404, "{path}");
        }
    }

    #[test]
    fn the_policy_allows_exactly_the_inline_scripts_of_the_page() {
        assert_eq!(
            policy_of("<script src=\"a.js\"></script><script>abc</script>"),
            format!("{POLICY} 'sha256-ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0='")
        );
    }
}
