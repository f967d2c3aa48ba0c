//! A full-screen terminal for `ui`.
//!
//! The terminal is in raw mode and on the alternate screen. On a slow connection, frames are skipped instead of
//! delayed, and keys are still read.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, kill, raise};
use nix::unistd::Pid;
use ratatui::{Frame, Terminal};

use super::canvas::Canvas;
use super::keys::{Key, KeyDecoder};
use super::raw::RawTerminal;
use super::signals::{DefaultAction, Signals, default_action};
use super::sink::Sink;

/// Switches to the alternate screen, clears it and hides the cursor. Also resets the character set and mouse reporting,
/// which a killed program may have left changed.
const ENTER: &[u8] = b"\x1b[?1049h\x1b[0m\x1b(B\x1b[?1000;1002;1003l\x1b[2J\x1b[?25l";
/// Restores the main screen and the cursor.
const LEAVE: &[u8] = b"\x1b[0m\x1b[?25h\x1b[?1049l";
/// Milliseconds after which a lone escape byte counts as the Escape key.
const ESCAPE_MS: u8 = 50;
/// On leaving, milliseconds to wait for the terminal to accept more of the remaining output.
const DRAIN_TIMEOUT_MS: u16 = 500;
/// Buffer size for one read.
const READ_SIZE: usize = 1024;
/// Maximum bytes kept of a child's stderr.
const STDERR_BYTES_MAX: u64 = 4096;

/// A user input event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InputEvent {
    /// A key was pressed.
    Key(Key),
    /// The window was resized or needs a redraw.
    Window,
    /// This signal ends the process.
    End(i32),
}

/// A full-screen terminal. Dropping it restores the terminal.
pub(crate) struct Screen {
    canvas: Terminal<Canvas>,
    is_coloured: bool,
    sink: Sink,
    keys: KeyDecoder,
    signals: Arc<Signals>,
    raw: Arc<RawTerminal>,
}

/// The outcome of a child process that was given the terminal.
#[derive(Debug)]
pub(crate) struct ChildOutcome {
    pub status: ExitStatus,
    /// What the child process wrote to stderr.
    pub stderr: String,
}

impl Screen {
    /// Takes over the terminal on stdin and stdout.
    ///
    /// # Errors
    /// There is no terminal.
    pub(crate) fn open(signals: Arc<Signals>, is_coloured: bool) -> io::Result<Self> {
        let stdout_sink = Sink::new(io::stdout().as_fd())?;
        let raw_terminal =
            Arc::new(RawTerminal::enter_raw_mode(io::stdin().as_fd())?.ok_or(io::ErrorKind::NotConnected)?);
        restore_on_panic(Arc::clone(&raw_terminal));
        let mut screen = Self {
            canvas: new_blank_terminal(is_coloured),
            is_coloured,
            sink: stdout_sink,
            keys: KeyDecoder::default(),
            signals,
            raw: raw_terminal,
        };
        screen.enter_alternate_screen()?;
        Ok(screen)
    }

    fn enter_alternate_screen(&mut self) -> io::Result<()> {
        self.raw.make_raw()?;
        self.canvas = new_blank_terminal(self.is_coloured);
        self.sink.write(ENTER)
    }

    /// Restores the terminal; output that it does not accept in time is dropped.
    fn leave_alternate_screen(&mut self) {
        self.sink.write(LEAVE).ok();
        while let Some(fd) = self.sink.fd_awaiting_writability() {
            let mut poll_fds = [PollFd::new(fd, PollFlags::POLLOUT)];
            if !matches!(poll(&mut poll_fds, PollTimeout::from(DRAIN_TIMEOUT_MS)), Ok(1..)) {
                break;
            }
            self.sink.flush().ok();
        }
        self.raw.restore_previous_mode();
    }

    /// Whether the last frame has been fully written to the terminal; otherwise a new frame would only be queued.
    pub(crate) fn is_ready_to_draw(&self) -> bool {
        self.sink.pending_bytes() == 0
    }

    /// Draws a frame over the last one.
    ///
    /// # Errors
    /// Writing to the terminal fails.
    pub(crate) fn draw_frame(&mut self, render_frame: impl FnOnce(&mut Frame<'_>)) -> io::Result<()> {
        let Ok(_) = self.canvas.draw(render_frame);
        let bytes = std::mem::take(&mut self.canvas.backend_mut().bytes);
        self.sink.write(&bytes)
    }

    /// Waits for input, for `wakeup_fd` to become readable, or until another frame can be drawn.
    ///
    /// # Errors
    /// Terminal I/O fails.
    pub(crate) fn wait_for_input(&mut self, wakeup_fd: BorrowedFd<'_>) -> io::Result<Vec<InputEvent>> {
        let stdin = io::stdin();
        let mut poll_fds = vec![
            PollFd::new(stdin.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.signals.as_fd(), PollFlags::POLLIN),
            PollFd::new(wakeup_fd, PollFlags::POLLIN),
        ];
        poll_fds.extend(self.sink.fd_awaiting_writability().map(|fd| PollFd::new(fd, PollFlags::POLLOUT)));
        match poll(&mut poll_fds, PollTimeout::NONE) {
            // EINTR after the process was stopped: the pending signal is handled below.
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let has_input = poll_fds.first().and_then(PollFd::revents).is_some_and(|events| !events.is_empty());
        self.sink.flush()?;
        let mut input_events = self.handle_pending_signals()?;
        if has_input {
            input_events.extend(self.read_key_events()?);
        }
        Ok(input_events)
    }

    fn handle_pending_signals(&mut self) -> io::Result<Vec<InputEvent>> {
        let mut input_events = Vec::new();
        while let Some(signal) = self.signals.next_pending_signal() {
            match (Signal::try_from(signal), default_action(signal)) {
                (Ok(Signal::SIGCHLD), _) => {}
                (Ok(Signal::SIGCONT), _) => {
                    // Set up the screen again, because the shell used the terminal while this process was stopped.
                    self.enter_alternate_screen()?;
                    input_events.push(InputEvent::Window);
                }
                (_, DefaultAction::Nothing) => input_events.push(InputEvent::Window),
                (_, DefaultAction::Stop) => {
                    self.suspend_until_resumed()?;
                    input_events.push(InputEvent::Window);
                }
                (_, DefaultAction::End) => input_events.push(InputEvent::End(signal)),
            }
        }
        Ok(input_events)
    }

    fn read_key_events(&mut self) -> io::Result<Vec<InputEvent>> {
        let stdin = io::stdin();
        let mut buffer = [0; READ_SIZE];
        // Bypass the buffer of `Stdin`, which would swallow input meant for another process.
        let count = match rustix::io::read(&stdin, &mut buffer) {
            Ok(count) => count,
            Err(rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => return Ok(Vec::new()),
            // Treat a terminal hangup as EOF.
            Err(_) => 0,
        };
        if count == 0 {
            return Ok(vec![InputEvent::End(Signal::SIGHUP as i32)]);
        }
        let mut keys = self.keys.decode_bytes(buffer.get(..count).unwrap_or_default());
        // The rest of an escape sequence follows immediately. Poll only stdin here, or a steady stream of updates would
        // delay the key.
        if self.keys.has_incomplete_sequence() {
            let mut poll_fds = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
            if !matches!(poll(&mut poll_fds, PollTimeout::from(ESCAPE_MS)), Ok(1..)) {
                keys.extend(self.keys.finish_incomplete_sequence());
            }
        }
        let mut input_events = Vec::new();
        for key in keys {
            if key == Key::Ctrl('z') {
                self.suspend_until_resumed()?;
                input_events.push(InputEvent::Window);
            } else {
                input_events.push(InputEvent::Key(key));
            }
        }
        Ok(input_events)
    }

    /// Suspends this process, giving the terminal to the shell until it is resumed.
    fn suspend_until_resumed(&mut self) -> io::Result<()> {
        self.leave_alternate_screen();
        self.signals.suspend_process_group()?;
        self.enter_alternate_screen()
    }

    /// Runs a child process that has the terminal until it exits.
    ///
    /// # Errors
    /// The child process cannot be started.
    pub(crate) fn run_child(&mut self, command: &mut Command) -> io::Result<ChildOutcome> {
        self.leave_alternate_screen();
        let outcome = self.spawn_and_wait(command);
        self.enter_alternate_screen()?;
        outcome
    }

    fn spawn_and_wait(&self, command: &mut Command) -> io::Result<ChildOutcome> {
        // A memfd, because a pipe could be held open by processes that outlive the child.
        let mut stderr_file = File::from(memfd_create(c"said", MFdFlags::MFD_CLOEXEC)?);
        command.stderr(stderr_file.try_clone()?);
        let status = self.wait_for_child(self.signals.with_signals_unblocked(|| command.spawn())??)?;
        stderr_file.rewind()?;
        let mut bytes = Vec::new();
        stderr_file.take(STDERR_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(ChildOutcome { status, stderr: String::from_utf8_lossy(&bytes).into_owned() })
    }

    /// Waits for the child to exit. It gets keyboard signals directly, and must exit before this process does.
    fn wait_for_child(&self, mut child: Child) -> io::Result<ExitStatus> {
        let child_pid = Pid::from_raw(i32::try_from(child.id()).unwrap_or(i32::MAX));
        let mut termination_signal = None;
        loop {
            if let Some(status) = child.try_wait()? {
                // Raise the termination signal again, so that the main loop's next poll sees it.
                termination_signal.map(raise).transpose()?;
                return Ok(status);
            }
            match poll(&mut [PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE) {
                Ok(_) | Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
            while let Some(signal) = self.signals.next_pending_signal() {
                if let Ok(signal @ (Signal::SIGTERM | Signal::SIGHUP)) = Signal::try_from(signal) {
                    // Send SIGHUP, because interactive shells ignore SIGTERM.
                    kill(child_pid, Signal::SIGHUP).ok();
                    termination_signal = Some(signal);
                }
            }
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        self.leave_alternate_screen();
    }
}

fn new_blank_terminal(is_coloured: bool) -> Terminal<Canvas> {
    let Ok(terminal) = Terminal::new(Canvas::new(is_coloured));
    terminal
}

/// Installs a panic hook that restores the terminal. A panic aborts without running destructors, and its message would be lost with the
/// alternate screen.
fn restore_on_panic(raw_terminal: Arc<RawTerminal>) {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic_info| {
        io::stdout().write_all(LEAVE).and_then(|()| io::stdout().flush()).ok();
        raw_terminal.restore_previous_mode();
        previous_hook(panic_info);
    }));
}
