//! Prompts the user on the terminal.

use std::io::{self, Write};
use std::os::fd::AsFd;

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};
use skep_common::input;

use crate::format::printable;

/// The longest line that a terminal returns in one read.
const LINE_BYTES_MAX: usize = 4096;

/// Prompts for a line on stdin's terminal; a secret is not echoed.
///
/// # Errors
/// [`io::ErrorKind::Interrupted`] if the user presses Ctrl-C, or the terminal's I/O error.
pub(crate) fn prompt_for_line(prompt: &str, is_secret: bool) -> io::Result<String> {
    let mut out = io::stdout().lock();
    let mut print_prompt = || write!(out, "{}", printable::lines(prompt)).and_then(|()| out.flush());
    let stdin = io::stdin();
    if !is_secret {
        print_prompt()?;
        return read_line(stdin.as_fd());
    }
    let original_mode = tcgetattr(&stdin)?;
    let mut no_echo = original_mode.clone();
    // Make Ctrl-C end the line instead of the process, which still has to restore echo.
    no_echo.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    let interrupt_char = original_mode.special_codes[SpecialCodeIndex::VINTR];
    no_echo.special_codes[SpecialCodeIndex::VEOL] = interrupt_char;
    tcsetattr(&stdin, OptionalActions::Now, &no_echo)?;
    // Prompt only after echo is off, so that an immediate answer is hidden too.
    let input = print_prompt().and_then(|()| read_line(stdin.as_fd()));
    tcsetattr(&stdin, OptionalActions::Now, &original_mode)?;
    writeln!(out)?;
    let input = input?;
    match input.as_bytes().last() {
        Some(last_byte) if *last_byte == interrupt_char => Err(io::ErrorKind::Interrupted.into()),
        _ => Ok(input),
    }
}

/// Reads unbuffered, because a buffer would swallow input typed ahead for a later prompt.
fn read_line(terminal: impl AsFd) -> io::Result<String> {
    let mut line = vec![0; LINE_BYTES_MAX];
    let length = rustix::io::read(terminal, line.as_mut_slice())?;
    line.truncate(length);
    Ok(input::decode(&line)?.trim_end_matches(['\n', '\r']).to_owned())
}
