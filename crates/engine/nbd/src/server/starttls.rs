//! The unencrypted start of a connection to a server that requires TLS, which the protocol calls FORCEDTLS mode.
//!
//! A client that connects over TCP must authenticate with a certificate. The event loop runs a [`StartTls`] until the
//! client asks for TLS, then performs the TLS handshake itself, and continues with an ordinary `Server`.

use super::handshake::{greet, refuse, reply};
use crate::output::Output;
use crate::wire::{self, OPTION_LEN, Reader, STRING_MAX, hello, opt, rep};

/// The most option data, in bytes, that is skipped in order to tell a client that it needs TLS.
const DATA_MAX: usize = STRING_MAX + 256;

/// The next action of the caller of [`StartTls::receive`], after it has sent the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StartTlsStep {
    /// Reads exactly this many bytes, at most about 4 KiB, and passes them to [`StartTls::receive`].
    Read(usize),
    /// Performs the TLS handshake, and continues with [`Server::after_starttls`](super::Server::after_starttls).
    Handshake,
    /// Closes the connection.
    Close,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Flags,
    Option,
    Data { option: u32 },
}

/// The server's state until the client has sent `NBD_OPT_STARTTLS`. It refuses all other options.
///
/// It asks for exact amounts of input, so that no unencrypted byte can be mistaken for one that TLS has protected.
#[derive(Debug)]
pub struct StartTls {
    state: State,
    no_zeroes: bool,
}

impl StartTls {
    /// Starts a connection, and appends the server's greeting to `output`.
    pub fn new(output: &mut Vec<u8>) -> (StartTls, StartTlsStep) {
        let mut out = Output::default();
        greet(&mut out);
        out.drain_into(output);
        (StartTls { state: State::Flags, no_zeroes: false }, StartTlsStep::Read(4))
    }

    /// Processes the bytes that the last step asked for, and appends any reply to `output`.
    pub fn receive(&mut self, input: &[u8], output: &mut Vec<u8>) -> StartTlsStep {
        let mut out = Output::default();
        let step = self.step(Reader(input), &mut out).unwrap_or(StartTlsStep::Close);
        out.drain_into(output);
        step
    }

    pub(super) fn no_zeroes(&self) -> bool {
        self.no_zeroes
    }

    /// Returns `None` if the connection must close.
    fn step(&mut self, mut input: Reader<'_>, out: &mut Output) -> Option<StartTlsStep> {
        match std::mem::replace(&mut self.state, State::Option) {
            State::Flags => {
                let flags = u16::try_from(input.u32()?).ok()?;
                self.no_zeroes = flags & hello::NO_ZEROES != 0;
                if flags & !hello::NO_ZEROES != hello::FIXED_NEWSTYLE {
                    return None;
                }
                Some(StartTlsStep::Read(OPTION_LEN))
            }
            // The header has a magic number, the option and the length of its data.
            State::Option => match (input.u64()?, input.u32()?, input.u32()? as usize) {
                (wire::IHAVEOPT, opt::STARTTLS, 0) => {
                    reply(out, opt::STARTTLS, rep::ACK, &[]);
                    Some(StartTlsStep::Handshake)
                }
                (wire::IHAVEOPT, option, 0) => refuse_option(option, out),
                (wire::IHAVEOPT, option, len @ ..=DATA_MAX) => {
                    self.state = State::Data { option };
                    Some(StartTlsStep::Read(len))
                }
                _ => None,
            },
            State::Data { option } => refuse_option(option, out),
        }
    }
}

/// Responds to any option but a valid `NBD_OPT_STARTTLS`. Returns `None` if the connection must close.
fn refuse_option(option: u32, out: &mut Output) -> Option<StartTlsStep> {
    match option {
        // This option has no error reply.
        opt::EXPORT_NAME => return None,
        opt::ABORT => {
            reply(out, option, rep::ACK, &[]);
            return None;
        }
        opt::STARTTLS => refuse(out, option, rep::ERR_INVALID, "the option takes no data"),
        _ => {
            let message = "TLS with a client certificate is required. Create one with `blockctl user create`";
            refuse(out, option, rep::ERR_TLS_REQD, message);
        }
    }
    Some(StartTlsStep::Read(OPTION_LEN))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends one option on a new connection. Returns the last step and the type of the reply.
    fn send(option: u32, len: u32) -> (StartTlsStep, Option<u32>) {
        let (mut server, _) = StartTls::new(&mut Vec::new());
        let mut out = Vec::new();
        assert_eq!(server.receive(&3_u32.to_be_bytes(), &mut out), StartTlsStep::Read(OPTION_LEN));
        let header = [&b"IHAVEOPT"[..], &option.to_be_bytes(), &len.to_be_bytes()].concat();
        let mut step = server.receive(&header, &mut out);
        if step == StartTlsStep::Read(len as usize) {
            step = server.receive(&vec![0; len as usize], &mut out);
        }
        (step, out.get(12..).and_then(|rest| Reader(rest).u32()))
    }

    #[test]
    fn only_starttls_and_abort_are_accepted() {
        let next = StartTlsStep::Read(OPTION_LEN);
        assert_eq!(send(opt::STARTTLS, 0), (StartTlsStep::Handshake, Some(rep::ACK)));
        assert_eq!(send(opt::STARTTLS, 1), (next, Some(rep::ERR_INVALID)));
        assert_eq!(send(opt::ABORT, 0), (StartTlsStep::Close, Some(rep::ACK)));
        assert_eq!(send(opt::LIST, 0), (next, Some(rep::ERR_TLS_REQD)));
        assert_eq!(send(opt::GO, 9), (next, Some(rep::ERR_TLS_REQD)));
        assert_eq!(send(opt::EXPORT_NAME, 3), (StartTlsStep::Close, None));
        assert_eq!(send(opt::GO, 1 << 20), (StartTlsStep::Close, None));
    }
}
