//! The types that cross the crate's boundary: requests, commands, responses, errors and status views.
//!
//! An [`admin::AdminRequest`] is either answered from a [`view`], or translated into a [`command::Command`].
//! Applying the command yields an [`answer::Response`], which may be a [`refusal::AdminRefusal`]. The messages
//! exchanged with nodes are defined in [`proto::control`].

pub mod admin;
pub mod answer;
pub mod command;
pub mod refusal;
pub(crate) mod refusal_text;
pub mod stale;
pub mod validate;
pub mod view;

pub(crate) use proto::text::count as counted;
