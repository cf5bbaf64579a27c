//! Tests of the leader service, which run it against the fake nodes of a `Fleet`.

mod auto_balance;
mod clock_jumps;
mod closing;
mod copies;
mod corruption;
mod drain_and_balance;
mod drive_usage;
mod dry_run;
mod flapping;
mod health;
mod maintenance;
mod ok_to_stop;
mod service;
mod snapshots;
mod space;
mod versions;
