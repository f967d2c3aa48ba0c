//! The protobuf types and services, generated from `proto/`. Their documentation is in those files.

#![allow(missing_docs, clippy::all, clippy::pedantic, rustdoc::all)]

tonic::include_proto!("skep.v1");

/// An [`AssignmentsMessage`] that has nothing but changes, encoded. Not `Arc<[u8]>`, whose memory a `Weak` would hold.
pub(crate) type EncodedChanges = std::sync::Arc<Vec<u8>>;

/// An [`AssignmentsMessage`] whose trailing changes are already encoded. Protobuf merges concatenated messages,
/// appending their repeated fields.
#[derive(Debug, Default)]
pub struct SplicedAssignments {
    /// On the receiving side, the whole message.
    pub(crate) message: AssignmentsMessage,
    /// Encoded changes that are also sent to other nodes.
    pub(crate) shared: Vec<EncodedChanges>,
}

impl prost::Message for SplicedAssignments {
    fn encode_raw(&self, buffer: &mut impl bytes::BufMut) {
        prost::Message::encode_raw(&self.message, buffer);
        for changes in &self.shared {
            bytes::BufMut::put_slice(buffer, changes.as_slice());
        }
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: prost::encoding::WireType,
        buffer: &mut impl bytes::Buf,
        context: prost::encoding::DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        prost::Message::merge_field(&mut self.message, tag, wire_type, buffer, context)
    }

    fn encoded_len(&self) -> usize {
        prost::Message::encoded_len(&self.message) + self.shared.iter().map(|changes| changes.len()).sum::<usize>()
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Omits the data wherever such a message is printed, including inside another message.
macro_rules! hide_data {
    ($($name:ident { $($field:ident)* })*) => {$(
        impl std::fmt::Debug for $name {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.debug_struct(stringify!($name))$(.field(stringify!($field), &self.$field))*.finish_non_exhaustive()
            }
        }
    )*};
}

hide_data! {
    BlobVersion { number created_at_ns }
    AssignedBlob { kind id version number name is_template }
    CreateBlobRequest { kind annotations template_driver }
    NetworkKey { number made_at_ns }
    ProxyEntry { key }
    RepositoryAccess { url }
    VolumeStep { action operation }
    UpdateBlobRequest { kind r#ref on_change annotations seen_version except_service_ids }
}
