//! Parsers for the untrusted data of handshake options.
//!
//! Before it sends I/O requests, an NBD client negotiates by sending *options*. The handshake calls these parsers once
//! an option's data has arrived completely. A *metadata context* is a kind of information that block status requests
//! can return: `base:allocation` tells data from holes, and `blockd:changed:SNAPSHOT` marks the blocks written since a
//! snapshot.

use crate::wire::{self, Reader, allocation, changed, opt};

/// The maximum number of `blockd:changed:` contexts per connection. Further queries are not selected, which
/// the protocol allows.
pub(crate) const CHANGED_CONTEXTS_MAX: usize = 4;

/// The option's data is malformed. The string is the message for the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Malformed(pub &'static str);

/// The data of `NBD_OPT_INFO` and `NBD_OPT_GO`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct InfoRequest {
    pub name: String,
    /// Whether the client requested `NBD_INFO_NAME`. The size, flags and block sizes are always sent.
    pub wants_name: bool,
    pub wants_description: bool,
}

/// The data of `NBD_OPT_LIST_META_CONTEXT` and `NBD_OPT_SET_META_CONTEXT`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MetaRequest {
    pub name: String,
    /// Whether the queries match `base:allocation`.
    pub allocation: bool,
    /// The snapshots named in `blockd:changed:` queries, without duplicates.
    pub since: Vec<String>,
}

pub(crate) fn parse_info(data: &[u8]) -> Result<InfoRequest, Malformed> {
    let mut reader = Reader(data);
    let name = reader.string().ok_or(Malformed("invalid export name"))?.to_owned();
    let count = reader.u16().ok_or(Malformed("missing number of information requests"))?;
    let mut request = InfoRequest { name, wants_name: false, wants_description: false };

    for _ in 0..count {
        match reader.u16().ok_or(Malformed("fewer information requests than announced"))? {
            wire::info::NAME => request.wants_name = true,
            wire::info::DESCRIPTION => request.wants_description = true,
            _ => {} // Either always sent, or unknown and to be ignored.
        }
    }

    if !reader.is_empty() {
        return Err(Malformed("trailing data after the information requests"));
    }
    Ok(request)
}

/// Parses context queries. Only a list option may use a wildcard for a whole namespace.
pub(crate) fn parse_meta(option: u32, data: &[u8]) -> Result<MetaRequest, Malformed> {
    let listing = option == opt::LIST_META_CONTEXT;
    let mut reader = Reader(data);
    let name = reader.string().ok_or(Malformed("invalid export name"))?.to_owned();
    let count = reader.u32().ok_or(Malformed("missing number of queries"))?;
    let mut allocation = listing && count == 0;
    let mut since: Vec<String> = Vec::new();

    for _ in 0..count {
        let query = reader.string().ok_or(Malformed("invalid query"))?;
        if !query.contains(':') {
            return Err(Malformed("a query without a namespace"));
        }
        if let Some(snapshot) = query.strip_prefix(changed::PREFIX)
            && !snapshot.is_empty()
            && since.len() < CHANGED_CONTEXTS_MAX
            && !since.iter().any(|known| known == snapshot)
        {
            since.push(snapshot.to_owned());
        }
        allocation |= query == allocation::NAME || (listing && query == "base:");
    }

    if !reader.is_empty() {
        return Err(Malformed("trailing data after the queries"));
    }
    Ok(MetaRequest { name, allocation, since })
}
