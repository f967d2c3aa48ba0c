//! How many files and sockets this process may have open.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Allows this process as many descriptors as it can have. A node's networks take a few each, and so does every client of a
/// published port, while a shell allows a thousand. Returns how many that are: less than the limit is no reason to stop.
pub fn have_descriptors() -> usize {
    let (soft, mut most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default();
    if soft < most
        && let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, most, most)
    {
        tracing::warn!(%error, soft, "the limit of open files stays low");
        most = soft;
    }
    usize::try_from(most).unwrap_or(usize::MAX)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn all_descriptors_are_had_that_can_be() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard - 1, hard).unwrap();
        have_descriptors();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
    }
}
