//! Tests of branches.

mod list_costs;
mod seals;
