//! Decodes and validates request headers. All rules that map invalid requests to errors are in this module.
//!
//! The transmission phase passes each header to [`Rules::admit`] before it reads a payload or starts any I/O. The
//! header comes from the client and is not trusted. The checks here keep a request within the *export*, the volume or
//! snapshot that the client has opened, and keep writes away from a read-only one.

use crate::export::Export;
use crate::wire::{self, Errno, Mode, Reader, cflag, cmd};
use proto::limits::{BLOCK, REQUEST_MAX, SECTOR};

/// A decoded request header that has not been validated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub flags: u16,
    pub command: u16,
    pub cookie: u64,
    pub offset: u64,
    pub length: u64,
}

impl Header {
    pub fn size(mode: Mode) -> usize {
        if mode == Mode::Extended { wire::EXTENDED_REQUEST_LEN } else { wire::COMPACT_REQUEST_LEN }
    }

    /// Returns `None` if the magic number is wrong, in which case framing is lost.
    pub fn decode(mode: Mode, bytes: &[u8]) -> Option<Header> {
        let extended = mode == Mode::Extended;
        let mut reader = Reader(bytes);
        let magic = if extended { wire::EXTENDED_REQUEST } else { wire::COMPACT_REQUEST };
        if reader.u32()? != magic {
            return None;
        }
        Some(Header {
            flags: reader.u16()?,
            command: reader.u16()?,
            cookie: reader.u64()?,
            offset: reader.u64()?,
            length: if extended { reader.u64()? } else { u64::from(reader.u32()?) },
        })
    }

    /// Returns the number of payload bytes that follow the header.
    ///
    /// A write always has a payload. Extended headers require it to set `NBD_CMD_FLAG_PAYLOAD_LEN`, but QEMU
    /// 10.0 and earlier do not, and QEMU's own server accepts that
    /// (`docs/design/attaching.md#nbd-writes`).
    pub fn payload(&self, mode: Mode) -> u64 {
        let marked = mode == Mode::Extended && self.flags & cflag::PAYLOAD_LEN != 0;
        if marked || self.command == cmd::WRITE { self.length } else { 0 }
    }
}

/// A valid request: aligned, within the export, within the size limit, and with only known flags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Admitted {
    Read {
        offset: u64,
        len: u32,
        dont_fragment: bool,
    },
    Write {
        offset: u64,
        len: u32,
        fua: bool,
    },
    Flush,
    Trim {
        offset: u64,
        len: u64,
        fua: bool,
    },
    Zeroes {
        offset: u64,
        len: u64,
        fua: bool,
        no_hole: bool,
    },
    MarkLost {
        offset: u64,
        len: u64,
        fua: bool,
    },
    Status {
        offset: u64,
        len: u64,
        only_first: bool,
    },
    /// A cache hint or a zero-length request, which succeeds without any work.
    NoOp {
        offset: u64,
    },
    Disconnect,
}

/// The error and message with which an invalid request is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Rejected {
    pub errno: Errno,
    pub why: &'static str,
}

const fn rejected(errno: Errno, why: &'static str) -> Rejected {
    Rejected { errno, why }
}

/// The negotiated state against which requests are validated.
#[derive(Clone, Copy)]
pub(crate) struct Rules<'a> {
    pub mode: Mode,
    /// Whether at least one metadata context is selected.
    pub contexts: bool,
    pub export: &'a Export,
    pub may_mark_lost: bool,
}

impl Rules<'_> {
    /// Validates a header. The caller must consume any payload even if the request is rejected.
    pub fn admit(&self, header: &Header) -> Result<Admitted, Rejected> {
        if header.command == cmd::DISC {
            return Ok(Admitted::Disconnect);
        }
        self.check_flags(header)?;
        if header.command == cmd::FLUSH {
            return Ok(Admitted::Flush); // Offset and length are reserved, and a full flush covers any range.
        }
        self.check_range(header)?;

        let offset = header.offset;
        let len = header.length;
        let fua = header.flags & cflag::FUA != 0;
        if header.command == cmd::BLOCK_STATUS {
            if len == 0 {
                return Err(rejected(Errno::Invalid, "block status with zero length"));
            }
            return Ok(Admitted::Status { offset, len, only_first: header.flags & cflag::REQ_ONE != 0 });
        }
        match header.command {
            cmd::CACHE => Ok(Admitted::NoOp { offset }),
            cmd::TRIM if len > 0 => Ok(Admitted::Trim { offset, len, fua }),
            // Keeping the range allocated means writing zeroes as data, which is no faster than a normal
            // write.
            cmd::WRITE_ZEROES
                if header.flags & (cflag::NO_HOLE | cflag::FAST_ZERO)
                    == cflag::NO_HOLE | cflag::FAST_ZERO =>
            {
                Err(rejected(Errno::NotSupported, "FAST_ZERO is not supported with NO_HOLE"))
            }
            cmd::WRITE_ZEROES if len > 0 => {
                Ok(Admitted::Zeroes { offset, len, fua, no_hole: header.flags & cflag::NO_HOLE != 0 })
            }
            cmd::MARK_LOST if !offset.is_multiple_of(BLOCK as u64) || !len.is_multiple_of(BLOCK as u64) => {
                Err(rejected(Errno::Invalid, "not aligned to 4 KiB"))
            }
            cmd::MARK_LOST if len > 0 => Ok(Admitted::MarkLost { offset, len, fua }),
            cmd::WRITE if len > 0 => {
                let too_long = rejected(Errno::Invalid, "write longer than 64 MiB");
                Ok(Admitted::Write { offset, len: bounded(len).ok_or(too_long)?, fua })
            }
            cmd::READ => {
                // The reply could be split into chunks, but all of its data would still be in memory at once.
                let errno = if self.mode == Mode::Simple { Errno::Invalid } else { Errno::Overflow };
                let len = bounded(len).ok_or(rejected(errno, "read longer than 64 MiB"))?;
                Ok(Admitted::Read { offset, len, dont_fragment: header.flags & cflag::DF != 0 })
            }
            _ => Ok(Admitted::NoOp { offset }),
        }
    }

    /// Checks the command, its flags, and that it does not modify a read-only export. FUA is accepted on
    /// every command.
    fn check_flags(&self, header: &Header) -> Result<(), Rejected> {
        let structured = self.mode >= Mode::Structured;
        let mut allowed = cflag::FUA;
        match header.command {
            cmd::READ if structured => allowed |= cflag::DF,
            cmd::READ | cmd::FLUSH | cmd::TRIM | cmd::CACHE => {}
            cmd::WRITE if self.mode == Mode::Extended => allowed |= cflag::PAYLOAD_LEN,
            cmd::WRITE => {}
            cmd::WRITE_ZEROES => allowed |= cflag::NO_HOLE | cflag::FAST_ZERO,
            cmd::BLOCK_STATUS if self.contexts => allowed |= cflag::REQ_ONE,
            cmd::BLOCK_STATUS => {
                return Err(rejected(Errno::Invalid, "no meta context was negotiated"));
            }
            cmd::MARK_LOST if self.may_mark_lost => {}
            cmd::MARK_LOST => {
                return Err(rejected(Errno::Perm, "only the holder of a volume may mark blocks as lost"));
            }
            _ => return Err(rejected(Errno::Invalid, "unknown command")),
        }

        if header.flags & !allowed != 0 {
            return Err(rejected(Errno::Invalid, "flag is unknown or invalid for this command"));
        }
        let writes = matches!(header.command, cmd::WRITE | cmd::TRIM | cmd::WRITE_ZEROES | cmd::MARK_LOST);
        if self.export.read_only && writes {
            return Err(rejected(Errno::Perm, "the export is read-only"));
        }
        Ok(())
    }

    fn check_range(&self, header: &Header) -> Result<(), Rejected> {
        let sector = SECTOR as u64;
        if !header.offset.is_multiple_of(sector) || !header.length.is_multiple_of(sector) {
            return Err(rejected(Errno::Invalid, "not aligned to 512 bytes"));
        }
        if header.offset.checked_add(header.length).is_none_or(|end| end > self.export.size) {
            let grows = matches!(header.command, cmd::WRITE | cmd::WRITE_ZEROES);
            let errno = if grows { Errno::NoSpace } else { Errno::Invalid };
            return Err(rejected(errno, "beyond the end of the export"));
        }
        Ok(())
    }
}

/// Returns `len` if it is within the limit for the data of one request.
fn bounded(len: u64) -> Option<u32> {
    u32::try_from(len).ok().filter(|&len| len <= REQUEST_MAX)
}
