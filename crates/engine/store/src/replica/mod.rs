//! Branches and replicas: their records, the requests that change those records, and the requests that
//! describe a replica's content. A *branch* is the history of one volume, and a *replica* is this drive's
//! copy of one chunk of it.
//!
//! | Module | Subject |
//! | --- | --- |
//! | [`records`] | The records in memory |
//! | [`admin`], [`report`] | The takeover by a new session, and the creation of replicas |
//! | [`deletion`] | The erasing of replicas |
//! | [`retention`] | metad's lists of the snapshots that exist |
//! | [`describe`], [`manifest`] | Hashes and block maps, for comparisons and backups |
//! | [`waiting`] | The requests that wait for checksums or space |
//! | [`read_back`] | The proof that a replica is readable, before another copy is erased |
//! | [`inventory`] | The list of all replicas, from which metad rebuilds lost metadata |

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
