//! The building blocks of flow control, which sessions, links, stores and front ends share.
//!
//! A [`DelayWindow`] keeps the queues short in which nothing can overtake. The remaining work waits in [`Lanes`], where
//! it can. See `docs/design/write-path.md#flow-control`.

mod delay_window;
mod lanes;

pub use delay_window::{DelayWindow, Sample};
pub use lanes::{Lanes, size_class};
