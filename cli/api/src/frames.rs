//! Docker's stdout/stderr multiplexing (`stdcopy`): each frame has an 8-byte header, with the stream in the first byte
//! and the length in the last four.
//!
//! <https://docs.docker.com/reference/api/engine/version/v1.50/#tag/Container/operation/ContainerAttach>

use bytes::{BufMut, Bytes, BytesMut};

use crate::version::Version;

/// The content type of an unframed stream and, in older API versions, of all streams.
pub(crate) const RAW_STREAM: &str = "application/vnd.docker.raw-stream";

/// The stream that a frame belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Channel {
    Stdout = 1,
    Stderr = 2,
    /// An error from the daemon, not process output. Clients stop reading after it.
    Failure = 3,
}

/// How stdout and stderr are encoded on the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    /// Unframed: a terminal has a single output stream.
    Raw,
    /// Each chunk of output has a header with its stream and length.
    Multiplexed,
}

impl Framing {
    pub(crate) fn for_terminal(terminal: bool) -> Self {
        if terminal { Self::Raw } else { Self::Multiplexed }
    }

    /// The stream's content type. Before API 1.42, raw and multiplexed streams had the same content type.
    pub(crate) fn content_type(self, version: Version) -> &'static str {
        match self {
            Self::Multiplexed if version >= Version(42) => "application/vnd.docker.multiplexed-stream",
            Self::Raw | Self::Multiplexed => RAW_STREAM,
        }
    }

    pub(crate) fn encode_frame(self, channel: Channel, payload: &[u8]) -> Bytes {
        if self == Self::Raw {
            return Bytes::copy_from_slice(payload);
        }
        let mut frame = BytesMut::with_capacity(payload.len() + 8);
        // A single read or write is never 4 GiB long.
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        frame.put_u8(channel as u8);
        frame.put_bytes(0, 3);
        frame.put_u32(length);
        frame.put_slice(payload);
        frame.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiplexed_frame_has_stream_and_length_header_and_raw_has_none() {
        assert_eq!(&Framing::Multiplexed.encode_frame(Channel::Stderr, b"abc")[..], b"\x02\0\0\0\0\0\0\x03abc");
        assert_eq!(&Framing::Raw.encode_frame(Channel::Stderr, b"abc")[..], b"abc");
    }
}
