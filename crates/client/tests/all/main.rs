//! The integration tests of this crate, in one binary so that they are linked only once.

mod real_clients;
