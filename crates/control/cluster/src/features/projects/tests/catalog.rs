//! Projects, classes, labels, quotas and expiry.

use crate::Request;
use crate::testing::fleet::Fleet;
use crate::testing::plans::{plan_request, snapshot_plan};
use crate::testing::requests::{
    clone_message, config_with, configure_request, delete_request, media_request, parse_pairs,
    rename_request, resize_request, restore_request, retire_request, snapshot_request,
};
use errors::ErrorCode;
use proto::Span;
use proto::qos::Limits;
use schema::rows::Owner;
use schema::{rpc, v1};

const MIB: u64 = 1 << 20;

/// The requests of these tests. Each returns the code of a refusal.
impl Fleet {
    pub(crate) fn code(&mut self, request: Request) -> Result<(), ErrorCode> {
        self.admin_delayed(request).map(drop).map_err(|refusal| refusal.code())
    }

    pub(crate) fn define(&mut self, owner: Owner, name: &str, pairs: &str) -> Result<(), ErrorCode> {
        let request = v1::SetDefinitionRequest {
            name: name.into(),
            mode: v1::WriteMode::Replace.into(),
            properties: parse_pairs(pairs),
            ..Default::default()
        };
        self.code(match owner {
            Owner::Project => Request::new(rpc::SetProject, request),
            _ => Request::new(rpc::SetClass, request),
        })
    }

    pub(crate) fn undefine(&mut self, owner: Owner, name: &str) -> Result<(), ErrorCode> {
        let request = v1::DeleteDefinitionRequest { name: name.into(), ..Default::default() };
        self.code(match owner {
            Owner::Project => Request::new(rpc::DeleteProject, request),
            _ => Request::new(rpc::DeleteClass, request),
        })
    }

    pub(crate) fn create_with(&mut self, name: &str, mib: u64, pairs: &str) -> Result<(), ErrorCode> {
        let config = config_with(pairs);
        let request =
            v1::CreateVolumeRequest { name: name.into(), size: mib * MIB, config, ..Default::default() };
        self.code(Request::new(rpc::CreateVolume, request))?;
        self.settle(20);
        Ok(())
    }

    pub(crate) fn clone_with(&mut self, source: &str, name: &str, pairs: &str) -> Result<(), ErrorCode> {
        let request =
            v1::CloneVolumeRequest { config: config_with(pairs), ..clone_message(source, None, name) };
        self.code(Request::new(rpc::CloneVolume, request))?;
        self.settle(20);
        Ok(())
    }

    pub(crate) fn configure(&mut self, name: &str, pairs: &str) -> Result<(), ErrorCode> {
        self.code(configure_request(name, pairs))
    }

    /// Returns `VALUE (SOURCE)`.
    pub(crate) fn property(&mut self, name: &str, key: &str) -> String {
        let request = v1::GetPropertiesRequest { name: name.into() };
        let all = self.call(rpc::GetProperties, request).expect("the volume exists").properties;
        let found = all.into_iter().find(|property| property.key == key).expect("the key exists");
        format!("{} ({})", found.value, found.source)
    }

    fn limits_of(&self, name: &str) -> Limits {
        self.state.limits(self.state.volume_named(name).expect("the volume exists").0)
    }
}

#[test]
fn a_definition_cannot_need_more_replicas_than_it_has() {
    let mut fleet = Fleet::new(3);
    for owner in [Owner::Class, Owner::Project] {
        assert!(fleet.define(owner, "a", "copies=2 min_in_sync=3").is_err());
        fleet.define(owner, "a", "copies=2 min_in_sync=2").unwrap();
    }
}

#[test]
fn fast_media_are_refused_or_reported_on_hard_disks() {
    let mut fleet = Fleet::new(3);
    let warns = |fleet: &mut Fleet| fleet.health_codes().contains(&"VOLUME_ON_SLOW_MEDIA".to_owned());
    fleet.create_with("early", 1, "class=high-performance").unwrap();
    assert!(!warns(&mut fleet));
    let drive = *fleet.state.drives().keys().next().unwrap();
    fleet.code(media_request(drive, v1::Media::Hdd)).unwrap();
    assert!(warns(&mut fleet));
    for pairs in ["class=high-performance", "media=ssd", "media=nvme pool=default"] {
        assert_eq!(fleet.create_with("v", 1, pairs), Err(ErrorCode::SLOW_MEDIA));
    }
    fleet.create_with("v", 1, "class=high-performance media=none").unwrap();
    fleet.configure("early", "class=standard").unwrap();
    assert!(!warns(&mut fleet));
}

#[test]
fn limits_follow_the_class_and_project_but_placement_does_not() {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Class, "db", "iops=9000 throughput=200MB/s copies=2").unwrap();
    fleet.define(Owner::Project, "lab", "class=db iops=1000").unwrap();
    fleet.create_with("lab/v", 8, "").unwrap();
    assert_eq!(fleet.property("lab/v", "class"), "db (project lab)");
    assert_eq!(fleet.property("lab/v", "copies"), "2 (class db)");
    assert_eq!(
        fleet.property("lab/v", "iops"),
        "1000 (project lab)",
        "a class cannot lift a project's limit"
    );
    assert_eq!(fleet.limits_of("lab/v"), Limits { iops: 1000, bytes_per_second: 200_000_000, burst_ms: 0 });

    fleet.define(Owner::Class, "db", "iops=500 copies=1").unwrap();
    assert_eq!(fleet.property("lab/v", "iops"), "500 (class db)");
    assert_eq!((fleet.show("lab/v").copies, fleet.limits_of("lab/v").bytes_per_second), (2, 0));
    fleet.configure("lab/v", "iops=none copies=3").unwrap();
    assert_eq!(
        (fleet.limits_of("lab/v"), fleet.property("lab/v", "copies")),
        (Limits::default(), "3 (local)".into())
    );
    fleet.configure("lab/v", "iops=inherit").unwrap();
    assert_eq!(fleet.configure("lab/v", "iops=770 pool=default"), Err(ErrorCode::FIXED_PROPERTY));
    assert_eq!(fleet.configure("lab/v", "iops=770 copies=5").map_err(drop), Err(()));
    fleet.restart_metads();
    assert_eq!(fleet.limits_of("lab/v").iops, 500, "a refused change has no effect");
}

#[test]
fn a_claim_can_lower_the_limits_of_its_project_but_never_lift_them() {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Project, "lab", "iops=1000").unwrap();
    fleet.create_with("lab/v", 8, "claim_iops=500 claim_throughput=10MB/s claim_burst=5s").unwrap();
    assert_eq!(fleet.limits_of("lab/v"), Limits { iops: 500, bytes_per_second: 10_000_000, burst_ms: 0 });
    fleet.define(Owner::Project, "lab", "iops=200 burst=9s").unwrap();
    assert_eq!(fleet.limits_of("lab/v"), Limits { iops: 200, bytes_per_second: 10_000_000, burst_ms: 5000 });
    fleet.configure("lab/v", "claim_iops=none claim_throughput=none claim_burst=1h").unwrap();
    assert_eq!(fleet.limits_of("lab/v"), Limits { iops: 200, bytes_per_second: 0, burst_ms: 9000 });
}

#[test]
fn only_the_deletion_of_the_claim_that_has_opted_out_skips_the_trash() {
    let mut fleet = Fleet::new(3);
    for name in ["scratch", "parent", "manual"] {
        fleet.create_with(name, 8, "claim_trash=off").unwrap();
    }
    fleet.clone_with("parent", "clone", "").unwrap();
    fleet.code(delete_request("manual", false, false)).unwrap();
    for name in ["scratch", "parent", "clone"] {
        fleet.code(retire_request(name)).unwrap();
    }
    fleet.run(Span::secs(30));
    let kept = Vec::from_iter(fleet.state.trash().values().map(|row| row.volume.name.as_str()));
    assert_eq!(kept, ["parent", "manual", "clone"]);
}

#[test]
fn a_clone_is_configured_like_its_source_only_within_its_project() {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Project, "a", "copies=1").unwrap();
    fleet.define(Owner::Project, "b", "class=standard copies=3").unwrap();
    fleet.create_with("a/v", 8, "copies=2 iops=700").unwrap();
    fleet.clone_with("a/v", "a/w", "burst=1s").unwrap();
    assert_eq!((fleet.show("a/w").copies, fleet.limits_of("a/w").iops), (2, 700));
    fleet.clone_with("a/v", "b/w", "").unwrap();
    assert_eq!((fleet.show("b/w").copies, fleet.limits_of("b/w").iops), (3, 5000));
    assert_eq!(fleet.clone_with("a/v", "c/w", ""), Err(ErrorCode::NOT_FOUND));
}

#[test]
fn no_way_into_a_project_exceeds_its_quota() {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Project, "p", "quota=20MiB max_volume_size=12MiB").unwrap();
    fleet.define(Owner::Project, "p2", "").unwrap();
    for (name, mib) in [("p/a", 12), ("p/b", 4), ("p2/x", 8), ("outside", 8)] {
        fleet.create_with(name, mib, "").unwrap();
    }
    let resize = |name: &str, mib| resize_request(name, mib * MIB);
    let restore = |to: &str| restore_request("p2/x", Some(to));
    assert_eq!(fleet.create_with("p/c", 5, ""), Err(ErrorCode::PROJECT_QUOTA));
    assert_eq!(
        fleet.create_with("p/a", 12, ""),
        Err(ErrorCode::NAME_IN_USE),
        "a repeated creation reports the conflict"
    );
    assert_eq!(fleet.clone_with("outside", "p/c", ""), Err(ErrorCode::PROJECT_QUOTA));
    assert_eq!(
        (fleet.code(resize("p/b", 9)), fleet.code(resize("p/a", 13))),
        (Err(ErrorCode::PROJECT_QUOTA), Err(ErrorCode::VOLUME_TOO_LARGE))
    );
    assert_eq!(fleet.code(rename_request("outside", "p/c")), Err(ErrorCode::PROJECT_QUOTA));
    fleet.code(delete_request("p2/x", false, false)).unwrap();
    assert_eq!(
        (fleet.code(restore("p/x")), fleet.code(restore("q/x"))),
        (Err(ErrorCode::PROJECT_QUOTA), Err(ErrorCode::NOT_FOUND))
    );
    fleet.code(resize("p/b", 8)).unwrap();

    fleet.define(Owner::Project, "p", "quota=1MiB").unwrap();
    fleet.code(rename_request("p/a", "p/renamed")).unwrap();
    assert_eq!(
        fleet.undefine(Owner::Project, "p2"),
        Err(ErrorCode::DEFINITION_IN_USE),
        "its volume is in the trash"
    );
    fleet.code(restore("x")).unwrap();
    fleet.undefine(Owner::Project, "p2").unwrap();
    for name in ["p/", "/v", "p/a/b", "p/.."] {
        assert!(
            fleet
                .create_with(name, 1, "")
                .is_err_and(|code| code != ErrorCode::NOT_FOUND && code != ErrorCode::PROJECT_QUOTA),
            "{name}"
        );
    }
}

#[test]
fn overcommit_counts_every_copy_of_every_volume_in_the_pool() {
    let mut fleet = Fleet::new(3);
    let drive_mib = fleet.state.drives().values().next().unwrap().capacity / MIB;
    fleet.define(Owner::Project, "p", "overcommit=2%").unwrap();
    fleet.create_with("outside", drive_mib / 100, "").unwrap();
    assert_eq!(fleet.create_with("p/v", drive_mib / 50, ""), Err(ErrorCode::OVERCOMMITTED));
    fleet.create_with("p/v", drive_mib / 50, "copies=1").unwrap();
}

#[test]
fn the_snapshot_limit_counts_what_the_plan_of_the_class_retains() {
    let mut fleet = Fleet::new(3);
    fleet.define(Owner::Class, "c", "max_snapshots=1").unwrap();
    fleet.create_with("v", 8, "class=c").unwrap();
    let plan = plan_request(snapshot_plan("daily", "class:c", "daily", 2));
    assert_eq!(fleet.code(plan.clone()), Err(ErrorCode::SNAPSHOT_LIMIT));

    fleet.define(Owner::Class, "c", "max_snapshots=3").unwrap();
    fleet.code(plan).unwrap();
    fleet.code(snapshot_request("v", "a")).unwrap();
    assert_eq!(fleet.code(snapshot_request("v", "b")), Err(ErrorCode::SNAPSHOT_LIMIT));
    assert_eq!(fleet.undefine(Owner::Class, "c"), Err(ErrorCode::DEFINITION_IN_USE));
}

#[test]
fn a_preset_can_be_changed_and_reset_but_not_deleted() {
    let mut fleet = Fleet::new(3);
    fleet.create_with("v", 8, "class=standard").unwrap();
    assert_eq!(fleet.undefine(Owner::Class, "standard"), Err(ErrorCode::DEFINITION_IN_USE));
    fleet.define(Owner::Class, "standard", "iops=110").unwrap();
    assert_eq!(fleet.limits_of("v").iops, 110);
    fleet.undefine(Owner::Class, "standard").unwrap();
    assert_eq!(fleet.limits_of("v").iops, 5000);
}

#[test]
fn an_expired_volume_goes_to_the_trash_once_it_is_detached_and_stays_restored() {
    let mut fleet = Fleet::new(3);
    for name in ["idle", "attached", "extended"] {
        fleet.create_with(name, 8, "class=scratch expires_after=1m").unwrap();
    }
    assert_eq!(fleet.show("idle").copies, 1);
    let branch = fleet.state.volume_named("attached").unwrap().1.branch;
    fleet.guest(1, branch);
    fleet.configure("extended", "expires_after=none").unwrap();
    fleet.run(Span::secs(30));
    assert!(fleet.state.trash().is_empty());
    fleet.change_leader();
    fleet.until("the idle volume has expired", 40, |fleet| fleet.state.volume_named("idle").is_none());
    fleet.code(restore_request("idle", None)).unwrap();
    fleet.run(Span::secs(90));
    assert_eq!((fleet.state.volumes().len(), fleet.event_messages("VolumeExpired").len()), (3, 1));
}

#[test]
fn a_class_sets_the_write_rules_and_the_chunk_size() {
    let mut fleet = Fleet::new(3);
    let strict = "min_in_sync=3 write_through=on fail_when_degraded=on chunk_size=16MiB";
    let settings = |fleet: &mut Fleet, name| {
        let volume = fleet.show(name);
        (volume.min_in_sync, volume.write_through, volume.wait_when_degraded, volume.chunk_bytes / MIB)
    };
    fleet.create_with("own", 1, strict).unwrap();
    fleet.define(Owner::Class, "strict", strict).unwrap();
    fleet.create_with("v", 1, "class=strict").unwrap();
    fleet.clone_with("v", "clone", "").unwrap();
    for name in ["own", "v", "clone"] {
        assert_eq!(settings(&mut fleet, name), (3, true, false, 16), "{name}");
    }

    fleet.create_with("loose", 1, "class=strict min_in_sync=1 write_through=off chunk_size=32MiB").unwrap();
    assert_eq!(settings(&mut fleet, "loose"), (1, false, false, 32));
    fleet.clone_with("loose", "tight", "class=strict").unwrap();
    assert_eq!(settings(&mut fleet, "tight"), (3, true, false, 32));
    assert!(fleet.create_with("pair", 1, "class=strict copies=2").is_err());
    assert!(fleet.clone_with("v", "coarse", "chunk_size=1GiB").is_err());
}
