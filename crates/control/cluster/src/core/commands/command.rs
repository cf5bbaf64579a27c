//! The commands that are replicated through the Raft log.
//!
//! Applying a command is deterministic: the proposer supplies the time and all random values. A metad that cannot decode
//! a command must stop, because skipping it would make its state diverge.
//!
//! An encoded command begins with its *feature level*, the number of the oldest set of formats that knows it. A metad
//! can therefore tell a command of a newer release from a corrupt one.

use crate::core::commands::op::Op;
use crate::registry::REGISTERED;
use crate::stored::{DECODER, LogEntry, Requester};
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};
use proto::RequestId;
use proto::compat::{FeatureLevel, SUPPORTED};
use schema::strict::Unreadable;

/// One entry of the Raft log.
#[derive(Clone, PartialEq, Debug)]
pub struct Command {
    /// The proposer's wall clock in Unix milliseconds. It is used for dates, never for durations or
    /// consistency.
    pub at_ms: u64,
    /// The cluster's uptime in milliseconds, as the proposer counts it. Timers run on this clock.
    pub uptime_ms: u64,
    /// The client's request ID. If it is set, the response is cached and returned again for duplicates.
    pub request: Option<RequestId>,
    /// Who requested the operation. `None` if the cluster acts by itself.
    pub caller: Option<Requester>,
    /// The operation to apply.
    pub op: Op,
}

/// A log entry cannot be decoded. The metad must stop, because it cannot follow the log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The command has this feature level, which is too high or too low.
    #[error(
        "command has feature level {0}, but this metadata server supports levels {SUPPORTED}; install the release that the \
         other metadata servers run"
    )]
    Level(FeatureLevel),
    /// The body is not a valid command.
    #[error("malformed or unknown command: {0}")]
    Malformed(#[from] Unreadable),
}

impl Command {
    /// Encodes the command for the Raft log.
    pub fn encode(&self) -> Vec<u8> {
        let Command { at_ms, uptime_ms, request, .. } = *self;
        let entry = LogEntry { at_ms, uptime_ms, request, caller: self.caller.clone(), op: self.op.to_any() };
        let mut bytes = Vec::new();
        encode_varint(self.op.level().0.into(), &mut bytes);
        entry.encode(&mut bytes).expect("a vector grows as needed");
        bytes
    }

    /// Decodes a Raft log entry.
    ///
    /// # Errors
    ///
    /// Fails if the entry is malformed or has an unknown feature level. The caller must then stop.
    pub fn decode(mut bytes: &[u8]) -> Result<Command, DecodeError> {
        let level = decode_varint(&mut bytes).map_err(Unreadable::from)?;
        let level = FeatureLevel(level.try_into().unwrap_or(u16::MAX));
        if !(FeatureLevel::FIRST..=SUPPORTED.max).contains(&level) {
            return Err(DecodeError::Level(level));
        }
        let LogEntry { at_ms, uptime_ms, request, caller, op } = DECODER.decode(bytes)?;
        let invalid = || Unreadable(format!("{} is not a valid operation", op.type_name()));
        let op = REGISTERED.decode_op(&op).ok_or_else(invalid)?;
        Ok(Command { at_ms, uptime_ms, request, caller, op })
    }
}
