//! Invitations, second factors and single sign-on, and how they end with their users' rights.

use super::*;
use crate::Op;
use crate::stored::{
    ApiTokenCreate, DefinitionDelete, DefinitionSet, JoinTokenCreate, UserDelete, UserRoleSet,
};
use crate::testing::World;
use schema::refusal::AdminRefusal;
use schema::rows::{GroupRights, Inviter, Owner, Provider, Totp};
use schema::v1::WriteMode;

const STAMP: [u8; 32] = [1; 32];
const INVITATION: [u8; 32] = [9; 32];

/// Returns a cluster with the project `lab`, and with an invitation for the operator `ann`.
fn invited() -> World {
    let mut world = World::with_nodes(1);
    create_lab(&mut world);
    run(&mut world, invite("ann")).unwrap();
    world
}

fn create_lab(world: &mut World) {
    let op = DefinitionSet {
        owner: Owner::Project.into(),
        name: "lab".into(),
        mode: WriteMode::Create.into(),
        edits: Vec::new(),
    };
    run(world, op).unwrap();
}

fn run(world: &mut World, op: impl Into<Op>) -> Result<(), AccessRefusal> {
    let before = world.state.access().clone();
    let Err(refusal) = world.admin(op) else { return Ok(()) };
    assert_eq!(*world.state.access(), before, "a refusal has changed the state");
    match refusal {
        AdminRefusal::Access(refusal) => Err(refusal),
        other => panic!("unexpected refusal: {other:?}"),
    }
}

fn invite(user: &str) -> UserInvite {
    UserInvite {
        user: user.into(),
        rights: "operator".parse().ok(),
        hash: INVITATION.to_vec(),
        stamp: STAMP.to_vec(),
        reset: false,
        inviter: Inviter::default(),
    }
}

fn accept(user: &str) -> InvitationAccept {
    InvitationAccept {
        user: user.into(),
        invitation: INVITATION.to_vec(),
        password: "hunter2".into(),
        address: None,
    }
}

fn set_role(user: &str, role: &str) -> UserRoleSet {
    UserRoleSet { user: user.into(), rights: role.parse().unwrap() }
}

fn token(user: &str, role: &str) -> ApiTokenCreate {
    ApiTokenCreate {
        name: role.replace(':', "-"),
        hash: schema::audit::hash(&[role]).to_vec(),
        rights: role.parse().unwrap(),
        ttl_ms: None,
        replace: false,
        owner: Some(user.into()),
    }
}

#[test]
fn an_invitation_works_once_and_expires_by_either_clock() {
    let mut world = invited();
    // The cluster is off for a day.
    world.at_ms += INVITATION_TTL_MS;
    world.stopped_ms = INVITATION_TTL_MS;
    assert_eq!(run(&mut world, accept("ann")), Err(AccessRefusal::BadInvitation));
    run(&mut world, invite("ann")).unwrap();
    // A day passes, and the wall clock is set back by as much.
    world.stopped_ms = 0;
    assert_eq!(run(&mut world, accept("ann")), Err(AccessRefusal::BadInvitation));

    run(&mut world, invite("ann")).unwrap();
    run(&mut world, accept("ann")).unwrap();
    assert_eq!(run(&mut world, accept("ann")), Err(AccessRefusal::BadInvitation));
    assert!(run(&mut world, invite("ann")).is_err());
}

#[test]
fn an_invitation_ends_when_its_creator_is_demoted_or_deleted() {
    let as_user = Inviter { user: Some("ann".into()), token: None };
    let with_token = Inviter { user: None, token: Some(token("ann", "admin").hash) };
    for inviter in [as_user, with_token] {
        let accept_after = |change: Op| {
            let mut world = invited();
            run(&mut world, accept("ann")).unwrap();
            run(&mut world, set_role("ann", "admin")).unwrap();
            run(&mut world, token("ann", "admin")).unwrap();
            let invitation = UserInvite { stamp: vec![2; 32], inviter: inviter.clone(), ..invite("bob") };
            run(&mut world, invitation).unwrap();
            run(&mut world, change).unwrap();
            run(&mut world, accept("bob"))
        };
        assert_eq!(accept_after(set_role("ann", "admin:lab").into()), Err(AccessRefusal::BadInvitation));
        assert_eq!(accept_after(UserDelete { name: "ann".into() }.into()), Err(AccessRefusal::BadInvitation));
        assert_eq!(accept_after(set_role("ann", "admin").into()), Ok(()));
    }
}

#[test]
fn a_verified_login_overtakes_neither_a_new_factor_nor_its_own_code_nor_a_reset() {
    let mut world = invited();
    run(&mut world, accept("ann")).unwrap();
    let totp = Some(Totp { secret: String::new(), last_step: 5 });
    run(&mut world, TotpSet { user: "ann".into(), stamp: STAMP.to_vec(), totp, next: vec![3; 32] }).unwrap();
    assert_eq!(world.state.access().stamped(&STAMP), None);
    let log_in = |step| PasswordLogin { user: "ann".into(), stamp: vec![3; 32], step, address: None };
    let results = [None, Some(5), Some(6), Some(6)].map(|step| run(&mut world, log_in(step)).is_ok());
    assert_eq!(results, [false, false, true, false]);
    run(&mut world, UserInvite { stamp: vec![2; 32], reset: true, ..invite("ann") }).unwrap();
    run(&mut world, accept("ann")).unwrap();
    assert_eq!(run(&mut world, log_in(Some(7))), Err(AccessRefusal::BadLogin));
}

#[test]
fn the_latest_addresses_are_replicated_and_outlast_a_new_password_but_not_a_reset() {
    let mut world = invited();
    let familiar = |world: &World| world.state.access().accounts()["ann"].familiar.join(" ");
    run(&mut world, InvitationAccept { address: Some("home".into()), ..accept("ann") }).unwrap();
    assert_eq!(familiar(&world), "home");
    for address in "a b c home d e f g h h".split(' ') {
        let address = Some(address.to_owned());
        run(&mut world, PasswordLogin { user: "ann".into(), stamp: STAMP.to_vec(), step: None, address })
            .unwrap();
    }
    let change =
        PasswordSet { user: "ann".into(), stamp: STAMP.to_vec(), password: "new".into(), next: vec![3; 32] };
    run(&mut world, change).unwrap();
    assert_eq!(familiar(&world), "h g f e d home c b");
    run(&mut world, UserInvite { reset: true, ..invite("ann") }).unwrap();
    assert_eq!(familiar(&world), "");
}

#[test]
fn a_token_never_has_more_rights_than_its_user() {
    let mut world = invited();
    let results = ["admin", "admin:lab", "operator", "viewer:lab"]
        .map(|role| run(&mut world, token("ann", role)).is_ok());
    assert_eq!(results, [false, false, true, true]);
    run(&mut world, set_role("ann", "viewer")).unwrap();
    assert_eq!(Vec::from_iter(world.state.access().api_tokens().keys()), ["viewer-lab"]);
    run(&mut world, UserDelete { name: "ann".into() }).unwrap();
    assert_eq!(*world.state.access(), Tables::default());
}

#[test]
fn the_provider_reaches_only_its_own_users_and_existing_projects() {
    let mut world = invited();
    let group = |role: &str| GroupRights { group: role.into(), rights: role.parse().unwrap() };
    let provider = Provider { roles: vec![group("admin:lab"), group("viewer")], ..Provider::default() };
    run(&mut world, ProviderSet { provider: Some(provider) }).unwrap();
    let admit = |user: &str, subject: &str, role: &str| ProviderLogin {
        user: user.into(),
        subject: subject.into(),
        rights: role.parse().unwrap(),
        revision: 1,
        stamp: schema::audit::hash(&[user]).to_vec(),
    };
    assert!(run(&mut world, admit("ann", "1", "admin:lab")).is_err());
    run(&mut world, admit("bob", "1", "admin:lab")).unwrap();
    assert!(run(&mut world, admit("bob", "2", "admin:lab")).is_err());
    assert!(run(&mut world, UserInvite { rights: None, reset: true, ..invite("bob") }).is_err());
    assert!(run(&mut world, token("bob", "viewer:lab")).is_err());
    run(&mut world, admit("eve", "2", "viewer")).unwrap();

    run(&mut world, DefinitionDelete { owner: Owner::Project.into(), name: "lab".into() }).unwrap();
    create_lab(&mut world);
    assert_eq!(world.state.access().site().provider.as_ref().unwrap().roles, [group("viewer")]);
    assert_eq!(run(&mut world, admit("bob", "1", "admin:lab")), Err(AccessRefusal::ProviderChanged));
    assert_eq!(Vec::from_iter(world.state.access().users().keys()), ["ann", "eve"]);
    run(&mut world, ProviderSet { provider: None }).unwrap();
    assert_eq!(Vec::from_iter(world.state.access().users().keys()), ["ann"]);
}

#[test]
fn an_empty_digest_or_stamp_matches_nothing() {
    let mut world = invited();
    run(&mut world, UserInvite { hash: Vec::new(), ..invite("ann") }).unwrap();
    let without_secret = InvitationAccept { invitation: Vec::new(), ..accept("ann") };
    assert_eq!(run(&mut world, without_secret), Err(AccessRefusal::BadInvitation));

    run(&mut world, UserInvite { stamp: Vec::new(), ..invite("ann") }).unwrap();
    run(&mut world, accept("ann")).unwrap();
    assert_eq!(world.state.access().stamped(&[]), None);
    let without_stamp = PasswordSet { user: "ann".into(), ..PasswordSet::default() };
    assert_eq!(run(&mut world, without_stamp), Err(AccessRefusal::BadLogin));

    run(&mut world, ApiTokenCreate { hash: Vec::new(), ..token("ann", "viewer") }).unwrap();
    assert_eq!(world.state.access().valid_api_token(&[], 0), None);
    assert!(world.admin(JoinTokenCreate::default()).is_err());
}

#[test]
fn debug_output_has_no_password_digest_or_stamp() {
    let mut world = invited();
    let secret = vec![0xab; 32];
    run(&mut world, accept("ann")).unwrap();
    run(&mut world, UserInvite { hash: secret.clone(), stamp: secret.clone(), ..invite("bob") }).unwrap();
    run(&mut world, ApiTokenCreate { hash: secret.clone(), ..token("ann", "viewer") }).unwrap();
    run(&mut world, JoinTokenCreate { hash: secret, ttl_ms: 1000, node_only: false }).unwrap();
    let text = format!("{:?}", world.state.access());
    for leak in ["hunter2", "171, 171", "abab"] {
        assert!(!text.contains(leak), "{text}");
    }
}
