//! Tests of the parser, the plan and the export, without a cluster.

use super::changes::{Consent, Request, Step, plan};
use super::export::export;
use super::file::File;
use super::protection::{announce, is_announced};
use super::state::{State, VolumeState};
use errors::{ErrorCode, Failure};
use grpc::v1;

fn pairs<T: FromIterator<(String, String)>>(words: &str) -> T {
    words.split(' ').filter_map(|word| word.split_once('=')).map(|(k, v)| (k.into(), v.into())).collect()
}

/// Returns a volume of 1 GiB. `own` lists the properties that it sets itself.
fn volume(name: &str, class: &str, own: &str) -> (String, VolumeState) {
    let class_name = if class.is_empty() { "none" } else { class };
    let defaults =
        format!("class={class_name} pool=default copies=3 failure_domain=host zones=none expires=none");
    // The first entry for a key counts.
    let properties = [(own, "local"), (&defaults, "default")].into_iter().flat_map(|(words, source)| {
        let property =
            move |(key, value)| v1::PropertyValue { key, value, source: source.into(), ..Default::default() };
        pairs::<Vec<_>>(words).into_iter().map(property)
    });
    let info = v1::Volume {
        name: name.into(),
        size: 1 << 30,
        chunk_bytes: 256 << 20,
        copies: 3,
        min_in_sync: 2,
        wait_when_degraded: true,
        class: class.into(),
        ..Default::default()
    };
    (name.into(), VolumeState { info, properties: properties.collect() })
}

/// Describes the plan of [`cluster`].
const NIGHTLY: &str = "
plans:
  nightly:
    for: ['class:temporary', 'guest:db']
    rewind: 120m
    snapshots: {schedule: '30 2 * * *', keep: {daily: 7}}
    backups: [{repository: nas, schedule: daily, keep: {daily: 7}, test_schedule: monthly}]
";

fn cluster() -> State {
    let drive = |id, path: &str, pool: &str, replicas| {
        let node_name = "n1".into();
        let path = path.into();
        let pool = pool.into();
        v1::Drive { id, node_name, path, pool, replicas, ..Default::default() }
    };
    let keep = Some(v1::Retention { daily: 7, ..Default::default() });
    let nightly = v1::PlanSpec {
        needs_no_backups: false,
        name: "nightly".into(),
        applies_to: vec!["guest:db".into(), "class:temporary".into()],
        rewind_ms: 7_200_000,
        snapshots: Some(v1::PlanSnapshots { schedule: "30 2 * * *".into(), keep }),
        backups: vec![v1::PlanBackups {
            repository: "nas".into(),
            schedule: "daily".into(),
            keep,
            test_schedule: Some("monthly".into()),
            ..Default::default()
        }],
    };
    let mut db = volume("db", "", "iops=3000 throughput=125MB/s zones=a,b");
    db.1.info.labels = pairs("app=shop id=007");
    State {
        pools: ["default".into(), "fast".into()].into(),
        drives: vec![drive(1, "/a", "default", 4), drive(2, "/b", "fast", 0), drive(3, "/c", "default", 0)],
        plans: [("nightly".into(), nightly)].into(),
        classes: [
            ("standard".into(), pairs("iops=5000 burst=1m")),
            ("temporary".into(), pairs("pool=fast copies=1 expires_after=7d")),
        ]
        .into(),
        presets: ["standard".into()].into(),
        projects: [("lab".into(), pairs("quota=1TiB class=standard"))].into(),
        volumes: [db, volume("lab/old", "", "grow_up_to=2GiB"), volume("kept", "temporary", "")].into(),
        ..State::default()
    }
}

fn steps(yaml: &str) -> Result<Vec<Step>, Failure> {
    File::parse(yaml).and_then(|file| plan(&file, &cluster())).map_err(|problem| problem.in_file("f"))
}

fn difference(yaml: &str) -> Vec<String> {
    steps(yaml).unwrap().iter().map(Step::to_string).collect()
}

#[test]
fn new_objects_are_created_in_the_order_of_their_dependencies() {
    let yaml = "
volumes:
  bio/v: {size: 1G, labels: {n: 01}, properties: {copies: 2}}
projects:
  bio: {class: gold}
  empty: {}
classes:
  gold: {pool: nvme}
plans:
  often: {for: [class:gold], snapshots: {schedule: hourly, keep: {last: 3}}}
pools:
  nvme: {drives: ['n1:/c', '0000000000000002']}";
    let expected = [
        "+ pool nvme: add n1:/c, add n1:/b",
        "+ class gold: pool=nvme",
        "+ project bio: class=gold",
        "+ project empty",
        "+ plan often: for=class:gold, snapshots=\"hourly\" keep last=3",
        "+ volume bio/v: 1GiB, copies=2, label n=01",
    ];
    assert_eq!(difference(yaml), expected);
    assert_eq!(Vec::from_iter(steps(yaml).unwrap().iter().map(|step| step.name.line)), [12, 8, 5, 6, 10, 3]);
}

#[test]
fn other_spellings_and_omitted_fields_are_no_difference() {
    for yaml in [
        "pools: {fast: {drives: ['n1:/b']}, default: {drives: ['n1:/a']}}",
        NIGHTLY,
        "classes: {standard: {iops: 5000, burst: 60s}}",
        "projects: {lab: {quota: 1024G, class: standard}}",
        "volumes: {db: {size: 1024MiB}}",
        "volumes: {db: {size: 1G, properties: {iops: 3000, throughput: 125000KB, zones: 'b, a', copies: 3}}}",
        // It has grown by itself.
        "volumes: {lab/old: {size: 512MiB}}",
    ] {
        assert_eq!(difference(yaml), [""; 0], "{yaml}");
    }
}

#[test]
fn a_field_that_is_present_is_complete() {
    let yaml = "
projects: {lab: {quota: 2TiB}}
volumes: {db: {size: 2G, class: standard, properties: {iops: 500}, labels: {app: blog}}}";
    let expected = [
        "~ project lab: remove class=standard, quota 1TiB -> 2TiB",
        "~ volume db: class none -> standard, iops 3000 -> 500, remove throughput=125MB/s, \
         label app shop -> blog, remove label id",
        "~ volume db: size 1GiB -> 2GiB",
    ];
    assert_eq!(difference(yaml), expected);
    let steps = steps(yaml).unwrap();
    let Request::Set(request) = &steps[1].request else { panic!("{steps:?}") };
    assert_eq!(
        request.config.as_ref().unwrap().properties,
        pairs("class=standard iops=500 throughput=inherit")
    );
    assert_eq!(Vec::from_iter(steps.iter().map(|step| step.is_dependent)), [false, false, true]);
}

#[test]
fn a_plan_that_stops_protecting_needs_confirmation() {
    for (from, to, detail, consent) in [
        ("120m", "3h", "rewind 2h -> 3h", Consent::None),
        ("monthly", "monthly, thaw_hook: db", "thaw_hook in nas=db", Consent::None),
        ("120m", "none", "remove rewind=2h", Consent::Confirmation),
        ("snapshots:", "#", "remove snapshots=", Consent::Confirmation),
        ("nas", "cloud", "remove backups in nas=", Consent::Confirmation),
        (", 'guest:db'", "", "guest:db -> class:temporary", Consent::Confirmation),
        ("plans:", "plans:\n  exempt: {for: ['guest:kept']}", "+ plan exempt", Consent::Confirmation),
    ] {
        let steps = steps(&NIGHTLY.replace(from, to)).unwrap();
        let [step] = &steps[..] else { panic!("{steps:?}") };
        assert!(step.consent == consent && step.to_string().contains(detail), "{step:?}");
    }
}

#[test]
fn a_guest_gets_its_new_plan_before_the_old_one_changes() {
    let moved = NIGHTLY.replace(", 'guest:db'", "") + "  own: {for: ['guest:db'], rewind: 2h}";
    let taken = "+ plan own: for=guest:db, rewind=2h";
    assert_eq!(difference(&moved), [taken]);
    assert_eq!(difference(&moved.replace("120m", "1h")), [taken, "~ plan nightly: rewind 2h -> 1h"]);
}

#[test]
fn a_confirmation_covers_only_the_losses_that_were_shown() {
    let mut step = steps(&NIGHTLY.replace("120m", "1h")).unwrap().remove(0);
    let loss = |guest: &str, minutes, backups| v1::PlanLoss {
        guest: guest.into(),
        minutes,
        backups,
        ..Default::default()
    };
    announce(&mut step, vec![loss("db", 60, 0)]);
    assert_eq!(step.consent, Consent::Confirmation);
    assert!(step.to_string().contains("delete 60 minutes of db from "), "{step}");

    let Request::Plan { losses, .. } = &step.request else { panic!("{step:?}") };
    assert!(is_announced(&loss("db", 61, 0), losses));
    assert!(!is_announced(&loss("db", 60, 1), losses));
    assert!(!is_announced(&loss("kept", 60, 0), losses));
}

#[test]
fn moves_and_less_protection_need_consent() {
    use Consent::{Confirmation, Move, None};
    let kept = |fields: &str| format!("volumes: {{kept: {{size: 1G, {fields}}}}}");
    for (yaml, expected) in [
        (kept("properties: {copies: 4}"), &[None][..]),
        (kept("properties: {copies: 2}"), &[Confirmation]),
        (kept("properties: {copies: 3, min_in_sync: 1}"), &[Confirmation]),
        (kept("properties: {expires_after: 1d}"), &[Confirmation]),
        (kept("properties: {failure_domain: zone}"), &[Move]),
        (kept("properties: {pool: fast, copies: 2}"), &[Confirmation, Move]),
        (kept("properties: {pool: fast, copies: 4}"), &[Move, None]),
        ("pools: {fast: {drives: ['n1:/c']}}".into(), &[None]),
        ("pools: {fast: {drives: ['n1:/a']}}".into(), &[Move]),
    ] {
        assert_eq!(Vec::from_iter(steps(&yaml).unwrap().iter().map(|step| step.consent)), expected, "{yaml}");
    }
}

#[test]
fn errors_name_their_line() {
    let v = |rest: &str| format!("volumes:\n  v:\n    size: 1G\n    {rest}");
    for (yaml, code, line, phrase) in [
        (" \n".into(), ErrorCode::INVALID_APPLY_FILE, 1, "empty"),
        ("classes: {}\nvolume: {}".into(), ErrorCode::INVALID_APPLY_FILE, 2, "volume"),
        ("\nschema: config/2".into(), ErrorCode::INVALID_APPLY_FILE, 2, "config/2"),
        ("classes:\n  a: {}\n  a: {}".into(), ErrorCode::INVALID_APPLY_FILE, 3, "duplicate"),
        ("classes: {}\n---\nvolumes: {}".into(), ErrorCode::INVALID_APPLY_FILE, 3, "document"),
        ("classes:\n  a:\n    grow-up-to: 1G".into(), ErrorCode::INVALID_APPLY_FILE, 3, "grow_up_to"),
        ("volumes:\n  v:\n    size: 1.5G".into(), ErrorCode::INVALID_APPLY_FILE, 3, "invalid size"),
        (
            "pools:\n  a: {drives: ['n1:/c']}\n  b: {drives: ['n1:/c']}".into(),
            ErrorCode::INVALID_APPLY_FILE,
            3,
            "line 2",
        ),
        (v("encryption: true"), ErrorCode::INVALID_APPLY_FILE, 4, "encryption"),
        (v("properties: {iops: inherit}"), ErrorCode::INVALID_APPLY_FILE, 4, "remove the key"),
        (v("properties: {copies: 0}"), ErrorCode::INVALID_APPLY_FILE, 4, "positive"),
        (v("properties: {min_in_sync: 1}"), ErrorCode::INVALID_APPLY_FILE, 4, "requires copies"),
        (v("class: gold"), ErrorCode::NOT_FOUND, 4, "class: gold"),
        (v("policies: [weekly]"), ErrorCode::INVALID_APPLY_FILE, 4, "policies"),
        (v("properties: {pool: slow}"), ErrorCode::NOT_FOUND, 4, "pool: slow"),
        ("volumes:\n  bio/v:\n    size: 1G".into(), ErrorCode::NOT_FOUND, 2, "project: bio"),
        ("pools:\n  a:\n    drives:\n    - n2:/c".into(), ErrorCode::NOT_FOUND, 4, "n2:/c"),
        ("volumes:\n  db:\n    size: 1M".into(), ErrorCode::NOT_APPLICABLE, 3, "never shrinks"),
        (
            "volumes:\n  db: {size: 1G, write_through: true}".into(),
            ErrorCode::NOT_APPLICABLE,
            2,
            "write_through=false",
        ),
        (
            "volumes:\n  db: {size: 1G, properties: {encryption: on}}".into(),
            ErrorCode::NOT_APPLICABLE,
            2,
            "encryption=off",
        ),
        (NIGHTLY.replace("120m", "120"), ErrorCode::INVALID_APPLY_FILE, 5, "such as 24h"),
        (format!("{NIGHTLY}  own: {{for: ['guest:db']}}"), ErrorCode::INVALID_APPLY_FILE, 8, "line 4"),
    ] {
        let error = steps(&yaml).expect_err(&yaml);
        let is_located = error.message.starts_with(&format!("f:{line}: "));
        assert!(error.code == code && is_located && error.message.contains(phrase), "{yaml}\n{error}");
    }
}

#[test]
fn a_refusal_of_a_property_gets_the_line_of_that_property() {
    let steps = steps("classes:\n  a:\n    colour: red\n    iops: 1").unwrap();
    let line = |code, message: &str| steps[0].locate(Failure::new(code, message)).line;
    assert_eq!(line(ErrorCode::UNKNOWN_PROPERTY, "A class has no property \"colour\""), 3);
    assert_eq!(line(ErrorCode::INVALID_PROPERTY, "Invalid value \"1\" for iops"), 4);
    assert_eq!(line(ErrorCode::TOO_MANY_DEFINITIONS, "Cannot set iops"), 2);
}

#[test]
fn an_export_changes_nothing_and_overrides_what_a_new_volume_would_inherit() {
    let mut state = cluster();
    state.volumes.extend([volume("brief", "", "expires=1970-01-03T12:00:00Z")]);
    let file = export(&state, 86_400_000);
    for text in [file.to_yaml(), serde_json::to_string(&file).unwrap()] {
        let parsed = File::parse(&text).unwrap();
        assert_eq!(parsed, file);
        assert!(plan(&parsed, &state).unwrap().is_empty(), "{text}");
    }
    assert!(!file.classes.contains_key("standard") && !file.pools.contains_key("default"));

    state.volumes.clear();
    let expected = [
        "+ volume brief: 1GiB, expires_after=2d",
        "+ volume db: 1GiB, iops=3000, throughput=125MB/s, zones=a,b, label app=shop, label id=007",
        "+ volume kept: 1GiB, class=temporary, copies=3, expires_after=none, pool=default",
        "+ volume lab/old: 1GiB, class=none, grow_up_to=2GiB",
    ];
    assert_eq!(Vec::from_iter(plan(&file, &state).unwrap().iter().map(Step::to_string)), expected);
}

#[test]
fn an_export_states_the_encryption_where_a_new_volume_would_differ() {
    let mut state = State { classes: [("secret".into(), pairs("encryption=on"))].into(), ..State::default() };
    for (name, class, key) in [("own", "", "1"), ("inherited", "secret", "2"), ("plain", "secret", "")] {
        let (name, mut volume) = volume(name, class, "");
        volume.info.key = key.into();
        state.volumes.insert(name, volume);
    }
    let file = File::parse(&export(&state, 0).to_yaml()).unwrap();
    assert!(plan(&file, &state).unwrap().is_empty());

    state.volumes.clear();
    let expected = [
        "+ volume inherited: 1GiB, class=secret",
        "+ volume own: 1GiB, encryption=on",
        "+ volume plain: 1GiB, class=secret, encryption=off",
    ];
    assert_eq!(Vec::from_iter(plan(&file, &state).unwrap().iter().map(Step::to_string)), expected);
}

/// Returns a cluster whose only volume is the share `media`.
fn cluster_with_share() -> State {
    let (name, mut media) = volume("media", "", "");
    media.info.share = Some(v1::Share {
        hosts: Some(v1::ShareHosts { all: false, names: vec!["n1".into(), "n2".into()] }),
        floating: Some(v1::FloatingAddress {
            address: "10.0.0.50".into(),
            networks: vec!["10.0.0.0/24".into(), "10.1.0.7/32".into()],
            root_networks: Vec::new(),
        }),
        ..Default::default()
    });
    State { volumes: [(name, media)].into(), ..State::default() }
}

#[test]
fn a_share_gets_only_the_changes_of_its_clients() {
    let state = cluster_with_share();
    let steps = |fields: &str| {
        plan(&File::parse(&format!("volumes: {{media: {{size: 1G{fields}}}}}")).unwrap(), &state).unwrap()
    };
    let address = "address: 10.0.0.50, allow: [10.1.0.7, 10.0.0.0/24]";
    assert!(steps("").is_empty());
    assert!(steps(&format!(", share: {{hosts: [n2, n1], {address}}}")).is_empty());

    let opened = steps(&format!(", share: {{hosts: [all], {address}}}")).remove(0);
    assert_eq!(opened.to_string(), "~ volume media: hosts n1,n2 -> all");
    let hosts = Some(v1::ShareHosts { all: true, names: Vec::new() });
    let request = v1::SetShareRequest { name: "media".into(), hosts, ..Default::default() };
    assert_eq!(opened.request, Request::SetShare(request.clone()));

    let closed = v1::SetShareRequest {
        hosts: Some(v1::ShareHosts::default()),
        floating: Some(v1::FloatingAddress::default()),
        ..request
    };
    assert_eq!(steps(", share: {}")[0].request, Request::SetShare(closed));
}

#[test]
fn an_export_reproduces_a_share() {
    let state = cluster_with_share();
    let file = File::parse(&export(&state, 0).to_yaml()).unwrap();
    assert!(plan(&file, &state).unwrap().is_empty());
    let expected = [
        "+ volume media: 1GiB",
        "~ volume media: share it, hosts=n1,n2, address=10.0.0.50, allow=10.0.0.0/24,10.1.0.7",
    ];
    assert_eq!(Vec::from_iter(plan(&file, &State::default()).unwrap().iter().map(Step::to_string)), expected);
}

#[test]
fn the_example_in_the_guide_is_valid() {
    let guide = include_str!("../../../../../docs/guides/automation.md");
    let yaml = guide.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap();
    let drive = |id| v1::Drive {
        id,
        node_name: format!("node0{id}"),
        path: "/dev/nvme1n1".into(),
        ..Default::default()
    };
    let classes = [("standard".into(), Default::default())].into();
    let state = State { drives: (1..=3).map(drive).collect(), classes, ..State::default() };
    for step in plan(&File::parse(yaml).unwrap(), &state).unwrap() {
        assert!(guide.contains(&format!("\n{step}")), "the guide's output lacks: {step}");
    }
}

#[test]
fn hostile_files_are_refused() {
    let doubling = (1..40).map(|n| format!(", &a{n} [*a{0}, *a{0}]", n - 1));
    let value = |yaml: String| format!("storage: {{type: {yaml}}}");
    for yaml in [
        value(format!("[&a0 x{}]", String::from_iter(doubling))),
        value(format!("[&a {}{}]", "x".repeat(500_000), ", *a".repeat(9))),
        value(format!("[{}]", "x, ".repeat(60_000))),
        value("[".repeat(100_000)),
        value("!include /etc/passwd".into()),
        format!("volumes: {{{}: {{size: 1G}}}}", "v".repeat(600)),
    ] {
        let error = File::parse_untrusted(&yaml).err().unwrap_or_else(|| panic!("{yaml:.80}")).error;
        assert_eq!(error.code, ErrorCode::INVALID_APPLY_FILE);
    }
}

#[test]
fn variables_are_not_expanded() {
    let file = File::parse_untrusted("volumes:\n  v:\n    size: ${PATH}").unwrap();
    assert_eq!(&*file.volumes["v"].size, "${PATH}");
}
