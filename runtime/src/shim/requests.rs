//! Handlers for client requests on the shim's control socket.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use skep_net::dns::Server;

use super::run_state::Phase;
use super::{Shim, start};
use crate::error::{Error, Result};
use crate::error_chain::DisplayChain;
use crate::kernel::Namespace;
use crate::kernel::cgroup::Paths as Cgroup;
use crate::kernel::{fence, process, sys};
use crate::launch::Launch;
use crate::lifecycle::start::DnsSockets;
use crate::records::state::Status;
use crate::streams::control::{Request, kind};

impl Shim {
    /// Adds the clients that connected before the container started, and handles their requests.
    pub(super) fn add_early_clients(&mut self, waiting_clients: Vec<(UnixStream, Request)>) {
        for (stream, request) in waiting_clients {
            if let Some(index) = self.clients.add_backpressure_client(stream) {
                self.on_request(index, request);
            }
        }
    }

    /// Reads and handles a client's frames, and handles its disconnection.
    pub(super) fn handle_client_frames(&mut self, client_index: usize) {
        let had_stdin = self.clients.client_mut(client_index).wants_stdin();
        for (frame_kind, payload) in self.clients.client_mut(client_index).read() {
            match frame_kind {
                kind::REQUEST => match serde_json::from_slice::<Request>(&payload) {
                    Ok(request) => self.on_request(client_index, request),
                    Err(_) => self
                        .clients
                        .client_mut(client_index)
                        .send_final_frame(kind::REFUSED, b"this shim does not know the request"),
                },
                kind::STDIN if !had_stdin && !self.clients.client_mut(client_index).wants_stdin() => {}
                kind::STDIN if payload.is_empty() && self.rules.stdin_once => self.close_container_stdin(),
                kind::STDIN => {
                    if let Some(container_run) = self.phase.current_run_mut() {
                        container_run.ends.write_stdin(&payload);
                    }
                }
                kind::WINDOW => {
                    if let [rows_high, rows_low, columns_high, columns_low] = payload[..] {
                        self.resize_terminal(
                            u16::from_be_bytes([rows_high, rows_low]),
                            u16::from_be_bytes([columns_high, columns_low]),
                        )
                        .ok();
                    }
                }
                kind::KEEPALIVE => self.on_keepalive(client_index),
                kind::LEAVE => {
                    self.clients.client_mut(client_index).detach();
                    self.emit_event("detach", &[]);
                }
                _ => {}
            }
        }
        let client = self.clients.client_mut(client_index);
        if client.is_disconnected() && client.wants_stdin() && self.rules.stdin_once {
            self.close_container_stdin();
        }
        self.thaw_if_released_by(client_index);
    }

    fn on_request(&mut self, client_index: usize, request: Request) {
        if request == Request::Hold && (self.state.status != Status::Paused || self.is_frozen_by_client()) {
            return self.freeze_for_client(client_index);
        }
        let is_lease_renewal = self.state.leased && matches!(request, Request::Lease { until_ms: Some(_) });
        let mut response = Vec::new();
        let request_result = match &request {
            Request::Attach { .. } => {
                self.emit_event("attach", &[]);
                None
            }
            Request::Wait { .. } => None,
            Request::Stop { signal, timeout, for_removal } => {
                self.state.stopped_by_user = true;
                self.is_being_removed |= for_removal;
                self.stop_container(*signal, *timeout);
                self.save_state();
                None
            }
            Request::Kill { signal } => {
                self.signal_container(*signal);
                if [libc::SIGKILL, self.rules.stop_signal].contains(signal) {
                    self.state.stopped_by_user = true;
                    self.save_state();
                }
                Some(Ok(()))
            }
            Request::Pause => Some(self.set_container_frozen(true).inspect(|()| self.emit_event("pause", &[]))),
            Request::Unpause => Some(self.set_container_frozen(false).inspect(|()| self.emit_event("unpause", &[]))),
            // A container that the user has paused stays paused after this client's `Hold` request ends.
            Request::Hold => return self.clients.client_mut(client_index).send_final_frame(kind::DONE, b""),
            Request::Resize { rows, columns } => Some(self.resize_terminal(*rows, *columns)),
            Request::Reload => Some(Launch::load(&self.context.paths).map(|launch| self.rules.policy = launch.restart)),
            Request::Names => Some(self.reload_dns().map(|ports| response.extend(ports))),
            Request::Files { source, sizes, signals } => Some(self.replace_memory_files(source, sizes, signals)),
            Request::SecretVariable { name } => {
                Some(self.secret_env.value(name).map(|value| response.extend(value.bytes())))
            }
            Request::Lease { until_ms } => Some(self.set_lease(*until_ms)),
        };
        let client = self.clients.client_mut(client_index);
        client.request = Some(request);
        match request_result {
            None => {}
            Some(Ok(())) if is_lease_renewal => client.send_final_frame(kind::DONE, &response),
            Some(Ok(())) => self.reply_when_recorded(client_index, kind::DONE, response),
            Some(Err(error)) => client.send_final_frame(kind::REFUSED, DisplayChain(&error).to_string().as_bytes()),
        }
    }

    /// Reloads the DNS server for the container's current networks. Returns its ports as JSON.
    fn reload_dns(&mut self) -> Result<Vec<u8>> {
        let launch_config = Launch::load(&self.context.paths)?;
        let no_dns_error = || Error::InvalidConfig("the container has no embedded DNS server".to_owned());
        let config = start::dns_config(launch_config.dns.as_ref().ok_or_else(no_dns_error)?);
        match &mut self.dns {
            Some(server) => server.replace_config(config),
            None => {
                let Namespace::Path(namespace) = &launch_config.container.namespaces.network else {
                    return Err(no_dns_error());
                };
                let sockets = DnsSockets::open(namespace)?;
                let server = Server::new(config, sockets.udp.into(), sockets.tcp.into());
                self.dns = Some(server.map_err(|error| Error::InvalidConfig(DisplayChain(&error).to_string()))?);
            }
        }
        let ports = self
            .dns
            .as_ref()
            .map(Server::ports)
            .transpose()
            .map_err(Error::syscall_error("read a socket's address"))?;
        Ok(serde_json::to_vec(&ports).unwrap_or_default())
    }

    /// Replaces the contents of the in-memory files, now and for later runs, and signals the program.
    fn replace_memory_files(&mut self, source: &Path, sizes: &[Option<u64>], signals: &[Option<i32>]) -> Result<()> {
        let read_error = || Error::syscall_error("read the contents of the in-memory files");
        self.files = File::open(source)
            .and_then(|updates_file| self.files.with_updates(updates_file, sizes))
            .map_err(read_error())?;
        let contents = self.files.read().map_err(read_error())?;
        let mut signals_to_send = BTreeSet::new();
        let rewrite_result =
            match self.phase.current_run().and_then(|container_run| container_run.memory_files.as_ref()) {
                Some(files) => files.rewrite_changed_files(&contents, |index| {
                    signals_to_send.extend(signals.get(index).copied().flatten())
                }),
                None => Ok(()),
            };
        // Signal the container even if one in-memory file could not be written, because the other files have changed.
        signals_to_send.into_iter().for_each(|signal| self.signal_container(signal));
        rewrite_result.map_err(Error::syscall_error("write a secret or config to tmpfs"))
    }

    fn close_container_stdin(&mut self) {
        if let Some(container_run) = self.phase.current_run_mut() {
            container_run.ends.close_stdin_after_flush();
        }
    }

    fn resize_terminal(&mut self, rows: u16, columns: u16) -> Result<()> {
        match &self.phase {
            Phase::Running(container_run) => {
                container_run.ends.resize(rows, columns).map_err(Error::syscall_error("resize the terminal"))?;
                self.emit_event("resize", &[("height", &rows.to_string()), ("width", &columns.to_string())]);
                Ok(())
            }
            Phase::Beginning | Phase::Between(_) | Phase::Over => Ok(()),
        }
    }

    /// Stops the program: sends the stop signal, then SIGKILL after the timeout.
    pub(super) fn stop_container(&mut self, signal: Option<i32>, timeout: Option<i64>) {
        let signal = signal.unwrap_or(self.rules.stop_signal);
        self.signal_container(signal);
        if signal != libc::SIGKILL
            && let Some(container_run) = self.phase.current_run_mut()
        {
            let grace_period = u64::try_from(timeout.unwrap_or(self.rules.stop_timeout)).ok().map(Duration::from_secs);
            // A deadline that overflows the clock means no deadline.
            container_run.kill_at = grace_period.and_then(|grace_period| Instant::now().checked_add(grace_period));
        }
        self.thaw_if_frozen();
    }

    /// Sends a signal to the container's main process, if it is running.
    pub(super) fn signal_container(&mut self, signal: i32) {
        let Some(container_run) = self.phase.current_run() else { return };
        match container_run.fence_pid {
            // The PID cannot have been reused: only this process can reap it.
            None => sys::kill(container_run.init.pid, signal).ok(),
            // Resume the fence process too: while stopped, it would not propagate the container's exit.
            Some(fence_pid) => {
                process::signal_unless_reaped(container_run.init, signal).and(sys::kill(fence_pid, libc::SIGCONT)).ok()
            }
        };
        self.emit_event("kill", &[("signal", &signal.to_string())]);
        if signal == libc::SIGKILL {
            self.thaw_if_frozen();
        }
    }

    /// Kills every process at the end of a grace period.
    pub(super) fn kill_all_processes(&mut self) {
        self.signal_container(libc::SIGKILL);
        if self.phase.current_run().is_some() {
            fence::kill_container(None, Cgroup::find(&self.rules.cgroup).ok().as_ref());
        }
    }
}
