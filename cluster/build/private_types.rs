//! Generates the messages, enums and services that differ from the public ones, for `src/proto.rs`.

use std::collections::BTreeSet;

use protox::prost_reflect::{DescriptorPool, Kind, ServiceDescriptor};
use tonic_prost_build::FileDescriptorSet;

pub(crate) fn generate(
    mut descriptors: FileDescriptorSet,
    current: &DescriptorPool,
    public: &DescriptorPool,
) -> std::io::Result<()> {
    let mut builder = tonic_prost_build::configure();
    for file in current.files() {
        let messages = file.messages().map(|it| (it.name().to_owned(), Kind::Message(it)));
        let enums = file.enums().map(|it| (it.name().to_owned(), Kind::Enum(it)));
        for (name, _) in messages.chain(enums).filter(|(_, kind)| is_public_type(kind, public)) {
            builder = builder.extern_path(format!(".skep.v1.{name}"), format!("crate::api::{name}"));
        }
    }
    // The executor fills in and stores these.
    for name in ["KeptVolumes", "FoundVolume", "FoundMount"] {
        builder = builder.type_attribute(format!(".skep.v1.{name}"), "#[non_exhaustive]");
    }
    let attributes = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
    builder = builder.type_attribute(".skep.v1.KeptVolumes", attributes);
    let private_services = Vec::from_iter(current.services().filter(|service| !is_public_service(service, public)));
    for file in &mut descriptors.file {
        file.service.retain(|service| private_services.iter().any(|it| it.name() == service.name()));
        // The comments are indexed by the positions of the services.
        file.source_code_info = None;
    }
    crate::generator::generate(descriptors, builder)
}

/// Whether a type, and every type that it contains, is the same in the public protocol.
fn is_public_type(kind: &Kind, public: &DescriptorPool) -> bool {
    let (mut pending, mut visited) = (vec![kind.clone()], BTreeSet::new());
    while let Some(kind) = pending.pop() {
        let is_same = match kind {
            Kind::Message(message) if visited.insert(message.full_name().to_owned()) => {
                pending.extend(message.fields().map(|field| field.kind()));
                let public_message = public.get_message_by_name(message.full_name());
                public_message.is_some_and(|it| it.descriptor_proto() == message.descriptor_proto())
            }
            Kind::Enum(values) => {
                let public_enum = public.get_enum_by_name(values.full_name());
                public_enum.is_some_and(|it| it.enum_descriptor_proto() == values.enum_descriptor_proto())
            }
            _ => true,
        };
        if !is_same {
            return false;
        }
    }
    true
}

fn is_public_service(service: &ServiceDescriptor, public: &DescriptorPool) -> bool {
    let mut messages = service.methods().flat_map(|method| [method.input(), method.output()]);
    let public_service = public.get_service_by_name(service.full_name());
    public_service.is_some_and(|it| it.service_descriptor_proto() == service.service_descriptor_proto())
        && messages.all(|message| is_public_type(&Kind::Message(message), public))
}
