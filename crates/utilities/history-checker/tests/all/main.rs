//! The integration tests, in one binary so that shared code is compiled once.

mod brute;
mod rules;
