//! Checks the boundaries of HTTP/1 requests strictly, to prevent request smuggling.
//!
//! hyper is lenient where RFC 9112 allows it. It ignores `Content-Length` if `Transfer-Encoding` is
//! present, merges repeated `Content-Length` headers, and accepts a bare line feed. A proxy with
//! different rules could see different request boundaries. This module corrupts an ambiguous
//! request before hyper reads it, so hyper responds with 400 and closes the connection.

/// How many bytes of each line are stored for the check. This exceeds the length of any normal
/// `Content-Length` or `Transfer-Encoding` line.
pub(super) const STORED_LINE_BYTES_MAX: usize = 64;

/// The byte that is written into an ambiguous line to corrupt it. It is never valid in a request
/// head or a chunk size.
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
    /// The checker has corrupted an ambiguous request, so hyper will close the connection.
    Corrupted,
}

/// Tracks the request boundaries in the input of one connection.
#[derive(Debug)]
pub struct FramingChecker {
    state: FramingState,
    /// The first [`STORED_LINE_BYTES_MAX`] bytes of the current line.
    line_prefix: Vec<u8>,
    /// The number of bytes received for the current line, including those that are not stored in
    /// `line_prefix`.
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
            line_prefix: Vec::new(),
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
        let newline_offset = rest.iter().position(|byte| *byte == b'\n');
        let line = rest
            .get(..newline_offset.unwrap_or(rest.len()))
            .unwrap_or_default();
        let free_bytes = STORED_LINE_BYTES_MAX.saturating_sub(self.line_prefix.len());
        self.line_prefix
            .extend_from_slice(line.get(..free_bytes.min(line.len())).unwrap_or_default());
        self.line_len += line.len();
        self.last_byte = line.last().copied().unwrap_or(self.last_byte);

        let Some(newline_offset) = newline_offset else {
            return rest.len();
        };
        let line_check = if self.last_byte == b'\r' {
            self.check_completed_line()
        } else {
            Err(AmbiguousLine)
        };
        if line_check.is_err() {
            // Overwrite the line's text and keep its line feed, because hyper responds only after
            // it has seen the end of the request head. If an earlier read has already passed all
            // the text to hyper, only the line feed is left to overwrite.
            let corrupt_offset = if matches!(rest.first(), Some(b'\r' | b'\n')) {
                newline_offset
            } else {
                0
            };
            if let Some(byte) = rest.get_mut(corrupt_offset) {
                *byte = CORRUPT_BYTE;
            }
            self.state = FramingState::Corrupted;
        }

        self.line_prefix.clear();
        (self.line_len, self.last_byte) = (0, 0);
        newline_offset + 1
    }

    fn check_completed_line(&mut self) -> Result<(), AmbiguousLine> {
        let is_empty_line = self.line_len == 1;
        match self.state {
            FramingState::BetweenRequests if is_empty_line => {}
            FramingState::BetweenRequests => {
                (self.content_length, self.is_chunked) = (None, false);
                self.state = FramingState::Head;
            }
            FramingState::Head if is_empty_line => {
                self.state = match (self.is_chunked, self.content_length) {
                    (true, _) => FramingState::ChunkSize,
                    (false, Some(length)) if length > 0 => FramingState::Body(length),
                    (false, _) => FramingState::BetweenRequests,
                };
            }
            FramingState::Head => self.check_header_field()?,
            FramingState::ChunkSize => {
                self.state = match parse_chunk_size(&self.line_prefix)? {
                    0 => FramingState::Trailers,
                    size => FramingState::ChunkData(size),
                };
            }
            FramingState::ChunkEnd if is_empty_line => self.state = FramingState::ChunkSize,
            FramingState::ChunkEnd => return Err(AmbiguousLine),
            FramingState::Trailers if is_empty_line => self.state = FramingState::BetweenRequests,
            FramingState::Trailers
            | FramingState::Body(_)
            | FramingState::ChunkData(_)
            | FramingState::Corrupted => {}
        }
        Ok(())
    }

    /// Checks the current line if it is a `Content-Length` or `Transfer-Encoding` header.
    fn check_header_field(&mut self) -> Result<(), AmbiguousLine> {
        let Some(colon_offset) = self.line_prefix.iter().position(|byte| *byte == b':') else {
            return Ok(());
        };
        let (name, value) = self
            .line_prefix
            .split_at_checked(colon_offset)
            .unwrap_or_default();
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

fn parse_chunk_size(line: &[u8]) -> Result<u64, AmbiguousLine> {
    let digit_count = line
        .iter()
        .take_while(|byte| byte.is_ascii_hexdigit())
        .count();
    let (size_digits, rest) = line.split_at_checked(digit_count).unwrap_or_default();

    // Only the line end or a chunk extension may follow the size.
    if !matches!(rest.first(), Some(b'\r' | b';' | b' ' | b'\t')) {
        return Err(AmbiguousLine);
    }
    parse_number(size_digits, 16).ok_or(AmbiguousLine)
}

/// Parses a number that consists of digits only, without a sign, a space or a list.
fn parse_number(digits: &[u8], radix: u32) -> Option<u64> {
    let has_only_digits = digits.iter().all(|byte| char::from(*byte).is_digit(radix));
    if !has_only_digits {
        return None;
    }

    let text = std::str::from_utf8(digits).ok()?;
    u64::from_str_radix(text, radix).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{FramingChecker, FramingState};

    /// Whether the checker corrupts `text` when it arrives in reads of `read_size` bytes.
    fn is_corrupted(text: &str, read_size: usize) -> bool {
        let mut checker = FramingChecker::default();
        let mut bytes = text.as_bytes().to_vec();
        bytes
            .chunks_mut(read_size)
            .for_each(|read_bytes| checker.inspect(read_bytes));
        assert_eq!(
            bytes != text.as_bytes(),
            checker.state == FramingState::Corrupted,
            "{text:?}"
        );
        checker.state == FramingState::Corrupted
    }

    fn valid_requests() -> Vec<String> {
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
        let pipelined_requests: String = valid_requests().concat();
        for read_size in 1..80 {
            assert!(
                !is_corrupted(&pipelined_requests, read_size),
                "in pieces of {read_size}"
            );
        }
    }

    #[test]
    fn ambiguous_requests_are_corrupted_for_any_read_size() {
        let padding = " ".repeat(100);
        let ambiguous_fields = [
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
        for fields in ambiguous_fields {
            for earlier_requests in ["".to_owned(), valid_requests().concat()] {
                let text = format!("{earlier_requests}POST / HTTP/1.1\r\nhost: a\r\n{fields}\r\n");
                for read_size in [1, 2, 7, 4096] {
                    assert!(
                        is_corrupted(&text, read_size),
                        "{fields:?} in pieces of {read_size}"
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
            read_size in 1_usize..20,
        ) {
            let text = parts.concat();
            prop_assert_eq!(is_corrupted(&text, read_size), is_corrupted(&text, 4096));
        }
    }
}
