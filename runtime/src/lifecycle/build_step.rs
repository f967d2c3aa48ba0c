//! Runs a step of an image build as a container that is removed when it ends.
//!
//! The shim kills the step when the build's connection closes, so a killed build leaves no process.

use std::io::{ErrorKind, Read};
use std::time::Duration;

use crate::error::{Error, Result};
use crate::lifecycle::remove::RemoveOptions;
use crate::lifecycle::start::StartOptions;
use crate::records::config::{ContainerConfig, LogConfig};
use crate::runtime::Runtime;
use crate::streams::attach::Attach;
use crate::streams::codec::{Output, OutputDecoder};

/// How often a silent step checks whether it is still wanted.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Runtime {
    /// Runs a container that has a `build_step`, and passes on its output. `contents` is as in [`StartOptions`]. Returns the exit code,
    /// or `None` if the step was killed because `is_wanted` returned false.
    ///
    /// # Errors
    /// The same errors as [`Runtime::create`] and [`Runtime::start`].
    pub fn run_build_step(
        &self,
        config: ContainerConfig,
        contents: &[Vec<u8>],
        is_wanted: &dyn Fn() -> bool,
        on_output: &mut dyn FnMut(Output),
    ) -> Result<Option<i32>> {
        let log = LogConfig { driver: "none".to_owned(), ..LogConfig::default() };
        let id = self.create_for_start(&ContainerConfig { auto_remove: true, log, ..config })?.id;
        let result = self.follow_step(&id, contents, is_wanted, on_output);
        if !matches!(result, Ok(Some(_))) {
            self.remove(&id, &RemoveOptions { force: true, volumes: false }).ok();
        }
        result
    }

    fn follow_step(
        &self,
        id: &str,
        contents: &[Vec<u8>],
        is_wanted: &dyn Fn() -> bool,
        on_output: &mut dyn FnMut(Output),
    ) -> Result<Option<i32>> {
        let streams = Attach { stdin: false, stdout: true, stderr: true };
        let launched = self.start_unless_running(id, Some(streams), false, StartOptions { contents, lease: None })?;
        let (mut socket, _) = launched.session.ok_or_else(|| Error::Busy(id.to_owned()))?.into_parts();
        let set_timeout = socket.set_nonblocking(false).and_then(|()| socket.set_read_timeout(Some(POLL_INTERVAL)));
        set_timeout.map_err(Error::syscall_error("set the socket's timeout"))?;
        let (mut decoder, mut buffer) = (OutputDecoder::default(), vec![0; 64 << 10]);
        while is_wanted() {
            match socket.read(&mut buffer) {
                Ok(0) => return Err(Error::Refused("the shim of the build step has died: build again".to_owned())),
                Ok(count) => decoder.push(&buffer[..count]),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(error) => return Err(Error::syscall_error("read the step's output")(error)),
            }
            while let Some(output) = decoder.decode()? {
                match output {
                    Output::Ended(exit_code) => return Ok(Some(exit_code)),
                    output => on_output(output),
                }
            }
        }
        Ok(None)
    }

    /// Removes the steps whose build was killed before it started them, and whose files have been removed since.
    ///
    /// # Errors
    /// The containers cannot be listed.
    pub fn remove_abandoned_build_steps(&self) -> Result<()> {
        for record in self.load_all_records()? {
            if record.config.build_step.is_some_and(|step| !step.directory.exists()) {
                self.remove(&record.id, &RemoveOptions { force: true, volumes: false }).ok();
            }
        }
        Ok(())
    }
}
