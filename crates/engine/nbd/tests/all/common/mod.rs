//! Test helpers. Messages are built from the literal values in the NBD protocol document, independently of
//! `nbd::wire`, so that a wrong constant is detected.
#![allow(
    dead_code,
    clippy::cast_possible_truncation,
    clippy::unwrap_used,
    reason = "each test file uses a subset of the helpers, and test values are small"
)]

use nbd::memory::{MemoryBackend, MemoryDisk};
use nbd::{Close, Query, RequestId, Server};

/// A builder for big-endian byte strings.
#[derive(Clone, Default)]
pub struct Bytes(pub Vec<u8>);

impl Bytes {
    pub fn new() -> Bytes {
        Bytes::default()
    }
    pub fn u16(mut self, v: u16) -> Bytes {
        self.0.extend(v.to_be_bytes());
        self
    }
    pub fn u32(mut self, v: u32) -> Bytes {
        self.0.extend(v.to_be_bytes());
        self
    }
    pub fn u64(mut self, v: u64) -> Bytes {
        self.0.extend(v.to_be_bytes());
        self
    }
    pub fn raw(mut self, v: &[u8]) -> Bytes {
        self.0.extend(v);
        self
    }
    /// Appends a string preceded by its 32-bit length.
    pub fn string(self, v: &str) -> Bytes {
        self.u32(v.len() as u32).raw(v.as_bytes())
    }
}

pub fn option(option: u32, data: &[u8]) -> Vec<u8> {
    Bytes::new().u64(0x4948_4156_454f_5054).u32(option).u32(data.len() as u32).raw(data).0
}

pub fn option_reply(option: u32, kind: u32, data: &[u8]) -> Vec<u8> {
    Bytes::new().u64(0x3_e889_0455_65a9).u32(option).u32(kind).u32(data.len() as u32).raw(data).0
}

pub fn error_reply(option: u32, error: u32, message: &str) -> Vec<u8> {
    option_reply(option, (1 << 31) + error, message.as_bytes())
}

pub fn compact(flags: u16, command: u16, cookie: u64, offset: u64, len: u32) -> Vec<u8> {
    Bytes::new().u32(0x2560_9513).u16(flags).u16(command).u64(cookie).u64(offset).u32(len).0
}

pub fn extended(flags: u16, command: u16, cookie: u64, offset: u64, len: u64) -> Vec<u8> {
    Bytes::new().u32(0x21e4_1c71).u16(flags).u16(command).u64(cookie).u64(offset).u64(len).0
}

pub fn simple(error: u32, cookie: u64) -> Bytes {
    Bytes::new().u32(0x6744_6698).u32(error).u64(cookie)
}

pub fn chunk(flags: u16, kind: u16, cookie: u64, len: u32) -> Bytes {
    Bytes::new().u32(0x668e_33ef).u16(flags).u16(kind).u64(cookie).u32(len)
}

pub fn ext_chunk(flags: u16, kind: u16, cookie: u64, offset: u64, len: u64) -> Bytes {
    Bytes::new().u32(0x6e8a_278c).u16(flags).u16(kind).u64(cookie).u64(offset).u64(len)
}

/// A server with an in-memory disk, exported as `vol`.
pub struct Fixture {
    pub server: Server,
    pub backend: MemoryBackend,
}

impl Fixture {
    /// Returns a server that has exchanged the greeting and client flags.
    pub fn new(size: u64) -> Fixture {
        let backend = MemoryBackend { name: "vol".into(), read_only: false, disk: MemoryDisk::new(size) };
        let mut fixture = Fixture { server: Server::new(), backend };
        let greeting = fixture.exchange(&3u32.to_be_bytes());
        assert_eq!(greeting, Bytes::new().raw(b"NBDMAGICIHAVEOPT").u16(3).0);
        fixture
    }
    /// Returns a server in the transmission phase. `mode` is 0 for simple, 1 for structured and 2 for
    /// extended replies. The last two also select `base:allocation`.
    pub fn connected(size: u64, mode: u8) -> Fixture {
        let mut fixture = Fixture::new(size);
        fixture.connect(mode);
        fixture
    }
    pub fn connect(&mut self, mode: u8) {
        if mode > 0 {
            let upgrade = if mode == 1 { 8 } else { 11 };
            assert_eq!(self.exchange(&option(upgrade, &[])), option_reply(upgrade, 1, &[]));
            let meta = Bytes::new().string("vol").u32(1).string("base:allocation").0;
            let selected = Bytes::new().u32(1).raw(b"base:allocation").0;
            let expected = [option_reply(10, 4, &selected), option_reply(10, 1, &[])].concat();
            assert_eq!(self.exchange(&option(10, &meta)), expected);
        }
        let go = Bytes::new().string("vol").u16(0).0;
        let response = self.exchange(&option(7, &go));
        assert!(response.ends_with(&option_reply(7, 1, &[])), "GO was refused");
        assert!(self.server.export().is_some());
    }
    /// Sends all of `bytes` to the server, runs the backend, and returns the server's output.
    pub fn exchange(&mut self, bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut rest = bytes;
        loop {
            let n = self.server.receive(rest);
            rest = &rest[n..];
            self.backend.serve(&mut self.server, None);
            let before = out.len();
            self.server.write_output(&mut out);
            if rest.is_empty() || self.server.finished().is_some() {
                return out;
            }
            assert!(n > 0 || out.len() > before, "the server makes no progress");
        }
    }
    /// Sends one request without running the backend, and returns its id.
    pub fn start(&mut self, request: &[u8]) -> RequestId {
        self.server.receive(request);
        let Some(Query::Request { id, .. }) = self.server.poll() else { panic!("expected a request") };
        id
    }
    /// Takes the server's pending output.
    pub fn output(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        self.server.write_output(&mut out);
        out
    }
    pub fn closed(&self) -> Option<Close> {
        self.server.finished()
    }
}
