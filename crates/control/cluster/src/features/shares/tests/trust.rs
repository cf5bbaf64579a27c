//! Which contents a host may mount, before and after the feature level has the record.

use super::{Site, all_hosts};
use crate::Request;
use crate::features::shares::trust::{is_recorded, is_trusted};
use crate::stored::ShareCreate;
use crate::testing::fleet::{Fleet, Purpose, user};
use crate::testing::requests::{
    clone_message, commit_request, delete_request, delete_snapshot_request, flatten_request, hold_request,
    rollback_request, safe_rollback_request, shrink_request, snapshot_request,
};
use crate::testing::{MIB, message_of};
use errors::ErrorCode;
use proto::control::{MetaRequest, SessionKind, VolumeRef};
use proto::{BranchId, NodeId, ProcessNumber, RequestId, VolumeId};
use schema::roles::Role;
use schema::rpc;
use schema::v1::{self, HoldKind, ShareState};

const REFUSED: Result<(), ErrorCode> = Err(ErrorCode::CANNOT_BE_SHARE);
const TOO_EARLY: Result<(), ErrorCode> = Err(ErrorCode::FEATURE_LEVEL_TOO_LOW);

impl Site {
    fn ids(&self, name: &str) -> (VolumeId, BranchId) {
        let (volume, row) = self.fleet.state.volume_named(name).unwrap();
        (volume, row.branch)
    }

    /// Makes a call, and lets the sessions that it starts end.
    fn change(&mut self, request: Request) -> Result<(), ErrorCode> {
        let result = self.fleet.admin_delayed(request).map(drop).map_err(|refusal| refusal.code());
        self.fleet.settle(20);
        self.run(2);
        result
    }

    fn clone_of(&mut self, source: &str, snapshot: Option<&str>, name: &str) {
        self.change(Request::new(rpc::CloneVolume, clone_message(source, snapshot, name))).unwrap();
    }

    fn share(&mut self, name: &str, existing: bool) -> Result<(), ErrorCode> {
        let request =
            v1::CreateShareRequest { name: name.into(), hosts: all_hosts(), existing, ..Default::default() };
        self.change(Request::new(rpc::CreateShare, request))
    }

    fn stop(&mut self) {
        self.set_stopped(true, true).unwrap();
        self.run(6);
    }

    fn start(&mut self, trust: bool) -> Result<(), ErrorCode> {
        let request =
            v1::SetShareRequest { name: "s".into(), stopped: Some(false), trust, ..Default::default() };
        self.change(Request::new(rpc::SetShare, request))
    }

    fn is_served(&mut self, name: &str) -> bool {
        self.run(4);
        self.orders.values().flatten().any(|order| order.name == name)
    }

    /// Opens and closes an export, as a guest or a holder does that writes to it.
    fn write(&mut self, export: &str) {
        let (_, branch) = self.ids(export.split(':').next().unwrap());
        let attach = MetaRequest::Attach {
            keys: None,
            shard: None,
            request: RequestId(u128::MAX - u128::from(self.fleet.now.0) - 1),
            volume: VolumeRef::Name(export.into()),
            node: NodeId(1),
            process: ProcessNumber(self.fleet.node_mut(1).process),
            kind: SessionKind::Guest,
            force: false,
            resume_epoch: None,
        };
        self.fleet.send(NodeId(1), Purpose::Attach, attach);
        self.run(1);
        let epoch = self.fleet.node_mut(1).sessions.remove(&branch).expect("the export is open").epoch;
        self.fleet.send(NodeId(1), Purpose::Other, MetaRequest::Detach { branch, epoch, clean: true });
        self.run(1);
    }

    /// Lets a holder of this kind write to the share `s`.
    fn write_as_holder(&mut self, kind: HoldKind) -> Result<(), ErrorCode> {
        let (volume, _) = self.ids("s");
        let hold = v1::HoldChange {
            volume: volume.0,
            kind: kind.into(),
            reason: "held".into(),
            ticket: 1,
            ..Default::default()
        };
        self.change(commit_request(v1::BackupCommit { holds: vec![hold], ..Default::default() }))?;
        self.write("s:1");
        self.change(hold_request(volume, None))
    }

    /// Creates the share `s` from a volume whose snapshot `image` has a tenant's own file system.
    fn create_with_past(&mut self) {
        self.fleet.ready("s", 16);
        self.write("s");
        self.change(snapshot_request("s", "image")).unwrap();
        self.share("s", true).unwrap();
        assert!(self.is_served("s"));
    }
}

#[test]
fn a_tenants_image_stays_refused_when_a_consolidation_links_it_to_a_share_again() {
    for mut site in [Site::at_first_level(), Site::new()] {
        site.create("s");
        site.change(snapshot_request("s", "clean")).unwrap();
        site.clone_of("s", Some("clean"), "x");
        site.write("x");
        assert_eq!(site.share("x", false), REFUSED);

        site.change(snapshot_request("x", "image")).unwrap();
        site.change(rollback_request("x", "image")).unwrap();
        site.change(delete_snapshot_request("x", "image")).unwrap();
        let [(_, share), (volume, branch)] = ["s", "x"].map(|name| site.ids(name));
        let is_linked = |fleet: &Fleet| fleet.state.branches()[&branch].parent.unwrap().branch == share;
        site.fleet.until("the consolidation", 120, is_linked);
        site.run(10);
        assert_eq!(site.fleet.state.branches()[&branch].latest_guest, None);
        assert_eq!(site.share("x", false), REFUSED);

        // A metad of 0.3.0 accepts the command, so every metad must at that level.
        site.fleet.apply(ShareCreate { volume, ..Default::default() });
        assert_eq!(site.fleet.state.is_share(volume), !is_recorded(&site.fleet.state));
    }
}

#[test]
fn a_clone_has_the_record_of_its_point_until_it_is_opened_or_shrunk() {
    let mut site = Site::new();
    site.create_with_past();
    site.change(snapshot_request("s", "later")).unwrap();
    site.clone_of("s", Some("image"), "early");
    assert_eq!(site.share("early", false), REFUSED);

    for name in ["flat", "opened", "shrunk"] {
        site.clone_of("s", Some("later"), name);
        site.change(flatten_request(name)).unwrap();
        let (_, branch) = site.ids(name);
        site.fleet.until("flattened", 60, |fleet| !fleet.state.branches()[&branch].parent_linked);
    }
    site.clone_of("opened", None, "before");
    site.write("opened");
    site.clone_of("opened", None, "after");
    site.change(shrink_request("shrunk", 8 * MIB, true)).unwrap();
    site.run(10);
    assert_eq!(site.fleet.show("shrunk").size, 8 * MIB);
    for (name, expected) in
        [("flat", Ok(())), ("before", Ok(())), ("opened", REFUSED), ("after", REFUSED), ("shrunk", REFUSED)]
    {
        assert_eq!(site.share(name, false), expected, "{name}");
    }
    assert!(site.is_served("flat"));
    assert!(site.orders.values().flatten().all(|order| !order.is_new));
}

#[test]
fn a_share_that_returns_to_a_tenants_image_waits_for_an_administrator_of_the_cluster() {
    let mut site = Site::new();
    site.create_with_past();
    site.stop();
    let response =
        message_of(rpc::RollbackVolume, site.fleet.admin_delayed(safe_rollback_request("s", "image")));
    assert!(response.warnings[0].contains("share start s --trust"), "{response:?}");
    site.run(4);
    assert_eq!(site.start(false), REFUSED);

    // The safety snapshot has the record, so the way back needs no confirmation.
    let (_, safety) = response.safety_snapshots[0].split_once('@').unwrap();
    site.change(rollback_request("s", safety)).unwrap();
    assert_eq!(site.start(false), Ok(()));
    assert!(site.is_served("s"));

    site.stop();
    site.change(rollback_request("s", "image")).unwrap();
    site.fleet.caller = Some(user(Role::Operator, None));
    assert_eq!(site.start(true), Err(ErrorCode::FORBIDDEN));
    site.fleet.caller = None;
    assert_eq!(site.start(true), Ok(()));
    assert!(site.is_served("s"));
}

#[test]
fn a_share_that_was_never_stopped_is_not_served_with_untrusted_contents_either() {
    let mut site = Site::new();
    site.create_with_past();
    let give_to = |hosts| {
        let request = v1::SetShareRequest { name: "s".into(), hosts, force: true, ..Default::default() };
        Request::new(rpc::SetShare, request)
    };
    site.change(give_to(Some(v1::ShareHosts::default()))).unwrap();
    site.run(6);
    site.change(rollback_request("s", "image")).unwrap();
    site.change(give_to(all_hosts())).unwrap();
    assert!(!site.is_served("s"));
    assert_eq!(site.show("s").state(), ShareState::Failed);
    assert!(site.fleet.health_codes().contains(&errors::health_codes::SHARE_UNAVAILABLE.to_owned()));
}

#[test]
fn only_the_cold_tier_writes_to_a_share_without_ending_its_record() {
    for (kind, expected) in
        [(HoldKind::Cold, Ok(())), (HoldKind::Standby, REFUSED), (HoldKind::Importing, REFUSED)]
    {
        let (mut site, _) = Site::serving();
        site.change(snapshot_request("s", "own")).unwrap();
        site.stop();
        site.write_as_holder(kind).unwrap();
        assert_eq!(site.start(false), expected, "{kind:?}");
    }

    // A recall would seal the tenant's image again, as a later generation.
    let mut site = Site::new();
    site.create_with_past();
    site.stop();
    site.write_as_holder(HoldKind::Cold).unwrap();
    assert_eq!(site.start(false), REFUSED);
}

#[test]
fn restored_metadata_trusts_only_shares_and_an_erased_volume_leaves_no_record() {
    let (mut site, _) = Site::serving();
    site.clone_of("s", None, "x");
    let [(share, _), (clone, _)] = ["s", "x"].map(|name| site.ids(name));
    assert!(is_trusted(&site.fleet.state, clone));
    let restored = site.fleet.state.clone().restored(site.fleet.wall_ms());
    assert_eq!([share, clone].map(|volume| is_trusted(&restored, volume)), [true, false]);

    site.change(delete_request("x", true, false)).unwrap();
    assert_eq!(site.fleet.state.features.shares.trusted.len(), 1);
}

#[test]
fn the_first_level_refuses_what_needs_the_record_and_its_shares_serve_through_the_rise() {
    let mut site = Site::at_first_level();
    site.create("s");
    site.change(snapshot_request("s", "old")).unwrap();
    for name in ["waiting", "confirmed"] {
        site.clone_of("s", Some("old"), name);
        assert_eq!(site.share(name, false), REFUSED);
    }
    assert_eq!(site.share("confirmed", true), Ok(()));
    site.stop();
    assert_eq!(site.change(rollback_request("s", "old")), TOO_EARLY);
    assert_eq!(site.write_as_holder(HoldKind::Standby), TOO_EARLY);
    assert_eq!(site.write_as_holder(HoldKind::Importing), TOO_EARLY);
    assert_eq!(site.start(true), TOO_EARLY);
    assert_eq!(site.start(false), Ok(()));
    assert!(site.is_served("s") && site.is_served("confirmed"));
    assert!(site.fleet.state.features.shares.trusted.is_empty(), "a metad of 0.3.0 could not load the row");

    let orders = site.orders.clone();
    site.fleet.raise_level();
    site.run(10);
    assert_eq!(site.orders, orders);

    // Level 14 has not recorded whose bytes its snapshots and clones have.
    site.clone_of("s", Some("old"), "from-old");
    site.clone_of("s", None, "from-new");
    for (name, expected) in [("waiting", REFUSED), ("from-old", REFUSED), ("from-new", Ok(()))] {
        assert_eq!(site.share(name, false), expected, "{name}");
    }
    assert_eq!(site.share("waiting", true), Ok(()));
    assert!(site.is_served("waiting"));
}
