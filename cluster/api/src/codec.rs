//! The protobuf codec for gRPC, with small initial buffers. `build.rs` configures all services to use it.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// Initial buffer size; it fits most messages and grows for others. Tonic allocates 8 KiB twice at each end of a call,
/// which makes glibc consolidate and sort its free chunks first. The smaller size gives 16 concurrent writers about 9 %
/// more writes.
const BUFFER_BYTES: usize = 512;
/// Bytes of a stream batched per send; the same as tonic's default.
const BATCH_BYTES: usize = 32 << 10;

/// Tonic's protobuf codec with smaller initial buffers.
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
