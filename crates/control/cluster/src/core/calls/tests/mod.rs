//! Tests of the handling of requests.

mod closing;
mod dry_run;
mod privileges;
mod retries;
