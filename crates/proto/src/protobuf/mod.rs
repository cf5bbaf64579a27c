//! Lets ordinary Rust types be fields of generated protobuf messages.
//!
//! A row of the metadata therefore has a `VolumeId` instead of a number. The schema's `rows/values.proto` declares the
//! encoding of each such type, and [`impl_message!`](crate::impl_message!) implements it.

mod sorted;
mod values;

pub use sorted::{Sorted, SortedMap, SortedSet};

/// Returns the error for a field whose value the type `name` cannot have.
#[allow(deprecated, reason = "prost has no other constructor for the errors of a hand-written message")]
pub fn invalid(name: &str) -> prost::DecodeError {
    prost::DecodeError::new(format!("invalid {name}"))
}

/// Implements `prost::Message` for a type that has a `Default`.
///
/// Each field has its number, its module of `prost::encoding`, an expression that reads it, and a closure-like rule that
/// stores a decoded value. That rule can refuse the value by applying `?` to an `Option`.
#[macro_export]
macro_rules! impl_message {
    ($this:ident: $type:ty {
        $($number:literal: $encoding:ident = $get:expr, |$value:ident: $wire:ty| $set:expr;)+
    }) => {
        impl prost::Message for $type {
            fn encode_raw(&self, buffer: &mut impl prost::bytes::BufMut) {
                let $this = self;
                $(prost::encoding::$encoding::encode($number, &$get, buffer);)+
            }

            fn merge_field(
                &mut self,
                number: u32,
                wire_type: prost::encoding::WireType,
                buffer: &mut impl prost::bytes::Buf,
                context: prost::encoding::DecodeContext,
            ) -> std::result::Result<(), prost::DecodeError> {
                match number {
                    $($number => {
                        fn store($this: &mut $type, $value: $wire) -> Option<()> {
                            $set;
                            Some(())
                        }
                        let mut value = <$wire>::default();
                        prost::encoding::$encoding::merge(wire_type, &mut value, buffer, context)?;
                        store(self, value).ok_or_else(|| $crate::protobuf::invalid(stringify!($type)))
                    })+
                    _ => prost::encoding::skip_field(wire_type, number, buffer, context),
                }
            }

            fn encoded_len(&self) -> usize {
                let $this = self;
                [$(prost::encoding::$encoding::encoded_len($number, &$get)),+].iter().sum()
            }

            fn clear(&mut self) {
                *self = Self::default();
            }
        }
    };
}
