//! `blockctl volume show --properties`, `set` and `label`. metad parses the values of the properties.

use super::create::class_note;
use super::select::{Selection, describe};
use crate::prelude::*;

/// The arguments of `volume show --properties`.
pub struct Get {
    /// Name of the volume.
    pub volume: String,
    /// Properties to show [default: all]
    pub keys: Vec<String>,
}

impl Get {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let request = v1::GetPropertiesRequest { name: self.volume.clone() };
        let mut all = context.control()?.call(request, Rpc::get_properties).await?.properties;
        let keys: Vec<String> = self.keys.iter().map(|key| key.replace('-', "_")).collect();
        if let Some(key) = keys.iter().find(|key| all.iter().all(|property| property.key != **key)) {
            return Err(Failure::new(
                ErrorCode::UNKNOWN_PROPERTY,
                format!("A volume has no property {key:?}"),
            )
            .fix(format!("blockctl volume show --properties {} shows all", self.volume)));
        }
        all.retain(|property| keys.is_empty() || keys.contains(&property.key));
        let json = json::of(&v1::VolumeProperties { properties: all.clone() });
        let row = |p: v1::PropertyValue| {
            let note = format!(" (does not apply, because {})", p.ignored_because);
            [p.key, p.value, p.source + &text_if(!p.ignored_because.is_empty(), note)]
        };
        let text = table(&["PROPERTY", "VALUE", "SOURCE"], all.into_iter().map(row));
        Ok(Output::new("volume.get/2", json, text))
    }
}

/// The volumes that a command changes, and the words that describe the change.
#[derive(clap::Args, Debug)]
struct Targets {
    /// Name of the volume, unless options select the volumes, followed by the changes.
    #[arg(required = true, value_name = "[VOLUME] CHANGE")]
    words: Vec<String>,
    #[command(flatten)]
    selection: Selection,
}

fn usage(message: String) -> Failure {
    Failure::new(ErrorCode::USAGE, message)
}

impl Targets {
    /// Returns the names of the volumes, and the remaining words.
    async fn resolve(&self, context: &Context) -> Result<(Vec<String>, &[String])> {
        match &self.words[..] {
            words if self.selection.is_given() => Ok((self.selection.names(context).await?, words)),
            [name, changes @ ..] if !changes.is_empty() && !name.contains('=') => {
                Ok((vec![name.clone()], changes))
            }
            _ => Err(usage("expected a volume and at least one change".into()).fix("--help shows examples")),
        }
    }
}

/// Change properties of volumes, which may be in use.
///
/// Each change is KEY=VALUE. The keys are `iops`, `throughput`, `burst`, `class`, `grow_up_to`, `expires_after`,
/// `follow_after`, `latency`, `compression`, `copies` (from 1 to 5) and `min-in-sync` (the number of in-sync
/// copies that a write needs). The value `none` lifts a limit, and `inherit` returns to that of the class or project.
///
/// Copies are added or removed in the background, also for the volume's snapshots. Lowering `copies` or
/// `min-in-sync` reduces redundancy and needs confirmation. To change the pool, use `volume move`.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume set web iops=3000 throughput=125MB/s",
    "volume set web copies=3",
    "volume set scratch copies=2 min-in-sync=2 --yes",
    "volume set --selector app=shop class=standard",
))]
pub struct Set {
    #[command(flatten)]
    targets: Targets,
}

/// Returns the request for these `KEY=VALUE` words, without a volume.
fn set_request(words: &[String]) -> Result<v1::SetVolumeRequest> {
    let pairs =
        words.iter().map(|word| values::key_value(word).map_err(|error| usage(format!("{word:?}: {error}"))));
    let mut properties = values::unique_keys(&pairs.collect::<Result<Vec<_>>>()?)?;
    let mut number = |key: &str| {
        let parse = |value: String| value.parse().map_err(|_| usage(format!("expected a number for {key}")));
        properties.remove(key).map(parse).transpose()
    };
    let copies = number("copies")?;
    let min_in_sync = number("min_in_sync")?;
    Ok(v1::SetVolumeRequest {
        copies,
        min_in_sync,
        config: Some(v1::VolumeConfig { properties, ..Default::default() }),
        ..Default::default()
    })
}

/// Sends `request` for each volume in turn.
async fn send(change: &Change, names: &[String], request: &v1::SetVolumeRequest) -> Result<()> {
    for (index, name) in names.iter().enumerate() {
        let request =
            v1::SetVolumeRequest { name: name.clone(), request_id: request_id(), ..request.clone() };
        change
            .send(request, Rpc::set_volume)
            .await
            .map_err(|error| change.failed_after(&names[..index], error))?;
    }
    Ok(())
}

impl Set {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let (names, words) = self.targets.resolve(context).await?;
        let control = context.control()?;
        let request = set_request(words)?;
        let (object, confirmation) = describe(&names);
        let mut before = Vec::new();
        for name in &names {
            before.push(control.volume(name).await?);
        }
        let lowers = |old: &v1::Volume| {
            request.copies.is_some_and(|n| n < old.copies)
                || request.min_in_sync.is_some_and(|n| n < old.min_in_sync)
        };
        let outcome = format!("{} on {object}", words.join(" "));
        let reduces = before.iter().any(lowers);
        let loss = text_if(reduces, " and reduce its redundancy");
        let change = context.risky_change(&format!("set {outcome}{loss}"), &confirmation, reduces)?;
        send(&change, &names, &request).await?;
        let class = request.config.as_ref().and_then(|config| config.properties.get("class"));
        let outcome = outcome + &class_note(context, &control, class.map_or("", String::as_str)).await;
        match &before[..] {
            _ if context.dry_run => Ok(change.preview()),
            [before] if !self.targets.selection.is_given() => {
                Ok(report(before, &control.volume(&before.name).await?, &request, &outcome))
            }
            _ => Ok(Output::new("volume.set.many/1", json!({"names": names}), format!("Set {outcome}"))),
        }
    }
}

/// Describes the change of one volume, and the steps that remain.
fn report(before: &v1::Volume, after: &v1::Volume, request: &v1::SetVolumeRequest, outcome: &str) -> Output {
    let v1::Volume { ref name, copies, min_in_sync, inherited_copies, .. } = *after;
    let only_replication = request.config.as_ref().is_none_or(|config| config.properties.is_empty());
    let mut lines = vec![match only_replication {
        true => format!("Set volume {name} to copies={copies} min-in-sync={min_in_sync}"),
        false => format!("Set {outcome}"),
    }];
    if copies > before.copies {
        lines.push(format!("The new copies are filled in the background: blockctl volume wait {name}"));
    }
    if let Some(inherited) = inherited_copies.filter(|inherited| *inherited < copies)
        && let Some(parent) = &after.parent
    {
        let replicas = count(inherited, "copy");
        lines.push(format!(
            "The data that it reads from {parent} has only {replicas}: blockctl volume flatten {name}"
        ));
    }
    if after.compression && !before.compression {
        lines.push(
            "Its data is compressed in the background. Overwriting it then needs new space: blockctl df"
                .into(),
        );
    }
    if before.compression && !after.compression {
        lines.push(
            "Its data is decompressed in the background, while the drives have room: blockctl df".into(),
        );
    }
    if after.class != before.class {
        lines.push(format!(
            "Its pool, copies, encryption and expiry are unchanged: blockctl volume show --properties {name}"
        ));
    }
    let json = json!({
        "name": name, "copies": copies, "min_in_sync": min_in_sync, "inherited_copies": inherited_copies,
    });
    Output::new("volume.set/1", json, lines.join("\n"))
}

/// Set or remove labels on volumes.
///
/// KEY=VALUE sets a label, and KEY- removes one. `volume list`, `volume set`, `volume delete` and `snapshot create`
/// can select volumes by their labels. Volumes with the same label `guest` are captured and restored together.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume label web app=shop reviewed-", "volume label --project genomics owner=ann"))]
pub struct Label {
    #[command(flatten)]
    targets: Targets,
}

impl Label {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let (names, words) = self.targets.resolve(context).await?;
        let mut config = v1::VolumeConfig::default();
        for word in words {
            match (values::key_value(word), word.strip_suffix('-')) {
                (Ok((key, value)), _) => drop(config.labels.insert(key, value)),
                (Err(_), Some(key)) => config.remove_labels.push(key.into()),
                (Err(_), None) => return Err(usage(format!("{word:?}: expected KEY=VALUE or KEY-"))),
            }
        }
        let object = format!("the labels of {}", describe(&names).0);
        let change = context.change(&format!("change {object}"))?;
        send(&change, &names, &v1::SetVolumeRequest { config: Some(config), ..Default::default() }).await?;
        Ok(change.report(Output::new("volume.label/1", json!({"names": names}), format!("Changed {object}"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_settings_form_one_request_and_each_key_counts_once() {
        let set = |words: &str| set_request(&Vec::from_iter(words.split(' ').map(String::from)));
        let request = set("copies=4 min-in-sync=3 grow-up-to=1T").unwrap();
        assert_eq!((request.copies, request.min_in_sync), (Some(4), Some(3)));
        assert_eq!(request.config.unwrap().properties, [("grow_up_to".into(), "1T".into())].into());
        for words in ["copies=3 copies=1", "min_in_sync=1 min-in-sync=1", "copies", "copies=many"] {
            assert_eq!(set(words).unwrap_err().code, ErrorCode::USAGE, "{words}");
        }
    }
}
