//! `blockctl recovery salvage`: runs `blockd salvage` and formats its JSON report.

use crate::prelude::*;
use dev_cluster::sibling_program;
use std::process::{Command, Stdio};

/// The number of damaged ranges of each kind in the text output. The JSON output has all of them.
const RANGES_SHOWN: usize = 10;

/// Copy a volume to a raw image directly from its drives, without a running cluster.
///
/// Without VOLUME, lists the volumes on the drives. The drives are only read, and no blockd may be using
/// them. Exits with 3 if some data is missing or may be out of date.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "recovery salvage --drives /dev/nvme0n1,/dev/nvme1n1",
    "recovery salvage web web.raw --drives /dev/nvme0n1,/dev/nvme1n1",
    "recovery salvage patients patients.raw --drives /dev/nvme0n1 --keys keys-monday.json",
))]
pub struct Salvage {
    /// Name of the volume, or a branch ID such as b12 from the listing.
    #[arg(requires = "file")]
    volume: Option<String>,
    /// Image file to create. It must not exist.
    file: Option<PathBuf>,
    /// All available drives of the cluster, separated by commas.
    #[arg(long, required = true, value_delimiter = ',', value_name = "PATH")]
    drives: Vec<PathBuf>,
    /// Copy a snapshot, identified by a generation from the listing [default: the current contents]
    #[arg(long, value_name = "N", requires = "volume")]
    generation: Option<u32>,
    /// Size of the image. Drives do not record the size of a snapshot, so give it if the volume was resized
    /// since [default: the size recorded on the drives]
    #[arg(long, requires = "volume", value_parser = values::size)]
    size: Option<u64>,
    /// For an encrypted volume, a file that `key export` wrote. The image is not encrypted.
    #[arg(long, value_name = "FILE", requires = "volume")]
    keys: Option<PathBuf>,
    /// Key file with the wrapping key for `--keys` [default: /etc/blockd/keys.toml, or that of the cluster in `--dir`]
    #[arg(long, value_name = "FILE", requires = "keys")]
    key_file: Option<PathBuf>,
}

impl Salvage {
    pub fn run(self, context: &Context) -> Result<Output> {
        let mut command = Command::new(sibling_program("blockd")?);
        command.arg("salvage");
        for drive in &self.drives {
            command.arg("--drives").arg(drive);
        }
        command.args(self.generation.map(|generation| format!("--generation={generation}")));
        command.args(self.size.map(|size| format!("--size={size}")));
        if let Some(keys) = &self.keys {
            let key_file = self.key_file.clone().or(context.dev_cluster()?.map(|cluster| cluster.key_file()));
            command.arg("--keys").arg(keys);
            command.arg("--key-file").arg(key_file.unwrap_or_else(|| key_wrapping::DEFAULT_FILE.into()));
        }
        command.args(context.dry_run.then_some("--dry-run"));
        // Under another format, the program's messages become the cause of a structured error.
        let stderr = if context.format == Format::Table { Stdio::inherit() } else { Stdio::piped() };
        command.arg("--").args(&self.volume).args(&self.file).stdin(Stdio::null()).stderr(stderr);
        let fix = match self.file.as_ref().is_some_and(|file| file.exists()) {
            true => "choose an image file that does not exist yet",
            false => {
                "correct the problem in that message; if a drive is in use, stop the blockd that uses it"
            }
        };
        let result = command.output().map_err(|error| Failure::io("blockd salvage", &error))?;
        let Ok(report @ Value::Object(_)) = serde_json::from_slice(&result.stdout) else {
            let messages = String::from_utf8_lossy(&result.stderr);
            let cause = if messages.is_empty() {
                "see the message from `blockd salvage` above"
            } else {
                messages.trim()
            };
            return Err(Failure::new(ErrorCode::SALVAGE_FAILED, "nothing was salvaged")
                .cause(cause)
                .fix(fix));
        };
        if let Some((volume, file)) = self.volume.as_ref().zip(self.file.as_ref())
            && let Some(output) = context.preview(&format!("salvage volume {volume} to {}", file.display()))
        {
            return Ok(output);
        }
        let text = match report["volumes"].as_array() {
            Some(volumes) => format_listing(volumes),
            None => format_copy(&report, &self.file.unwrap_or_default()),
        };
        let exit = result.status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(exit::FAILURE);
        Ok(Output { exit, ..Output::new("volume.salvage/1", report, text) })
    }
}

fn format_listing(volumes: &[Value]) -> String {
    let has_keys = volumes.iter().any(|volume| volume["key"].is_string());
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    columns!(for volume in volumes => {
        "BRANCH" => text(&volume["branch"]),
        "NAME" => text(&volume["name"]),
        "SIZE" => format_size(volume["size"].as_u64().unwrap_or(0)),
        "IS VOLUME" => if volume["is_volume"] == true { "yes" } else { "no" },
        "PARENT" => text(&volume["parent"]),
        "GENERATIONS" => text(&volume["retained_generations"]),
        "CHUNKS FOUND" => format!("{} of {}", volume["chunks_found"], volume["chunks"]),
        "KEY" if has_keys => text(&volume["key"]),
    })
}

fn format_copy(report: &Value, file: &Path) -> String {
    let array = |key: &str| report[key].as_array().map_or(&[][..], Vec::as_slice);
    let name = report["volume"].as_str().unwrap_or("-");
    let data = format_size(report["data_bytes"].as_u64().unwrap_or(0));
    let mut lines = vec![format!("Salvaged volume {name} to {} ({data} of data)", file.display())];
    for (key, meaning) in [
        ("lost", "is lost and was replaced by zeroes, because no drive has an intact copy"),
        ("stale", "may be out of date, because an in-sync copy is missing or damaged"),
        ("parentless", "would come from a parent that no drive has"),
    ] {
        let ranges = array(key);
        let total: u64 = ranges.iter().filter_map(|range| range["length"].as_u64()).sum();
        if total > 0 {
            lines.push(format!("{} {meaning}:", format_size(total)));
        }
        let describe = |range: &Value| format!("  {} bytes at offset {}", range["length"], range["offset"]);
        lines.extend(ranges.iter().take(RANGES_SHOWN).map(describe));
        if ranges.len() > RANGES_SHOWN {
            lines.push(format!("  and {} more (see --format json)", ranges.len() - RANGES_SHOWN));
        }
    }
    let missing = array("missing_drives").iter().filter_map(Value::as_str);
    lines.extend(missing.map(|drive| format!("Drive {drive} holds an in-sync copy but was not read")));
    lines.join("\n")
}
