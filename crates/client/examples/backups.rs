//! Backs up a volume, tests and restores the backup, and sends the volume to the cold tier and back.
//!
//! To run it against a development cluster:
//!
//!     blockctl --dir /tmp/dev dev up --backup
//!     blockctl --dir /tmp/dev repository add nas /tmp/dev-backups
//!     cargo run -p client --example backups -- /tmp/dev/m1/admin.sock nas

use client::v1::{LifecycleAction, LifecycleRule, TierLevel};
use client::{Cluster, MIB, Volume};
use std::error::Error;

const DAY_MS: u64 = 86_400_000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, socket, repository] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: backups METAD_SOCKET REPOSITORY".into());
    };
    run(socket, repository).await
}

pub async fn run(metad_socket: &str, repository: &str) -> Result<(), Box<dyn Error>> {
    let cluster = Cluster::connect_to(&[metad_socket]).await?;
    cluster.create_volume(Volume::new("survey").with_size(16 * MIB)).await?;

    let backup = cluster.create_backup(repository, "survey").await?;
    let drill = cluster.drill_backup(repository, &backup.id, None).await?;
    println!("Backup {} can be restored in {} ms", backup.id, drill.restore_ms);
    let copy = Volume::new("survey-copy").with_size(32 * MIB).with_label("restored", "yes");
    let copy = cluster.restore_backup(repository, &backup.id, copy).await?;
    assert_eq!((copy.size, copy.labels["restored"].as_str()), (32 * MIB, "yes"));

    let points = cluster.timeline("survey").await?.points;
    assert!(points.iter().any(|point| point.id == backup.id && point.problem.is_empty()));
    let recovered = cluster.restore_guest("survey", "latest-backup", Some("survey-check")).await?;
    cluster.delete_volume(&recovered.disks[0].volume).await?;

    cluster.set_tier(TierLevel::Hot, "default", None, 0.10).await?;
    cluster.set_tier(TierLevel::Cold, repository, None, 0.01).await?;
    let archive = LifecycleRule {
        name: "archive".into(),
        enabled: true,
        pattern: Some("survey*".into()),
        min_age_ms: Some(90 * DAY_MS),
        max_accesses_per_day: Some(0.1),
        action: LifecycleAction::MoveToCold.into(),
        ..LifecycleRule::default()
    };
    cluster.set_lifecycle_rule(archive).await?;
    // The volumes are too young for the rule, so this example moves one by hand.
    assert!(cluster.plan_lifecycle(None).await?.is_empty());

    let mut events = cluster.watch_lifecycle_events().await?;
    for tier in [TierLevel::Cold, TierLevel::Hot] {
        cluster.move_to_tier("survey", tier).await?;
        assert_eq!(cluster.volume_tier("survey").await?, Some(tier));
        println!("{}", events.recv().await?.text);
    }
    cluster.delete_lifecycle_rule("archive").await?;
    Ok(())
}
