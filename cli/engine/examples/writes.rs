//! A benchmark of swarm state writes per second through one agent's socket: `writes ROOT RUN_ROOT CLIENTS SECONDS
//! [read]`. Each client creates configs in sequence, or creates one and reads it repeatedly. `make bench ONLY=writes`
//! runs it in its own lab.
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "this example is a command-line program, so it \
                         may read its arguments and print"
)]

use std::error::Error;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use skep_engine::Engine;
use skep_engine::docker::blob::{BlobSpec, Data};
use skep_engine::swarm::blobs::BlobKind;
use skep_runtime::Roots;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (root, run_root, clients, seconds, reads) = match arguments.as_slice() {
        [root, run_root, clients, seconds] => (root, run_root, clients, seconds, false),
        [root, run_root, clients, seconds, mode] if mode == "read" => (root, run_root, clients, seconds, true),
        _ => return Err("ROOT RUN_ROOT CLIENTS SECONDS [read]".into()),
    };
    let (clients, limit): (u32, u64) = (clients.parse()?, seconds.parse()?);
    let engine =
        Engine::new(Roots { root: PathBuf::from(root), run_root: PathBuf::from(run_root), ..Roots::default() });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let written = runtime.block_on(async {
        let end = Instant::now() + Duration::from_secs(limit);
        let clients = (0..clients).map(|client| run_client(&engine, client, end, reads));
        try_join_all(clients).await
    })?;
    println!("{}", written.iter().sum::<u64>() / limit.max(1));
    Ok(())
}

/// Returns the number of completed requests.
async fn run_client(engine: &Engine, client: u32, end: Instant, reads: bool) -> Result<u64, skep_engine::Error> {
    let (swarm, prefix) = (engine.swarm().await?, format!("bench-{}-{client}", std::process::id()));
    let (mut completed, mut id) = (0, None::<String>);
    while Instant::now() < end {
        match &id {
            Some(id) if reads => drop(swarm.get_secret_or_config(BlobKind::Config, id).await?),
            _ => {
                let name = Some(format!("{prefix}-{completed}"));
                let spec = BlobSpec { name, data: Some(Data(b"bench".to_vec())), ..BlobSpec::default() };
                id = Some(swarm.create_blob(BlobKind::Config, &spec).await?);
            }
        }
        completed += 1;
    }
    Ok(completed)
}
