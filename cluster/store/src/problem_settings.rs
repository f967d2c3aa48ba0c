//! The delays and thresholds that are in force: a `ProblemSettings` record for each kind that has been changed.

use skep_common::duration::SECOND_NS;

use super::{Kind, Unit};
use crate::api::ProblemSettings;
use crate::store::View;

impl Kind {
    /// How long a problem must last before it is alerted.
    pub(crate) fn delay_ns(self, view: &View) -> i64 {
        view.record::<ProblemSettings>(self.name())
            .and_then(|problem_settings| problem_settings.delay_ns)
            .unwrap_or(self.default_delay_ns())
    }

    /// The threshold of this problem kind, in that kind's unit; 0 if the kind has no threshold.
    pub(crate) fn threshold(self, view: &View) -> u64 {
        let stored_threshold = view.record::<ProblemSettings>(self.name()).and_then(|settings| settings.threshold);
        self.default_threshold()
            .map_or(0, |(default_value, unit)| stored_threshold.unwrap_or(default_value).clamp(1, unit.max()))
    }

    /// The threshold, in nanoseconds, of a problem kind whose unit is a time.
    pub(super) fn threshold_ns(self, view: &View) -> i64 {
        let seconds = if matches!(self.default_threshold(), Some((_, Unit::Days))) { 86_400 } else { 1 };
        self.threshold(view).cast_signed().saturating_mul(seconds * SECOND_NS)
    }
}
