//! The refusals of the words that describe a placement.

errors::refusals! {
    /// A word that is not valid in a placement.
    pub enum PoolRefusal {
        /// The word is not a failure domain.
        BadDomain { word: String } => INVALID_PLACEMENT {
            message: format!("Invalid failure domain \"{word}\""),
            cause: "copies are separated by host or by zone",
            fix: "use `host` or `zone`",
        }
        /// The word is not a media type.
        BadMedia { word: String } => INVALID_PLACEMENT {
            message: format!("Invalid media type \"{word}\""),
            cause: "there are three media types",
            fix: "use nvme, ssd or hdd",
        }
    }
}
