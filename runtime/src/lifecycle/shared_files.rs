//! Reads and updates /etc/hosts and /etc/resolv.conf of a running container. They are bind-mounted, so they are written
//! in place, and the container can write to them too.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::error::{Error, Result};

/// The maximum size of a container's `/etc/hosts` or `/etc/resolv.conf`; no legitimate one is larger.
const BYTES_MAX: u64 = 1 << 20;

/// The file's text; `None` if the container has made it too large or not UTF-8.
pub(crate) fn read_bounded_text(path: &Path) -> Result<Option<String>> {
    let mut bytes = Vec::new();
    let read_result = File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    let length = read_result.map_err(Error::file_error("read", path))?;
    Ok(String::from_utf8(bytes).ok().filter(|_| length as u64 <= BYTES_MAX))
}

/// Rewrites the file, unless the container has made it too large or not UTF-8.
pub(crate) fn rewrite_text_in_place(path: &Path, transform: impl FnOnce(&str) -> String) -> Result<()> {
    let Some(text) = read_bounded_text(path)? else {
        tracing::warn!(path = %path.display(), "file not updated: the container has made it too large or not UTF-8");
        return Ok(());
    };
    let new_text = transform(&text);
    if new_text == text { Ok(()) } else { std::fs::write(path, new_text).map_err(Error::file_error("write", path)) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn etc_file_rewrite_skips_non_utf8_and_oversized_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("hosts");
        let greet = |text: &str| format!("{text}there\n");
        std::fs::write(&path, "here\n").unwrap();
        rewrite_text_in_place(&path, greet).unwrap();
        assert_eq!(read_bounded_text(&path).unwrap().as_deref(), Some("here\nthere\n"));
        for spoilt in [vec![0xff], vec![b'\n'; 1 + usize::try_from(BYTES_MAX).unwrap()]] {
            std::fs::write(&path, &spoilt).unwrap();
            rewrite_text_in_place(&path, greet).unwrap();
            assert_eq!(std::fs::read(&path).unwrap(), spoilt);
        }
    }
}
