//! Which backups of absent volumes expire.

use super::decisions::fleet;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{delete_request, row_request};
use protection_rules::backups::volume_record_name;
use proto::Span;
use schedule::calendar::DAY;
use schema::rows::{Catalog, CatalogEntry, Lineage, RepositoryConfig};
use schema::rpc;

/// Creates a volume with one backup, which `edit` may change.
fn add_volume(fleet: &mut Fleet, name: &str, edit: impl FnOnce(&mut Vec<CatalogEntry>)) {
    fleet.create_with(name, 1, "").unwrap();
    let volume_id = fleet.show(name).id;
    let cluster_id = format!("{:032x}", fleet.state.header().cluster.as_ref().unwrap().id.0);
    let lineage = Lineage { id: Lineage::initial_id(&cluster_id, volume_id), ..Default::default() };
    let mut backups = vec![CatalogEntry {
        id: name.into(),
        volume: name.into(),
        volume_id,
        cluster_id,
        lineage: Lineage::hash(&lineage.id),
        ..Default::default()
    }];
    edit(&mut backups);
    let catalog = Catalog { repository: "r".into(), volume: name.into(), backups, omitted: 0 };
    fleet.code(row_request(&volume_record_name("r", name), &catalog)).unwrap();
    fleet.code(row_request(&volume_id.to_string(), &lineage)).unwrap();
}

#[test]
fn only_the_backups_of_a_recorded_erasure_that_nothing_needs_expire() {
    let mut fleet = fleet();
    fleet.raise_level();
    let config = RepositoryConfig { keep_deleted_ms: Some(DAY), ..Default::default() };
    fleet.code(row_request("r", &config)).unwrap();
    add_volume(&mut fleet, "erased", |_| ());
    add_volume(&mut fleet, "pinned", |backups| backups[0].pinned = true);
    add_volume(&mut fleet, "unrecorded", |backups| backups[0].lineage = "of a lost cluster".into());
    add_volume(&mut fleet, "continued", |backups| {
        backups.push(CatalogEntry {
            id: "elsewhere".into(),
            cluster_id: "other".into(),
            ..backups[0].clone()
        });
    });
    for disk in ["detached-disk", "living-disk"] {
        add_volume(&mut fleet, disk, |backups| backups[0].instant = Some("shared".into()));
    }
    let absent = ["continued", "detached-disk", "erased", "pinned", "unrecorded"];
    for name in absent {
        fleet.code(delete_request(name, true, false)).unwrap();
    }
    fleet.run(Span::secs(130));

    let mut volumes = fleet.read(rpc::ShowCoverage).volumes;
    volumes.retain(|volume| !volume.remaining.is_empty());
    assert_eq!(Vec::from_iter(volumes.iter().map(|volume| volume.volume.as_str())), absent);
    for volume in volumes {
        let remaining = &volume.remaining[0];
        let expected =
            remaining.erased_ms.filter(|_| volume.volume == "erased").map(|erased_ms| erased_ms + DAY);
        assert_eq!(remaining.expires_ms, expected, "{}", volume.volume);
        assert_eq!(remaining.erased_ms.is_some(), volume.volume != "unrecorded", "{}", volume.volume);
    }

    fleet.create_with("erased", 1, "").unwrap();
    let mut remaining = fleet.read(rpc::ShowCoverage).volumes.into_iter().flat_map(|volume| volume.remaining);
    assert!(
        remaining.all(|backups| backups.expires_ms.is_none()),
        "the new volume may have been restored from it"
    );
}
