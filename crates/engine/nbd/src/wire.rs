//! The constants of the NBD protocol. All integers on the wire are big-endian.
//!
//! The values come from the [NBD protocol document], and each constant gives its name there. Extended headers
//! are specified in the [extension] of that document.
//!
//! [NBD protocol document]: https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md
//! [extension]: https://github.com/NetworkBlockDevice/nbd/blob/extension-ext-header/doc/proto.md

/// ASCII `NBDMAGIC`, the first eight bytes that the server sends.
pub const INIT: u64 = 0x4e42_444d_4147_4943;
/// ASCII `IHAVEOPT`, which follows [`INIT`] in newstyle negotiation and starts every option.
pub const IHAVEOPT: u64 = 0x4948_4156_454f_5054;
/// The magic number that starts every option reply.
pub const OPTION_REPLY: u64 = 0x0003_e889_0455_65a9;

/// `NBD_REQUEST_MAGIC`: a request with a 32-bit length.
pub const COMPACT_REQUEST: u32 = 0x2560_9513;
/// `NBD_EXTENDED_REQUEST_MAGIC`: a request with a 64-bit length.
pub const EXTENDED_REQUEST: u32 = 0x21e4_1c71;
/// `NBD_SIMPLE_REPLY_MAGIC`.
pub const SIMPLE_REPLY: u32 = 0x6744_6698;
/// `NBD_STRUCTURED_REPLY_MAGIC`.
pub const STRUCTURED_CHUNK: u32 = 0x668e_33ef;
/// `NBD_EXTENDED_REPLY_MAGIC`.
pub const EXTENDED_CHUNK: u32 = 0x6e8a_278c;

/// The size of a compact request header in bytes.
pub const COMPACT_REQUEST_LEN: usize = 28;
/// The size of an extended request header in bytes.
pub const EXTENDED_REQUEST_LEN: usize = 32;
/// The size of a simple reply header in bytes.
pub const SIMPLE_REPLY_LEN: usize = 16;
/// The size of a structured reply chunk header in bytes.
pub const STRUCTURED_CHUNK_LEN: usize = 20;
/// The size of an extended reply chunk header in bytes.
pub const EXTENDED_CHUNK_LEN: usize = 32;
/// The size of an option header in bytes: magic, option and data length.
pub const OPTION_LEN: usize = 16;
/// The size of an option reply header in bytes: magic, option, reply type and data length.
pub const OPTION_REPLY_LEN: usize = 20;

/// The maximum length of a name, query or message in bytes.
pub const STRING_MAX: usize = 4096;
/// The number of zero bytes after the reply to `NBD_OPT_EXPORT_NAME`, unless [`hello::NO_ZEROES`] is set.
pub const ZEROES: usize = 124;

/// The server's handshake flags. The client flags use the same bits.
pub mod hello {
    /// `NBD_FLAG_FIXED_NEWSTYLE`.
    pub const FIXED_NEWSTYLE: u16 = 1 << 0;
    /// `NBD_FLAG_NO_ZEROES`.
    pub const NO_ZEROES: u16 = 1 << 1;
}

/// Option types.
pub mod opt {
    /// `NBD_OPT_EXPORT_NAME`.
    pub const EXPORT_NAME: u32 = 1;
    /// `NBD_OPT_ABORT`.
    pub const ABORT: u32 = 2;
    /// `NBD_OPT_LIST`.
    pub const LIST: u32 = 3;
    /// `NBD_OPT_STARTTLS`.
    pub const STARTTLS: u32 = 5;
    /// `NBD_OPT_INFO`.
    pub const INFO: u32 = 6;
    /// `NBD_OPT_GO`.
    pub const GO: u32 = 7;
    /// `NBD_OPT_STRUCTURED_REPLY`.
    pub const STRUCTURED_REPLY: u32 = 8;
    /// `NBD_OPT_LIST_META_CONTEXT`.
    pub const LIST_META_CONTEXT: u32 = 9;
    /// `NBD_OPT_SET_META_CONTEXT`.
    pub const SET_META_CONTEXT: u32 = 10;
    /// `NBD_OPT_EXTENDED_HEADERS`.
    pub const EXTENDED_HEADERS: u32 = 11;
}

/// Option reply types.
pub mod rep {
    /// `NBD_REP_ACK`.
    pub const ACK: u32 = 1;
    /// `NBD_REP_SERVER`.
    pub const SERVER: u32 = 2;
    /// `NBD_REP_INFO`.
    pub const INFO: u32 = 3;
    /// `NBD_REP_META_CONTEXT`.
    pub const META_CONTEXT: u32 = 4;
    /// The bit that is set in every error reply type.
    pub const ERROR: u32 = 1 << 31;
    /// `NBD_REP_ERR_UNSUP`.
    pub const ERR_UNSUP: u32 = ERROR + 1;
    /// `NBD_REP_ERR_POLICY`.
    pub const ERR_POLICY: u32 = ERROR + 2;
    /// `NBD_REP_ERR_INVALID`.
    pub const ERR_INVALID: u32 = ERROR + 3;
    /// `NBD_REP_ERR_TLS_REQD`.
    pub const ERR_TLS_REQD: u32 = ERROR + 5;
    /// `NBD_REP_ERR_UNKNOWN`.
    pub const ERR_UNKNOWN: u32 = ERROR + 6;
    /// `NBD_REP_ERR_SHUTDOWN`.
    pub const ERR_SHUTDOWN: u32 = ERROR + 7;
    /// `NBD_REP_ERR_TOO_BIG`.
    pub const ERR_TOO_BIG: u32 = ERROR + 9;
    /// `NBD_REP_ERR_EXT_HEADER_REQD`.
    pub const ERR_EXT_HEADER_REQD: u32 = ERROR + 10;
}

/// The information types in replies to `NBD_OPT_INFO` and `NBD_OPT_GO`.
pub mod info {
    /// `NBD_INFO_EXPORT`.
    pub const EXPORT: u16 = 0;
    /// `NBD_INFO_NAME`.
    pub const NAME: u16 = 1;
    /// `NBD_INFO_DESCRIPTION`.
    pub const DESCRIPTION: u16 = 2;
    /// `NBD_INFO_BLOCK_SIZE`.
    pub const BLOCK_SIZE: u16 = 3;
}

/// Transmission flags, which describe an export's capabilities.
pub mod tflag {
    /// `NBD_FLAG_HAS_FLAGS`.
    pub const HAS_FLAGS: u16 = 1 << 0;
    /// `NBD_FLAG_READ_ONLY`.
    pub const READ_ONLY: u16 = 1 << 1;
    /// `NBD_FLAG_SEND_FLUSH`.
    pub const SEND_FLUSH: u16 = 1 << 2;
    /// `NBD_FLAG_SEND_FUA`.
    pub const SEND_FUA: u16 = 1 << 3;
    /// `NBD_FLAG_SEND_TRIM`.
    pub const SEND_TRIM: u16 = 1 << 5;
    /// `NBD_FLAG_SEND_WRITE_ZEROES`.
    pub const SEND_WRITE_ZEROES: u16 = 1 << 6;
    /// `NBD_FLAG_SEND_DF`.
    pub const SEND_DF: u16 = 1 << 7;
    /// `NBD_FLAG_CAN_MULTI_CONN`.
    pub const CAN_MULTI_CONN: u16 = 1 << 8;
    /// `NBD_FLAG_SEND_CACHE`.
    pub const SEND_CACHE: u16 = 1 << 10;
    /// `NBD_FLAG_SEND_FAST_ZERO`.
    pub const SEND_FAST_ZERO: u16 = 1 << 11;
}

/// Request types.
pub mod cmd {
    /// `NBD_CMD_READ`.
    pub const READ: u16 = 0;
    /// `NBD_CMD_WRITE`.
    pub const WRITE: u16 = 1;
    /// `NBD_CMD_DISC`.
    pub const DISC: u16 = 2;
    /// `NBD_CMD_FLUSH`.
    pub const FLUSH: u16 = 3;
    /// `NBD_CMD_TRIM`.
    pub const TRIM: u16 = 4;
    /// `NBD_CMD_CACHE`.
    pub const CACHE: u16 = 5;
    /// `NBD_CMD_WRITE_ZEROES`.
    pub const WRITE_ZEROES: u16 = 6;
    /// `NBD_CMD_BLOCK_STATUS`.
    pub const BLOCK_STATUS: u16 = 7;
    /// blockd's own command that marks blocks as lost (`docs/internals/protocol.md#nbd-extensions`). Its number is far
    /// from those that the NBD protocol assigns.
    pub const MARK_LOST: u16 = 0xb10c;
}

/// Command flags.
pub mod cflag {
    /// `NBD_CMD_FLAG_FUA`.
    pub const FUA: u16 = 1 << 0;
    /// `NBD_CMD_FLAG_NO_HOLE`.
    pub const NO_HOLE: u16 = 1 << 1;
    /// `NBD_CMD_FLAG_DF`.
    pub const DF: u16 = 1 << 2;
    /// `NBD_CMD_FLAG_REQ_ONE`.
    pub const REQ_ONE: u16 = 1 << 3;
    /// `NBD_CMD_FLAG_FAST_ZERO`.
    pub const FAST_ZERO: u16 = 1 << 4;
    /// `NBD_CMD_FLAG_PAYLOAD_LEN`.
    pub const PAYLOAD_LEN: u16 = 1 << 5;
}

/// The types and flags of structured reply chunks.
pub mod chunk {
    /// `NBD_REPLY_FLAG_DONE`: the flag that marks the last chunk of a reply.
    pub const DONE: u16 = 1 << 0;
    /// `NBD_REPLY_TYPE_NONE`.
    pub const NONE: u16 = 0;
    /// `NBD_REPLY_TYPE_OFFSET_DATA`.
    pub const OFFSET_DATA: u16 = 1;
    /// `NBD_REPLY_TYPE_OFFSET_HOLE`.
    pub const OFFSET_HOLE: u16 = 2;
    /// `NBD_REPLY_TYPE_BLOCK_STATUS`.
    pub const BLOCK_STATUS: u16 = 5;
    /// `NBD_REPLY_TYPE_BLOCK_STATUS_EXT`.
    pub const BLOCK_STATUS_EXT: u16 = 6;
    /// `NBD_REPLY_TYPE_ERROR`.
    pub const ERROR: u16 = 0x8001;
    /// `NBD_REPLY_TYPE_ERROR_OFFSET`.
    pub const ERROR_OFFSET: u16 = 0x8002;
    /// The bit that is set in every error chunk type.
    pub const IS_ERROR: u16 = 1 << 15;
}

/// The `base:allocation` metadata context.
pub mod allocation {
    /// The name of the context.
    pub const NAME: &str = "base:allocation";
    /// `NBD_STATE_HOLE`.
    pub const HOLE: u32 = 1 << 0;
    /// `NBD_STATE_ZERO`.
    pub const ZERO: u32 = 1 << 1;
}

/// blockd's own metadata context `blockd:changed:SNAPSHOT`, which reports the blocks that were written or
/// discarded since a snapshot.
pub mod changed {
    /// The part of the context name that precedes the snapshot's name.
    pub const PREFIX: &str = "blockd:changed:";
    /// The state flag of blocks that have changed.
    pub const CHANGED: u32 = 1 << 0;
}

/// The error in a reply, from the section "Error values" of the protocol document.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Errno {
    /// `NBD_EPERM`.
    #[error("operation not permitted")]
    Perm,
    /// `NBD_EIO`.
    #[error("input/output error")]
    Io,
    /// `NBD_ENOMEM`.
    #[error("out of memory")]
    NoMem,
    /// `NBD_EINVAL`.
    #[error("invalid argument")]
    Invalid,
    /// `NBD_ENOSPC`.
    #[error("no space left")]
    NoSpace,
    /// `NBD_EOVERFLOW`.
    #[error("value too large")]
    Overflow,
    /// `NBD_ENOTSUP`.
    #[error("not supported")]
    NotSupported,
    /// `NBD_ESHUTDOWN`.
    #[error("the server is shutting down")]
    Shutdown,
    /// A value that the protocol does not define. Clients should treat it like `NBD_EINVAL`.
    #[error("error {0}")]
    Other(u32),
}

impl Errno {
    /// Returns the value on the wire.
    pub const fn code(self) -> u32 {
        match self {
            Errno::Perm => 1,
            Errno::Io => 5,
            Errno::NoMem => 12,
            Errno::Invalid => 22,
            Errno::NoSpace => 28,
            Errno::Overflow => 75,
            Errno::NotSupported => 95,
            Errno::Shutdown => 108,
            Errno::Other(n) => n,
        }
    }

    /// Returns the error for a non-zero value on the wire.
    pub const fn from_code(code: u32) -> Errno {
        match code {
            1 => Errno::Perm,
            5 => Errno::Io,
            12 => Errno::NoMem,
            22 => Errno::Invalid,
            28 => Errno::NoSpace,
            75 => Errno::Overflow,
            95 => Errno::NotSupported,
            108 => Errno::Shutdown,
            n => Errno::Other(n),
        }
    }
}

/// The negotiated reply format. Each mode has the capabilities of the modes before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Mode {
    /// Simple replies only.
    Simple,
    /// Structured replies, which can describe holes, block status and error messages.
    Structured,
    /// Extended headers, with 64-bit lengths in requests and replies.
    Extended,
}

/// The size constraints that an export advertises with `NBD_INFO_BLOCK_SIZE`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockSizes {
    /// The required alignment of offsets and lengths, in bytes.
    pub min: u32,
    /// The smallest efficient request size in bytes.
    pub preferred: u32,
    /// The maximum payload of one request or reply in bytes.
    pub max: u32,
}

/// Reads big-endian values from the front of a slice. Each method returns `None` if the slice is too short.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub fn take(&mut self, n: usize) -> Option<&'a [u8]> {
        let (head, tail) = self.0.split_at_checked(n)?;
        self.0 = tail;
        Some(head)
    }

    pub fn u16(&mut self) -> Option<u16> {
        self.take(2).and_then(|b| b.try_into().ok()).map(u16::from_be_bytes)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.take(4).and_then(|b| b.try_into().ok()).map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.take(8).and_then(|b| b.try_into().ok()).map(u64::from_be_bytes)
    }

    /// Reads a string that is preceded by its 32-bit length. See `text` for the restrictions.
    pub fn string(&mut self) -> Option<&'a str> {
        let len = self.u32()? as usize;
        text(self.take(len)?)
    }

    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }
}

/// Returns `bytes` as a string if the protocol allows it: UTF-8 without NUL, and at most 4,096 bytes.
pub(crate) fn text(bytes: &[u8]) -> Option<&str> {
    if bytes.len() > STRING_MAX || bytes.contains(&0) {
        return None;
    }
    std::str::from_utf8(bytes).ok()
}
