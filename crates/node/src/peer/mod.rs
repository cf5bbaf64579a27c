pub(crate) mod lease;
pub(crate) mod link;
pub(crate) mod links;
