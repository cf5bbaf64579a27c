//! Takes the cluster's samples, and finds the causes of the problems in its status.

pub mod diagnosis;
mod sample;
