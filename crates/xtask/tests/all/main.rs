//! Checks of the repository as a whole.

mod doc_links;
mod generated;
mod layers;
mod preflight;
mod shared_build;
