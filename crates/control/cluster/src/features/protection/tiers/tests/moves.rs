//! Moves between the hot and the warm tier.

use crate::stored::{BackupChange, PoolAssign, TierMove, VolumeMove};
use crate::testing::{MIB, World, drive_of};
use errors::ErrorCode;
use protection_rules::backups::state::SharedRow;
use schema::rows::{AgeReset, Placement};
use schema::v1;

#[test]
fn a_move_to_a_tier_and_its_rows_take_effect_together_or_not_at_all() {
    let (mut world, volume, _) = World::with_volume(6, 16 * MIB);
    let drives = [4, 5, 6].map(drive_of).into();
    world.admin(PoolAssign { pool: "fast".into(), create: true, drives, ..Default::default() }).unwrap();
    for (pool, version, refusal) in [
        ("absent", 0, Some(ErrorCode::NOT_FOUND)),
        ("fast", 1, Some(ErrorCode::RECORD_CHANGED)),
        ("fast", 0, None),
    ] {
        let mut change = BackupChange::default();
        change.commit.put.push(AgeReset::default().to_row("1"));
        change.commit.expected.push(v1::ExpectedRow { row: Some(AgeReset::row_id("1")), version });
        let relocation = VolumeMove { volume, to: Placement::in_pool(pool) };
        let result = world.admin(TierMove { change, relocation });
        assert_eq!(result.err().map(|refusal| refusal.code()), refusal);
        assert_eq!(world.state.volume_move(volume).is_some(), refusal.is_none());
        assert_eq!(world.state.backups().is_empty(), refusal.is_some());
    }
}
