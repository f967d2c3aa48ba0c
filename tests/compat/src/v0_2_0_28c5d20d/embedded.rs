//! Starts a container that can use the Engine API, and creates a swarm whose agent is this program.
#![allow(clippy::disallowed_methods, reason = "a program reads its arguments")]

use std::error::Error;
use std::process::ExitCode;

use skep_engine::Engine;
use skep_engine::containers::CreateContainer;
use skep_engine::docker::swarm::InitRequest;
use skep_engine::swarm::AgentProgram;
use skep_runtime::Roots;

fn main() -> Result<ExitCode, Box<dyn Error>> {
    // This comes before any thread is started, so `main` cannot be a `#[tokio::main]`.
    if let Some(code) = skep_engine::dispatch() {
        return Ok(ExitCode::from(code as u8));
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let Ok([address, root, run_root, cgroup_parent]) = <[String; 4]>::try_from(arguments) else {
        return Err("usage: embedded ADDRESS ROOT RUN_ROOT CGROUP_PARENT".into());
    };
    let engine = Engine::new(Roots { root: root.into(), run_root: run_root.into(), cgroup_parent });
    let runtime = tokio::runtime::Runtime::new()?;

    let body = serde_json::from_value(serde_json::json!({
        "Image": "busybox",
        "Cmd": ["sleep", "1000"],
        "HostConfig": {"Binds": [format!("{}/docker.sock:/var/run/docker.sock", engine.roots().run_root.display())]},
    }))?;
    let id = runtime.block_on(engine.create_container(CreateContainer { body, ..Default::default() }))?.id;
    engine.start_container(&id)?;
    println!("{id}");

    let agent = AgentProgram { path: std::env::current_exe()?, log_level: "info".to_owned() };
    let request = InitRequest { advertise_addr: address, listen_addr: "0.0.0.0:2377".to_owned(), ..Default::default() };
    runtime.block_on(engine.swarm_init(&request, &agent))?;
    Ok(ExitCode::SUCCESS)
}
