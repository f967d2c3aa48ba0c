//! `service port-forward`.

use std::io::ErrorKind;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use skep_common::blocking::run_blocking;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixStream};
use tokio::task::JoinSet;

use crate::args::service::PortForward;
use crate::context::{self, Node};
use crate::format::output;
use crate::{failure, remote};

/// The maximum number of concurrent connections to one port of a remote client. Further ones wait in the listen queue. macOS allows a
/// process only 256 descriptors by default.
const CLIENT_CONNECTIONS_MAX: usize = 200;

#[derive(Clone)]
struct Target {
    node: Node,
    task: String,
    port: u16,
}

/// Implements `skep service port-forward`.
pub(crate) fn forward_task_ports(node: &Node, args: &PortForward) -> Result<i32> {
    context::block_on(async {
        // Fail now if a port is unreachable, instead of when the first client connects.
        for port in &args.ports {
            drop(node.engine().swarm().await?.connect_to_task(&args.task, port.port).await?);
        }
        let mut listener_tasks = JoinSet::new();
        for port in &args.ports {
            let listen_error = || format!("cannot listen on {}", port.listen);
            let target = Target { node: node.clone(), task: args.task.clone(), port: port.port };
            let address = if remote::is_active() {
                let address = remote::listen(port.listen).with_context(listen_error)?;
                listener_tasks.spawn(forward_client_connections(address, target));
                address
            } else {
                let listener = TcpListener::bind(port.listen).await.with_context(listen_error)?;
                let address = listener.local_addr()?;
                listener_tasks.spawn(forward_local_connections(listener, target));
                address
            };
            output::print_line(format!("Forwarding from {address} -> {}", port.port))?;
        }
        while let Some(join_result) = listener_tasks.join_next().await {
            join_result.context("a listener task failed")??;
        }
        Ok(0)
    })
}

/// Accepts and forwards connections for as long as it is polled.
async fn forward_local_connections(listener: TcpListener, target: Target) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let accept_result = listener.accept().await;
        while connections.try_join_next().is_some() {}
        match accept_result {
            Ok((stream, _)) => {
                stream.set_nodelay(true)?;
                connections.spawn(forward_connection(stream, target.clone()));
            }
            // The client aborted the connection.
            Err(error) if matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error).context("cannot accept connections"),
        }
    }
}

/// Forwards connections when the command is run remotely with `--host`. The listening socket is then on the client's host, not on this
/// manager.
async fn forward_client_connections(address: SocketAddr, target: Target) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CLIENT_CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let accept_result = run_blocking(move || remote::accept(address)).await?;
        let stream = accept_result.context("cannot accept connections")?;
        stream.set_nonblocking(true)?;
        connections.spawn(forward_connection(UnixStream::from_std(stream)?, target.clone()));
    }
}

/// Forwards one connection to the task. Its failure does not affect other connections.
async fn forward_connection(stream: impl AsyncRead + AsyncWrite + Unpin + Send, target: Target) {
    let forward_future = async {
        // A separate connection to the agent, so that a client that stops reading does not block others.
        let tunnel = target.node.engine().swarm().await?.connect_to_task(&target.task, target.port).await?;
        anyhow::Ok(tunnel.forward(stream).await.map_err(skep_engine::Error::from)?)
    };
    if let Err(error) = forward_future.await {
        eprintln!("{}", failure::to_printable_failure(&error).message);
    }
}
