//! Scans a client's raw HTTP bytes before hyper or h2 parses them, to do what those libraries cannot. It percent-escapes request targets,
//! detects chunked requests that also have `Content-Length`, and notices HTTP/2 pings.

mod http1;
mod http2;
mod huffman;
mod target;

pub(crate) use http1::Http1Scanner;
pub(crate) use http2::{Http2Scanner, PREFACE};

/// What the scanner does with the next unprocessed bytes from the client before they reach the HTTP parser.
pub(crate) enum Step {
    /// This many bytes of input pass unchanged.
    Pass(usize),
    /// `Replace(count, bytes)` consumes `count` input bytes and passes `bytes` to the HTTP parser instead.
    Replace(usize, Vec<u8>),
    /// The scanner needs more input to decide.
    Incomplete,
}

pub(crate) enum Scanner {
    Http1(Http1Scanner),
    Http2(Http2Scanner),
}

impl Scanner {
    /// Returns how many bytes were consumed, and their replacement if they change. The rest must start the next input.
    pub(crate) fn scan(&mut self, input: &[u8]) -> (usize, Option<Vec<u8>>) {
        let (mut consumed_bytes, mut output) = (0, None::<Vec<u8>>);
        while let (scanned_input, rest @ [_, ..]) = input.split_at(consumed_bytes) {
            let scan_step = match self {
                Self::Http1(scanner) => scanner.step(rest),
                Self::Http2(scanner) => scanner.step(rest),
            };
            consumed_bytes += match scan_step {
                Step::Pass(length) => {
                    if let Some(output) = &mut output {
                        output.extend_from_slice(&rest[..length]);
                    }
                    length
                }
                Step::Replace(length, replacement) => {
                    output.get_or_insert_with(|| scanned_input.to_vec()).extend(replacement);
                    length
                }
                Step::Incomplete => break,
            };
        }
        (consumed_bytes, output)
    }

    /// Test helper that feeds `input` to the scanner in chunks of `size` bytes, and returns the concatenated output.
    #[cfg(test)]
    fn scan_in_parts(&mut self, input: &[u8], size: usize) -> Vec<u8> {
        let (mut pending_input, mut output) = (Vec::new(), Vec::new());
        for part in input.chunks(size) {
            pending_input.extend(part);
            let (consumed_bytes, replacement) = self.scan(&pending_input);
            let original_bytes = pending_input.drain(..consumed_bytes).collect();
            output.extend(replacement.unwrap_or(original_bytes));
        }
        output
    }
}
