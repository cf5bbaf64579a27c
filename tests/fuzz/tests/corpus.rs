//! Replays every saved input against its fuzz target.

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
