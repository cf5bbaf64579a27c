//! Tests of the handling of requests.

mod closing;
mod dry_run;
