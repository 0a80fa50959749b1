//! The text of an imported file. People save files in many encodings; whatever can be told for certain is read as UTF-8 from
//! here on, and everything else is refused with the place of its first odd byte and what to do.

use std::io;
use std::io::{BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8, UTF_16LE};

use ringfort_base::compressed;

/// Bytes read and decoded at a time.
const PIECE_BYTES: usize = 64 * 1024;

/// The upper half of the code page of DOS in Western Europe. "CSV (MS-DOS)" of a spreadsheet has it; the Encoding Standard, and
/// with it `encoding_rs`, does not.
const CODE_PAGE_850: &str = "ÇüéâäàåçêëèïîìÄÅÉæÆôöòûùÿÖÜø£Ø×ƒáíóúñÑªº¿®¬½¼¡«»░▒▓│┤ÁÂÀ©╣║╗╝¢¥┐└┴┬├─┼ãÃ╚╔╩╦╠═╬¤ðÐÊËÈıÍÎÏ┘┌█▄¦Ì▀ÓßÔÒõÕµþÞÚÛÙýÝ¯´\u{ad}±‗¾¶§÷¸°¨·¹³²■\u{a0}";

/// How a file's letters are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// One of the Encoding Standard.
    Standard(&'static encoding_rs::Encoding),
    /// That of DOS in Western Europe.
    CodePage850,
}

impl Encoding {
    /// By one of its names, such as `windows-1252`, `latin1` or `cp850`.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        match name.trim().to_ascii_lowercase().as_str() {
            "850" | "cp850" | "ibm850" | "dos" => Some(Self::CodePage850),
            other => encoding_rs::Encoding::for_label_no_replacement(other.as_bytes()).map(Self::Standard),
        }
    }
}

/// What a file begins with when it is no text, and what to do with it.
const NO_TEXT: [(&[u8], &str); 2] = [
    (
        b"PK\x03\x04",
        "this is a workbook or a zip archive; save a workbook as \"CSV UTF-8\", unpack an archive (`unzip`)",
    ),
    (b"\xd0\xcf\x11\xe0", "this is an old workbook, not text; open it and save it as \"CSV UTF-8\""),
];

/// A file as UTF-8 text, without the mark that it may begin with.
pub struct Text<R> {
    from: R,
    decoder: Result<Decoder, [char; 128]>,
    /// Whether it begins with a mark, as spreadsheets write it.
    is_marked: bool,
    raw: Vec<u8>,
    raw_at: usize,
    ended: bool,
    /// All of it is decoded.
    finished: bool,
    text: Vec<u8>,
    text_at: usize,
    /// Of the first letter that is not decoded yet, from 1.
    line: u64,
    column: u64,
}

impl<R: Read> Text<R> {
    /// Looks at how a file begins. A mark counts for more than the encoding that was named.
    ///
    /// # Errors
    /// Where it cannot be read, or is no text.
    pub fn open(from: R, named: Option<Encoding>) -> io::Result<Self> {
        let mut text = Self {
            from,
            decoder: Ok(UTF_8.new_decoder()),
            is_marked: false,
            raw: Vec::new(),
            raw_at: 0,
            ended: false,
            finished: false,
            text: Vec::new(),
            text_at: 0,
            line: 1,
            column: 1,
        };
        text.read_piece()?;
        if let Some((_, what_to_do)) = NO_TEXT.iter().find(|(begin, _)| text.raw.starts_with(begin)) {
            return Err(refused((*what_to_do).to_owned()));
        }
        if let Some(advice) = compressed::advice(&text.raw) {
            return Err(refused(advice));
        }
        text.is_marked = encoding_rs::Encoding::for_bom(&text.raw).is_some();
        // Letters of two bytes each, the upper ones zero: nothing else looks like this.
        let is_wide = matches!(text.raw.as_slice(), [a, 0, b, 0, ..] if *a != 0 && *b != 0);
        text.decoder = match named {
            _ if is_wide => Ok(UTF_16LE.new_decoder()),
            Some(Encoding::CodePage850) if !text.is_marked => {
                let mut letters = CODE_PAGE_850.chars();
                Err(std::array::from_fn(|_| letters.next().unwrap_or(char::REPLACEMENT_CHARACTER)))
            }
            Some(Encoding::Standard(encoding)) => Ok(encoding.new_decoder()),
            Some(Encoding::CodePage850) | None => Ok(UTF_8.new_decoder()),
        };
        Ok(text)
    }

    /// Whether the file begins with a mark.
    pub fn is_marked(&self) -> bool {
        self.is_marked
    }

    fn read_piece(&mut self) -> io::Result<()> {
        self.raw.resize(PIECE_BYTES, 0);
        let mut len = 0;
        // The first bytes tell what the file is, so they have to be there.
        while let Some(free) = self.raw.get_mut(len..).filter(|free| !free.is_empty()) {
            match self.from.read(free) {
                Ok(0) => {
                    self.ended = true;
                    break;
                }
                Ok(read) => len += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.raw.truncate(len);
        self.raw_at = 0;
        Ok(())
    }

    /// Decodes some of what was read.
    fn decode(&mut self) -> io::Result<()> {
        let raw = self.raw.get(self.raw_at..).unwrap_or_default();
        self.text_at = 0;
        let wrong = match &mut self.decoder {
            Err(letters) => {
                self.text.clear();
                for byte in raw {
                    let letter = letters.get(usize::from(*byte).wrapping_sub(128)).copied();
                    let letter = letter.unwrap_or(char::from(*byte));
                    self.text.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
                }
                self.raw_at = self.raw.len();
                self.finished = self.ended;
                None
            }
            Ok(decoder) => {
                self.text.resize(PIECE_BYTES, 0);
                let (result, read, written) =
                    decoder.decode_to_utf8_without_replacement(raw, &mut self.text, self.ended);
                self.raw_at += read;
                self.text.truncate(written);
                match result {
                    DecoderResult::InputEmpty => {
                        self.finished = self.ended;
                        None
                    }
                    DecoderResult::OutputFull => None,
                    DecoderResult::Malformed(bad, behind) => {
                        let at = read.saturating_sub(usize::from(bad) + usize::from(behind));
                        Some((raw.get(at).copied().unwrap_or_default(), decoder.encoding()))
                    }
                }
            }
        };
        for letter in &self.text {
            match letter {
                b'\n' => (self.line, self.column) = (self.line + 1, 1),
                // The second and further bytes of a letter.
                0x80..0xc0 => {}
                _ => self.column += 1,
            }
        }
        let Some((byte, encoding)) = wrong else { return Ok(()) };
        let (line, column, name) = (self.line, self.column, encoding.name());
        let what_to_do = if encoding == UTF_8 {
            "save it as \"CSV UTF-8\" or UTF-8, or name its encoding (`--encoding`): files of Windows in Western Europe mostly have \
             windows-1252, those of DOS cp850"
        } else {
            "name another encoding (`--encoding`)"
        };
        Err(refused(format!("line {line}, column {column}: byte 0x{byte:02X} is not {name}; {what_to_do}")))
    }
}

/// The file is not what it has to be; the sentence goes to whoever sent it.
pub fn refused(sentence: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, sentence)
}

impl<R: Read> Read for Text<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(to)?;
        self.consume(len);
        Ok(len)
    }
}

impl<R: Read> BufRead for Text<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.text_at >= self.text.len() && !self.finished {
            if self.raw_at >= self.raw.len() && !self.ended {
                self.read_piece()?;
            }
            self.decode()?;
        }
        Ok(self.text.get(self.text_at..).unwrap_or_default())
    }

    fn consume(&mut self, len: usize) {
        self.text_at += len;
    }
}
