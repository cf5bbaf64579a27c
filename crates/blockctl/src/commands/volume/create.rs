//! `blockctl volume create`, `clone` and `rollback`. Each creates a new set of replicas and waits for them.

use super::wait::wait_until_ready;
use crate::commands::key::export_reminder;
use crate::commands::snapshot::SEAL_TIMEOUT;
use crate::prelude::*;
use crate::values::{self, SnapshotName};

/// The class, properties and labels of a new volume.
#[derive(clap::Args, Debug, Default)]
pub struct ConfigOptions {
    /// Class from which the volume gets its properties; see `class list` [default: that of its project, if any]
    #[arg(long, value_name = "NAME")]
    class: Option<String>,
    /// Encrypt the volume, like `--set encryption=on`. The first time, run `key generate` before.
    #[arg(long)]
    encrypt: bool,
    /// Property that overrides the class and the project, such as pool=nvme or iops=3000. Repeat for each one.
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
    set: Vec<(String, String)>,
    /// Label to set on the volume. Repeat for each one.
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
    label: Vec<(String, String)>,
}

impl ConfigOptions {
    pub fn to_api(&self) -> Result<Option<v1::VolumeConfig>> {
        let class = self.class.clone().map(|class| ("class".to_owned(), class));
        let encryption = self.encrypt.then(|| ("encryption".to_owned(), "on".to_owned()));
        let properties = class.into_iter().chain(encryption).chain(self.set.clone());
        let properties = values::unique_keys(&Vec::from_iter(properties))?;
        let labels = self.label.iter().cloned().collect();
        Ok(Some(v1::VolumeConfig { properties, labels, remove_labels: Vec::new(), ..Default::default() }))
    }
}

/// The options that `create` and `clone` share.
#[derive(clap::Args, Debug)]
struct ReplicaOptions {
    /// Minimum number of in-sync copies that a write needs [default: 2, or 1 with up to two copies]
    #[arg(long, value_name = "N")]
    min_in_sync: Option<u32>,
    /// Make every write durable before acknowledging it.
    #[arg(long)]
    write_through: bool,
    /// Fail writes instead of blocking them while too few copies are in sync.
    #[arg(long)]
    fail_when_degraded: bool,
    /// Put one copy on this host, as far as its space allows.
    #[arg(long, value_name = "HOST")]
    near: Option<String>,
    /// Return without waiting for the copies to be created on the drives.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    config: ConfigOptions,
}

impl ReplicaOptions {
    /// Returns the ID of the `--near` node, or 0 if there is none.
    async fn near_node(&self, control: &Control) -> Result<u32> {
        let Some(node) = self.near.clone() else { return Ok(0) };
        Ok(control.call(v1::ShowNodeRequest { node }, Rpc::show_node).await?.id)
    }
}

/// Create an empty volume.
///
/// The volume is thin-provisioned and reads as zeroes. Every host exports it over NBD as
/// `nbd+unix:///NAME?socket=/run/blockd/nbd.sock`.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!(
    "volume create web --size 20GiB",
    "volume create scratch --size 1T --copies 2",
    "volume create patients --size 100GiB --encrypt",
    "volume create lab/reads --size 500GiB --class standard --set iops=3000 --label app=bio",
))]
pub struct Create {
    /// Name of the new volume, or PROJECT/NAME.
    name: String,
    /// Size of the volume: a multiple of 512 bytes from 4 KiB to 16 TiB.
    #[arg(long, value_parser = values::size)]
    size: u64,
    /// Number of copies, from 1 to 5. Each is stored on a different host [default: 3. While fewer hosts have
    /// drives, and without --min-in-sync, one per host, rising to 3 as hosts are added]
    #[arg(long, value_name = "N")]
    copies: Option<u32>,
    /// Size of the chunks in which the volume is spread over the hosts: a power of two from 16 MiB to 4 GiB
    /// [default: 256MiB]
    #[arg(long, value_name = "SIZE", value_parser = values::size)]
    chunk_size: Option<u64>,
    #[command(flatten)]
    options: ReplicaOptions,
}

/// Returns a line with the effects of a class, which its name does not reveal. The volume has been created or changed by
/// now, so a failure to look them up must not fail the command.
pub async fn class_note(context: &Context, control: &Control, name: &str) -> String {
    if name.is_empty() || context.format != Format::Table {
        return String::new();
    }
    let classes = control.call(v1::ListDefinitionsRequest::default(), Rpc::list_classes).await;
    let classes = classes.map(|classes| classes.definitions).unwrap_or_default();
    classes.iter().find(|class| class.name == name).map(class_effects).unwrap_or_default()
}

fn class_effects(class: &v1::Definition) -> String {
    let effects = Vec::from_iter(class.properties.iter().map(|v1::Setting { key, value }| {
        let warning = match (key.as_str(), value.as_str()) {
            ("copies", "1") => " (no redundancy)",
            ("expires_after", time) if time != "none" => " (a new volume is then deleted)",
            _ => "",
        };
        format!("{key}={value}{warning}")
    }));
    text_if(!effects.is_empty(), format!("\nClass {} has the defaults {}", class.name, effects.join(", ")))
}

impl Create {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Create { name, size, copies, chunk_size, options } = self;
        let describe = |copies: Option<u32>| {
            let replicas = copies.map(|copies| format!(", {}", count(copies, "copy"))).unwrap_or_default();
            format!("volume {name} ({}{replicas})", exact_size(size))
        };
        let change = context.change(&format!("create {}", describe(copies)))?;
        // In this request and in the one for a clone, 0 selects metad's default.
        let request = v1::CreateVolumeRequest {
            name: name.clone(),
            size,
            copies: copies.unwrap_or(0),
            chunk_bytes: chunk_size.unwrap_or(0),
            min_in_sync: options.min_in_sync.unwrap_or(0),
            write_through: options.write_through.then_some(true),
            fail_when_degraded: options.fail_when_degraded.then_some(true),
            near: options.near_node(change.control()).await?,
            config: options.config.to_api()?,
            request_id: request_id(),
        };
        let Some(v1::VolumeCreated { id }) = change.send(request, Rpc::create_volume).await? else {
            return Ok(change.preview());
        };

        if !options.no_wait {
            wait_until_ready(change.control(), &name).await?;
        }
        let volume = change.control().volume(&name).await?;
        let v1::Volume { copies, copies_will_rise, .. } = volume;
        let json = json!({
            "name": name, "id": id, "size_bytes": size, "copies": copies, "ready": !options.no_wait,
            "encrypted": !volume.key.is_empty(),
        });
        let rise =
            text_if(copies_will_rise, "\nIt gets up to 3 copies automatically when more hosts have drives");
        let class = class_note(context, change.control(), &volume.class).await;
        let text = format!("Created {}{class}{rise}{}", describe(Some(copies)), export_reminder(&volume));
        Ok(Output::new("volume.create/1", json, text))
    }
}

/// Create a writable copy-on-write clone of a snapshot or volume.
///
/// No data is copied. The clone reads from its source until you overwrite the data or run `volume flatten`.
/// It inherits the source's replication settings, unless you give `--copies`. A clone of an encrypted volume
/// is always encrypted, with a key of its own.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume clone template@v1 web2", "volume clone web web-test --size 40GiB"))]
#[command(group = clap::ArgGroup::new("replication").multiple(true).requires("copies")
    .args(["min_in_sync", "write_through", "fail_when_degraded"]))]
pub struct CloneVolume {
    /// Snapshot to clone, or a volume to clone in its current state. The volume may be attached.
    #[arg(value_name = "VOLUME[@SNAPSHOT]", value_parser = parse_source)]
    source: SnapshotName,
    /// Name of the new volume, or PROJECT/NAME.
    name: String,
    /// Size of the clone. Space beyond the end of the source reads as zeroes [default: the source's size]
    #[arg(long, value_parser = values::size)]
    size: Option<u64>,
    /// Number of copies, from 1 to 5. Required for the three options that follow [default: as in the
    /// source]
    #[arg(long, value_name = "N")]
    copies: Option<u32>,
    #[command(flatten)]
    options: ReplicaOptions,
}

/// Parses the source of a clone. The snapshot name is empty if the source is a volume.
pub fn parse_source(text: &str) -> Result<SnapshotName, &'static str> {
    if text.contains('@') { text.parse() } else { Ok(SnapshotName::new(text, "")) }
}

/// Returns a line that warns of the plaintext that an encrypted clone inherits, if there is any.
pub fn inheritance_note(clone: &v1::Volume) -> String {
    let name = &clone.name;
    text_if(
        clone.inherits_plaintext,
        format!("\nThe data that it inherits is not encrypted until you run: blockctl volume flatten {name}"),
    )
}

impl CloneVolume {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let CloneVolume { source, name, size, copies, options } = self;
        let source_name = if source.snapshot.is_empty() { source.volume.clone() } else { source.to_string() };
        let volume = format!("volume {name} as a clone of {source_name}");
        let change = context.change(&format!("create {volume}"))?.with_timeout(SEAL_TIMEOUT);
        let request = v1::CloneVolumeRequest {
            source: source.volume,
            snapshot: source.snapshot,
            name: name.clone(),
            size: size.unwrap_or(0),
            copies: copies.unwrap_or(0),
            min_in_sync: options.min_in_sync.unwrap_or(0),
            write_through: options.write_through.then_some(true),
            fail_when_degraded: options.fail_when_degraded.then_some(true),
            near: options.near_node(change.control()).await?,
            config: options.config.to_api()?,
            request_id: request_id(),
        };
        let Some(v1::VolumeCreated { id }) = change.send(request, Rpc::clone_volume).await? else {
            return Ok(change.preview());
        };

        if !options.no_wait {
            wait_until_ready(change.control(), &name).await?;
        }
        let clone = change.control().volume(&name).await?;
        let json = json!({"name": name, "id": id, "source": source_name, "encrypted": !clone.key.is_empty()});
        let class = class_note(context, change.control(), &clone.class).await;
        let text = format!("Created {volume}{class}{}{}", export_reminder(&clone), inheritance_note(&clone));
        Ok(Output::new("volume.clone/1", json, text))
    }
}

/// Roll a detached volume back to one of its snapshots.
///
/// All snapshots are kept, including newer ones. The volume's current contents are first saved in a snapshot
/// whose name starts with `before-rollback-`.
///
/// Use `blockctl restore VOLUME @SNAPSHOT` instead. A later release keeps only the form with `--no-safety-snapshot`.
#[derive(clap::Args, Debug)]
#[command(after_help = examples!("volume rollback web@monday"))]
pub struct Rollback {
    /// Snapshot to roll back to.
    #[arg(value_name = "VOLUME@SNAPSHOT")]
    snapshot: SnapshotName,
    /// Do not save the current contents. All changes since the newest snapshot are lost.
    #[arg(long)]
    no_safety_snapshot: bool,
}

impl Rollback {
    pub async fn run(self, context: &Context) -> Result<Output> {
        let Rollback { snapshot, no_safety_snapshot } = self;
        let volume = &snapshot.volume;
        let loss = text_if(no_safety_snapshot, " and discard its current contents");
        // Without a safety snapshot, the warning in the response would come too late. The rollback reports any error.
        let mut is_damaged = false;
        if no_safety_snapshot || context.dry_run {
            let request = v1::ShowSnapshotRequest { name: Some(snapshot.clone()) };
            if let Ok(control) = context.control() {
                is_damaged = control.call(request, Rpc::show_snapshot).await.is_ok_and(|shown| shown.damaged);
            }
        }
        let damage = text_if(is_damaged, " (which has lost data)");
        let action = format!("roll volume {volume} back to {snapshot}{damage}{loss}");
        let change = context.risky_change(&action, volume, no_safety_snapshot)?.with_timeout(SEAL_TIMEOUT);
        let name = Some(snapshot.clone());
        let request = v1::RollbackVolumeRequest {
            name,
            no_safety_snapshot,
            request_id: request_id(),
            as_holder: false,
        };
        let Some(rolled_back) = change.send(request, Rpc::rollback_volume).await? else {
            return Ok(change.preview());
        };
        wait_until_ready(change.control(), volume).await?;
        let message = format!("Rolled volume {volume} back to {snapshot}");
        let previous = rolled_back.safety_snapshots;
        let kept =
            text_if(!previous.is_empty(), format!("\nThe previous contents are in {}", list(&previous)));
        let json = json!({"message": message, "previous": previous});
        Ok(Output::new("volume.rollback/1", json, message + &kept).with_warnings(rolled_back.warnings))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_that_can_cost_data_says_so() {
        let properties = [("copies", "1"), ("expires_after", "7d")]
            .map(|(key, value)| v1::Setting { key: key.into(), value: value.into() });
        let class = v1::Definition { name: "a".into(), properties: properties.into(), ..Default::default() };
        assert_eq!(
            class_effects(&class),
            "\nClass a has the defaults copies=1 (no redundancy), expires_after=7d (a new volume is then deleted)"
        );
    }
}
