//! `compose up` without `--detach`: starts the containers while it watches them, and decides when to stop them and with which exit code.

use std::pin::pin;

use anyhow::{Context, Result};
use futures::future::{self, FutureExt};
use skep_compose::Project;
use skep_compose::model::Condition;
use skep_engine::Engine;
use skep_engine::host::compose::{Member, Start};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};

use super::logs::LogPrinter;
use super::style::print_progress;
use super::watch::{Report, Watcher};
use crate::args::compose::Up as Flags;

/// Docker Compose's exit code after SIGINT and also after SIGTERM.
const INTERRUPTED: i32 = 130;

/// Why `up` ends.
enum End<'a> {
    /// The start has failed, or all watched containers have exited.
    ByItself,
    /// This container has exited with this code, and a flag makes that end the others.
    Aborted(&'a Member, i32),
    Signalled,
    /// The output cannot be shown any more.
    Output(Result<()>),
}

struct Session<'a> {
    engine: &'a Engine,
    project: &'a Project,
    containers: &'a [Member],
    args: &'a Flags,
    signals: [Signal; 2],
    reports: mpsc::UnboundedReceiver<Report<'a>>,
    /// The first exit code of the service that `--exit-code-from` names.
    selected_code: Option<i32>,
}

/// Starts the containers, and shows the output of the watched ones until they exit or the user interrupts.
pub(super) async fn run_attached(
    engine: &Engine,
    project: &Project,
    containers: &[Member],
    start: &Start,
    args: &Flags,
) -> Result<i32> {
    let signals = [signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
    let watched: Vec<&Member> =
        containers.iter().filter(|member| is_watched(project, containers, member, args)).collect();
    let is_shown = |member: &Member| is_shown(project, member, args);
    let printer =
        LogPrinter::new(watched.iter().copied().filter(|member| is_shown(member)), &args.lines, args.timestamps);
    let ((report_sender, reports), (over_sender, is_over)) = (mpsc::unbounded_channel(), watch::channel(false));
    let mut watchers = Vec::new();
    for member in watched {
        let printer = is_shown(member).then_some(&printer);
        watchers.push(Watcher::begin(engine, member, printer, report_sender.clone(), is_over.clone()).await?);
    }
    drop(report_sender);
    let mut session = Session { engine, project, containers, args, signals, reports, selected_code: None };
    let control = session.start_and_stop(start).inspect(|_| _ = over_sender.send(true));
    let (end, _) = future::join(control, future::join_all(watchers)).await;
    while let Some(report) = session.reports.recv().await {
        session.take_note(report);
    }
    match end? {
        End::Signalled => Ok(INTERRUPTED),
        End::Aborted(_, code) => Ok(session.selected_code.unwrap_or(code)),
        End::ByItself => Ok(session.selected_code.unwrap_or_default()),
        End::Output(result) => result.map(|()| session.selected_code.unwrap_or_default()),
    }
}

impl<'a> Session<'a> {
    async fn start_and_stop(&mut self, options: &Start) -> Result<End<'a>> {
        let Self { engine, project, containers, .. } = *self;
        let mut start = pin!(future::maybe_done(engine.start_services(project, containers, options, &print_progress)));
        let (mut has_started, mut has_watchers) = (false, true);
        let end = loop {
            if has_started && !has_watchers {
                return Ok(End::ByItself);
            }
            tokio::select! {
                () = &mut start, if !has_started => match start.as_mut().output_mut() {
                    Some(Ok(())) => has_started = true,
                    _ => break End::ByItself,
                },
                report = self.reports.recv(), if has_watchers => match report.map(|report| self.take_note(report)) {
                    Some(Some(end)) => break end,
                    Some(None) => {}
                    None => has_watchers = false,
                },
                () = next_signal(&mut self.signals) => {
                    eprintln!("Gracefully stopping... (press Ctrl+C again to force)");
                    break End::Signalled;
                }
            }
        };
        options.interrupt.cancel();
        start.as_mut().await;
        // After a failed start the containers keep running for diagnosis, unless a flag says that nobody is going to look.
        let was_forced = (self.aborts() || !matches!(end, End::ByItself)) && self.stop().await?;
        match (end, start.take_output().unwrap_or(Ok(()))) {
            (End::Signalled, _) => Ok(End::Signalled),
            _ if was_forced => Ok(End::Signalled),
            // The services that had not started were cut short, so no exit code is the result of the project.
            (end @ End::Aborted(member, code), result) => result
                .map(|()| end)
                .with_context(|| format!("{} exited with code {code} before all services had started", member.name())),
            (end, result) => Ok(result.map(|()| end)?),
        }
    }

    /// Records a watcher's report, and says whether it ends `up`.
    fn take_note(&mut self, report: Report<'a>) -> Option<End<'a>> {
        let (member, code) = match report {
            Report::Exit(member, code) => (member, code),
            Report::Ended(result) => return Some(End::Output(result)),
        };
        let is_selected = self.args.exit_code_from.as_ref() == Some(&member.service);
        self.selected_code = self.selected_code.or(is_selected.then_some(code));
        let success_aborts = !self.args.abort_on_container_failure && (is_selected || !self.is_awaited(member));
        (self.aborts() && (code != 0 || success_aborts)).then_some(End::Aborted(member, code))
    }

    fn aborts(&self) -> bool {
        self.args.abort_on_container_exit || self.args.abort_on_container_failure || self.args.exit_code_from.is_some()
    }

    /// Whether another service waits for this one to complete.
    fn is_awaited(&self, member: &Member) -> bool {
        let services = self.containers.iter().filter_map(|other| self.project.services.get(&other.service));
        services
            .filter_map(|service| service.depends_on.get(&member.service))
            .any(|it| it.condition == Condition::Completed)
    }

    /// Stops the containers; if the command names services, only theirs. A signal kills them instead, and makes this return true.
    async fn stop(&mut self) -> Result<bool> {
        let mut current = self.engine.list_project_containers(&self.project.name)?;
        current.retain(|member| {
            self.containers.iter().any(|own| own.container.id == member.container.id)
                && (self.args.create.services.is_empty()
                    || is_watched(self.project, self.containers, member, self.args))
        });
        let members: Vec<&Member> = current.iter().collect();
        tokio::select! {
            result = self.engine.stop_members(self.project, &members, self.args.timeout, &print_progress) => Ok(result.map(|()| false)?),
            () = next_signal(&mut self.signals) => Ok(self.engine.kill_members(&members, "KILL", &print_progress).await.map(|()| true)?),
        }
    }
}

async fn next_signal([interrupt, terminate]: &mut [Signal; 2]) {
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Whether the container's exit can end `up`. As in Docker Compose, those of the named services can, or else those whose logs it shows.
fn is_watched(project: &Project, containers: &[Member], member: &Member, args: &Flags) -> bool {
    let is_shown = |member: &Member| is_shown(project, member, args);
    match args.create.services.as_slice() {
        _ if args.exit_code_from.as_ref() == Some(&member.service) || is_shown(member) => true,
        [] => !containers.iter().any(is_shown),
        named_services => named_services.contains(&member.service),
    }
}

/// Whether `up` prints the container's output.
fn is_shown(project: &Project, member: &Member, args: &Flags) -> bool {
    let (service, named_services) = (&member.service, &args.create.services);
    let is_selected = named_services.is_empty() || named_services.contains(service) || args.attach_dependencies;
    let is_shown =
        if args.attach.is_empty() { is_selected && shows_logs(project, member) } else { args.attach.contains(service) };
    is_shown && !args.no_attach.contains(service)
}

pub(super) fn shows_logs(project: &Project, member: &Member) -> bool {
    project.services.get(&member.service).is_some_and(|definition| definition.attach != Some(false))
}
