//! `ui`: a live terminal UI for the swarm or this host's containers.
//!
//! ```text
//! engine → Feed ─FeedUpdate→ Model ─draw_frame→ Screen     Feed: async, reads what the Subscription names
//!           ↑                 ↑ │                          Model: pure, one for each session
//!           │              keys │                          UiThread: waits for keys and updates
//!           └──Subscription─────┘
//! ```
//!
//! The UI is event-driven: the screen is redrawn only after input or a change of the data. Only the problem list and resource usage are
//! polled.

mod change;
mod draw;
mod feed;
mod model;
mod problems;
mod snapshot;
mod view;

use std::io::{IsTerminal, Read, stdin, stdout};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use tokio::sync::{mpsc, watch};

use self::change::Change;
use self::feed::{Feed, UpdateSender};
use self::model::{Action, FeedUpdate, Model, Subscription};
use self::view::{Object, Scope, Tone, View};
use crate::args::system::Ui;
use crate::context::{self, Node};
use crate::terminal::{self, InputEvent, Screen, Signals};
use crate::{docker_host, failure};

/// Capacity of the queue of updates for the UI thread.
const UPDATES_MAX: usize = 64;
/// Capacity of the queue of user-requested changes, which wait while an earlier one is applied.
const CHANGES_MAX: usize = 16;
/// Starts bash if the image has it, otherwise sh.
const SHELL_SCRIPT: &str = "command -v bash >/dev/null 2>&1 && exec bash; exec sh";

/// Runs `skep ui`.
pub(super) fn run_terminal_ui(node: &Node, args: &Ui) -> Result<i32> {
    if !stdin().is_terminal() || !stdout().is_terminal() {
        bail!("'skep ui' needs a terminal: without one, see 'skep service ps' and 'skep ps'");
    }
    // Block signals before the async runtime starts its threads, which would otherwise receive them.
    let signals = Arc::new(Signals::block_with_sigchld()?);
    context::block_on(async {
        // Cancel safe: `choose_swarm_or_host` only reads state.
        let (scope, notice) = tokio::select! {
            found = choose_swarm_or_host(node, args.local) => found?,
            signal = signals.wait_for_termination() => return Ok(128 + signal),
        };
        let mut model = Model::new(scope, args.allow_changes);
        model.notice = notice.map(|notice| (Tone::Busy, notice));
        let (subscription_tx, subscription_rx) = watch::channel(model.subscription());
        let (change_tx, change_rx) = mpsc::channel(CHANGES_MAX);
        let (update_tx, update_rx) = mpsc::channel(UPDATES_MAX);
        let (wakeup_tx, wakeup_rx) = UnixStream::pair().context("socketpair failed")?;
        wakeup_tx.set_nonblocking(true)?;
        wakeup_rx.set_nonblocking(true)?;
        let data_feed = Feed {
            node: node.clone(),
            scope,
            subscription: subscription_rx,
            sender: UpdateSender { updates: update_tx, bell: wakeup_tx },
        };
        let ui_thread =
            UiThread { node: node.clone(), model, want: subscription_tx, order: change_tx, update_rx, rung: wakeup_rx };
        let ui_signals = Arc::clone(&signals);
        let ui_task = skep_common::blocking::spawn_blocking(move || ui_thread.run_event_loop(ui_signals));
        let ui_closed = || data_feed.sender.updates.closed();
        // Cancel safe: the UI has closed.
        let fetch_task = async {
            tokio::select! {
                () = data_feed.fetch_subscribed_data() => {}
                () = ui_closed() => {}
            }
        };
        // Requested changes run to completion (an interrupted restart would leave a container stopped), unless a signal
        // arrives after the UI has closed.
        let apply_task = async {
            tokio::select! {
                apply_result = data_feed.apply_changes(change_rx) => apply_result.map(|()| None),
                signal = async { ui_closed().await; signals.wait_for_termination().await } => Ok(Some(128 + signal)),
            }
        };
        let (ui_result, (), apply_result) = tokio::join!(ui_task, fetch_task, apply_task);
        let code = ui_result.context("the UI thread failed")??;
        Ok(apply_result?.unwrap_or(code))
    })
}

/// Whether to show the swarm or the host, and a notice if this node is in a swarm that it cannot show.
async fn choose_swarm_or_host(node: &Node, is_local: bool) -> Result<(Scope, Option<String>)> {
    node.runtime()?;
    if is_local || !node.engine().is_in_swarm() {
        return Ok((Scope::Machine, None));
    }
    let info = async { node.engine().swarm().await?.info().await };
    Ok(match info.await {
        Ok(info) if info.control_available => (Scope::Swarm, None),
        Ok(_) => {
            (Scope::Machine, Some("this node is a worker: run 'skep ui' on a manager to see the swarm".to_owned()))
        }
        Err(error) => (Scope::Machine, Some(failure::format_error_chain(&error.into()))),
    })
}

/// The UI thread's state: the model, and the channels for subscriptions, changes and updates.
struct UiThread {
    node: Node,
    model: Model,
    want: watch::Sender<Subscription>,
    order: mpsc::Sender<Change>,
    update_rx: mpsc::Receiver<FeedUpdate>,
    /// The wakeup socket, which becomes readable when updates for the UI thread are pending.
    rung: UnixStream,
}

impl UiThread {
    /// Runs the event loop until the user quits or a signal arrives. Returns the exit code.
    fn run_event_loop(mut self, signals: Arc<Signals>) -> Result<i32> {
        let is_coloured = std::env::var_os("NO_COLOR").is_none();
        let mut screen = Screen::open(signals, is_coloured).context("cannot set up the terminal")?;
        self.fit_to_terminal();
        let mut needs_redraw = true;
        loop {
            if needs_redraw && screen.is_ready_to_draw() {
                screen
                    .draw_frame(|frame| draw::draw_frame(frame, &self.model))
                    .context("cannot draw on the terminal")?;
                needs_redraw = false;
            }
            let input_events = screen.wait_for_input(self.rung.as_fd()).context("cannot read from the terminal")?;
            needs_redraw |= self.drain_updates() || !input_events.is_empty();
            for input in input_events {
                if let Some(code) = self.handle_input(input, &mut screen) {
                    return Ok(code);
                }
            }
            self.want.send_if_modified(|current_subscription| {
                let new_subscription = self.model.subscription();
                let has_changed = *current_subscription != new_subscription;
                *current_subscription = new_subscription;
                has_changed
            });
        }
    }

    /// Applies pending updates, and returns whether there were any.
    fn drain_updates(&mut self) -> bool {
        let mut wakeup_bytes = [0; UPDATES_MAX];
        while matches!((&self.rung).read(&mut wakeup_bytes), Ok(1..)) {}
        // Read at most `UPDATES_MAX` updates, the channel's capacity. That covers every update sent before the wakeup bytes were read
        // above. Any later update wakes the UI event loop again.
        let updates: Vec<FeedUpdate> =
            std::iter::from_fn(|| self.update_rx.try_recv().ok()).take(UPDATES_MAX).collect();
        let has_updates = !updates.is_empty();
        self.model.apply_updates(updates);
        has_updates
    }

    /// Handles one input. Returns the exit code if it ends the UI.
    fn handle_input(&mut self, input: InputEvent, screen: &mut Screen) -> Option<i32> {
        let pressed_key = match input {
            InputEvent::Key(pressed_key) => pressed_key,
            InputEvent::End(signal) => return Some(128 + signal),
            InputEvent::Window => {
                self.fit_to_terminal();
                return None;
            }
        };
        match self.model.handle_key_press(pressed_key) {
            Some(Action::Quit) => return Some(0),
            Some(Action::Shell(object)) => {
                if let Err(error) = self.open_container_shell(&object, screen) {
                    self.model.notice = Some((Tone::Bad, failure::format_error_chain(&error)));
                }
                self.fit_to_terminal();
            }
            Some(Action::Change(change)) => self.queue_change(change),
            None => {}
        }
        None
    }

    fn queue_change(&mut self, change: Change) {
        if self.order.try_send(change).is_err() {
            self.model.notice = Some((Tone::Bad, "too many changes are pending: try again".to_owned()));
        }
    }

    fn fit_to_terminal(&mut self) {
        if let Some((rows, _)) = terminal::terminal_size() {
            self.model.set_window_height(usize::from(rows));
        }
    }

    /// Opens a shell in a child process, which gets the terminal and its signals as if started from a shell.
    fn open_container_shell(&mut self, object: &Object, screen: &mut Screen) -> Result<()> {
        let mut command = Command::new(context::current_binary()?);
        command.args(self.node.child_process_flags());
        docker_host::force_local_target(&mut command);
        if object.view != View::Containers {
            command.arg("service");
        }
        command.args(["exec", "-it", &object.id, "sh", "-c", SHELL_SCRIPT]);
        let child = screen.run_child(&mut command).context("cannot start a shell")?;
        let last_line = child.stderr.lines().rfind(|line| !line.trim().is_empty());
        if let Some(last_line) = last_line.filter(|_| !child.status.success()) {
            self.model.notice = Some((Tone::Bad, view::strip_control_sequences(last_line.as_bytes())));
        }
        Ok(())
    }
}
