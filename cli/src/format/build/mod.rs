//! Shows BuildKit build progress as Docker does: as a live terminal display or as plain lines.

mod plain;
mod screen;
mod steps;

use std::io::IsTerminal;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Result, bail};
use jiff::Timestamp;
use skep_engine::host::images::BuildProgress;

use self::plain::PlainRenderer;
use self::screen::Screen;
use self::steps::Steps;

/// Displays the progress of one build on stderr.
pub(crate) struct BuildDisplay(Mutex<ProgressState>);

struct ProgressState {
    steps: Steps,
    renderer: Renderer,
}

enum Renderer {
    Plain(PlainRenderer),
    Screen(Screen),
    /// Raw JSON, one line per update.
    Raw,
    /// Prints only build errors, and no progress.
    Quiet,
}

impl BuildDisplay {
    /// Takes Docker's `--progress` modes: `auto`, `plain`, `tty`, `rawjson` or `quiet`.
    ///
    /// # Errors
    /// The `tty` renderer is requested, but stderr is not a terminal.
    pub(crate) fn new(renderer: &str) -> Result<Self> {
        let renderer = match (renderer, std::io::stderr().is_terminal()) {
            ("quiet", _) => Renderer::Quiet,
            ("rawjson", _) => Renderer::Raw,
            ("auto" | "tty", true) => Renderer::Screen(Screen::new()),
            ("tty", false) => bail!("--progress tty needs a terminal on the standard error"),
            _ => Renderer::Plain(PlainRenderer::default()),
        };
        Ok(Self(Mutex::new(ProgressState { steps: Steps::default(), renderer })))
    }

    /// Records a build progress update, to be shown at the next refresh.
    pub(crate) fn record_update(&self, update: BuildProgress) {
        let mut state = self.lock_state();
        if !matches!(state.renderer, Renderer::Raw) {
            state.steps.apply_update(update, Timestamp::now());
        } else if update.place.is_none() {
            eprintln!("{}", super::printable::json(&update.to_json().to_string()));
        }
    }

    /// Shows the current build progress; call it periodically.
    pub(crate) fn refresh(&self) {
        self.lock_state().render_progress();
    }

    /// Shows the final state, and the output of failed steps.
    pub(crate) fn finish(&self) {
        let mut state = self.lock_state();
        state.render_progress();
        if let Renderer::Screen(screen) = &state.renderer {
            screen.print_final_state(&state.steps);
        }
        // The output of build steps is container output, and keeps its colours.
        std::eprint!("{}", state.steps.format_failed_steps());
    }

    fn lock_state(&self) -> MutexGuard<'_, ProgressState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ProgressState {
    fn render_progress(&mut self) {
        match &mut self.renderer {
            Renderer::Plain(plain_renderer) => {
                std::eprint!("{}", plain_renderer.render_new_lines(&self.steps, Timestamp::now()))
            }
            Renderer::Screen(screen) => screen.draw_steps(&self.steps),
            Renderer::Quiet | Renderer::Raw => {}
        }
    }
}
