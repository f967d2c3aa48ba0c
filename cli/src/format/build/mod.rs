//! Shows BuildKit build progress as Docker does: as a live terminal display or as plain lines.

mod plain;
mod screen;
mod steps;

use std::io::IsTerminal;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Result, bail};
use jiff::Timestamp;
use skep_engine::images::BuildNews;

use self::plain::Plain;
use self::screen::Screen;
use self::steps::Steps;

/// Shows one build on the standard error.
pub(crate) struct BuildProgress(Mutex<Shown>);

struct Shown {
    steps: Steps,
    way: Way,
}

enum Way {
    Plain(Plain),
    Screen(Screen),
    /// Raw JSON, one line per update.
    Raw,
    /// Only what went wrong.
    Quiet,
}

impl BuildProgress {
    /// Takes Docker's `--progress` modes: `auto`, `plain`, `tty`, `rawjson` or `quiet`.
    ///
    /// # Errors
    /// There is no terminal for `tty`.
    pub(crate) fn new(way: &str) -> Result<Self> {
        let way = match (way, std::io::stderr().is_terminal()) {
            ("quiet", _) => Way::Quiet,
            ("rawjson", _) => Way::Raw,
            ("auto" | "tty", true) => Way::Screen(Screen::new()),
            ("tty", false) => bail!("--progress tty needs a terminal on the standard error"),
            _ => Way::Plain(Plain::default()),
        };
        Ok(Self(Mutex::new(Shown { steps: Steps::default(), way })))
    }

    /// Records an update, to be shown at the next refresh.
    pub(crate) fn hear(&self, news: BuildNews) {
        let mut shown = self.shown();
        if !matches!(shown.way, Way::Raw) {
            shown.steps.hear(news, Timestamp::now());
        } else if news.place.is_none() {
            eprintln!("{}", news.to_json());
        }
    }

    /// Shows the current state; call it periodically.
    pub(crate) fn refresh(&self) {
        self.shown().show();
    }

    /// Shows the final state, and the output of failed steps.
    pub(crate) fn finish(&self) {
        let mut shown = self.shown();
        shown.show();
        if let Way::Screen(screen) = &shown.way {
            screen.finish(&shown.steps);
        }
        eprint!("{}", shown.steps.failures());
    }

    fn shown(&self) -> MutexGuard<'_, Shown> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shown {
    fn show(&mut self) {
        match &mut self.way {
            Way::Plain(plain) => eprint!("{}", plain.lines(&self.steps, Timestamp::now())),
            Way::Screen(screen) => screen.draw(&self.steps),
            Way::Quiet | Way::Raw => {}
        }
    }
}
