//! `route logs`: reads this node's access log, with or without an agent.

use std::io::{self, Write};
use std::time::Duration;

use skep_proxy::process::{LogReader, access_log_path};

use crate::engine::Engine;
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Engine {
    /// Writes the proxy's access log, or its last `tail` lines. With `follow`, blocks and writes new lines until the reader of
    /// `output` has gone.
    ///
    /// # Errors
    /// The caller is not root, no proxy has run on this node, or reading or writing fails.
    pub fn read_access_log(&self, mut tail: Option<usize>, follow: bool, output: &mut dyn Write) -> Result<()> {
        self.require_root()?;
        let path = access_log_path(&self.roots().root);
        let mut reader = LogReader::new(path.clone());
        loop {
            let lines = reader.read_new_lines().map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => Error::not_found(
                    "this node has no access log, because no proxy has run on it: see `skep swarm update --proxy on`",
                ),
                _ => Error::file("read", &path)(error),
            })?;
            let text = printable_tail(&lines, tail.take());
            match output.write_all(text.as_bytes()).and_then(|()| output.flush()) {
                Ok(()) if follow => std::thread::sleep(POLL_INTERVAL),
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                result => return result.map_err(Error::file("print", &path)),
            }
        }
    }
}

/// Returns the last lines with control characters replaced by U+FFFD, so that a compromised proxy cannot send escape sequences to root's
/// terminal.
fn printable_tail(lines: &[u8], tail: Option<usize>) -> String {
    let last_lines = lines.split_inclusive(|byte| *byte == b'\n').rev().take(tail.unwrap_or(usize::MAX));
    let start_offset = lines.len() - last_lines.map(<[u8]>::len).sum::<usize>();
    String::from_utf8_lossy(&lines[start_offset..])
        .replace(|character: char| character.is_control() && character != '\n', "\u{fffd}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_log_tail_has_whole_lines_without_control_characters() {
        let tail = |count| printable_tail(b"a\nb\x1b\n", count);
        assert_eq!([tail(Some(0)), tail(Some(1)), tail(Some(3))], ["", "b\u{fffd}\n", "a\nb\u{fffd}\n"]);
        assert_eq!(tail(None), tail(Some(2)));
    }
}
