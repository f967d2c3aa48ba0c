//! Generates the private protobuf types and the table of schema levels, by comparing the protocol with those of earlier releases.
#![allow(
    clippy::disallowed_methods,
    reason = "Cargo passes the output directory to build scripts in an environment \
                         variable"
)]

#[path = "../api/generator.rs"]
mod generator;
mod levels;
mod private_types;

use std::error::Error;

use protox::prost_reflect::DescriptorPool;

/// The directories in `tests/formats` with the protocols of earlier releases, oldest first. A release that extends the swarm's state must
/// add the previous release here.
const EARLIER_RELEASES: [&str; 4] = ["first", "second", "third", "fourth"];
/// The release from whose protocol `skep-cluster-api` is generated.
const PUBLIC_RELEASE: &str = "fourth";

fn main() -> Result<(), Box<dyn Error>> {
    let descriptors = generator::parse("proto")?;
    let current_pool = DescriptorPool::from_file_descriptor_set(descriptors.clone())?;
    let earlier_pools = EARLIER_RELEASES.into_iter().map(load_release).collect::<Result<Vec<_>, _>>()?;
    let levels_path = std::path::Path::new(&std::env::var("OUT_DIR")?).join("levels.rs");
    std::fs::write(levels_path, levels::generate_schema_tables(&current_pool, &earlier_pools)?)?;
    Ok(private_types::generate(descriptors, &current_pool, &load_release(PUBLIC_RELEASE)?)?)
}

fn load_release(name: &str) -> Result<DescriptorPool, Box<dyn Error>> {
    Ok(DescriptorPool::from_file_descriptor_set(generator::parse(&format!("tests/formats/{name}/wire"))?)?)
}
