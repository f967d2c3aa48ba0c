//! Generates the library's protobuf types from the last protocol that was public.

mod generator;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    Ok(generator::generate(generator::parse("../tests/formats/fourth/wire")?, tonic_prost_build::configure())?)
}
