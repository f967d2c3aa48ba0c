//! Reports the progress of one step.

use std::sync::atomic::{AtomicBool, Ordering};

use skep_image::{Digest, LayerEvent, Progress};

use crate::Host;
use crate::error::Result;
use crate::progress::{BuildProgress, BuildStep, StepCount, StepOutput};

/// A step as the user sees it.
pub(crate) struct Reporter<'a> {
    host: &'a dyn Host,
    step: BuildStep,
    is_cached: AtomicBool,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(host: &'a dyn Host, number: usize, name: String) -> Self {
        let id = Digest::of(&number.to_le_bytes()).to_string();
        Self {
            host,
            step: BuildStep { id, name, started: Some(host.now()), ..BuildStep::default() },
            is_cached: false.into(),
        }
    }

    /// Reports the start of `work`, and its outcome.
    pub(crate) fn run<T>(self, work: impl FnOnce(&Self) -> Result<T>) -> Result<T> {
        let report =
            |step: BuildStep| self.host.report(BuildProgress { steps: vec![step], ..BuildProgress::default() });
        report(self.step.clone());
        let result = work(&self);
        report(BuildStep {
            completed: Some(self.host.now()),
            is_cached: self.is_cached.load(Ordering::Relaxed),
            error: result.as_ref().err().map(ToString::to_string).unwrap_or_default(),
            ..self.step.clone()
        });
        result
    }

    pub(super) fn mark_cached(&self) {
        self.is_cached.store(true, Ordering::Relaxed);
    }

    /// Reports what the step has written to the file descriptor `stream`.
    pub(super) fn output(&self, stream: i64, text: Vec<u8>) {
        let output = vec![StepOutput { step: self.step.id.clone(), at: Some(self.host.now()), stream, text }];
        self.host.report(BuildProgress { output, ..BuildProgress::default() });
    }
}

impl Progress for Reporter<'_> {
    fn layer(&self, digest: &Digest, event: LayerEvent) {
        let at = Some(self.host.now());
        let (current, total, completed) = match event {
            LayerEvent::Downloading { current, total } => (current, total, None),
            LayerEvent::PullComplete => (0, 0, at),
            _ => return,
        };
        let (step, name) = (self.step.id.clone(), digest.to_string());
        let counts = vec![StepCount { step, name, current, total, at, started: self.step.started, completed }];
        self.host.report(BuildProgress { counts, ..BuildProgress::default() });
    }

    fn message(&self, text: &str) {
        self.output(2, format!("{text}\n").into_bytes());
    }
}
