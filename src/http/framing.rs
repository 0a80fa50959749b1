//! Checks the boundaries of HTTP/1 requests strictly, to prevent request smuggling. hyper is
//! lenient where RFC 9112 allows: it drops a `Content-Length` beside a `Transfer-Encoding`, merges
//! repeated ones and accepts a bare line feed. A proxy that is lenient in another way would see
//! other boundaries. This module corrupts an ambiguous request before hyper reads it, so hyper
//! answers 400 and closes.

/// How many bytes of each line are stored for the check. This exceeds the length of any normal
/// `Content-Length` or `Transfer-Encoding` line.
pub(super) const STORED_LINE_BYTES_MAX: usize = 64;

/// The byte that overwrites an ambiguous line. It is never valid in a request head or a chunk size.
const CORRUPT_BYTE: u8 = 0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FramingState {
    /// No request has begun, so empty lines are skipped (RFC 9112 §2.2).
    BetweenRequests,
    Head,
    /// Inside a body, of which this many bytes remain.
    Body(u64),
    ChunkSize,
    /// Inside a chunk, of which this many bytes remain.
    ChunkData(u64),
    ChunkEnd,
    Trailers,
    /// A request was corrupted, and the connection ends.
    Corrupted,
}

/// Tracks the request boundaries in the input of one connection.
#[derive(Debug)]
pub struct FramingChecker {
    state: FramingState,
    /// The first [`STORED_LINE_BYTES_MAX`] bytes of the current line.
    line: Vec<u8>,
    /// The full length of the current line so far, which may exceed that of `line`.
    line_len: usize,
    /// The last byte of the line so far.
    last_byte: u8,
    content_length: Option<u64>,
    is_chunked: bool,
}

impl Default for FramingChecker {
    fn default() -> Self {
        Self {
            state: FramingState::BetweenRequests,
            line: Vec::new(),
            line_len: 0,
            last_byte: 0,
            content_length: None,
            is_chunked: false,
        }
    }
}

/// The error for a line that makes the end of the request ambiguous.
struct AmbiguousLine;

impl FramingChecker {
    /// Scans incoming bytes, and corrupts the first ambiguous line.
    pub fn inspect(&mut self, bytes: &mut [u8]) {
        let mut rest = bytes;
        while !rest.is_empty() && self.state != FramingState::Corrupted {
            let consumed_bytes = match self.state {
                FramingState::Body(remaining_bytes) => self.skip_data(
                    remaining_bytes,
                    rest.len(),
                    FramingState::Body,
                    FramingState::BetweenRequests,
                ),
                FramingState::ChunkData(remaining_bytes) => self.skip_data(
                    remaining_bytes,
                    rest.len(),
                    FramingState::ChunkData,
                    FramingState::ChunkEnd,
                ),
                FramingState::BetweenRequests
                | FramingState::Head
                | FramingState::ChunkSize
                | FramingState::ChunkEnd
                | FramingState::Trailers => self.read_line(rest),
                FramingState::Corrupted => return,
            };
            rest = rest
                .split_at_mut_checked(consumed_bytes)
                .map_or(&mut [][..], |(_, rest)| rest);
        }
    }

    /// Whether this check has corrupted an ambiguous request, so that hyper rejects it.
    pub fn has_corrupted_request(&self) -> bool {
        self.state == FramingState::Corrupted
    }

    /// Skips up to `remaining_bytes` bytes of a body or chunk, and returns how many it has skipped.
    fn skip_data(
        &mut self,
        remaining_bytes: u64,
        available_bytes: usize,
        unfinished_state: fn(u64) -> FramingState,
        finished_state: FramingState,
    ) -> usize {
        let consumed_bytes = usize::try_from(remaining_bytes)
            .unwrap_or(usize::MAX)
            .min(available_bytes);
        let remaining_bytes = remaining_bytes.saturating_sub(consumed_bytes as u64);
        self.state = if remaining_bytes == 0 {
            finished_state
        } else {
            unfinished_state(remaining_bytes)
        };
        consumed_bytes
    }

    /// Consumes input up to the end of the current line, and returns the number of bytes consumed.
    fn read_line(&mut self, rest: &mut [u8]) -> usize {
        let end = rest.iter().position(|byte| *byte == b'\n');
        let line = rest.get(..end.unwrap_or(rest.len())).unwrap_or_default();
        let capacity = STORED_LINE_BYTES_MAX.saturating_sub(self.line.len());
        self.line
            .extend_from_slice(line.get(..capacity.min(line.len())).unwrap_or_default());
        self.line_len += line.len();
        self.last_byte = line.last().copied().unwrap_or(self.last_byte);

        let Some(end) = end else { return rest.len() };
        let line_check = if self.last_byte == b'\r' {
            self.check_completed_line()
        } else {
            Err(AmbiguousLine)
        };
        if line_check.is_err() {
            // Avoid overwriting the line ending, because hyper answers only once it has the end of
            // the head.
            let at = if matches!(rest.first(), Some(b'\r' | b'\n')) {
                end
            } else {
                0
            };
            if let Some(byte) = rest.get_mut(at) {
                *byte = CORRUPT_BYTE;
            }
            self.state = FramingState::Corrupted;
        }

        self.line.clear();
        (self.line_len, self.last_byte) = (0, 0);
        end + 1
    }

    fn check_completed_line(&mut self) -> Result<(), AmbiguousLine> {
        let is_empty = self.line_len == 1;
        match self.state {
            FramingState::BetweenRequests if is_empty => {}
            FramingState::BetweenRequests => {
                (self.content_length, self.is_chunked) = (None, false);
                self.state = FramingState::Head;
            }
            FramingState::Head if is_empty => {
                self.state = match (self.is_chunked, self.content_length) {
                    (true, _) => FramingState::ChunkSize,
                    (false, Some(length)) if length > 0 => FramingState::Body(length),
                    (false, _) => FramingState::BetweenRequests,
                };
            }
            FramingState::Head => self.check_field()?,
            FramingState::ChunkSize => {
                self.state = match chunk_size(&self.line)? {
                    0 => FramingState::Trailers,
                    size => FramingState::ChunkData(size),
                };
            }
            FramingState::ChunkEnd if is_empty => self.state = FramingState::ChunkSize,
            FramingState::ChunkEnd => return Err(AmbiguousLine),
            FramingState::Trailers if is_empty => self.state = FramingState::BetweenRequests,
            FramingState::Trailers
            | FramingState::Body(_)
            | FramingState::ChunkData(_)
            | FramingState::Corrupted => {}
        }
        Ok(())
    }

    /// Handles a header field. Only `Content-Length` and `Transfer-Encoding` are checked.
    fn check_field(&mut self) -> Result<(), AmbiguousLine> {
        let Some(colon) = self.line.iter().position(|byte| *byte == b':') else {
            return Ok(());
        };
        let (name, value) = self.line.split_at_checked(colon).unwrap_or_default();
        let name = name.trim_ascii();
        let value = value.get(1..).unwrap_or_default().trim_ascii();

        let is_content_length = name.eq_ignore_ascii_case(b"content-length");
        let is_transfer_encoding = name.eq_ignore_ascii_case(b"transfer-encoding");
        if !is_content_length && !is_transfer_encoding {
            return Ok(());
        }

        let is_first_length_field = self.content_length.is_none() && !self.is_chunked;
        if !is_first_length_field || self.line_len > STORED_LINE_BYTES_MAX {
            return Err(AmbiguousLine);
        }

        if is_transfer_encoding {
            self.is_chunked = true;
            return if value.eq_ignore_ascii_case(b"chunked") {
                Ok(())
            } else {
                Err(AmbiguousLine)
            };
        }
        self.content_length = Some(parse_number(value, 10).ok_or(AmbiguousLine)?);
        Ok(())
    }
}

fn chunk_size(line: &[u8]) -> Result<u64, AmbiguousLine> {
    let digits = line
        .iter()
        .take_while(|byte| byte.is_ascii_hexdigit())
        .count();
    let (size, rest) = line.split_at_checked(digits).unwrap_or_default();

    // Only the line end or a chunk extension may follow the size.
    if !matches!(rest.first(), Some(b'\r' | b';' | b' ' | b'\t')) {
        return Err(AmbiguousLine);
    }
    parse_number(size, 16).ok_or(AmbiguousLine)
}

/// Parses a number that consists of digits only, without a sign, a space or a list.
fn parse_number(digits: &[u8], radix: u32) -> Option<u64> {
    let only_digits = digits.iter().all(|byte| char::from(*byte).is_digit(radix));
    if !only_digits {
        return None;
    }

    let text = std::str::from_utf8(digits).ok()?;
    u64::from_str_radix(text, radix).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{FramingChecker, FramingState};

    /// Whether anything is corrupted if the bytes arrive in pieces of this size.
    fn is_corrupted(text: &str, piece_bytes: usize) -> bool {
        let mut framing = FramingChecker::default();
        let mut bytes = text.as_bytes().to_vec();
        bytes
            .chunks_mut(piece_bytes)
            .for_each(|piece| framing.inspect(piece));
        assert_eq!(
            bytes != text.as_bytes(),
            framing.state == FramingState::Corrupted,
            "{text:?}"
        );
        framing.state == FramingState::Corrupted
    }

    fn requests() -> Vec<String> {
        let padding = "x".repeat(200);
        vec![
            "GET / HTTP/1.1\r\nhost: a\r\n\r\n".to_owned(),
            "\r\n\r\nPUT / HTTP/1.1\r\ncontent-length: 12\r\n\r\ncontent-len:".to_owned(),
            "POST / HTTP/1.1\r\nContent-Length:0\r\n\r\n".to_owned(),
            "POST / HTTP/1.1\r\nTransfer-Encoding:\tChunked\r\n\r\n5;a=\"b\"\r\n\n\n\n\n\n\r\nA \r\n0123456789\r\n0\r\nx: y\r\n\r\n".to_owned(),
            format!("GET /{padding} HTTP/1.1\r\nx-content-length: {padding}\r\n\r\n"),
        ]
    }

    #[test]
    fn unambiguous_requests_are_unchanged_for_any_read_size() {
        let valid_requests: String = requests().concat();
        for piece_bytes in 1..80 {
            assert!(
                !is_corrupted(&valid_requests, piece_bytes),
                "in pieces of {piece_bytes}"
            );
        }
    }

    #[test]
    fn ambiguous_requests_are_corrupted_for_any_read_size() {
        let padding = " ".repeat(100);
        let ambiguous = [
            "content-length: 5\r\ntransfer-encoding: chunked\r\n",
            "transfer-encoding: chunked\r\nContent-Length: 5\r\n",
            "content-length: 5\r\ncontent-length: 5\r\n",
            "content-length: 5, 5\r\n",
            "content-length: +5\r\n",
            "content-length: 0x5\r\n",
            "content-length: \r\n",
            "content-length: 18446744073709551616\r\n",
            "transfer-encoding: gzip, chunked\r\n",
            "transfer-encoding: identity\r\n",
            "transfer-encoding: chunked\r\ntransfer-encoding: chunked\r\n",
            "content-length : 5\r\ncontent-length: 6\r\n",
            &format!("content-length:{padding}5\r\n"),
            "x: y\n",
            "transfer-encoding: chunked\r\n\r\n5\nhello\r\n",
            "transfer-encoding: chunked\r\n\r\n\r\n",
            "transfer-encoding: chunked\r\n\r\n5x\r\n",
            "transfer-encoding: chunked\r\n\r\n-5\r\n",
            "transfer-encoding: chunked\r\n\r\nfffffffffffffffff\r\n",
            "transfer-encoding: chunked\r\n\r\n5\r\nhello!\r\n",
        ];
        for fields in ambiguous {
            for earlier_requests in ["".to_owned(), requests().concat()] {
                let text = format!("{earlier_requests}POST / HTTP/1.1\r\nhost: a\r\n{fields}\r\n");
                for piece_bytes in [1, 2, 7, 4096] {
                    assert!(
                        is_corrupted(&text, piece_bytes),
                        "{fields:?} in pieces of {piece_bytes}"
                    );
                }
            }
        }
    }

    proptest! {
        #[test]
        fn result_is_independent_of_read_size(
            parts in prop::collection::vec(prop::sample::select(vec![
                "GET / HTTP/1.1\r\n", "content-length: ", "transfer-encoding: chunked", "\r\n", "\n", "\r", "5", "0", "a:b", ";",
            ]), 0..30),
            piece_bytes in 1_usize..20,
        ) {
            let text = parts.concat();
            prop_assert_eq!(is_corrupted(&text, piece_bytes), is_corrupted(&text, 4096));
        }
    }
}
