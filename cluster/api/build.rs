//! Generates the messages and services of `../proto`, without protoc.

use std::error::Error;
use std::io;

use tonic_prost_build::FileDescriptorSet;

const PROTOCOL: &str = "../proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PROTOCOL}");
    let mut files = std::fs::read_dir(PROTOCOL)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    Ok(generate(protox::compile(files, [PROTOCOL])?)?)
}

/// Writes the Rust code for `descriptors`.
fn generate(mut descriptors: FileDescriptorSet) -> io::Result<()> {
    // `SplicedAssignments` has the same wire format as `AssignmentsMessage`, but has parts that are encoded once for all nodes
    // (`src/spliced.rs`).
    let grpc_methods =
        descriptors.file.iter_mut().flat_map(|file| &mut file.service).flat_map(|service| &mut service.method);
    for method in grpc_methods.filter(|method| method.output_type() == ".skep.v1.AssignmentsMessage") {
        method.output_type = Some(".skep.v1.SplicedAssignments".to_owned());
    }
    // Secret payloads are shared rather than copied, and never printed (see the `Debug` impls in `src/redact.rs`).
    let secret_messages = ["BlobVersion", "AssignedBlob", "CreateBlobRequest", "UpdateBlobRequest"]
        .map(|name| format!(".skep.v1.{name}"));
    // A node stores this message as JSON.
    let serde_attributes = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
    let builder = tonic_prost_build::configure().type_attribute(".skep.v1.KeptVolumes", serde_attributes);
    let builder = builder.btree_map(".").skip_debug(&secret_messages).skip_debug([
        ".skep.v1.ImportCertificateRequest",
        ".skep.v1.NetworkKey",
        ".skep.v1.ProxyEntry",
        ".skep.v1.RouteAuthority",
        ".skep.v1.RouteCertificate",
        ".skep.v1.RepositoryAccess",
        ".skep.v1.TraefikConfig",
        ".skep.v1.VolumeStep",
    ]);
    let builder = secret_messages.iter().fold(builder, |builder, name| builder.bytes(format!("{name}.data")));
    // Layer data is large, so it is not copied.
    let builder = builder.bytes(".skep.v1.LayerPart.data").bytes(".skep.v1.TransferChunk.data");
    // Box these variants: each takes kilobytes, which would inflate every other variant, such as each of a network's
    // endpoints.
    let large_fields = [
        "Assignment.item.task",
        "Object.object.service",
        "Object.object.task",
        "Object.record",
        "Object.details",
        "Object.object.volume_operation",
        "Object.object.route_certificate",
    ];
    let builder = large_fields.iter().fold(builder, |builder, field| builder.boxed(format!(".skep.v1.{field}")));
    builder.codec_path("crate::codec::Protobuf").compile_fds(descriptors)
}
