//! Tests of the leader service, which run it against the fake nodes of a `Fleet`.

mod auto_balance;
mod backups;
mod catalog;
mod clock_jumps;
mod closing;
mod copies;
mod corruption;
mod drain_and_balance;
mod drive_usage;
mod dry_run;
mod encryption;
mod flapping;
mod guests_first;
mod health;
mod in_use;
mod limits;
mod maintenance;
mod ok_to_stop;
mod pools;
mod rebuild;
mod records;
mod service;
mod slices;
mod snapshots;
mod space;
mod versions;
