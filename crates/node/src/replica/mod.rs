pub(crate) mod corruption;
pub(crate) mod drives;
pub(crate) mod resync;
pub(crate) mod usage;
