//! Checks that a seed always produces the same run, within one process and across processes.

use simulator::Options;
use std::process::Command;

fn digest(seed: u64) -> (u64, u64) {
    let o = simulator::run(seed, Options::default());
    (o.digest, o.steps)
}

#[test]
fn the_same_seed_gives_the_same_steps_twice() {
    assert_eq!(digest(3), digest(3));
}

#[test]
fn other_seeds_give_other_steps() {
    assert_ne!(digest(3), digest(4));
}

#[test]
fn the_same_seed_gives_the_same_steps_in_another_process() {
    let (here, _) = digest(5);
    let out = Command::new(env!("CARGO_BIN_EXE_simulator")).args(["--seed", "5"]).output().unwrap();
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(
        text.contains(&format!("digest {here:016x}")),
        "the other process printed a different digest: {text}"
    );
}
