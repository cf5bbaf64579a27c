//! Fault injection. `schedule` derives the faults from the seed, and `nemesis` (Jepsen's term for the fault
//! injector) executes them. `network`, `full` and `corruption` implement the faults that are not signals.

pub mod corruption;
pub mod full;
pub mod nemesis;
pub mod network;
pub mod schedule;
