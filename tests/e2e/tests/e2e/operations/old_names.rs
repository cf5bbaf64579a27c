//! The old name of a command does the same as the new one.

use anyhow::Result;
use e2e::{Host, Json, Run};

#[test]
fn old_and_new_names_have_the_same_results() -> Result<()> {
    let cluster = Host::shared()?.cluster(3).start()?;
    cluster.create_volume("v", "4MiB")?;
    for (old, new, schema) in [
        ("cluster config get", "config get", "cluster.config/"),
        ("cluster metads", "node list --metads", "cluster.metads/"),
        ("cluster orphans", "drive list --orphans", "cluster.orphans/"),
        ("cluster review", "recovery review", "cluster.review/"),
        ("cluster token", "node add", "cluster.token/"),
        ("cluster versions", "node list --versions", "cluster.versions/"),
        ("cost", "df --cost", "cost/"),
        ("lifecycle events", "events --lifecycle", "lifecycle.events/"),
        ("node status", "node show --local", "node.status/"),
        ("policy list", "snapshot policy list", "policy.list/"),
        ("volume get v", "volume show v --properties", "volume.get/"),
        ("volume map --list", "volume attach --device --list", "volume.map.list/"),
        ("volume metrics v", "volume show v --metrics", "volume.metrics/"),
        ("volume space v", "volume show v --space", "volume.space/"),
    ] {
        for command in [old, new] {
            let result = cluster.json(command)?;
            assert!(result.string("schema")?.starts_with(schema), "{command}: {result}");
        }
    }
    // The preview or the refusal names the action and its object.
    let drives = cluster.json("drive list")?;
    let drive = drives.string("drives/0/id")?;
    let preview = |line: &str| -> Result<String> {
        Ok(cluster.command(&format!("--dry-run {}", line.replace("DRIVE", drive))).outcome()?.text())
    };
    for (old, new) in [
        ("backup policy run p", "backup create --policy p"),
        ("cluster leave --id 9", "cluster remove-metad 9"),
        ("drive lost 1", "recovery lose-drive 1"),
        ("drive media DRIVE hdd", "drive set DRIVE --media hdd"),
        ("node add n9 --zone a", "node add --register n9 --zone a"),
        ("pool add fast DRIVE", "drive set DRIVE --pool fast"),
        ("repository export-metadata-key new.key", "key export --metadata new.key"),
        ("tier move v cold", "volume move v --tier cold"),
        ("tier recall v --abandon", "volume move v --recall --abandon"),
        ("volume detach v", "volume detach v --vhost-user"),
        ("volume unmap v --force", "volume detach v --device --disconnect"),
        ("volume unpublish v", "volume detach v --kubernetes"),
    ] {
        let text = preview(new)?;
        assert!(!text.contains("Usage:"), "{new}: {text}");
        assert_eq!(preview(old)?, text, "{new}");
    }
    cluster.destroy()
}
