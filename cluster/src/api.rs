//! The protobuf types and services, generated from `proto/`. Their documentation is in those files.

#![allow(missing_docs, clippy::all, clippy::pedantic, rustdoc::all)]

tonic::include_proto!("skep.v1");

/// Shows everything but the data, wherever such a message is printed with what holds it.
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
    UpdateBlobRequest { kind r#ref on_change annotations seen_version except_service_ids }
}
