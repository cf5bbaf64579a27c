//! The path of an administrator's request through the leader, from the check of its caller to its response.

pub mod admin;
pub(crate) mod closing;
pub(crate) mod dry_run;
pub(crate) mod ids;
pub(crate) mod lookup;
pub(crate) mod proposals;
mod reads;
mod requests;
pub(crate) mod retries;
pub(crate) mod scope;
#[cfg(test)]
mod tests;
