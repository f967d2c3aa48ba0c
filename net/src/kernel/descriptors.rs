//! Raises the process's open file limit (`RLIMIT_NOFILE`).

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the soft limit to the hard limit and returns the resulting limit; failure is not fatal. Each network of a
/// node and each client of a published port takes a few descriptors, while a shell's default is about a thousand.
pub fn raise_open_file_limit() -> usize {
    let (soft, mut most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default();
    if soft < most
        && let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, most, most)
    {
        tracing::warn!(%error, soft, "cannot raise the open file limit");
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
        raise_open_file_limit();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
    }
}
