//! The commands that show the cluster's load and capacity, and those that set up access for monitoring.

pub mod alert;
pub mod dashboard;
pub mod df;
pub mod token;
pub mod top;
pub mod volume;
