//! The protobuf codecs of the administrative calls. They make every message [compatible](compat) with release 0.1.0.

use prost::bytes::{Buf, BufMut};
use prost::{DecodeError, Message, Name};
use schema::calls::Call;
use schema::compat;
use schema::reflect::{DynamicMessage, MessageDescriptor, descriptor};
use tonic::Status;
use tonic::codec::{DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Encodes messages of type `T`, and decodes those of type `U`.
pub struct Codec<T, U> {
    sent: Coder<T>,
    received: Coder<U>,
}

/// Encodes or decodes the messages of one type.
#[derive(Clone)]
pub struct Coder<M> {
    descriptor: MessageDescriptor,
    empty: fn(MessageDescriptor) -> M,
}

impl<T: Name + Default, U: Name + Default> Default for Codec<T, U> {
    fn default() -> Codec<T, U> {
        Codec {
            sent: Coder { descriptor: descriptor::<T>(), empty: |_| T::default() },
            received: Coder { descriptor: descriptor::<U>(), empty: |_| U::default() },
        }
    }
}

impl Codec<DynamicMessage, DynamicMessage> {
    /// Returns a client's codec for a call that is chosen at run time.
    #[must_use]
    pub fn of(call: &Call) -> Self {
        let coder = |descriptor| Coder { descriptor, empty: DynamicMessage::new };
        Codec { sent: coder(call.method.input()), received: coder(call.method.output()) }
    }
}

impl<T: Message + Clone + 'static, U: Message + Clone + 'static> tonic::codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Coder<T>;
    type Decoder = Coder<U>;

    fn encoder(&mut self) -> Coder<T> {
        self.sent.clone()
    }

    fn decoder(&mut self) -> Coder<U> {
        self.received.clone()
    }
}

/// gRPC specifies this code for a message that cannot be parsed.
pub(crate) fn malformed(error: DecodeError) -> Status {
    Status::internal(error.to_string())
}

impl<M: Message> Encoder for Coder<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, message: M, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&compat::to_send(&self.descriptor, &message.encode_to_vec()).map_err(malformed)?);
        Ok(())
    }
}

impl<M: Message> Decoder for Coder<M> {
    type Item = M;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        let encoded = compat::received(&self.descriptor, &buffer.copy_to_bytes(buffer.remaining()))
            .map_err(malformed)?;
        let mut message = (self.empty)(self.descriptor.clone());
        message.merge(&*encoded).map_err(malformed)?;
        Ok(Some(message))
    }
}
