//! Tests of the keys of encrypted volumes.

mod encryption;
