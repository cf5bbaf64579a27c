//! Tests of branches.

mod seals;
