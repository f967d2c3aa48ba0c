//! The swarm's times, which are nanoseconds since 1970, and 0 for never.

use jiff::Timestamp;

/// A time from nanoseconds since 1970; `None` for 0.
pub fn timestamp(nanoseconds: i64) -> Option<Timestamp> {
    (nanoseconds != 0).then(|| Timestamp::from_nanosecond(nanoseconds.into()).ok()).flatten()
}
