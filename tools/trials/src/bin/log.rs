//! Compares redb and sled on a Raft log's workload of small sequential durable commits.
//!
//! Prints the time per commit and the resulting size on disk. `TRIAL_DIR` selects the directory to test in.

use redb::{ReadableDatabase, TableDefinition};
use std::path::Path;
use std::time::Instant;

const COMMITS: u64 = 3000;
const ROW: [u8; 300] = [7; 300];
const LOG: TableDefinition<u64, &[u8]> = TableDefinition::new("log");

fn size(path: &Path) -> u64 {
    let meta = std::fs::metadata(path).expect("cannot stat the database");
    if meta.is_file() {
        return meta.len();
    }
    std::fs::read_dir(path).expect("cannot list").map(|e| size(&e.expect("cannot list").path())).sum()
}

fn with_redb(path: &Path) {
    let db = redb::Database::create(path).expect("cannot create the database");
    for i in 0..COMMITS {
        let write = db.begin_write().expect("cannot begin a write");
        write.open_table(LOG).expect("no table").insert(i, &ROW[..]).expect("insert failed");
        write.commit().expect("commit failed");
    }
    let read = db.begin_read().expect("cannot begin a read");
    assert!(read.open_table(LOG).expect("no table").get(COMMITS - 1).expect("read failed").is_some());
}

fn with_sled(path: &Path) {
    let db = sled::open(path).expect("cannot create the database");
    for i in 0..COMMITS {
        db.insert(i.to_be_bytes(), &ROW[..]).expect("insert failed");
        db.flush().expect("commit failed");
    }
    assert!(db.get((COMMITS - 1).to_be_bytes()).expect("read failed").is_some());
}

fn main() {
    let root = std::env::var_os("TRIAL_DIR").unwrap_or("/var/tmp".into());
    for round in 1..=3 {
        for (name, run) in [("redb", with_redb as fn(&Path)), ("sled", with_sled)] {
            let dir = tempfile::tempdir_in(&root).expect("cannot create a temporary directory");
            let path = dir.path().join("db");
            let start = Instant::now();
            run(&path);
            let each = start.elapsed().as_secs_f64() * 1e6 / COMMITS as f64;
            println!("round {round}, {name}: {each:.0} us per commit, {} KiB on disk", size(&path) >> 10);
        }
    }
}
