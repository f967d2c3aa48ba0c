//! `Debug` for the messages that hold secrets.

/// Implements `Debug` so that a message's secret data is omitted wherever the message is printed, including inside another message.
macro_rules! hide_data {
    ($($name:ident { $($field:ident)* })*) => {$(
        impl std::fmt::Debug for crate::$name {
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
    ImportCertificateRequest { host }
    NetworkKey { number made_at_ns }
    ProxyEntry { key }
    RepositoryAccess { url }
    TraefikConfig {}
    VolumeStep { action operation }
    UpdateBlobRequest { kind r#ref on_change annotations seen_version except_service_ids }
}
