//! The protobuf codec for gRPC, with small initial buffers. `build.rs` configures all services to use it.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// Room for most messages; it grows for the others. For 8 KiB, which tonic takes twice at each end of a call, glibc first merges and
/// sorts all that was freed. This gives 16 concurrent writers about 9 % more writes.
const BUFFER_BYTES: usize = 512;
/// So much of a stream is sent at once, as by tonic itself.
const BATCH_BYTES: usize = 32 << 10;

/// Tonic's own, with buffers that begin small.
pub(crate) struct Protobuf<Sent, Received>(PhantomData<(Sent, Received)>);

impl<Sent, Received> Default for Protobuf<Sent, Received> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<Sent: Message + 'static, Received: Message + Default + 'static> Codec for Protobuf<Sent, Received> {
    type Encode = Sent;
    type Decode = Received;
    type Encoder = ProstEncoder<Sent>;
    type Decoder = ProstDecoder<Received>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, BATCH_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, BATCH_BYTES))
    }
}
