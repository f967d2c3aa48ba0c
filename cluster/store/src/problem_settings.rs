//! The delays and thresholds that are in force: a `ProblemSettings` record for each kind that has been changed.

use skep_cluster_api::ProblemSettings;
use skep_cluster_model::problem_kind::{Kind, Unit};
use skep_common::duration::SECOND_NS;

use crate::View;

impl View {
    /// How long a problem must last before it is alerted.
    pub fn problem_delay_ns(&self, kind: Kind) -> i64 {
        self.record::<ProblemSettings>(kind.name())
            .and_then(|problem_settings| problem_settings.delay_ns)
            .unwrap_or(kind.default_delay_ns())
    }

    /// The threshold of this problem kind, in that kind's unit; 0 if the kind has no threshold.
    pub fn problem_threshold(&self, kind: Kind) -> u64 {
        let stored_threshold = self.record::<ProblemSettings>(kind.name()).and_then(|settings| settings.threshold);
        kind.default_threshold()
            .map_or(0, |(default_value, unit)| stored_threshold.unwrap_or(default_value).clamp(1, unit.max()))
    }

    /// The threshold, in nanoseconds, of a problem kind whose unit is a time.
    pub fn problem_threshold_ns(&self, kind: Kind) -> i64 {
        let seconds = if matches!(kind.default_threshold(), Some((_, Unit::Days))) { 86_400 } else { 1 };
        self.problem_threshold(kind).cast_signed().saturating_mul(seconds * SECOND_NS)
    }
}
