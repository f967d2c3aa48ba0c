//! Shows pull progress: bars on a terminal, otherwise Docker's plain lines.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use skep_engine::host::images::words;
use skep_image::{Digest, LayerEvent, Progress};

/// Displays the progress of each layer of one pull.
pub(crate) struct PullProgress {
    bars: Option<MultiProgress>,
    layers: Mutex<HashMap<String, Layer>>,
    to_stderr: bool,
}

#[derive(Default)]
struct Layer {
    bar: Option<ProgressBar>,
    /// The last plain line printed, to suppress duplicates.
    last_line: String,
}

impl PullProgress {
    /// Creates the display, which uses progress bars on a terminal.
    pub(crate) fn new(is_terminal: bool, to_stderr: bool) -> Self {
        let draw_target = if to_stderr { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::stdout() };
        Self {
            bars: is_terminal.then(|| MultiProgress::with_draw_target(draw_target)),
            layers: Mutex::new(HashMap::new()),
            to_stderr,
        }
    }

    /// Prints the heading above the layers.
    pub(crate) fn print_heading(&self, text: &str) {
        self.print_line(text);
    }

    /// Ends the display and leaves the progress bars on the screen.
    pub(crate) fn finish(&self) {
        let layers = self.layers.lock().unwrap_or_else(PoisonError::into_inner);
        for bar in layers.values().filter_map(|layer| layer.bar.as_ref()) {
            bar.abandon();
        }
    }

    fn print_line(&self, text: &str) {
        match (&self.bars, self.to_stderr) {
            (_, true) => eprintln!("{text}"),
            (_, false) => {
                super::output::print_line(text).ok();
            }
        }
    }

    fn update_layer_bar(&self, bars: &MultiProgress, layer: &mut Layer, name: &str, event: &LayerEvent) {
        let bar = layer.bar.get_or_insert_with(|| {
            let bar = bars.add(ProgressBar::new(0));
            bar.set_prefix(name.to_owned());
            bar
        });
        let byte_progress = event.bytes_done_and_total();
        let bar_template = match byte_progress {
            Some(_) => "{prefix}: {msg} [{bar:50}] {bytes}/{total_bytes}",
            None => "{prefix}: {msg}",
        };
        if let Ok(style) = ProgressStyle::with_template(bar_template) {
            bar.set_style(style.progress_chars("=> "));
        }
        if let Some((current_bytes, total_bytes)) = byte_progress {
            bar.set_length(total_bytes);
            bar.set_position(current_bytes);
        }
        bar.set_message(super::printable::line(&words::layer_status(event)));
    }
}

impl Progress for PullProgress {
    fn layer(&self, digest: &Digest, event: LayerEvent) {
        let name: String = digest.hex().chars().take(12).collect();
        let mut layers = self.layers.lock().unwrap_or_else(PoisonError::into_inner);
        let layer = layers.entry(name.clone()).or_default();
        if let Some(bars) = &self.bars {
            self.update_layer_bar(bars, layer, &name, &event);
            return;
        }
        let text = words::layer_status(&event);
        // Without a terminal, print only status changes, not byte counts.
        if event.bytes_done_and_total().is_none() && layer.last_line != text {
            layer.last_line.clone_from(&text);
            self.print_line(&format!("{name}: {text}"));
        }
    }

    fn message(&self, text: &str) {
        self.print_line(text);
    }
}
