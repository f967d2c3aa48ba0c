//! `service port-forward`.

use std::io::ErrorKind;

use anyhow::{Context, Result};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::args::service::PortForward;
use crate::context::{self, Node};
use crate::failure;
use crate::format::output;

/// `service port-forward`
pub(crate) fn forward_task_ports(node: &Node, args: &PortForward) -> Result<i32> {
    context::block_on(async {
        // Fail now if a port is unreachable, instead of when the first client connects.
        for port in &args.ports {
            drop(node.engine().swarm().await?.connect_to_task(&args.task, port.port).await?);
        }
        let mut listening = JoinSet::new();
        for port in &args.ports {
            let listener = TcpListener::bind(port.listen).await;
            let listener = listener.with_context(|| format!("cannot listen on {}", port.listen))?;
            output::print_line(format!("Forwarding from {} -> {}", listener.local_addr()?, port.port))?;
            listening.spawn(accept_and_forward_connections(node.clone(), args.task.clone(), listener, port.port));
        }
        while let Some(ended) = listening.join_next().await {
            ended.context("a listener task failed")??;
        }
        Ok(0)
    })
}

/// Accepts and forwards connections for as long as it is polled. A failed connection does not affect the others.
async fn accept_and_forward_connections(node: Node, task: String, listener: TcpListener, port: u16) -> Result<()> {
    let mut open = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while open.try_join_next().is_some() {}
        match accepted {
            Ok((stream, _)) => {
                let (node, task) = (node.clone(), task.clone());
                open.spawn(async move {
                    if let Err(error) = forward_connection_to_task(&node, &task, stream, port).await {
                        eprintln!("{}", failure::to_printable_failure(&error).message);
                    }
                });
            }
            // The client aborted the connection.
            Err(error) if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error).context("cannot accept connections"),
        }
    }
}

async fn forward_connection_to_task(node: &Node, task: &str, stream: TcpStream, port: u16) -> Result<()> {
    // A separate connection to the agent, so that a client that stops reading does not block others.
    let tunnel = node.engine().swarm().await?.connect_to_task(task, port).await?;
    stream.set_nodelay(true)?;
    Ok(tunnel.forward(stream).await.map_err(skep_engine::Error::from)?)
}
