//! A deterministic simulator that runs a whole cluster in one thread, in virtual time, from one seed.
//!
//! The nodes (`node::Node`) and the metadata service (`cluster`) are the production state machines. The
//! simulator replaces their I/O layer with simulated drives, networks and Raft, sends guest and operator
//! requests, injects faults, and checks the consistency properties throughout. The same seed always produces
//! the same run. See `docs/internals/simulator.md` for usage.
//!
//! | module | role |
//! | --- | --- |
//! | `scenario` | derives the cluster size, workload mix and fault weights from the seed |
//! | `world` | the virtual clock, the event queue and the main loop; start reading here |
//! | `cluster` | simulated machines, drives, network and metad around the state machines |
//! | `workload` | guests, snapshot readers and the operator |
//! | `faults` | fault injection, and the record of which data losses the faults excuse |
//! | `properties` | the checks, one file per property |
//! | `directed` | a small scenario for each seeded bug, which proves that the checks detect a broken rule |
//! | `costs` | counts what each operation costs, by size, data, history and number of volumes |
//! | `site` | seven hosts on modelled links, drives and processors, for latencies and speeds in simulated time |
//! | `schedules` | a second world without data, which runs plans and lifecycle rules for days |
//!
//! Adding, removing or reordering an RNG draw changes the run of every seed. `sim --fingerprints` shows whether a
//! change has that effect.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod cluster;
pub mod costs;
pub mod counts;
mod directed;
mod faults;
mod properties;
mod rng;
pub mod run;
mod scenario;
pub mod schedules;
pub mod site;
mod workload;
mod world;

pub use counts::Counts;
pub use run::{Options, Outcome, run};
pub use scenario::Focus;
pub use world::Failure;
