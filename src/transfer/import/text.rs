//! Decodes an imported file to UTF-8. The file is assumed to be UTF-8, unless the user or the
//! file's first bytes indicate another encoding. A file with invalid bytes is refused, and the
//! error gives the position of the first invalid byte.

use std::io;
use std::io::{BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8, UTF_16LE};

use ringfort_base::compressed;

use crate::import::refusal::summarized_error;

/// The number of bytes that are read and decoded at a time.
const CHUNK_BYTES: usize = 64 * 1024;

/// The characters of bytes 128 to 255 in code page 850 (DOS, Western Europe). Spreadsheets use this
/// code page for "CSV (MS-DOS)", but the Encoding Standard and `encoding_rs` lack it.
const CODE_PAGE_850: &str = "ÇüéâäàåçêëèïîìÄÅÉæÆôöòûùÿÖÜø£Ø×ƒáíóúñÑªº¿®¬½¼¡«»░▒▓│┤ÁÂÀ©╣║╗╝¢¥┐└┴┬├─┼ãÃ╚╔╩╦╠═╬¤ðÐÊËÈıÍÎÏ┘┌█▄¦Ì▀ÓßÔÒõÕµþÞÚÛÙýÝ¯´\u{ad}±‗¾¶§÷¸°¨·¹³²■\u{a0}";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// An encoding of the WHATWG Encoding Standard.
    Standard(&'static encoding_rs::Encoding),
    CodePage850,
}

impl Encoding {
    /// Looks up a name such as `windows-1252`, `latin1` or `cp850`.
    pub fn from_name(name: &str) -> Option<Self> {
        match name.trim().to_ascii_lowercase().as_str() {
            "850" | "cp850" | "ibm850" | "dos" => Some(Self::CodePage850),
            other => encoding_rs::Encoding::for_label_no_replacement(other.as_bytes())
                .map(Self::Standard),
        }
    }
}

/// The first bytes of a zip archive, and so of a workbook.
pub const ZIP_MAGIC: &[u8] = b"PK\x03\x04";
pub(super) const NOT_A_WORKBOOK_MESSAGE: &str =
    "this is a zip archive, not an .xlsx workbook; unpack it first (`unzip`)";
pub(super) const UNSUPPORTED_SPREADSHEET_MESSAGE: &str =
    "Ringfort does not read .ods or .xlsb; open the file and save it as .xlsx or \"CSV UTF-8\"";
const UTF_32_MESSAGE: &str = "this file is in UTF-32; save it as UTF-8";
const WEB_PAGE_MESSAGE: &str = "this is a web page (HTML or XML), not a file of rows; a download that needs a login often \
                        gives such a page";

/// Signatures of files that cannot be read as text, with advice for each.
const BINARY_SIGNATURES: [(&[u8], &str); 4] = [
    (b"\xff\xfe\0\0", UTF_32_MESSAGE),
    (b"\0\0\xfe\xff", UTF_32_MESSAGE),
    (ZIP_MAGIC, NOT_A_WORKBOOK_MESSAGE),
    (
        b"\xd0\xcf\x11\xe0",
        "this is an old workbook (.xls) or one with a password; save it as .xlsx without a password, or as \
         \"CSV UTF-8\"",
    ),
];

/// A file that begins with one of these tags counts as a web page. Other tags do not count, because
/// a CSV header such as `<TICKER>,<DATE>` also looks like a tag.
const WEB_PAGE_TAGS: [&str; 14] = [
    "html", "head", "body", "meta", "title", "script", "style", "link", "div", "table", "form",
    "h1", "p", "error",
];

/// Whether the first bytes of a decompressed file are those of an HTML or XML page.
pub fn is_web_page(head: &[u8]) -> bool {
    let bom_len = encoding_rs::Encoding::for_bom(head).map_or(0, |(_, len)| len);
    // Dropping zero bytes turns UTF-16 tags into ASCII.
    let ascii_bytes = head
        .iter()
        .skip(bom_len)
        .filter(|byte| **byte != 0)
        .skip_while(|byte| byte.is_ascii_whitespace());
    let prefix: Vec<u8> = ascii_bytes.take(16).map(u8::to_ascii_lowercase).collect();
    let Some(tag) = prefix.strip_prefix(b"<") else {
        return false;
    };

    let starts_with_tag = |name: &&str| match tag.strip_prefix(name.as_bytes()) {
        Some([b'>', b',' | b';' | b'\t' | b'|', ..]) => false,
        Some([next, ..]) => *next == b'>' || next.is_ascii_whitespace(),
        Some([]) | None => false,
    };
    ["!doctype", "?xml", "!--"]
        .iter()
        .any(|name| tag.starts_with(name.as_bytes()))
        || WEB_PAGE_TAGS.iter().any(starts_with_tag)
}

/// A file as UTF-8 text, without its byte order mark.
pub struct TextReader<R> {
    reader: R,
    /// `Ok` holds an `encoding_rs` decoder. `Err` is not a failure: it holds the characters for
    /// bytes 128 to 255 in code page 850, which `encoding_rs` lacks.
    decoder: Result<Decoder, [char; 128]>,
    /// Whether the file begins with a byte order mark, as files saved by spreadsheets do.
    has_bom: bool,
    /// The current chunk of the file. Its bytes before `raw_offset` are decoded.
    raw_chunk: Vec<u8>,
    raw_offset: usize,
    is_at_eof: bool,
    /// Whether the whole file has been decoded.
    is_fully_decoded: bool,
    /// The decoded text. Its bytes before `text_offset` are consumed.
    text: Vec<u8>,
    text_offset: usize,
    /// The line and column of the next character to decode, starting at 1.
    line: u64,
    column: u64,
}

impl<R: Read> TextReader<R> {
    /// Chooses the decoder from the first bytes, or fails if they are binary data or a web page.
    /// `declared_encoding` is ignored if the file has a byte order mark or looks like UTF-16LE.
    pub fn open(reader: R, declared_encoding: Option<Encoding>) -> io::Result<Self> {
        let mut text_reader = Self {
            reader,
            decoder: Ok(UTF_8.new_decoder()),
            has_bom: false,
            raw_chunk: Vec::new(),
            raw_offset: 0,
            is_at_eof: false,
            is_fully_decoded: false,
            text: Vec::new(),
            text_offset: 0,
            line: 1,
            column: 1,
        };

        text_reader.read_chunk()?;
        if let Some((_, advice)) = BINARY_SIGNATURES
            .iter()
            .find(|(prefix, _)| text_reader.raw_chunk.starts_with(prefix))
        {
            return Err(content_error((*advice).to_owned()));
        }
        if let Some(advice) = compressed::unpack_advice(&text_reader.raw_chunk) {
            return Err(content_error(advice));
        }
        if is_web_page(&text_reader.raw_chunk) {
            return Err(content_error(WEB_PAGE_MESSAGE.to_owned()));
        }

        text_reader.has_bom = encoding_rs::Encoding::for_bom(&text_reader.raw_chunk).is_some();
        // Detect UTF-16LE without a byte order mark. Two leading ASCII characters then have zeros
        // in the second and fourth bytes, which no other encoding produces.
        let is_utf16 =
            matches!(text_reader.raw_chunk.as_slice(), [a, 0, b, 0, ..] if *a != 0 && *b != 0);
        text_reader.decoder = match declared_encoding {
            _ if is_utf16 => Ok(UTF_16LE.new_decoder()),
            Some(Encoding::CodePage850) if !text_reader.has_bom => {
                let mut non_ascii_chars = CODE_PAGE_850.chars();
                Err(std::array::from_fn(|_| {
                    non_ascii_chars
                        .next()
                        .unwrap_or(char::REPLACEMENT_CHARACTER)
                }))
            }
            Some(Encoding::Standard(encoding)) => Ok(encoding.new_decoder()),
            Some(Encoding::CodePage850) | None => Ok(UTF_8.new_decoder()),
        };
        Ok(text_reader)
    }

    /// Whether the file begins with a byte order mark.
    pub fn has_bom(&self) -> bool {
        self.has_bom
    }

    /// Returns the upcoming text without consuming it, and whether that text reaches the end of the
    /// file. Unlike `fill_buf`, this appends the next chunk if the current one is partly consumed.
    pub fn peek_sample(&mut self) -> io::Result<(&[u8], bool)> {
        self.fill_buf()?;
        if self.text_offset > 0 && !self.is_fully_decoded {
            let mut rest = self.text.split_off(self.text_offset);
            rest.extend_from_slice(self.fill_buf()?);
            (self.text, self.text_offset) = (rest, 0);
        }
        Ok((
            self.text.get(self.text_offset..).unwrap_or_default(),
            self.is_fully_decoded,
        ))
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        self.raw_chunk.resize(CHUNK_BYTES, 0);
        let mut filled_len = 0;
        // Fill the whole buffer even after a short read, because the file type is detected from the
        // first chunk.
        while let Some(unfilled) = self
            .raw_chunk
            .get_mut(filled_len..)
            .filter(|unfilled| !unfilled.is_empty())
        {
            match self.reader.read(unfilled) {
                Ok(0) => {
                    self.is_at_eof = true;
                    break;
                }
                Ok(bytes_read) => filled_len += bytes_read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }

        self.raw_chunk.truncate(filled_len);
        self.raw_offset = 0;
        Ok(())
    }

    fn decode_chunk(&mut self) -> io::Result<()> {
        let raw_chunk = self.raw_chunk.get(self.raw_offset..).unwrap_or_default();
        self.text_offset = 0;
        let malformed_byte = match &mut self.decoder {
            Err(non_ascii_chars) => {
                self.text.clear();
                for byte in raw_chunk {
                    let character = non_ascii_chars
                        .get(usize::from(*byte).wrapping_sub(128))
                        .copied();
                    let character = character.unwrap_or(char::from(*byte));
                    self.text
                        .extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                }
                self.raw_offset = self.raw_chunk.len();
                self.is_fully_decoded = self.is_at_eof;
                None
            }
            Ok(decoder) => {
                self.text.resize(CHUNK_BYTES, 0);
                let (result, bytes_read, bytes_written) = decoder
                    .decode_to_utf8_without_replacement(raw_chunk, &mut self.text, self.is_at_eof);
                self.raw_offset += bytes_read;
                self.text.truncate(bytes_written);
                match result {
                    DecoderResult::InputEmpty => {
                        self.is_fully_decoded = self.is_at_eof;
                        None
                    }
                    DecoderResult::OutputFull => None,
                    DecoderResult::Malformed(invalid_len, bytes_read_after) => {
                        let invalid_offset = bytes_read.saturating_sub(
                            usize::from(invalid_len) + usize::from(bytes_read_after),
                        );
                        Some((
                            raw_chunk.get(invalid_offset).copied().unwrap_or_default(),
                            decoder.encoding(),
                        ))
                    }
                }
            }
        };

        for byte in &self.text {
            match byte {
                b'\n' => (self.line, self.column) = (self.line + 1, 1),
                // A UTF-8 continuation byte does not start a new character.
                0x80..0xc0 => {}
                _ => self.column += 1,
            }
        }

        let Some((byte, encoding)) = malformed_byte else {
            return Ok(());
        };
        let line = self.line;
        let column = self.column;
        let encoding_name = encoding.name();
        let advice = if encoding == UTF_8 {
            "save it as \"CSV UTF-8\" or UTF-8, or name its encoding (`--encoding`): files of Windows in Western \
             Europe mostly have windows-1252, those of DOS cp850"
        } else {
            "name another encoding (`--encoding`)"
        };
        Err(summarized_error(
            format!(
                "line {line}, column {column}: byte 0x{byte:02X} is not {encoding_name}; {advice}"
            ),
            format!("line {line} is not {encoding_name}, so the file has another encoding"),
        ))
    }
}

/// An error about the file's content. Its message is shown to the user who sent the file.
pub fn content_error(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

impl<R: Read> BufRead for TextReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.text_offset >= self.text.len() && !self.is_fully_decoded {
            if self.raw_offset >= self.raw_chunk.len() && !self.is_at_eof {
                self.read_chunk()?;
            }
            self.decode_chunk()?;
        }
        Ok(self.text.get(self.text_offset..).unwrap_or_default())
    }

    fn consume(&mut self, len: usize) {
        self.text_offset += len;
    }
}
