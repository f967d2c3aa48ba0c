//! The shim's event loop: one poll(2) call, with one handler for each event source.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::poll::{PollFlags, PollTimeout};
use skep_net::dns::Server;

use super::Shim;
use super::poll::{EventSource, PollSet};
use super::prober::Prober;
use super::run_state::Phase;
use crate::launch::Launch;
use crate::logs::LogStream;
use crate::records::state::{HealthResult, Status};
use crate::{files, kernel};

impl Shim {
    /// Supervises the container until its last run has ended.
    pub(super) fn run_event_loop(&mut self) {
        loop {
            if self.rules.is_build_step && !self.clients.iter().any(|client| client.first && !client.is_disconnected())
            {
                self.kill_all_processes();
            }
            for (source, events) in self.poll_events() {
                self.dispatch_event(source, events);
            }
            self.output.log.submit(&mut self.disk);
            self.expire_holds();
            self.clients.remove_disconnected();
            if self.handle_expired_timers() {
                return;
            }
        }
    }

    /// Waits for events.
    fn poll_events(&mut self) -> Vec<(EventSource, PollFlags)> {
        let should_trim_memory = self.trim_at.take_if(|at| *at <= Instant::now()).is_some();
        let mut poll_set = PollSet::default();
        poll_set.add(EventSource::Signals, Some(self.signals.as_fd()), PollFlags::POLLIN);
        poll_set.add(EventSource::Listener, Some(self.clients.listener()), PollFlags::POLLIN);
        let container_run = self.phase.current_run();
        if let Some(container_run) = container_run {
            if !self.output.has_backpressure(&self.clients) {
                for stream in [LogStream::Stdout, LogStream::Stderr] {
                    poll_set.add(EventSource::Output(stream), container_run.ends.output_fd(stream), PollFlags::POLLIN);
                }
            }
            poll_set.add(EventSource::Input, container_run.ends.pending_stdin_fd(), PollFlags::POLLOUT);
            poll_set.add(
                EventSource::Probe,
                container_run.prober.as_ref().and_then(Prober::probe_output_fd),
                PollFlags::POLLIN,
            );
        }
        poll_set.add(EventSource::Log, self.output.log.blocking_process_fd(), PollFlags::POLLOUT);
        poll_set.add(EventSource::Dns, self.dns.as_ref().map(AsFd::as_fd), PollFlags::POLLIN);
        poll_set.add(EventSource::Ports, self.ports.proxy_exit_fd(), PollFlags::POLLIN);
        poll_set.add(EventSource::Door, self.ports.pending_client_fd(), PollFlags::POLLIN);
        poll_set.add(EventSource::Disk, self.disk.completion_fd(), PollFlags::POLLIN);
        let input_is_full = container_run.is_some_and(|container_run| container_run.ends.input_is_full());
        for (index, client) in self.clients.iter().enumerate() {
            let mut flags = PollFlags::empty();
            if !(client.wants_stdin() && input_is_full) {
                flags |= PollFlags::POLLIN;
            }
            if client.has_pending_output() {
                flags |= PollFlags::POLLOUT;
            }
            poll_set.add(EventSource::Client(index), Some(client.as_fd()), flags);
        }
        let timeout = match self.next_timer_deadline() {
            None => PollTimeout::NONE,
            Some(deadline) => {
                let time_left = deadline.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
                PollTimeout::try_from(time_left).unwrap_or(PollTimeout::MAX)
            }
        };
        if should_trim_memory {
            // Release unused memory last, because any code executed afterwards is paged back in.
            kernel::trim_memory();
        }
        poll_set.poll(timeout)
    }

    /// The next timer deadline.
    fn next_timer_deadline(&self) -> Option<Instant> {
        let phase_deadlines = match &self.phase {
            Phase::Running(container_run) => {
                let active_prober = container_run.prober.as_ref().filter(|_| self.can_probe());
                [container_run.kill_at, active_prober.and_then(Prober::next_probe_deadline)]
            }
            Phase::Between(restart_at) => [Some(*restart_at), None],
            Phase::Beginning | Phase::Over => [None, None],
        };
        let helper_deadlines =
            [self.dns.as_ref().and_then(Server::next_deadline), self.ports.proxy_restart_deadline(), self.trim_at];
        phase_deadlines.into_iter().chain(helper_deadlines).chain([self.lease.kill_at]).flatten().min()
    }

    fn dispatch_event(&mut self, source: EventSource, events: PollFlags) {
        match source {
            EventSource::Signals => self.on_signals(),
            EventSource::Listener => self.clients.accept_pending(),
            EventSource::Output(stream) => {
                if let Some(container_run) = self.phase.current_run_mut() {
                    self.output.forward_output_burst(stream, &mut container_run.ends, &mut self.clients);
                }
            }
            EventSource::Log => self.output.log.flush(),
            EventSource::Input => {
                _ = self.phase.current_run_mut().map(|container_run| container_run.ends.flush_stdin())
            }
            EventSource::Probe => {
                _ = self
                    .phase
                    .current_run_mut()
                    .and_then(|container_run| container_run.prober.as_mut())
                    .map(Prober::read_probe_output)
            }
            EventSource::Dns => _ = self.dns.as_mut().map(|dns| dns.process_ready_events(Instant::now())),
            EventSource::Ports => self.ports.on_proxy_exit(&self.context),
            EventSource::Door => self.ports.start_proxy(&self.context),
            EventSource::Disk => self.on_disk_progress(),
            EventSource::Client(client_index) => {
                if events.contains(PollFlags::POLLOUT) {
                    self.clients.client_mut(client_index).flush();
                }
                if events.intersects(PollFlags::POLLIN | PollFlags::POLLHUP | PollFlags::POLLERR) {
                    self.handle_client_frames(client_index);
                }
            }
        }
    }

    /// Handles the shim's expired timers. Returns true if the container has exited and will not be restarted.
    fn handle_expired_timers(&mut self) -> bool {
        let now = Instant::now();
        let stop_deadline = self
            .phase
            .current_run_mut()
            .and_then(|container_run| container_run.kill_at.take_if(|deadline| now >= *deadline));
        if stop_deadline.or(self.lease.kill_at.take_if(|deadline| now >= *deadline)).is_some() {
            self.kill_all_processes();
        }
        if let Some(dns) = self.dns.as_mut()
            && dns.next_deadline().is_some_and(|deadline| now >= deadline)
        {
            dns.process_ready_events(now);
        }
        self.ports.restart_proxy_if_due(&self.context, now);
        if self.can_probe() {
            self.drive_health_probe(now);
        }
        match self.phase {
            Phase::Running(_) => false,
            Phase::Between(_) if self.is_stop_requested() => true,
            Phase::Between(restart_at) => now >= restart_at && !self.restart_container_process(),
            Phase::Beginning | Phase::Over => true,
        }
    }

    /// Whether a health probe may start. Probes wait until the disk thread has written the pending state and events, because a forked probe
    /// would inherit their file locks and could be frozen while holding them.
    fn can_probe(&self) -> bool {
        self.state.status == Status::Running && self.disk.is_complete(self.last_record)
    }

    /// Starts a probe that is due, and ends one that has timed out.
    fn drive_health_probe(&mut self, now: Instant) {
        let Some(container_run) = self.phase.current_run_mut() else { return };
        let Some(prober) = &mut container_run.prober else { return };
        prober.kill_probe_if_overdue(now);
        if !prober.is_due(now) {
            return;
        }
        // Reload launch.json each time: it is large and rarely needed.
        let Ok(mut launch_config) = Launch::load(&self.context.paths) else { return };
        self.secret_env.apply_to(&mut launch_config.container.process);
        let result = prober.start_probe(&launch_config.container, container_run.init);
        self.trim_at = Some(now);
        if let Some(result) = result {
            self.handle_probe_result(result);
        }
    }

    /// Handles a finished health probe.
    pub(super) fn handle_probe_result(&mut self, result: HealthResult) {
        let (Some(container_run), Some(health)) = (self.phase.current_run_mut(), self.state.health.as_mut()) else {
            return;
        };
        let Some(prober) = &mut container_run.prober else { return };
        let uptime = container_run.started_at.elapsed();
        let new_status = health.record_probe_result(&prober.check, result, uptime).then_some(health.status);
        prober.next = Instant::now() + health.next_probe_delay(&prober.check, uptime);
        let write_result = files::store_json_without_sync(&self.context.paths.health_file(), health);
        self.log_write_error(write_result);
        if let Some(status) = new_status {
            self.save_state_unsynced();
            self.emit_event(&format!("health_status: {}", status.as_str()), &[]);
        }
    }
}
