//! Assignments with parts that are encoded once for all nodes.

use crate::AssignmentsMessage;

/// An encoded [`AssignmentsMessage`] that contains only changes. It is not an `Arc<[u8]>`, because a `Weak` would keep those bytes
/// allocated.
pub type EncodedChanges = std::sync::Arc<Vec<u8>>;

/// An [`AssignmentsMessage`] whose trailing changes are already encoded. Protobuf merges concatenated messages,
/// appending their repeated fields.
#[derive(Debug, Default)]
pub struct SplicedAssignments {
    /// The assignments message. On the receiving node, it includes the shared changes too.
    pub message: AssignmentsMessage,
    /// Assignment changes that several nodes receive. They are encoded as protobuf once, and appended to each node's `message`.
    pub shared: Vec<EncodedChanges>,
}

impl SplicedAssignments {
    /// Creates an assignments message that is followed by already encoded changes.
    pub fn new(message: AssignmentsMessage, shared_changes: Vec<EncodedChanges>) -> Self {
        Self { message, shared: shared_changes }
    }
}

impl prost::Message for SplicedAssignments {
    fn encode_raw(&self, buffer: &mut impl bytes::BufMut) {
        prost::Message::encode_raw(&self.message, buffer);
        for encoded_changes in &self.shared {
            bytes::BufMut::put_slice(buffer, encoded_changes.as_slice());
        }
    }

    fn merge_field(
        &mut self,
        field_number: u32,
        wire_type: prost::encoding::WireType,
        buffer: &mut impl bytes::Buf,
        context: prost::encoding::DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        prost::Message::merge_field(&mut self.message, field_number, wire_type, buffer, context)
    }

    fn encoded_len(&self) -> usize {
        prost::Message::encoded_len(&self.message) + self.shared.iter().map(|changes| changes.len()).sum::<usize>()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}
