//! Raises the process's open file limit (`RLIMIT_NOFILE`).

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the soft limit to the hard limit and returns the resulting limit; failure is not fatal. Each network of a
/// node and each client of a published port takes a few descriptors, while a shell's default is about a thousand.
pub fn raise_open_file_limit() -> usize {
    let (soft_limit, mut limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default();
    if soft_limit < limit
        && let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, limit, limit)
    {
        tracing::warn!(%error, soft = soft_limit, "cannot raise the open file limit");
        limit = soft_limit;
    }
    usize::try_from(limit).unwrap_or(usize::MAX)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limit_is_raised_to_hard_limit() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard - 1, hard).unwrap();
        raise_open_file_limit();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
    }
}
