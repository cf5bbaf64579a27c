//! Which volumes are encrypted, and the life of their keys.

use crate::MetaState;
use crate::features::keys;
use crate::stored::{KeyErase, KeysImport, KeysRewrap};
use crate::testing::fleet::Fleet;
use crate::testing::requests::{
    delete_request, purge_request, rename_request, restore_request, rollback_request, snapshot_request,
};
use errors::ErrorCode;
use proto::control::MetaRefusal;
use proto::keys::{DataKeyId, WrappedKey};
use schema::rows::Owner;

fn wrapped(id: u64, wrapping_key: &str) -> WrappedKey {
    WrappedKey { id: DataKeyId(id), wrapping_key: wrapping_key.into(), ciphertext: String::new() }
}

/// Creates the volume `name`, or clones it from `source`. The request offers the key `id`, as metad's I/O layer does.
fn create(
    fleet: &mut Fleet,
    source: Option<&str>,
    name: &str,
    pairs: &str,
    id: u64,
) -> Result<(), ErrorCode> {
    fleet.next_inputs.new_key = Some(wrapped(id, "old"));
    match source {
        None => fleet.create_with(name, 8, pairs),
        Some(source) => fleet.clone_with(source, name, pairs),
    }
}

fn stored(fleet: &Fleet) -> Vec<u64> {
    keys::wrapped_keys(&fleet.state).keys().map(|id| id.0).collect()
}

#[test]
fn a_key_lasts_as_long_as_anything_needs_it() {
    let mut fleet = Fleet::new(3);
    assert_eq!(fleet.create_with("v", 8, "encryption=on"), Err(ErrorCode::KEY_UNAVAILABLE));
    create(&mut fleet, None, "v", "encryption=on", 1).unwrap();
    assert_eq!(
        create(&mut fleet, Some("v"), "clone", "encryption=off", 2),
        Err(ErrorCode::ENCRYPTION_REQUIRED)
    );
    create(&mut fleet, Some("v"), "clone", "", 2).unwrap();
    fleet.admin_delayed(snapshot_request("v", "s")).unwrap();
    fleet.code(rollback_request("v", "s")).unwrap();
    fleet.settle(20);
    assert_eq!(
        (fleet.show("v").key, fleet.show("clone").key),
        (DataKeyId(1).to_string(), DataKeyId(2).to_string())
    );

    let clone = proto::BranchId(fleet.show("clone").branch);
    let Some(MetaRefusal::KeysNeeded { keys }) = fleet.try_guest(1, clone) else {
        panic!("attached without keys")
    };
    assert_eq!(Vec::from_iter(keys.values().map(|id| id.0)), [1, 2]);
    assert_eq!(keys::key_views(&fleet.state)[0].needed_by, ["clone", "v"]);
    assert_eq!(fleet.submit(KeyErase { key: DataKeyId(1) }).unwrap_err().code(), ErrorCode::KEY_IN_USE);

    fleet.code(delete_request("clone", false, false)).unwrap();
    assert_eq!(stored(&fleet), [1, 2], "a volume in the trash can be restored");
    fleet.code(purge_request("clone")).unwrap();
    assert_eq!(fleet.event_messages("KeyDestroyed"), ["Destroyed key 0000000000000002 of volume clone"]);
    fleet.submit(KeysRewrap { keys: vec![wrapped(1, "new"), wrapped(2, "new")] }).unwrap();
    assert_eq!(Vec::from_iter(keys::wrapped_keys(&fleet.state).values()), [&wrapped(1, "new")]);
    assert!(MetaState::load(fleet.state.rows()).unwrap() == fleet.state);

    fleet.code(delete_request("v", true, false)).unwrap();
    fleet.submit(KeysImport { keys: vec![wrapped(3, "new")] }).unwrap();
    assert_eq!(stored(&fleet), [3]);
    fleet.submit(KeyErase { key: DataKeyId(3) }).unwrap();
    assert!(stored(&fleet).is_empty());
}

#[test]
fn no_unencrypted_volume_enters_a_project_that_requires_encryption() {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Class, "plain", "encryption=off").unwrap();
    fleet.define(Owner::Project, "lab", "").unwrap();
    create(&mut fleet, None, "lab/old", "", 1).unwrap();
    assert_eq!((fleet.property("lab/old", "encryption"), stored(&fleet)), ("off (default)".into(), vec![]));
    assert_eq!(
        fleet.define(Owner::Project, "lab", "encryption=required"),
        Err(ErrorCode::ENCRYPTION_REQUIRED)
    );
    fleet.code(delete_request("lab/old", false, false)).unwrap();
    fleet.define(Owner::Project, "lab", "encryption=required").unwrap();

    let restore = |to: Option<&str>| restore_request("lab/old", to);
    assert_eq!(fleet.code(restore(None)), Err(ErrorCode::ENCRYPTION_REQUIRED));
    fleet.code(restore(Some("old"))).unwrap();
    let rename = rename_request("old", "lab/old");
    assert_eq!(fleet.code(rename), Err(ErrorCode::ENCRYPTION_REQUIRED));
    assert_eq!(create(&mut fleet, None, "lab/v", "encryption=off", 2), Err(ErrorCode::ENCRYPTION_REQUIRED));
    create(&mut fleet, None, "lab/v", "class=plain", 2).unwrap();
    assert_eq!(fleet.property("lab/v", "encryption"), "on (project lab)");
    assert_eq!(fleet.configure("lab/v", "encryption=off"), Err(ErrorCode::FIXED_PROPERTY));
    assert_eq!(create(&mut fleet, Some("old"), "lab/converted", "", 3), Err(ErrorCode::ENCRYPTION_REQUIRED));
    create(&mut fleet, Some("old"), "converted", "encryption=on", 3).unwrap();
    assert!(fleet.show("converted").inherits_plaintext && !fleet.show("lab/v").inherits_plaintext);
    let rename = rename_request("converted", "lab/converted");
    assert_eq!(fleet.code(rename), Err(ErrorCode::ENCRYPTION_REQUIRED));
    fleet.define(Owner::Class, "secret", "encryption=required").unwrap();
    assert_eq!(fleet.configure("old", "class=secret"), Err(ErrorCode::ENCRYPTION_REQUIRED));
    fleet.configure("lab/v", "class=secret").unwrap();
}
