use super::*;
use crate::access::web::Web;
use crate::access::{Access, AccessRefusal};

const STAMP: Stamp = [1; 32];

#[derive(Clone, PartialEq, Debug, Default)]
struct World {
    web: Web,
    access: Access,
    clocks: (u64, u64),
}

impl World {
    fn invited() -> World {
        let mut world = World::default();
        world.user("ann", invite(STAMP, false)).unwrap();
        world
    }

    fn apply(&mut self, op: LoginOp) -> Result<(), AccessRefusal> {
        let before = self.clone();
        let result = self.web.apply_login(&mut self.access, self.clocks.0, self.clocks.1, op);
        assert!(result.is_ok() || *self == before, "a refusal has changed the state");
        result.map(drop)
    }

    fn user(&mut self, name: &str, change: UserChange) -> Result<(), AccessRefusal> {
        self.apply(LoginOp::User(name.into(), change))
    }
}

fn invite(stamp: Stamp, reset: bool) -> UserChange {
    UserChange::Invite {
        rights: "operator".parse().ok(),
        hash: [9; 32],
        stamp,
        reset,
        inviter: Inviter::Root,
    }
}

fn accept() -> UserChange {
    UserChange::Accept { invitation: [9; 32], password: Hidden::default() }
}

fn token(role: &str) -> UserChange {
    let hash = crate::audit::hash(&[role]);
    UserChange::CreateToken {
        name: role.into(),
        hash,
        rights: role.parse().unwrap(),
        ttl_ms: None,
        replace: false,
    }
}

#[test]
fn an_invitation_works_once_and_expires_by_either_clock() {
    for clocks in [(INVITATION_TTL_MS, 0), (0, INVITATION_TTL_MS)] {
        assert_eq!(
            World { clocks, ..World::invited() }.user("ann", accept()),
            Err(AccessRefusal::BadInvitation)
        );
    }
    let mut world = World::invited();
    world.user("ann", accept()).unwrap();
    assert_eq!(world.user("ann", accept()), Err(AccessRefusal::BadInvitation));
    assert!(world.user("ann", invite(STAMP, false)).is_err());
}

#[test]
fn an_invitation_ends_when_its_creator_is_demoted_or_deleted() {
    let set_role = |role: &str| UserChange::SetRole { rights: role.parse().unwrap() };
    for inviter in [Inviter::User("ann".into()), Inviter::Token(crate::audit::hash(&["admin"]))] {
        let mut world = World::invited();
        world.user("ann", accept()).unwrap();
        world.user("ann", set_role("admin")).unwrap();
        world.user("ann", token("admin")).unwrap();
        let rights = "admin".parse().ok();
        let change = UserChange::Invite { rights, hash: [9; 32], stamp: [2; 32], reset: false, inviter };
        world.user("bob", change).unwrap();

        let mut demoted = world.clone();
        demoted.user("ann", set_role("admin:lab")).unwrap();
        assert_eq!(demoted.user("bob", accept()), Err(AccessRefusal::BadInvitation));
        let mut deleted = world.clone();
        deleted.access.delete_user("ann").unwrap();
        assert!(deleted.web.follow_users(&deleted.access));
        assert_eq!(deleted.user("bob", accept()), Err(AccessRefusal::BadInvitation));
        world.user("bob", accept()).unwrap();
    }
}

#[test]
fn a_verified_login_overtakes_neither_a_new_factor_nor_its_own_code_nor_a_reset() {
    let mut world = World::invited();
    world.user("ann", accept()).unwrap();
    let totp = Some(Totp { secret: Hidden::default(), last_step: 5 });
    world.user("ann", UserChange::SetTotp { stamp: STAMP, totp, next: [3; 32] }).unwrap();
    assert_eq!(world.web.logins.as_ref().unwrap().stamped(&STAMP), None);
    let log_in = |step| UserChange::LogIn { stamp: [3; 32], step };
    let results = [None, Some(5), Some(6), Some(6)].map(|step| world.user("ann", log_in(step)).is_ok());
    assert_eq!(results, [false, false, true, false]);
    world.user("ann", invite([2; 32], true)).unwrap();
    world.user("ann", accept()).unwrap();
    assert_eq!(world.user("ann", log_in(Some(7))), Err(AccessRefusal::BadLogin));
}

#[test]
fn a_token_never_has_more_rights_than_its_user() {
    let mut world = World::invited();
    let results =
        ["admin", "admin:lab", "operator", "viewer:lab"].map(|role| world.user("ann", token(role)).is_ok());
    assert_eq!(results, [false, false, true, true]);
    world.user("ann", UserChange::SetRole { rights: "viewer".parse().unwrap() }).unwrap();
    assert_eq!(Vec::from_iter(world.web.tokens.keys()), ["viewer:lab"]);
    world.access.delete_user("ann").unwrap();
    assert!(world.web.follow_users(&world.access) && world.web.tokens.is_empty());
    assert_eq!(world.web.logins, Some(Logins::default()));
}

#[test]
fn the_provider_reaches_only_its_own_users_and_existing_projects() {
    let mut world = World::invited();
    let rights: Rights = "admin:lab".parse().unwrap();
    let provider = Provider { roles: vec![("staff".into(), rights.clone())], ..Provider::default() };
    world.apply(LoginOp::SetProvider(Some(provider))).unwrap();
    let admit = |subject: &str| UserChange::Admit {
        subject: subject.into(),
        rights: rights.clone(),
        revision: 1,
        stamp: [3; 32],
    };
    assert!(world.user("ann", admit("1")).is_err());
    world.user("bob", admit("1")).unwrap();
    for change in [admit("2"), invite(STAMP, true), token("viewer:lab")] {
        assert!(world.user("bob", change).is_err());
    }
    assert!(world.web.forget_project("lab"));
    assert_eq!(world.user("bob", admit("1")), Err(AccessRefusal::ProviderChanged));
    world.apply(LoginOp::SetProvider(None)).unwrap();
    assert_eq!(Vec::from_iter(world.access.users().keys()), ["ann"]);
}
