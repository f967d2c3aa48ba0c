//! `dashboard`: serves the swarm's web dashboard, in the foreground.

use std::net::{SocketAddr, TcpListener};
use std::path::{self, PathBuf};

use anyhow::{Context, Result, bail};
use skep_api::{Listening, ServeOptions, TcpClients};
use skep_dashboard::{Certificate, Token};
use skep_engine::host::properties::hostname;

use super::api;
use crate::args::system::Dashboard;
use crate::context::{self, Node};
use crate::format::output;
use crate::parse::listen::Address;

/// Where the dashboard listens, and how clients authenticate.
struct DashboardListener {
    listening: Listening,
    tcp: TcpClients,
    /// The token that clients must present. It is `None` for a Unix socket, whose file mode controls access.
    token: Option<Token>,
    /// Connection instructions to print for the user.
    instructions: String,
}

/// Implements `skep dashboard`.
pub(super) fn serve_dashboard(node: &Node, args: &Dashboard) -> Result<i32> {
    node.engine().require_root()?;
    context::install_tls_provider();
    context::block_on(async {
        let swarm = node.engine().swarm().await?;
        let swarm_info = swarm.info().await?;
        if !swarm_info.control_available {
            // This request fails with the usual "not a swarm manager" error if this node is not a manager.
            swarm.networks().await?;
        }
        let listener = match &args.listen {
            Some(Address::Tcp(address)) => {
                listen_tcp(*address, swarm_info.node_addr.as_deref().unwrap_or_default(), args)?
            }
            Some(Address::Unix(path)) => listen_unix(path.clone(), args)?,
            None => listen_unix(node.engine().roots().run_root.join("dashboard.sock"), args)?,
        };
        let serve_options = ServeOptions {
            group: api::resolve_socket_gid(args.group.as_deref())?,
            mode: 0o660,
            tcp: listener.tcp,
            idle: None,
        };
        let dashboard = skep_dashboard::Dashboard {
            engine: node.engine().clone(),
            may_change: args.allow_changes,
            token: listener.token,
            load_pull_options: context::pull_options,
        };
        let shutdown = api::shutdown_signal()?;
        output::print(&listener.instructions)?;
        Ok(skep_dashboard::serve(dashboard, listener.listening, &serve_options, shutdown).await?)
    })?;
    Ok(0)
}

/// Listens on a Unix socket. Anyone who can open it has access; remote users forward it over SSH.
fn listen_unix(path: PathBuf, args: &Dashboard) -> Result<DashboardListener> {
    if args.tlscert.is_some() || args.tlskey.is_some() {
        bail!("--tlscert and --tlskey are for --listen tcp://ADDRESS:PORT: a unix socket does not use TLS");
    }
    let path = path::absolute(&path).with_context(|| format!("{} cannot be made an absolute path", path.display()))?;
    let instructions = format!(
        "The dashboard is at {path}. To see it from your own machine, run there\n\n    \
         ssh -N -L 8080:{path} {host}\n\nand open http://localhost:8080\n",
        path = path.display(),
        host = hostname()
    );
    Ok(DashboardListener { listening: Listening::Unix(path), tcp: TcpClients::Nobody, token: None, instructions })
}

/// Listens on TCP. Anyone with the printed URL, which contains the token, has access.
fn listen_tcp(address: SocketAddr, node_address: &str, args: &Dashboard) -> Result<DashboardListener> {
    if args.group.is_some() {
        bail!("--group is for a unix socket: over TCP, the token controls access");
    }
    let listener = TcpListener::bind(address).with_context(|| format!("cannot listen on tcp://{address}"))?;
    let url_address =
        reachable_address(listener.local_addr().context("cannot get the listening socket's address")?, node_address);
    let server_cert = match (&args.tlscert, &args.tlskey) {
        (Some(certificate), Some(key)) => Some(Certificate::read(certificate, key)?),
        (None, None) if address.ip().is_loopback() => None,
        (None, None) => Some(Certificate::self_signed(vec![hostname(), url_address.ip().to_string()])?),
        _ => bail!("--tlscert and --tlskey must be used together"),
    };
    let token = Token::random();
    let scheme = if server_cert.is_some() { "https" } else { "http" };
    let mut instructions = format!("The dashboard is at\n\n    {scheme}://{url_address}/?token={}\n\n", token.as_str());
    if let Some(fingerprint) = server_cert.as_ref().and_then(|server_cert| server_cert.fingerprint.as_ref()) {
        instructions += &format!(
            "The certificate is self-signed, so your browser will show a warning (use --tlscert and --tlskey to \
             provide your own).\nCheck that its SHA-256 fingerprint is\n\n    {fingerprint}\n\n"
        );
    }
    let tcp_clients = TcpClients::Asked(server_cert.map(|server_cert| server_cert.identity));
    Ok(DashboardListener {
        listening: Listening::Open(listener.into()),
        tcp: tcp_clients,
        token: Some(token),
        instructions,
    })
}

/// The address to print for a listener: for a wildcard address, the node's swarm address.
fn reachable_address(listen_address: SocketAddr, node_address: &str) -> SocketAddr {
    let ip = listen_address.ip();
    let reachable_ip = if ip.is_unspecified() { node_address.parse().unwrap_or(ip) } else { ip };
    SocketAddr::new(reachable_ip, listen_address.port())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn args(certificate: Option<&str>) -> Dashboard {
        let (tlscert, tlskey) = (certificate.map(Into::into), None);
        Dashboard { allow_changes: false, group: None, listen: None, tlscert, tlskey }
    }

    #[test]
    fn dashboard_url_replaces_a_wildcard_with_the_node_address() {
        let at =
            |listening: &str, node_address| reachable_address(listening.parse().unwrap(), node_address).to_string();
        assert_eq!(at("0.0.0.0:8443", "10.0.0.1"), "10.0.0.1:8443");
        assert_eq!(at("[::]:8443", "10.0.0.1"), "10.0.0.1:8443");
        assert_eq!(at("0.0.0.0:8443", ""), "0.0.0.0:8443");
        assert_eq!(at("127.0.0.1:8443", "10.0.0.1"), "127.0.0.1:8443");
    }

    #[test]
    fn dashboard_on_tcp_needs_a_token_and_uses_tls_except_on_loopback() {
        let loopback = listen_tcp("127.0.0.1:0".parse().unwrap(), "", &args(None)).unwrap();
        let token = loopback.token.unwrap();
        assert!(
            loopback.instructions.contains("http://127.0.0.1:")
                && loopback.instructions.contains(&format!("/?token={}\n", token.as_str()))
        );
        assert_eq!(loopback.tcp, TcpClients::Asked(None));
        let open = listen_tcp("0.0.0.0:0".parse().unwrap(), "127.0.0.1", &args(None)).unwrap();
        assert!(
            open.instructions.contains("https://127.0.0.1:") && open.instructions.contains("fingerprint"),
            "{}",
            open.instructions
        );
        assert!(open.token.is_some() && matches!(open.tcp, TcpClients::Asked(Some(_))));
        let half = listen_tcp("127.0.0.1:0".parse().unwrap(), "", &args(Some("/a.pem"))).map(drop).unwrap_err();
        assert!(half.to_string().contains("must be used together"));
        assert!(listen_unix("/d.sock".into(), &args(Some("/a.pem"))).is_err());
        assert!(listen_unix("/d.sock".into(), &args(None)).unwrap().instructions.contains("ssh -N -L 8080:/d.sock "));
    }
}
