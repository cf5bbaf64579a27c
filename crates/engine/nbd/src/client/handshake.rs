//! The client side of the newstyle handshake. It sends one option at a time, and falls back to a simpler mode
//! if the server refuses an optional feature.
//!
//! `Client` passes the received bytes to [`Handshake::step`]. The *options* are sent in a fixed order: TLS, the reply
//! format, the *metadata context* (the kind of information that block status requests return), and last the option for
//! the caller's [`Goal`], such as opening an *export* (a volume or snapshot). The methods that parse a reply return
//! `None` if it violates the protocol.

use super::{Event, Goal, Negotiated, Options, ProtocolError};
use crate::gather::Gather;
use crate::output::Output;
use crate::server::ExportListing;
use crate::wire::{self, BlockSizes, Mode, OPTION_REPLY_LEN, Reader, ZEROES, hello, info, opt, rep};

/// The maximum data length of an option reply in bytes. It is ample for a name and a description.
const REPLY_MAX: u32 = 1 << 16;

pub(super) enum Step {
    Continue,
    /// The server has accepted `NBD_OPT_STARTTLS`, and the next option is queued.
    StartTls,
    /// The connection ends with this event, without a transmission phase.
    Finished(Event),
    Ready(Negotiated),
}

enum State {
    Greeting,
    ReplyHeader,
    ReplyData {
        kind: u32,
        len: u32,
    },
    /// Waiting for the reply to `NBD_OPT_EXPORT_NAME`, which has no header.
    ExportName,
}

pub(super) struct Handshake {
    options: Options,
    state: State,
    gather: Gather,
    /// The option whose replies are being received.
    option: u32,
    no_zeroes: bool,
    /// Whether `NBD_OPT_STARTTLS` has to succeed before any other option is sent.
    needs_tls: bool,
    negotiated: Negotiated,
    has_export: bool,
    listed: Vec<ExportListing>,
    contexts: Vec<String>,
}

impl Handshake {
    pub fn new(options: Options, needs_tls: bool) -> Handshake {
        let negotiated = Negotiated {
            mode: Mode::Simple,
            size: 0,
            flags: 0,
            blocks: None,
            description: None,
            context: None,
        };
        Handshake {
            options,
            state: State::Greeting,
            gather: Gather::default(),
            option: 0,
            no_zeroes: false,
            needs_tls,
            negotiated,
            has_export: false,
            listed: Vec::new(),
            contexts: Vec::new(),
        }
    }

    pub fn step(&mut self, input: &mut &[u8], out: &mut Output) -> Step {
        let need = match self.state {
            // Two magic numbers and the flags.
            State::Greeting => 18,
            State::ReplyHeader => OPTION_REPLY_LEN,
            State::ReplyData { len, .. } => len as usize,
            // The size and the flags.
            State::ExportName => 10 + if self.no_zeroes { 0 } else { ZEROES },
        };
        if !self.gather.fill(need, input) {
            return Step::Continue;
        }

        let bytes = self.gather.take();
        let result = match self.state {
            State::Greeting => self.on_greeting(&bytes, out),
            State::ReplyHeader => self.on_reply_header(&bytes, out),
            State::ReplyData { kind, .. } => self.on_reply(kind, &bytes, out),
            State::ExportName => self.on_export_name_reply(&bytes),
        };
        result.unwrap_or_else(|| Step::Finished(Event::ProtocolError(self.protocol_error())))
    }

    fn protocol_error(&self) -> ProtocolError {
        if matches!(self.state, State::Greeting) {
            ProtocolError::Greeting
        } else {
            ProtocolError::OptionReply(self.option)
        }
    }

    fn on_greeting(&mut self, bytes: &[u8], out: &mut Output) -> Option<Step> {
        let mut reader = Reader(bytes);
        if reader.u64()? != wire::INIT || reader.u64()? != wire::IHAVEOPT {
            return None;
        }
        let flags = reader.u16()?;
        if flags & hello::FIXED_NEWSTYLE == 0 && self.options.goal != Goal::ExportName {
            return None;
        }
        self.no_zeroes = flags & hello::NO_ZEROES != 0;
        out.u32(u32::from(flags & (hello::FIXED_NEWSTYLE | hello::NO_ZEROES)));
        self.send_next_option(out);
        Some(Step::Continue)
    }

    /// Sends the next option that the goal requires.
    fn send_next_option(&mut self, out: &mut Output) {
        self.state = State::ReplyHeader;
        let candidates = [
            opt::STARTTLS,
            opt::EXTENDED_HEADERS,
            opt::STRUCTURED_REPLY,
            opt::SET_META_CONTEXT,
            self.options.goal.option(),
        ];
        // Each candidate is sent at most once, so continue after the option that just finished.
        let from = candidates.iter().position(|&option| option == self.option).map_or(0, |i| i + 1);
        let option = candidates[from..]
            .iter()
            .copied()
            .find(|&option| self.wants(option))
            .expect("the goal's option is always sent");

        self.option = option;
        let data = self.option_data(option);
        if option == opt::EXPORT_NAME {
            self.state = State::ExportName;
        }
        send_option(out, option, &data);
    }

    fn wants(&self, option: u32) -> bool {
        let goal = self.options.goal;
        let max_mode = self.options.mode;
        match option {
            opt::STARTTLS => self.needs_tls,
            // Listing exports needs no reply mode, and `NBD_OPT_EXPORT_NAME` excludes extended headers.
            opt::EXTENDED_HEADERS => {
                max_mode == Mode::Extended && goal != Goal::ExportName && goal != Goal::List
            }
            opt::STRUCTURED_REPLY => {
                max_mode >= Mode::Structured && self.negotiated.mode == Mode::Simple && goal != Goal::List
            }
            opt::SET_META_CONTEXT => {
                self.options.context.is_some()
                    && self.negotiated.mode >= Mode::Structured
                    && matches!(goal, Goal::Go | Goal::ExportName)
            }
            _ => true,
        }
    }

    fn option_data(&self, option: u32) -> Vec<u8> {
        let name = self.options.export.as_bytes();
        let len = u32::try_from(name.len()).expect("an export's name is short");
        let mut data = Vec::new();
        match option {
            opt::EXPORT_NAME => data.extend_from_slice(name),
            opt::INFO | opt::GO => {
                data.extend_from_slice(&len.to_be_bytes());
                data.extend_from_slice(name);
                // The number of requests for information, and their types.
                data.extend_from_slice(&2u16.to_be_bytes());
                data.extend_from_slice(&info::BLOCK_SIZE.to_be_bytes());
                data.extend_from_slice(&info::DESCRIPTION.to_be_bytes());
            }
            opt::SET_META_CONTEXT | opt::LIST_META_CONTEXT => {
                data.extend_from_slice(&len.to_be_bytes());
                data.extend_from_slice(name);
                // The number of queries follows. A list without a query returns all contexts.
                if option == opt::SET_META_CONTEXT {
                    data.extend_from_slice(&1u32.to_be_bytes());
                    let query = self.options.context.as_deref().unwrap_or_default().as_bytes();
                    data.extend_from_slice(
                        &u32::try_from(query.len()).expect("a context's name is short").to_be_bytes(),
                    );
                    data.extend_from_slice(query);
                } else {
                    data.extend_from_slice(&0u32.to_be_bytes());
                }
            }
            _ => {}
        }
        data
    }

    fn on_reply_header(&mut self, bytes: &[u8], out: &mut Output) -> Option<Step> {
        let mut reader = Reader(bytes);
        if reader.u64()? != wire::OPTION_REPLY || reader.u32()? != self.option {
            return None;
        }
        let kind = reader.u32()?;
        let len = reader.u32()?;
        if len > REPLY_MAX {
            return None;
        }
        if len == 0 {
            return self.on_reply(kind, &[], out);
        }
        self.state = State::ReplyData { kind, len };
        Some(Step::Continue)
    }

    fn on_reply(&mut self, kind: u32, data: &[u8], out: &mut Output) -> Option<Step> {
        self.state = State::ReplyHeader;
        match kind {
            rep::ACK => self.on_ack(out),
            code if code & rep::ERROR != 0 => Some(self.on_refusal(code, data, out)),
            rep::INFO if matches!(self.option, opt::GO | opt::INFO) => self.on_info(data),
            rep::SERVER if self.option == opt::LIST => {
                let mut reader = Reader(data);
                let name = reader.string()?.to_owned();
                self.listed.push(ExportListing {
                    name,
                    description: String::from_utf8_lossy(reader.0).into_owned(),
                });
                Some(Step::Continue)
            }
            rep::META_CONTEXT => {
                let mut reader = Reader(data);
                let id = reader.u32()?;
                let name = wire::text(reader.0)?.to_owned();
                if self.option == opt::SET_META_CONTEXT && self.options.context.as_deref() == Some(&name) {
                    self.negotiated.context = Some(id);
                }
                self.contexts.push(name);
                Some(Step::Continue)
            }
            _ => None,
        }
    }

    fn on_info(&mut self, data: &[u8]) -> Option<Step> {
        let mut reader = Reader(data);
        match reader.u16()? {
            info::EXPORT => {
                self.negotiated.size = reader.u64()?;
                self.negotiated.flags = reader.u16()?;
                self.has_export = true;
            }
            info::BLOCK_SIZE => {
                self.negotiated.blocks =
                    Some(BlockSizes { min: reader.u32()?, preferred: reader.u32()?, max: reader.u32()? });
            }
            info::DESCRIPTION => self.negotiated.description = wire::text(reader.0).map(str::to_owned),
            _ => {} // The protocol requires clients to ignore unknown types.
        }
        Some(Step::Continue)
    }

    fn on_ack(&mut self, out: &mut Output) -> Option<Step> {
        match self.option {
            opt::STARTTLS => {
                self.send_next_option(out);
                return Some(Step::StartTls);
            }
            opt::EXTENDED_HEADERS => self.negotiated.mode = Mode::Extended,
            opt::STRUCTURED_REPLY => self.negotiated.mode = Mode::Structured,
            opt::SET_META_CONTEXT => {}
            opt::GO | opt::INFO if !self.has_export => return None,
            opt::GO => return Some(Step::Ready(self.negotiated.clone())),
            opt::INFO => return Some(Step::Finished(Event::Info(self.negotiated.clone()))),
            opt::LIST => return Some(Step::Finished(Event::Listed(std::mem::take(&mut self.listed)))),
            opt::LIST_META_CONTEXT => {
                return Some(Step::Finished(Event::Contexts(std::mem::take(&mut self.contexts))));
            }
            _ => return None,
        }
        self.send_next_option(out);
        Some(Step::Continue)
    }

    fn on_refusal(&mut self, code: u32, data: &[u8], out: &mut Output) -> Step {
        let message = String::from_utf8_lossy(data).into_owned();
        match self.option {
            // These features are optional, so continue without them.
            opt::EXTENDED_HEADERS | opt::STRUCTURED_REPLY => {
                self.send_next_option(out);
                Step::Continue
            }
            opt::SET_META_CONTEXT => {
                self.negotiated.context = None;
                self.send_next_option(out);
                Step::Continue
            }
            _ => Step::Finished(Event::Refused { code, message }),
        }
    }

    fn on_export_name_reply(&mut self, bytes: &[u8]) -> Option<Step> {
        let mut reader = Reader(bytes);
        self.negotiated.size = reader.u64()?;
        self.negotiated.flags = reader.u16()?;
        Some(Step::Ready(self.negotiated.clone()))
    }
}

impl Goal {
    fn option(self) -> u32 {
        match self {
            Goal::Go => opt::GO,
            Goal::ExportName => opt::EXPORT_NAME,
            Goal::Info => opt::INFO,
            Goal::List => opt::LIST,
            Goal::ListContexts => opt::LIST_META_CONTEXT,
        }
    }
}

pub(super) fn send_option(out: &mut Output, option: u32, data: &[u8]) {
    out.u64(wire::IHAVEOPT);
    out.u32(option);
    out.u32(u32::try_from(data.len()).expect("option data is far below 4 GiB"));
    out.put(data);
}
