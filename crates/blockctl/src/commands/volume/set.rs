//! `blockctl volume set`. A new key needs a variant of [`Setting`] and a field in the request.

use super::show::fetch;
use crate::context::Context;
use crate::error::{CliError, Result, exit};
use crate::output::{Output, count};
use crate::values;
use api::v1;
use client::control::{Rpc, request_id};
use serde_json::json;

/// Change settings of a volume, which may be in use.
///
/// Replicas are added or removed in the background, also for the volume's snapshots. Lowering a value reduces
/// redundancy and needs confirmation.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume set web copies=3",
    "volume set scratch copies=2 min-in-sync=2 --yes",
))]
pub struct Set {
    /// Name of the volume.
    volume: String,
    /// Settings to change together: `copies=N`, the number of replicas from 1 to 5, and `min-in-sync=N`, the
    /// number of in-sync replicas that a write needs.
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_setting)]
    settings: Vec<Setting>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Setting {
    Copies(u32),
    MinInSync(u32),
}

fn parse_setting(text: &str) -> std::result::Result<Setting, String> {
    let (key, value) = values::key_value(text)?;
    let number = || value.parse().map_err(|_| format!("expected a number for {key}"));
    match key.replace('_', "-").as_str() {
        "copies" => number().map(Setting::Copies),
        "min-in-sync" => number().map(Setting::MinInSync),
        _ => Err("the keys are copies and min-in-sync".into()),
    }
}

impl std::fmt::Display for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Setting::Copies(n) => write!(f, "copies={n}"),
            Setting::MinInSync(n) => write!(f, "min-in-sync={n}"),
        }
    }
}

impl Setting {
    fn lowers_redundancy(self, volume: &v1::Volume) -> bool {
        match self {
            Setting::Copies(n) => n < volume.copies,
            Setting::MinInSync(n) => n < volume.min_in_sync,
        }
    }
}

impl Set {
    fn request(&self) -> Result<v1::SetVolumeRequest> {
        let mut request = v1::SetVolumeRequest {
            name: self.volume.clone(),
            request_id: request_id(),
            ..Default::default()
        };
        for &setting in &self.settings {
            let repeated = match setting {
                Setting::Copies(n) => request.copies.replace(n).is_some(),
                Setting::MinInSync(n) => request.min_in_sync.replace(n).is_some(),
            };
            if repeated {
                let message = format!("{setting} repeats an earlier key");
                return Err(CliError::new(1920, exit::USAGE, message).fix("give each key once"));
            }
        }
        Ok(request)
    }

    pub async fn run(self, context: &Context) -> Result<Output> {
        let (request, name, control) = (self.request()?, &self.volume, context.control()?);
        let before = fetch(&control, name).await?;
        let pairs: Vec<String> = self.settings.iter().map(Setting::to_string).collect();
        let action = format!("set {} on volume {name}", pairs.join(" "));
        let change = match self.settings.iter().any(|setting| setting.lowers_redundancy(&before)) {
            true => context.destructive_change(&format!("{action} and reduce its redundancy"), name)?,
            false => context.change(&action)?,
        };
        change.send(request, Rpc::set_volume).await?;
        if context.dry_run {
            return Ok(change.preview());
        }
        let after = fetch(&control, name).await?;
        let v1::Volume { copies, min_in_sync, inherited_copies, .. } = after;
        let mut lines = vec![format!("Set volume {name} to copies={copies} min-in-sync={min_in_sync}")];
        if copies > before.copies {
            lines.push(format!("The new replicas are filled in the background: blockctl volume wait {name}"));
        }
        if let Some(inherited) = inherited_copies.filter(|inherited| *inherited < copies) {
            lines.push(format!(
                "The data that it reads from {} has only {}: blockctl volume flatten {name}",
                after.parent,
                count(inherited, "replica")
            ));
        }
        let json = json!({
            "name": name, "copies": copies, "min_in_sync": min_in_sync, "inherited_copies": inherited_copies,
        });
        Ok(Output::new("volume.set/1", json, lines.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_settings_form_one_request_and_each_key_counts_once() {
        let set = |pairs: &[&str]| {
            let settings = pairs.iter().map(|pair| parse_setting(pair).unwrap()).collect();
            Set { volume: "v".into(), settings }.request()
        };
        let request = set(&["copies=4", "min_in_sync=3"]).unwrap();
        assert_eq!((request.copies, request.min_in_sync), (Some(4), Some(3)));
        assert_eq!(set(&["copies=3", "copies=1"]).unwrap_err().code, 1920);
        assert!(["copies", "copies=many", "colour=3"].iter().all(|pair| parse_setting(pair).is_err()));
    }
}
