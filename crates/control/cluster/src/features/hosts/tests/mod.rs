//! Tests of the administration of hosts.

mod ok_to_stop;
mod scratch;
