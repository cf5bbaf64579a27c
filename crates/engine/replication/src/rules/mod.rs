//! The decisions that can give up or overwrite data, as pure functions of plain values.
//!
//! The session gathers the facts, calls these functions, and carries out their results. The exhaustive model in
//! `tests/recovery-model` calls the same functions, so a change here is checked against every order of events in a
//! small cluster (`docs/internals/recovery-model.md`). A new rule of this kind therefore belongs here.
//!
//! | module | decides |
//! | --- | --- |
//! | [`reconcile`] | which extents a new session rewrites, and from which replica it takes each block |
//! | [`compare`] | which replica is right if their fingerprints differ after an unclean mount |
//! | [`membership`] | when a replica may be read, written, dropped or removed |
//! | [`flushed`] | whether a guest may continue after all replicas have lost power |
//! | [`survivors`] | what is recorded about the replicas that go on without an absent one |
//!
//! [`proto::level14`] has the rules that only a cluster at feature level 14 needs.

pub mod compare;
pub mod flushed;
pub mod membership;
pub mod reconcile;
pub mod survivors;
