//! The server side of the newstyle handshake, which processes one option at a time.
//!
//! The client sends *options* to choose the reply format, to select *metadata contexts* (the kinds of information that
//! block status requests return), and finally to open an *export*, a volume or snapshot. `Server` passes the received
//! bytes to [`Handshake::step`]. An option that needs knowledge of the volumes becomes a [`Query`] to the *backend*,
//! the code that drives the server, and its response arrives through one of the `answer_` methods.
//!
//! Invariants:
//!
//! - No input is read while a query to the backend is pending.
//! - No option buffers more than `OPTION_MAX` bytes.
//! - Every option except `NBD_OPT_EXPORT_NAME` gets exactly one final reply.

use super::option::{InfoRequest, Malformed, MetaRequest, parse_info, parse_meta};
use super::{Close, ExportListing, Query, RefusalKind, Refused, Violation};
use crate::export::{BLOCK_SIZES, Export};
use crate::gather::{Gather, discard};
use crate::output::Output;
use crate::wire::{
    self, Mode, OPTION_LEN, Reader, STRING_MAX, ZEROES, allocation, changed, hello, info, opt, rep,
};
use proto::Generation;
use std::collections::VecDeque;

/// The maximum data length of an option in bytes. It allows for the longest name and many queries.
const OPTION_MAX: u32 = 64 << 10;
/// The server stops reading options when this many bytes of replies are unsent. A client that never reads
/// therefore costs at most this much memory plus one export list.
const REPLIES_MAX: usize = 64 << 10;
/// The ID of the first selected metadata context. `base:allocation` comes first if it is selected.
const FIRST_CONTEXT_ID: u32 = 1;

/// A metadata context that the client selected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Context {
    pub id: u32,
    /// For `blockd:changed:`, the generation that the snapshot sealed. `None` stands for `base:allocation`.
    pub since: Option<Generation>,
}

const _: () = assert!(OPTION_MAX as usize > 2 * STRING_MAX);

/// The result of the handshake, with which the transmission phase starts.
pub(crate) struct Negotiated {
    pub mode: Mode,
    /// The contexts that were selected for this export.
    pub contexts: Vec<Context>,
    pub export: Export,
}

pub(crate) enum Step {
    Continue,
    Transmission(Negotiated),
    Close(Close),
}

enum State {
    Flags,
    Option,
    Data { option: u32, len: u32 },
    Skip { option: u32, left: u64 },
    Waiting(PendingOption),
}

/// The option that is waiting for the backend's response.
enum PendingOption {
    List,
    ExportName { name: String },
    Info { option: u32, request: InfoRequest },
    Meta { option: u32, request: MetaRequest },
}

pub(crate) struct Handshake {
    state: State,
    gather: Gather,
    no_zeroes: bool,
    tls: bool,
    pub single_writer: bool,
    mode: Mode,
    /// The name of the export for which contexts were selected, and those contexts.
    selected: Option<(String, Vec<Context>)>,
    draining: bool,
}

impl Handshake {
    pub fn new(out: &mut Output) -> Handshake {
        greet(out);
        Handshake { state: State::Flags, tls: false, ..Handshake::after_starttls(false) }
    }

    pub fn after_starttls(no_zeroes: bool) -> Handshake {
        Handshake {
            state: State::Option,
            gather: Gather::default(),
            no_zeroes,
            tls: true,
            single_writer: false,
            mode: Mode::Simple,
            selected: None,
            draining: false,
        }
    }

    pub fn wants_input(&self, out: &Output) -> bool {
        !matches!(self.state, State::Waiting(_)) && out.len() < REPLIES_MAX
    }

    pub fn drain(&mut self) {
        self.draining = true;
    }

    /// Consumes input up to the end of one header or option.
    pub fn step(&mut self, input: &mut &[u8], out: &mut Output, queries: &mut VecDeque<Query>) -> Step {
        match &mut self.state {
            State::Flags => {
                if !self.gather.fill(4, input) {
                    return Step::Continue;
                }
                self.on_client_flags()
            }
            State::Option => {
                if !self.gather.fill(OPTION_LEN, input) {
                    return Step::Continue;
                }
                self.on_option_header(out, queries)
            }
            &mut State::Data { option, len } => {
                if !self.gather.fill(len as usize, input) {
                    return Step::Continue;
                }
                let data = self.gather.take();
                self.state = State::Option;
                self.on_option(option, &data, out, queries)
            }
            State::Skip { option, left } => {
                let option = *option;
                if discard(left, input) {
                    self.state = State::Option;
                    refuse(out, option, rep::ERR_TOO_BIG, "option too long");
                }
                Step::Continue
            }
            State::Waiting(_) => Step::Continue,
        }
    }

    fn on_client_flags(&mut self) -> Step {
        let flags = Reader(self.gather.bytes()).u32().expect("four bytes were gathered");
        self.gather.clear();
        if flags & !u32::from(hello::FIXED_NEWSTYLE | hello::NO_ZEROES) != 0 {
            return Step::Close(Close::Violation(Violation::ClientFlags(flags)));
        }
        self.no_zeroes = flags & u32::from(hello::NO_ZEROES) != 0;
        self.state = State::Option;
        Step::Continue
    }

    fn on_option_header(&mut self, out: &mut Output, queries: &mut VecDeque<Query>) -> Step {
        let mut reader = Reader(self.gather.bytes());
        let magic = reader.u64();
        let option = reader.u32().expect("gathered");
        let len = reader.u32().expect("gathered");
        self.gather.clear();

        if magic != Some(wire::IHAVEOPT) {
            return Step::Close(Close::Violation(Violation::OptionMagic));
        }
        if option == opt::SET_META_CONTEXT {
            self.selected = None; // A new selection replaces the old one even if it fails.
        }

        if len == 0 {
            return self.on_option(option, &[], out, queries);
        }
        if len > OPTION_MAX {
            if option == opt::EXPORT_NAME {
                return Step::Close(Close::Violation(Violation::ExportName));
            }
            self.state = State::Skip { option, left: u64::from(len) };
        } else {
            self.state = State::Data { option, len };
        }
        Step::Continue
    }

    /// Handles an option whose data has arrived completely.
    fn on_option(
        &mut self,
        option: u32,
        data: &[u8],
        out: &mut Output,
        queries: &mut VecDeque<Query>,
    ) -> Step {
        if self.draining && option != opt::ABORT {
            if option == opt::EXPORT_NAME {
                return Step::Close(Close::Refused);
            }
            refuse(out, option, rep::ERR_SHUTDOWN, "the server is shutting down");
            return Step::Continue;
        }

        let result = match option {
            opt::EXPORT_NAME => return self.on_export_name(data, queries),
            opt::ABORT => {
                reply(out, option, rep::ACK, &[]);
                return Step::Close(Close::Aborted);
            }
            opt::LIST => self.on_list(data, queries),
            opt::INFO | opt::GO => self.on_info(option, data, queries),
            opt::STRUCTURED_REPLY | opt::EXTENDED_HEADERS => self.upgrade(option, data, out),
            opt::LIST_META_CONTEXT | opt::SET_META_CONTEXT => {
                self.on_context_option(option, data, out, queries)
            }
            opt::STARTTLS if self.tls => Err(Malformed("TLS is already in use")),
            // `NBD_OPT_PEEK_EXPORT` is withdrawn, only `StartTls` offers TLS, and the rest are unknown.
            _ => {
                refuse(out, option, rep::ERR_UNSUP, "option not supported");
                Ok(())
            }
        };
        if let Err(Malformed(why)) = result {
            refuse(out, option, rep::ERR_INVALID, why);
        }
        Step::Continue
    }

    fn on_list(&mut self, data: &[u8], queries: &mut VecDeque<Query>) -> Result<(), Malformed> {
        no_data(data)?;
        queries.push_back(Query::List);
        self.state = State::Waiting(PendingOption::List);
        Ok(())
    }

    fn on_info(&mut self, option: u32, data: &[u8], queries: &mut VecDeque<Query>) -> Result<(), Malformed> {
        let request = parse_info(data)?;
        queries.push_back(Query::Export { name: request.name.clone(), open: option == opt::GO });
        self.state = State::Waiting(PendingOption::Info { option, request });
        Ok(())
    }

    fn on_export_name(&mut self, data: &[u8], queries: &mut VecDeque<Query>) -> Step {
        // The protocol forbids this option once extended headers are negotiated.
        if self.mode == Mode::Extended {
            return Step::Close(Close::Violation(Violation::ExportName));
        }
        let Some(name) = wire::text(data) else {
            return Step::Close(Close::Violation(Violation::ExportName));
        };
        queries.push_back(Query::Export { name: name.to_owned(), open: true });
        self.state = State::Waiting(PendingOption::ExportName { name: name.to_owned() });
        Step::Continue
    }

    /// Switches to the reply format that the option names, unless that or a better one is in use.
    fn upgrade(&mut self, option: u32, data: &[u8], out: &mut Output) -> Result<(), Malformed> {
        no_data(data)?;
        let wanted = if option == opt::STRUCTURED_REPLY { Mode::Structured } else { Mode::Extended };
        if self.mode < wanted {
            self.mode = wanted;
            reply(out, option, rep::ACK, &[]);
        } else if self.mode == wanted {
            refuse(out, option, rep::ERR_INVALID, "already negotiated");
        } else {
            refuse(out, option, rep::ERR_EXT_HEADER_REQD, "extended headers are already negotiated");
        }
        Ok(())
    }

    fn on_context_option(
        &mut self,
        option: u32,
        data: &[u8],
        out: &mut Output,
        queries: &mut VecDeque<Query>,
    ) -> Result<(), Malformed> {
        if self.mode < Mode::Structured {
            return Err(Malformed("structured replies were not negotiated"));
        }
        let request = parse_meta(option, data)?;
        if option == opt::SET_META_CONTEXT && request.since.is_empty() {
            // Every export has `base:allocation`, and `NBD_OPT_GO` reports an unknown name. A lookup could
            // fail although the open then succeeds, and clients would silently do without block status.
            self.send_contexts(option, request, &[], out);
            return Ok(());
        }
        queries.push_back(if request.since.is_empty() {
            Query::Export { name: request.name.clone(), open: false }
        } else {
            Query::Contexts { name: request.name.clone(), since: request.since.clone() }
        });
        self.state = State::Waiting(PendingOption::Meta { option, request });
        Ok(())
    }

    /// Handles the response to `Query::List`. Panics if that query is not pending.
    pub fn answer_list(&mut self, response: Result<Vec<ExportListing>, Refused>, out: &mut Output) {
        let state = std::mem::replace(&mut self.state, State::Option);
        assert!(matches!(state, State::Waiting(PendingOption::List)), "no list query is pending");
        match response {
            Ok(exports) => {
                for export in &exports {
                    let mut data = Vec::with_capacity(4 + export.name.len() + export.description.len());
                    data.extend_from_slice(&length(export.name.len()).to_be_bytes());
                    data.extend_from_slice(export.name.as_bytes());
                    data.extend_from_slice(export.description.as_bytes());
                    reply(out, opt::LIST, rep::SERVER, &data);
                }
                reply(out, opt::LIST, rep::ACK, &[]);
            }
            Err(refused) => refuse(out, opt::LIST, refused.code(), &refused.message),
        }
    }

    /// Handles the response to `Query::Export`. Panics if that query is not pending.
    pub fn answer_export(&mut self, response: Result<Export, Refused>, out: &mut Output) -> Step {
        match std::mem::replace(&mut self.state, State::Option) {
            State::Waiting(PendingOption::ExportName { name }) => match response {
                Ok(export) => {
                    out.u64(export.size);
                    out.u16(self.export_flags(&export));
                    if !self.no_zeroes {
                        out.zeroes(ZEROES);
                    }
                    self.negotiated(&name, export)
                }
                Err(_) => Step::Close(Close::Refused),
            },
            State::Waiting(PendingOption::Info { option, request }) => match response {
                Ok(export) => {
                    self.send_info(option, &request, &export, out);
                    reply(out, option, rep::ACK, &[]);
                    if option == opt::GO { self.negotiated(&request.name, export) } else { Step::Continue }
                }
                Err(refused) => {
                    refuse(out, option, refused.code(), &refused.message);
                    Step::Continue
                }
            },
            State::Waiting(PendingOption::Meta { option, request }) if request.since.is_empty() => {
                match response {
                    Ok(_) => self.send_contexts(option, request, &[], out),
                    Err(refused) => refuse(out, option, refused.code(), &refused.message),
                }
                Step::Continue
            }
            _ => panic!("no export query is pending"),
        }
    }

    /// Handles the response to `Query::Contexts`, which has one entry per snapshot. Panics if that query is not
    /// pending.
    pub fn answer_contexts(&mut self, response: Result<Vec<Option<Generation>>, Refused>, out: &mut Output) {
        let state = std::mem::replace(&mut self.state, State::Option);
        let State::Waiting(PendingOption::Meta { option, request }) = state else {
            panic!("no context query is pending")
        };
        match response {
            Ok(found) => {
                assert!(found.len() == request.since.len(), "expected one entry per snapshot");
                self.send_contexts(option, request, &found, out);
            }
            Err(refused) => refuse(out, option, refused.code(), &refused.message),
        }
    }

    /// Replies with the contexts that match a request, and selects them if the option asks for that. `found` has the
    /// generation of each snapshot in the request, or `None` if it is unknown.
    fn send_contexts(
        &mut self,
        option: u32,
        request: MetaRequest,
        found: &[Option<Generation>],
        out: &mut Output,
    ) {
        let mut matching = Vec::new();
        if request.allocation {
            matching.push((allocation::NAME.to_owned(), None));
        }
        for (snapshot, generation) in request.since.iter().zip(found) {
            if generation.is_some() {
                matching.push((format!("{}{snapshot}", changed::PREFIX), *generation));
            }
        }

        let selecting = option == opt::SET_META_CONTEXT;
        let mut selected = Vec::new();
        for (id, (name, since)) in (FIRST_CONTEXT_ID..).zip(matching) {
            let mut data = if selecting { id } else { 0 }.to_be_bytes().to_vec();
            data.extend_from_slice(name.as_bytes());
            reply(out, option, rep::META_CONTEXT, &data);
            selected.push(Context { id, since });
        }

        if selecting && !selected.is_empty() {
            self.selected = Some((request.name, selected));
        }
        reply(out, option, rep::ACK, &[]);
    }

    fn export_flags(&self, export: &Export) -> u16 {
        let flags = export.flags(self.mode);
        if self.single_writer && !export.read_only {
            flags & !crate::wire::tflag::CAN_MULTI_CONN
        } else {
            flags
        }
    }

    fn send_info(&self, option: u32, request: &InfoRequest, export: &Export, out: &mut Output) {
        let mut data = info::EXPORT.to_be_bytes().to_vec();
        data.extend_from_slice(&export.size.to_be_bytes());
        data.extend_from_slice(&self.export_flags(export).to_be_bytes());
        reply(out, option, rep::INFO, &data);

        // Block sizes are sent even if they were not requested, because QEMU otherwise assumes different
        // ones.
        let mut data = info::BLOCK_SIZE.to_be_bytes().to_vec();
        for size in [BLOCK_SIZES.min, BLOCK_SIZES.preferred, BLOCK_SIZES.max] {
            data.extend_from_slice(&size.to_be_bytes());
        }
        reply(out, option, rep::INFO, &data);

        for (wanted, kind, text) in [
            (request.wants_name, info::NAME, &request.name),
            (request.wants_description, info::DESCRIPTION, &export.description),
        ] {
            if wanted && !text.is_empty() {
                let mut data = kind.to_be_bytes().to_vec();
                data.extend_from_slice(text.as_bytes());
                reply(out, option, rep::INFO, &data);
            }
        }
    }

    /// Ends the handshake. Contexts that were selected for another export do not apply.
    fn negotiated(&self, name: &str, export: Export) -> Step {
        let matching = self.selected.as_ref().filter(|(selected, _)| selected == name);
        let contexts = matching.map(|(_, contexts)| contexts.clone()).unwrap_or_default();
        Step::Transmission(Negotiated { mode: self.mode, contexts, export })
    }
}

pub(super) fn greet(out: &mut Output) {
    out.u64(wire::INIT);
    out.u64(wire::IHAVEOPT);
    out.u16(hello::FIXED_NEWSTYLE | hello::NO_ZEROES);
}

fn no_data(data: &[u8]) -> Result<(), Malformed> {
    if data.is_empty() { Ok(()) } else { Err(Malformed("the option takes no data")) }
}

/// Converts the length of server-generated data, which is always far below 4 GiB.
fn length(len: usize) -> u32 {
    u32::try_from(len).expect("option replies are far below 4 GiB")
}

pub(super) fn reply(out: &mut Output, option: u32, kind: u32, data: &[u8]) {
    out.u64(wire::OPTION_REPLY);
    out.u32(option);
    out.u32(kind);
    out.u32(length(data.len()));
    out.put(data);
}

/// Sends an error reply with a message.
pub(super) fn refuse(out: &mut Output, option: u32, code: u32, message: &str) {
    reply(out, option, code, truncate(message).as_bytes());
}

/// Truncates `message` to the protocol's maximum string length, at a character boundary.
pub(crate) fn truncate(message: &str) -> &str {
    &message[..message.floor_char_boundary(STRING_MAX)]
}

impl Refused {
    fn code(&self) -> u32 {
        match self.kind {
            RefusalKind::Unknown => rep::ERR_UNKNOWN,
            RefusalKind::Policy => rep::ERR_POLICY,
            RefusalKind::Shutdown => rep::ERR_SHUTDOWN,
        }
    }
}
