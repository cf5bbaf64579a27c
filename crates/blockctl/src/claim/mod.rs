//! The option `--kubernetes` of the commands that bring a volume back.

pub mod objects;

use crate::prelude::*;
use objects::{ClaimOptions, check_driver};

#[derive(clap::Args, Debug)]
pub struct ForKubernetes {
    /// Grant the volume to this user of a Kubernetes driver, and print the objects for `kubectl create`.
    #[arg(long, value_name = "USER")]
    kubernetes: Option<String>,
    #[command(flatten)]
    options: ClaimOptions,
}

impl ForKubernetes {
    /// Finds a wrong user before the command does its work.
    pub async fn check(&self, control: &Control, volume: Option<&str>) -> Result<()> {
        let Some(user) = &self.kubernetes else { return Ok(()) };
        check_driver(control, user, volume).await
    }

    /// Hands over the volume that `is_new`, and adds its objects to the command's `output`.
    pub async fn finish(
        &self,
        context: &Context,
        is_new: impl FnMut(&v1::VolumeSummary) -> bool,
        output: Output,
    ) -> Result<Output> {
        let Some(user) = self.kubernetes.as_ref().filter(|_| !context.dry_run) else { return Ok(output) };
        let hand_over = async {
            let control = context.control()?;
            let volumes = control.call(v1::ListVolumesRequest {}, Rpc::list_volumes).await?.volumes;
            let gone = Failure::new(ErrorCode::NOT_FOUND, "the volume has been deleted again");
            let volume = volumes.into_iter().find(is_new).ok_or(gone)?;
            self.options.hand_over(&control, &volume.name, user, None).await
        };
        let result: Result<Value> = hand_over.await;
        let rest = format!(
            "{}, so only this remains: blockctl volume grant VOLUME {user} --kubernetes",
            output.text
        );
        Ok(with_objects(output, result.map_err(|error| error.cause(rest))?))
    }
}

/// Hands over volumes that have had claims, and adds the objects of all to the command's `output`.
pub async fn hand_over_all(
    control: &Control,
    user: &str,
    disks: &[v1::GuestDisk],
    output: Output,
) -> Result<Output> {
    let mut items = Vec::new();
    for disk in disks {
        let rest = format!(
            "{}, so only this remains for each disk: blockctl volume grant VOLUME {user} --kubernetes",
            output.text
        );
        let objects = ClaimOptions::default().hand_over(control, &disk.volume, user, None).await;
        let objects = objects.map_err(|error| error.cause(rest))?;
        items.extend(objects["items"].as_array().into_iter().flatten().cloned());
    }
    Ok(with_objects(output, json!({"apiVersion": "v1", "kind": "List", "items": items})))
}

/// Turns the text into a YAML document for `kubectl`, with the command's message as a comment.
pub fn with_objects(mut output: Output, objects: Value) -> Output {
    let yaml = serde_saphyr::to_string(&objects).expect("JSON values serialize");
    output.text = format!("# {}\n{yaml}", output.text.replace(char::is_whitespace, " "));
    output.json.insert("kubernetes".into(), objects);
    output
}
