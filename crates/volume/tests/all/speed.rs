//! A benchmark of the CPU time that the session spends on a write. Replicas acknowledge immediately. Run it
//! manually in a release build.

use crate::world;
use proto::message::{Ack, Reply, ReplyFrame, Request};
use proto::*;
use volume::*;
use world::metad::Metad;
use world::*;

#[test]
#[ignore = "benchmark: cargo test --release -p volume --test all speed -- --ignored --nocapture"]
#[expect(clippy::disallowed_types, reason = "the benchmark measures real time")]
fn random_writes_at_depth_32() {
    let mut world = World::new(1, 3, Metad::with_chunks(1));
    let host_id = world.attach(NodeId(1), control::SessionKind::Guest);
    world.run_rounds(20);
    let now = world.now;
    let host = &mut world.hosts[host_id];
    let payload = PageBuf::zeroed(1).freeze();
    let mut rng = Rng::seeded(7);
    let (total, mut begun, mut ended) = (300_000u64, 0u64, 0u64);
    let mut acks: [Vec<Ack>; 3] = Default::default();
    let start = std::time::Instant::now();
    while ended < total {
        while begun < total && begun - ended < 32 {
            begun += 1;
            let op = GuestOp::Write {
                offset: (rng.next() % 4096) * 4096,
                len: 4096,
                data: GuestData { payload: payload.clone() },
                fua: false,
            };
            host.session.handle(now, &host.leases, Event::Guest(GuestRequest { ticket: Ticket(begun), op }));
        }
        loop {
            while host.session.next_write_targets().is_some() {
                host.session.handle(now, &host.leases, Event::SendWrite);
            }
            while let Some(e) = host.session.poll() {
                match e {
                    Effect::Send { node, frame } => {
                        if let Request::Write { record, .. } = frame.request {
                            let ack = Ack {
                                branch: BRANCH,
                                drive: frame.scope.drive,
                                version: record.version,
                                chunk: record.chunk,
                                new_extents: 0,
                                service_micros: 0,
                                durable: false,
                            };
                            acks[node.0 as usize - 1].push(ack);
                        } else if let Request::Credit { wanted, .. } = frame.request {
                            let reply = Reply::Credit { granted: wanted, allocated: false };
                            let f = ReplyFrame {
                                token: frame.token,
                                branch: BRANCH,
                                drive: frame.scope.drive,
                                reply,
                            };
                            host.session.handle(now, &host.leases, Event::Reply { node, frame: f });
                        }
                    }
                    Effect::Complete { .. } => ended += 1,
                    _ => {}
                }
            }
            if acks.iter().all(Vec::is_empty) {
                break;
            }
            for (i, list) in acks.iter_mut().enumerate() {
                let reply = Reply::Acks(std::mem::take(list));
                let frame = ReplyFrame { token: 0, branch: BranchId(0), drive: DriveId(0), reply };
                let node = NodeId(u32::try_from(i).unwrap() + 1);
                host.session.handle(now, &host.leases, Event::Reply { node, frame });
            }
        }
    }
    let each = start.elapsed().as_nanos() / u128::from(total);
    println!("{each} ns per write, including the block's checksum");
}
