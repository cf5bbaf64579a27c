//! The hand-written encodings agree with their declarations, and metad accepts only what it fully understands.

use crate::core::tables::LoadError;
use crate::stored::{DECODER, LogEntry, ReplicaId, Staleness, Tick};
use crate::testing::fleet::Fleet;
use crate::testing::plan_on;
use crate::testing::requests::{commit_request, row_request};
use crate::{Command, DecodeError, MetaState, Row};
use errors::ErrorCode;
use prost::{Message, encoding};
use proto::compat::{Build, FeatureLevel};
use proto::control::clients::ClientReport;
use proto::control::damage::BadRun;
use proto::control::examination::{ChunkBaseline, ExaminationResult};
use proto::control::{ChunkChange, Corruption, MetaResponse, SessionKind, StoredReplica, VolumeRef};
use proto::inventory::{BranchInventory, ReplicaInventory};
use proto::keys::{DataKeyId, WrappedKey};
use proto::{
    BranchId, ChunkIndex, ClusterId, CommitIndex, ConfigNumber, DriveId, Epoch, Generation, Geometry,
    Incarnation, JobId, Level, LogIndex, MountId, NodeId, ProcessNumber, PublicKeyId, RequestId, ScheduleId,
    SnapshotId, SortedMap, SortedSet, VolumeId,
};
use schedule::{Retention, Schedule};
use schema::properties::{Properties, Property, Value};
use schema::reflect::Kind;
use schema::roles::{Rights, Role};
use schema::rows::{AgeReset, NewEvent};
use schema::{Any, v1};
use std::collections::BTreeSet;
use std::fmt::Debug;

/// The full names of the messages that have been checked.
#[derive(Default)]
struct RoundTrips(BTreeSet<String>);

impl RoundTrips {
    /// Checks that the samples and the default survive their encoding, and that it is a valid message `blockd.NAME`.
    fn check<M: Message + Default + PartialEq + Debug>(
        &mut self,
        name: &str,
        samples: impl IntoIterator<Item = M>,
    ) {
        let name = format!("blockd.{name}");
        for sample in samples.into_iter().chain([M::default()]) {
            let bytes = sample.encode_to_vec();
            assert_eq!(bytes.len(), sample.encoded_len(), "{name}: {sample:?}");
            assert_eq!(M::decode(bytes.as_slice()).as_ref(), Ok(&sample), "{name}");

            // Most of these types lack a `prost::Name`, so an `Any` tells the strict decoder what to expect.
            let mut any = Vec::new();
            encoding::string::encode(1, &format!("/{name}"), &mut any);
            encoding::bytes::encode(2, &bytes, &mut any);
            let entry = LogEntry { op: Any::decode(any.as_slice()).unwrap(), ..Default::default() };
            assert_eq!(DECODER.decode::<LogEntry>(&entry.encode_to_vec()).err(), None, "{name}: {sample:?}");
        }
        self.0.insert(name);
    }
}

#[test]
fn every_type_with_its_own_encoding_passes_the_strict_decoder() {
    let mut trips = RoundTrips::default();
    macro_rules! numbers {
        ($number:expr; $($type:ident),+) => { $(trips.check(concat!("values.", stringify!($type)), [$type($number)]);)+ };
    }
    numbers!(u16::MAX; FeatureLevel);
    numbers!(u32::MAX; ChunkIndex, Epoch, Generation, NodeId);
    numbers!(u64::MAX; BranchId, CommitIndex, ConfigNumber, DataKeyId, DriveId, Incarnation, JobId);
    numbers!(u64::MAX; LogIndex, MountId, ProcessNumber, ScheduleId, VolumeId);
    numbers!(u128::MAX - 1; ClusterId, PublicKeyId, RequestId, SnapshotId);
    macro_rules! sampled {
        ($($type:ident),+) => { $(trips.check(concat!("values.", stringify!($type)), fixtures::samples::<$type>());)+ };
    }
    sampled!(BadRun, BranchInventory, Build, ChunkChange, ClientReport, Corruption, MetaResponse);
    sampled!(Geometry, Level, ReplicaInventory, SessionKind, StoredReplica, VolumeRef);
    sampled!(ChunkBaseline, ExaminationResult);

    let key = WrappedKey { id: DataKeyId(1), wrapping_key: "a".into(), ciphertext: "b".into() };
    trips.check("values.WrappedKey", [key]);
    let schedules = ["hourly", "*/5 1-3 * * 1", "daily Europe/Berlin"];
    trips.check("values.Schedule", schedules.map(|text| Schedule::parse(text).unwrap()));
    trips.check(
        "values.Retention",
        [Retention { last: 1, hourly: 2, daily: 3, weekly: 4, monthly: 5, yearly: 6 }],
    );
    for role in [Role::Viewer, Role::Provisioner, Role::Operator, Role::Admin] {
        trips.check("values.Rights", [Rights::cluster(role), Rights { role, project: Some("lab".into()) }]);
    }
    trips.check("values.Property", Property::all());
    let values = [Value::None, Value::Number(0), Value::Name("a".into()), Value::Names(["a".into()].into())];
    trips.check("rows.PropertyValue", values.clone());
    trips.check("rows.Properties", [Properties::from_iter(Property::all().zip(values))]);

    trips.check("values.Empty", [()]);
    trips.check("values.Name", ["a".to_owned()]);
    trips.check("values.Number", [u32::MAX]);
    trips.check("values.NameSet", [SortedSet::from([String::new(), "a".into()])]);
    trips.check("values.NumberSet", [SortedSet::from([0, u32::MAX])]);
    trips.check("values.DriveSet", [SortedSet::from([0, 1].map(DriveId))]);
    trips.check("values.NodeSet", [SortedSet::from([0, 1].map(NodeId))]);
    trips.check("values.PublicKeySet", [SortedSet::from([0, 1].map(PublicKeyId))]);
    trips.check("values.VolumeIdSet", [SortedSet::from([0, 1].map(VolumeId))]);
    let replica = ReplicaId { chunk: ChunkIndex(1), incarnation: Incarnation(2) };
    trips.check("stored.ReplicaSet", [SortedSet::from([replica])]);
    trips.check("stored.StaleReplicas", [SortedMap::from([(replica, Staleness::default())])]);
    let mut plan = plan_on([1, 2, 3], 1000);
    plan.groups.push(vec![DriveId(4)]);
    plan.chunks[600] = 1;
    trips.check("stored.Plan", [plan]);

    let pool = DECODER.descriptors();
    let rust_type = pool.get_extension_by_name("blockd.v1.rust_type").unwrap();
    let declared = pool.all_messages().filter(|message| message.options().has_extension(&rust_type));
    assert_eq!(trips.0, BTreeSet::from_iter(declared.map(|message| message.full_name().to_owned())));
}

fn with_unknown_field(message: &[u8]) -> Vec<u8> {
    let mut bytes = message.to_vec();
    encoding::bool::encode(999, &true, &mut bytes);
    bytes
}

#[test]
fn an_unknown_field_or_table_stops_the_loading() {
    let (mut fleet, _) = Fleet::with_volume(3, 16);
    fleet.admin(row_request("1", &AgeReset::default())).unwrap();
    let rows = Vec::from_iter(fleet.state.rows());
    for table in ["core.header", "core.branches", "core.events", "core.responses", "backups.age_resets"] {
        let mut changed = rows.clone();
        let row = changed.iter_mut().find(|row| row.table == table).unwrap();
        row.value = with_unknown_field(&row.value).into();
        let error = MetaState::load(changed).unwrap_err().to_string();
        assert!(error.contains(table) && error.contains("field 999"), "{error}");
    }

    let unknown = Row { table: "core.unknown", ..rows[0].clone() };
    let error = MetaState::load(rows.into_iter().chain([unknown])).unwrap_err();
    assert!(matches!(error, LoadError::Row { table: "core.unknown", .. }), "{error}");
}

#[test]
fn an_unknown_field_stops_the_decoding_of_a_command() {
    let encode = |op: &Any| {
        let mut bytes = Vec::new();
        encoding::encode_varint(FeatureLevel::FIRST.0.into(), &mut bytes);
        bytes.extend(LogEntry { op: op.clone(), ..Default::default() }.encode_to_vec());
        bytes
    };
    let mut op = Any::of(&Tick {});
    let valid = encode(&op);
    assert!(Command::decode(&valid).unwrap().op.is::<Tick>());

    op.value = with_unknown_field(&op.value).into();
    for (bytes, message) in [(with_unknown_field(&valid), "LogEntry"), (encode(&op), "Tick")] {
        let Err(DecodeError::Malformed(cause)) = Command::decode(&bytes) else {
            panic!("{message} was accepted")
        };
        assert_eq!(cause.0, format!("field 999 of blockd.stored.{message} is unknown"));
    }
}

/// In the log, the value would stop every metad.
#[test]
fn a_clients_unknown_enum_value_is_refused_before_it_is_proposed() {
    let mut fleet = Fleet::new(1);
    let log = |event| commit_request(v1::BackupCommit { event: Some(event), ..Default::default() });
    let valid = NewEvent::info(v1::EventKind::BackupCreated, "done");
    fleet.code(log(valid.clone())).unwrap();

    let applied = fleet.state.applied();
    assert_eq!(fleet.code(log(NewEvent { severity: 99, ..valid })), Err(ErrorCode::MALFORMED_REQUEST));
    assert_eq!(fleet.state.applied(), applied);
}

#[test]
fn a_field_that_is_named_like_a_secret_says_whether_it_is_one() {
    const WORDS: [&str; 6] = ["password", "secret", "token", "key", "credentials", "stamp"];
    let pool = DECODER.descriptors();
    let secret = pool.get_extension_by_name("blockd.v1.secret").unwrap();
    let own = pool.all_messages().filter(|message| message.package_name() == "blockd.stored");
    let mut suspects = Vec::new();
    for message in own.filter(|message| !message.is_map_entry()) {
        for field in message.fields() {
            // A flag cannot hold a secret, and the fields of a message have marks of their own.
            let has_value = field.is_map() || !matches!(field.kind(), Kind::Bool | Kind::Message(_));
            if has_value && field.name().split('_').any(|word| WORDS.contains(&word)) {
                suspects.push(field);
            }
        }
    }
    assert!(!suspects.is_empty());
    for field in suspects {
        assert!(field.options().has_extension(&secret), "set the option (secret) of {}", field.full_name());
    }
}
