//! The software bills of materials, in the JSON form of CycloneDX.

use super::VERSION;
use crate::{image, package, tools};
use anyhow::{Context, Result};
use e2e::{Json, Run};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

const UPLOT: &str = "crates/control/dashboard/assets/vendor/uPlot.iife.min.js";

/// Writes two files to `dir`: the libraries in all programs, and the Debian packages in the image's `archive`.
pub fn write(archive: &Path, dir: &Path) -> Result<()> {
    fs::write(dir.join(format!("blockd_{VERSION}.cdx.json")), format!("{:#}\n", of_programs()?))?;
    let mut syft = tools::command("syft")?;
    syft.env("SYFT_CHECK_FOR_APP_UPDATE", "false").env("SYFT_FILE_METADATA_SELECTION", "none");
    syft.words(&format!("scan --from docker-archive --output cyclonedx-json --source-name blockd-csi --source-version {VERSION}"));
    Ok(fs::write(archive.with_extension("cdx.json"), syft.arg(archive).run()?)?)
}

/// Syft would read `Cargo.lock`, which has no licenses and also lists the libraries of tests and of other systems.
fn of_programs() -> Result<Value> {
    let mut components = Vec::new();
    for linked in package::linked_libraries(&format!("{} {}", package::PACKAGES, image::CRATES))? {
        // Old crates separate alternative licenses with a slash, which SPDX does not allow.
        let license = linked.string("license")?.replace(" / ", "/").replace('/', " OR ");
        components.push(library("cargo", linked.string("name")?, linked.string("version")?, &license));
    }
    let script = fs::read_to_string(UPLOT)?;
    let version = script.split_once("uPlot (v").and_then(|(_, rest)| rest.split_once(')'));
    let (version, _) =
        version.with_context(|| format!("{UPLOT} names no version; restore its first line"))?;
    components.push(library("npm", "uplot", version, "MIT"));
    Ok(json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": { "component": { "type": "application", "name": "blockd", "version": VERSION } },
        "components": components,
    }))
}

fn library(registry: &str, name: &str, version: &str, license: &str) -> Value {
    json!({
        "type": "library",
        "name": name,
        "version": version,
        "purl": format!("pkg:{registry}/{name}@{}", version.replace('+', "%2B")),
        "licenses": [{ "expression": license }],
    })
}
