//! Tests of the repetition of steps. The tests take the place of the store and of the donor.

use super::*;
use proto::{BranchId, ChunkIndex, Generation, LogIndex, Version};

const DRIVE: DriveId = DriveId(1);
const DONOR: ReplicaLocation =
    ReplicaLocation { node: NodeId(2), drive: DriveId(2), incarnation: Incarnation(2) };

/// Runs a read-back of one step. `step` and `reply` get the number of steps that the store has been asked for.
/// Returns the result, and the final value of that number.
fn run(step: impl Fn(u32) -> ReadBackStep, reply: impl Fn(u32, Request) -> Reply) -> (ReadBackResult, u32) {
    let replica = StoredReplica { branch: BranchId(1), chunk: ChunkIndex(0), incarnation: Incarnation(1) };
    let mut read_backs = ReadBacks::default();
    read_backs.add(
        DRIVE,
        vec![ReadBackOrder {
            replica,
            index: LogIndex(1),
            donors: vec![DONOR],
            purpose: ReadBackPurpose::Erasure,
        }],
    );

    let mut now = Time::ZERO;
    let mut steps = 0;
    loop {
        match read_backs.poll() {
            Some(Output::Store { event: store::Event::ReadBack { token, .. }, .. }) => {
                steps += 1;
                read_backs.on_step(now, token, Ok(step(steps)));
            }
            Some(Output::Store { .. }) => {}
            Some(Output::Local(frame) | Output::Donor { frame, .. }) => {
                let reply = match frame.request {
                    Request::Flush => Reply::Flushed,
                    request => reply(steps, request),
                };
                read_backs.on_reply(now, frame.token, reply);
            }
            Some(Output::Report { mut results, .. }) => return (results.remove(0), steps),
            None => {
                now = now.max(read_backs.next_wake());
                assert_ne!(now, Time::NEVER, "the read-back has ended without a result");
                read_backs.advance(now);
            }
        }
    }
}

fn last_step(is_inconclusive: bool) -> ReadBackStep {
    ReadBackStep { bad: Vec::new(), is_inconclusive, bytes: 4096, next: None, has_guests: false }
}

#[test]
fn an_inconclusive_step_is_repeated() {
    let (result, steps) = run(|steps| last_step(steps == 1), |_, request| panic!("{request:?}"));
    assert_eq!((result.is_intact, result.bytes, steps), (true, 4096, 2));
}

#[test]
fn a_step_that_stays_inconclusive_keeps_all_donors() {
    let (result, _) = run(|_| last_step(true), |_, request| panic!("{request:?}"));
    assert_eq!((result.is_intact, result.unneeded), (false, vec![]));
}

#[test]
fn a_step_is_repeated_if_its_repair_meets_a_changed_layer() {
    let (generation, version, checksum) = (Generation(1), Version::ZERO, Checksum(7));
    let bad =
        BadStoredBlock { block: 0, view: View::Head, generation, overwritten_in: None, version, checksum };
    let reply = |steps, request| match request {
        Request::Salvage { .. } => Reply::ReadDone {
            runs: vec![Run { count: 1, state: BlockState::Data, version, generation }],
            checksums: vec![checksum],
            payload: Payload::copy_of(&[1; 4096]),
        },
        _ if steps == 1 => Reply::Refused { refusal: Refusal::BlockChanged, version },
        _ => Reply::Done,
    };
    let (result, steps) = run(|_| ReadBackStep { bad: vec![bad], ..last_step(false) }, reply);
    assert_eq!((result.is_intact, steps), (true, 2));
}

#[test]
fn no_donor_is_asked_or_kept_for_a_block_that_is_marked_lost() {
    let (generation, version, checksum) = (Generation(1), Version::ZERO, Checksum::LOST);
    let bad =
        BadStoredBlock { block: 0, view: View::Head, generation, overwritten_in: None, version, checksum };
    let step = |_| ReadBackStep { bad: vec![bad], ..last_step(false) };
    let (result, _) = run(step, |_, request| panic!("{request:?}"));
    assert_eq!((result.is_intact, result.unneeded), (false, vec![DONOR.incarnation]));
}
