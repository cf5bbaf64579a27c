//! When a recovery kit is outdated, and what a cluster may do with the repositories of one.

use super::decisions::{fleet, named, pending};
use crate::features::keys::key_views;
use crate::features::protection::backups::kit;
use crate::testing::fleet::Fleet;
use crate::testing::requests::{backup_request, cancel_request, row_request};
use errors::ErrorCode;
use protection_rules::backups::volume_record_name;
use proto::Span;
use proto::keys::{DataKeyId, WrappedKey};
use schema::rows::{Incident, RepositoryConfig, RepositorySecret, RepositoryStatus, VolumeStatus};
use schema::{rpc, v1};

fn configure(fleet: &mut Fleet, config: RepositoryConfig) {
    fleet.admin(row_request("r", &RepositoryConfig { connected: true, ..config })).unwrap();
}

fn create_encrypted(fleet: &mut Fleet, id: u64, wrapping_key: &str) {
    let key = WrappedKey { id: DataKeyId(id), wrapping_key: wrapping_key.into(), ciphertext: String::new() };
    fleet.next_inputs.new_key = Some(key);
    fleet.create_with(&format!("secret{id}"), 8, "encryption=on").unwrap();
}

fn confirm(fleet: &mut Fleet, kit: &v1::KitContents) {
    let request = v1::ConfirmKitRequest { parts: kit.parts.clone(), ..Default::default() };
    fleet.call(rpc::ConfirmKit, request).unwrap();
}

fn lacking(fleet: &mut Fleet) -> Vec<String> {
    fleet.call(rpc::ListRepositories, v1::ListRequest {}).unwrap().kit.unwrap().lacking
}

#[test]
fn only_new_addresses_credentials_and_wrapping_keys_outdate_a_kit() {
    let mut fleet = fleet();
    assert!(lacking(&mut fleet).is_empty(), "the repository is not connected yet");
    configure(&mut fleet, RepositoryConfig::default());
    assert_eq!(lacking(&mut fleet), ["repository r", "the key of the metadata"]);
    let saved = kit::contents(&fleet.state, vec!["file:1".into(), "vault:t/k".into()]);
    confirm(&mut fleet, &saved);

    create_encrypted(&mut fleet, 1, "file:1");
    create_encrypted(&mut fleet, 2, "vault:t/k:v7");
    configure(&mut fleet, RepositoryConfig { bwlimit: Some(1), witness: 9, ..Default::default() });
    assert!(lacking(&mut fleet).is_empty());

    configure(&mut fleet, RepositoryConfig { url: "/moved".into(), ..Default::default() });
    assert_eq!(lacking(&mut fleet), ["repository r"]);
    configure(&mut fleet, RepositoryConfig::default());
    create_encrypted(&mut fleet, 3, "file:2");
    assert_eq!(lacking(&mut fleet), ["wrapping key file:2"]);

    let secret = RepositorySecret { access_key_id: "new".into(), ..Default::default() };
    fleet.admin(row_request("r", &secret)).unwrap();
    // A late confirmation must not vouch for the changes that its file has missed.
    confirm(&mut fleet, &saved);
    assert_eq!(lacking(&mut fleet), ["repository r", "wrapping key file:2"]);
}

#[test]
fn a_new_key_is_backed_up_once_without_any_policy() {
    let mut fleet = fleet();
    configure(&mut fleet, RepositoryConfig::default());
    fleet.run(Span::secs(300));
    assert!(pending(&fleet).is_empty());
    create_encrypted(&mut fleet, 1, "file:1");
    fleet.run(Span::secs(130));
    assert_eq!(pending(&fleet), ["metadata"]);

    let metadata_keys = RepositoryStatus::digest_of(&key_views(&fleet.state));
    fleet.admin(row_request("r", &RepositoryStatus { metadata_keys, ..Default::default() })).unwrap();
    let job = fleet.state.pending_jobs().next().unwrap().id;
    fleet.admin(cancel_request(job)).unwrap();
    fleet.run(Span::secs(130));
    assert!(pending(&fleet).is_empty());
}

#[test]
fn a_failed_backup_of_the_keys_is_repeated_once_the_repository_works_again() {
    let mut fleet = fleet();
    create_encrypted(&mut fleet, 1, "file:1");
    let time_ms = fleet.wall_ms();
    let status = RepositoryStatus {
        // The key for which the backup was made has been deleted again.
        metadata_keys: RepositoryStatus::digest_of(&key_views(&fleet.state)),
        metadata_failure: Some(Incident { time_ms, message: "the repository is full".into() }),
        ..Default::default()
    };
    fleet.admin(row_request("r", &status)).unwrap();
    configure(&mut fleet, RepositoryConfig::default());
    fleet.run(Span::secs(130));
    assert!(pending(&fleet).is_empty());

    let backed_up = VolumeStatus {
        repository: "r".into(),
        volume: "v".into(),
        finished_ms: time_ms + 1,
        ..Default::default()
    };
    fleet.admin(row_request(&volume_record_name("r", "v"), &backed_up)).unwrap();
    fleet.run(Span::secs(130));
    assert_eq!(pending(&fleet), ["metadata"]);
}

#[test]
fn a_recovered_repository_gets_no_work_that_writes() {
    let mut fleet = fleet();
    configure(&mut fleet, RepositoryConfig { recovered_from: Some("7".into()), ..Default::default() });
    create_encrypted(&mut fleet, 1, "file:1");
    for refusal in [
        fleet.admin(backup_request("v")).unwrap_err(),
        fleet.call(rpc::PruneBackups, v1::PruneBackupsRequest::default()).unwrap_err(),
        fleet.call(rpc::DeleteBackups, v1::DeleteBackupsRequest::default()).unwrap_err(),
    ] {
        assert_eq!(refusal.code(), ErrorCode::REPOSITORY_NOT_TAKEN_OVER);
    }
    fleet.run(Span::secs(130));
    assert!(pending(&fleet).is_empty());
    fleet.call(rpc::ScanRepository, named("r")).unwrap();
}
