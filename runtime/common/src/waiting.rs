//! Prints notices to the user while a command waits for another process, and scales the timeouts of such waits. The settings apply to the
//! whole process.

use std::sync::OnceLock;
use std::time::Duration;

static PRINTER: OnceLock<fn(&str)> = OnceLock::new();
static TIME_SCALE: OnceLock<f64> = OnceLock::new();

/// Marks this process as interactive, and sets the function that prints wait notices for the user. Only the first call has an effect.
pub fn set_printer(print: fn(&str)) {
    PRINTER.get_or_init(|| print);
}

/// Multiplies the timeouts of waits for other processes, if `factor` is a positive number. Only the first call has an effect.
pub fn set_time_scale(factor: f64) {
    if factor.is_finite() && factor > 0.0 {
        TIME_SCALE.get_or_init(|| factor.clamp(0.01, 1000.0));
    }
}

/// A time limit, multiplied by the time scale.
pub fn scaled(limit: Duration) -> Duration {
    limit.mul_f64(TIME_SCALE.get().copied().unwrap_or(1.0))
}

/// Prints a notice that this process is waiting for `wait_description`, if a printer is set.
pub fn announce(wait_description: &str) {
    if let Some(print) = PRINTER.get() {
        print(wait_description);
    }
}

pub(crate) fn has_user() -> bool {
    PRINTER.get().is_some()
}
