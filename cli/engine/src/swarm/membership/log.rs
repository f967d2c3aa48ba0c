//! Rotates the log file of a detached agent. No service manager limits that file, and it shares a disk with the Raft
//! log.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_common::blocking::try_blocking;

use crate::engine::Engine;
use crate::error::{Error, chain_of};

/// The size limit of the agent's log. A longer log is emptied after its last `BYTES_MAX` bytes are copied to `agent.log.1`.
const BYTES_MAX: u64 = 10 << 20;
/// How often the log's size is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The path of the agent's log.
pub(super) fn agent_log_path(engine: &Engine) -> PathBuf {
    engine.roots().root.join("agent.log")
}

/// Rotates the log for as long as the agent runs.
pub(super) async fn rotate_periodically(log: PathBuf) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let log = log.clone();
        if let Err(error) =
            try_blocking(move || rotate_log_if_too_large(&log, BYTES_MAX).map_err(Error::file("rotate", &log))).await
        {
            tracing::warn!(error = chain_of(&error), "cannot rotate the agent's log; earlier lines may be lost");
        }
    }
}

/// Rotates the file in place, because its writers have it open.
fn rotate_log_if_too_large(log: &Path, bytes_max: u64) -> io::Result<()> {
    let Some(length) = log.metadata().ok().map(|it| it.len()).filter(|length| *length > bytes_max) else {
        return Ok(());
    };
    #[expect(
        clippy::disallowed_methods,
        reason = "stderr is only locked, so that no line is logged between the copy and the truncation"
    )]
    let _stderr_lock = io::stderr().lock();
    let mut file = File::options().read(true).write(true).open(log)?;
    file.seek(SeekFrom::Start(length - bytes_max))?;
    let copy_result =
        File::create(log.with_extension("log.1")).and_then(|mut rotated_file| io::copy(&mut file, &mut rotated_file));
    // Truncate even if the copy failed, because truncation matters most when the disk is full.
    file.set_len(0)?;
    copy_result.map(drop)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn oversized_agent_log_is_rotated_while_open_for_writing() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["agent.log.1", "agent.log"].map(|name| directory.path().join(name));
        rotate_log_if_too_large(&paths[1], 4).unwrap();
        let mut writer = File::options().create(true).append(true).open(&paths[1]).unwrap();
        for (written, expected) in
            [("abcd", ["", "abcd"]), ("ef", ["cdef", ""]), ("g", ["cdef", "g"]), ("hijk", ["hijk", ""])]
        {
            writer.write_all(written.as_bytes()).unwrap();
            rotate_log_if_too_large(&paths[1], 4).unwrap();
            assert_eq!(paths.each_ref().map(|path| std::fs::read_to_string(path).unwrap_or_default()), expected);
        }
    }
}
