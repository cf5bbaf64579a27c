//! All tests of this crate from outside, in one program: what they share is built once.

mod real_clients;
