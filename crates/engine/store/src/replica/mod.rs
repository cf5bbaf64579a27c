//! Branches and replicas: their records, the requests that change those records, and the requests that
//! describe a replica's content.

pub mod admin;
pub mod deletion;
pub mod describe;
pub mod inventory;
pub mod manifest;
pub mod read_back;
pub mod records;
pub mod report;
pub mod retention;
pub mod waiting;
