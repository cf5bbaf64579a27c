//! The protobuf codec of a call that is chosen at run time.

use prost::{DecodeError, Message};
use schema::calls::Call;
use schema::reflect::{DynamicMessage, MessageDescriptor};
use tonic::Status;
use tonic::codec::{DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Encodes the requests of one call, and decodes its responses.
#[derive(Clone)]
pub struct Codec {
    response: MessageDescriptor,
}

impl Codec {
    /// Returns a client's codec for `call`.
    #[must_use]
    pub fn of(call: &Call) -> Codec {
        Codec { response: call.method.output() }
    }
}

impl tonic::codec::Codec for Codec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Codec;
    type Decoder = Codec;

    fn encoder(&mut self) -> Codec {
        self.clone()
    }

    fn decoder(&mut self) -> Codec {
        self.clone()
    }
}

/// gRPC specifies this code for a message that cannot be parsed.
pub(crate) fn malformed(error: DecodeError) -> Status {
    Status::internal(error.to_string())
}

impl Encoder for Codec {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for Codec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        DynamicMessage::decode(self.response.clone(), buffer).map(Some).map_err(malformed)
    }
}
