//! Tracks the boundaries of HTTP/1 requests. It escapes their targets, and detects a chunked request with `Content-Length`, because hyper
//! silently drops that header.
//!
//! **Invariant:** the scanner never modifies a request body or the data of an upgraded connection. hyper decides where each request ends.
//! After any input that hyper might parse differently, the scanner stops percent-escaping request targets on that connection.

use super::{Step, target};

/// The number of bytes kept of each line. That is enough to recognise the framing headers and a chunk's size.
const LINE_BYTES: usize = 64;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Position {
    #[default]
    Start,
    Method,
    Target {
        is_query: bool,
    },
    Version,
    Headers {
        length: Option<u64>,
        is_chunked: bool,
    },
    ChunkSize,
    Trailers,
}

#[derive(Default)]
pub(crate) struct Http1Scanner {
    /// The number of body bytes to skip before scanning resumes at `position`.
    skip: u64,
    position: Position,
    line: Vec<u8>,
    is_uncertain: bool,
    requests: u64,
    /// The sequence number, on this connection, of the last request with an `Upgrade` header. Until that request has a response, the bytes
    /// after it may belong to another protocol, such as WebSocket.
    last_upgrade: u64,
    /// How many requests have been answered.
    pub responses: u64,
    pub is_ambiguous: bool,
}

impl Http1Scanner {
    pub(super) fn step(&mut self, input: &[u8]) -> Step {
        if self.skip > 0 {
            let skipped_bytes = self.skip.min(input.len() as u64);
            self.skip -= skipped_bytes;
            return Step::Pass(skipped_bytes as usize);
        }
        match self.position {
            Position::Start if matches!(input, [b'\r' | b'\n', ..]) => Step::Pass(1),
            Position::Start | Position::Method => {
                let Some(delimiter_index) = input.iter().position(|byte| *byte == b' ') else {
                    self.position = Position::Method;
                    return Step::Pass(input.len());
                };
                self.requests += 1;
                self.position = Position::Target { is_query: false };
                Step::Pass(delimiter_index + 1)
            }
            Position::Target { is_query } => self.step_in_target(input, is_query),
            _ => {
                let delimiter_index = input.iter().position(|byte| *byte == b'\n');
                self.line.extend_from_slice(
                    &input[..delimiter_index.unwrap_or(input.len()).min(LINE_BYTES - self.line.len())],
                );
                let Some(delimiter_index) = delimiter_index else { return Step::Pass(input.len()) };
                (self.position, self.skip) = self.after_line();
                self.is_ambiguous |= matches!(self.position, Position::Headers { length: Some(_), is_chunked: true });
                self.line.clear();
                Step::Pass(delimiter_index + 1)
            }
        }
    }

    fn step_in_target(&mut self, input: &[u8], is_query: bool) -> Step {
        let may_escape = !self.is_uncertain && self.last_upgrade <= self.responses;
        let target_end = if may_escape { input.iter().position(|byte| *byte <= b' ') } else { Some(0) };
        // Hold back a partial UTF-8 character at the end of the input, because the next read may supply its remaining bytes.
        let incomplete_char_len = || input.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
        let target_bytes = &input[..target_end.unwrap_or_else(|| input.len() - incomplete_char_len())];
        self.position = match target_end {
            Some(_) => Position::Version,
            None if target_bytes.is_empty() => return Step::Incomplete,
            None => Position::Target { is_query: is_query || target_bytes.contains(&b'?') },
        };
        target::escape(target_bytes, is_query)
            .map_or(Step::Pass(target_bytes.len()), |replacement| Step::Replace(target_bytes.len(), replacement))
    }

    fn after_line(&mut self) -> (Position, u64) {
        let (line, is_truncated) = (self.line.trim_ascii_end(), self.line.len() == LINE_BYTES);
        let header_value = |name: &[u8]| {
            line.split_at_checked(name.len()).filter(|(line_prefix, _)| line_prefix.eq_ignore_ascii_case(name))
        };
        match (self.position, line) {
            (Position::Headers { is_chunked: true, .. }, b"") => (Position::ChunkSize, 0),
            (Position::Headers { length, .. }, b"") => (Position::Start, length.unwrap_or(0)),
            (Position::Headers { length, is_chunked }, _) => {
                let declared_length = header_value(b"content-length:").map(|(_, digits)| leading_number(digits, 10));
                self.is_uncertain |= is_truncated && declared_length.is_some();
                if header_value(b"upgrade:").is_some() {
                    self.last_upgrade = self.requests;
                }
                let is_chunked = is_chunked || header_value(b"transfer-encoding:").is_some();
                (Position::Headers { length: declared_length.or(length), is_chunked }, 0)
            }
            (Position::ChunkSize, _) => {
                self.is_uncertain |= is_truncated && line.iter().all(u8::is_ascii_hexdigit);
                match leading_number(line, 16) {
                    0 => (Position::Trailers, 0),
                    size => (Position::ChunkSize, size.saturating_add(2)),
                }
            }
            (Position::Trailers, _) => {
                // In trailers, hyper does not treat a bare line feed as the end of a line.
                self.is_uncertain |= is_truncated || self.line[line.len()..] != *b"\r";
                (if line.is_empty() { Position::Start } else { Position::Trailers }, 0)
            }
            _ => (Position::Headers { length: None, is_chunked: false }, 0),
        }
    }

    pub(crate) fn is_between_requests(&self) -> bool {
        self.position == Position::Start && self.skip == 0
    }
}

fn leading_number(text: &[u8], radix: u32) -> u64 {
    let digits = text.trim_ascii_start().iter().map_while(|byte| char::from(*byte).to_digit(radix));
    digits.fold(0, |number, digit| number.saturating_mul(radix.into()).saturating_add(digit.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scan::Scanner;

    /// Two requests with this body.
    fn uploads(body: &str) -> String {
        let length = body.len();
        format!(
            "PUT / HTTP/1.1\r\nContent-Length: {length}\r\n\r\n{body}\
             PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{length:x};a=b\r\n{body}\r\n0\r\nContent-Length: 1\r\n\r\n"
        )
    }

    #[test]
    fn http1_scanner_detects_chunked_with_content_length_in_headers_but_not_in_bodies() {
        let both = "POST / HTTP/1.1\r\ntransfer-ENCODING: chunked\r\nContent-Length: 5\r\n\r\n0\r\n\r\n";
        let in_bodies = uploads(both);
        for size in 1..in_bodies.len() {
            let mut scanner = Scanner::Http1(Http1Scanner::default());
            scanner.scan_in_parts(in_bodies.as_bytes(), size);
            assert!(matches!(&scanner, Scanner::Http1(it) if !it.is_ambiguous && it.is_between_requests()), "{size}");
            scanner.scan_in_parts(both.as_bytes(), size);
            assert!(matches!(&scanner, Scanner::Http1(it) if it.is_ambiguous), "{size}");
        }
    }

    #[test]
    fn http1_scanner_escapes_only_request_targets_at_any_split() {
        let before = uploads("GET /<> HTTP/1.1\r\n\r\n");
        let with = |target: &[u8]| [before.as_bytes(), b"\r\nG`T ", target, b" HTTP/1.1\r\nA: <\xff\r\n\r\n"].concat();
        let input = with(b"/`\"\xe2\x82\xac\xe2\x82?`\"<\xff\xe2");
        for size in 1..=input.len() {
            let output = Scanner::Http1(Http1Scanner::default()).scan_in_parts(&input, size);
            assert_eq!(output, with("/%60\"€%E2%82?`%22%3C%FF%E2".as_bytes()), "{size}");
        }
    }

    #[test]
    fn http1_scanner_does_not_escape_bytes_that_may_belong_to_a_body_or_tunnel() {
        let zeros = "0".repeat(LINE_BYTES);
        for start in [
            format!("Content-Length: {zeros}99\r\n\r\n"),
            format!("Transfer-Encoding: chunked\r\n\r\n{zeros}99\r\n\r\n"),
            "Transfer-Encoding: chunked\r\n\r\n0\r\nA: b\n\r\n".into(),
            "Transfer-Encoding: chunked\r\n\r\n0\r\n \r\n".into(),
            "Upgrade: tcp\r\n\r\n".into(),
        ] {
            let input = [b"PUT / HTTP/1.1\r\n", start.as_bytes(), b"GET /<\xe2"].concat();
            assert_eq!(Scanner::Http1(Http1Scanner::default()).scan(&input), (input.len(), None), "{start}");
        }
    }
}
