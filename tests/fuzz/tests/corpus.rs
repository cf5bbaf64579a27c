//! Replays every saved input against its fuzz target.

use cluster::core::placement::new_chunks::Plan;
use cluster::{Command, Op, stored};
use proto::{ClusterId, DriveId, Geometry, NodeId, PublicKeyId, VolumeId};
use std::path::Path;

#[test]
fn every_target_passes_its_corpus() {
    for (name, target) in fuzz::TARGETS {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
        let files: Vec<_> = std::fs::read_dir(&folder).unwrap().map(|e| e.unwrap().path()).collect();
        assert!(!files.is_empty(), "{name} has no corpus");
        for file in files {
            println!("{name}: {}", file.display());
            target(&std::fs::read(file).unwrap());
        }
    }
}

/// The target skips commands that it cannot decode, so an input in an earlier format would pass without testing anything.
#[test]
fn the_generated_input_of_commands_is_current() {
    let drive = DriveId(7);
    let ops: [Op; 6] = [
        stored::ClusterInit { cluster: ClusterId(1), name: "c".into() }.into(),
        stored::NodeAdd {
            name: "n1".into(),
            zone: String::new(),
            address: "h:1".into(),
            identity: PublicKeyId(1),
        }
        .into(),
        stored::DriveAdd {
            node: NodeId(1),
            drive,
            capacity: 1 << 30,
            path: "/d".into(),
            ..Default::default()
        }
        .into(),
        stored::VolumeCreate {
            name: "v".into(),
            geometry: Geometry { size: 1 << 24, chunk_shift: 24 },
            class: stored::Class::of_copies(1),
            plan: Plan { groups: vec![vec![drive]], chunks: vec![0] },
            ..Default::default()
        }
        .into(),
        stored::DriveRetire { drive, retire: true }.into(),
        stored::VolumeDelete { volume: VolumeId(1), ..Default::default() }.into(),
    ];
    let mut input = Vec::new();
    for op in ops {
        let bytes = Command { at_ms: 5, uptime_ms: 0, request: None, caller: None, op }.encode();
        input.extend(u16::try_from(bytes.len()).unwrap().to_le_bytes());
        input.extend(bytes);
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus/commands/init");
    if std::env::var_os("UPDATE_GENERATED").is_some() {
        std::fs::write(&path, &input).unwrap();
    }
    let is_current = std::fs::read(&path).unwrap() == input;
    assert!(
        is_current,
        "{} is out of date; run `UPDATE_GENERATED=1 cargo test -p fuzz generated`",
        path.display()
    );
}
