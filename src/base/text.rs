//! Decodes text that people have saved in a file: UTF-8, or UTF-16 with a byte order mark, as
//! editors and PowerShell write it on Windows.

use std::borrow::Cow;

use encoding_rs::UTF_8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is not text in UTF-8 or UTF-16")]
pub struct NotText;

/// Returns the text without its byte order mark.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    if is_malformed { Err(NotText) } else { Ok(text) }
}

/// Like [`decode`], but replaces malformed sequences with U+FFFD.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// Decodes a file of cryptographic keys or certificates, and trims each line. The content of such
/// files is ASCII, so NUL and non-ASCII bytes are simply dropped. That removes byte order marks and
/// turns UTF-16 into ASCII. Unlike [`decode`], this also works on a concatenation of files with
/// different encodings.
pub fn decode_key_file(bytes: &[u8]) -> String {
    let ascii = bytes.iter().filter(|byte| (1..0x80).contains(*byte));
    let text: String = ascii.map(|byte| char::from(*byte)).collect();
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Removes whitespace and byte order marks from both ends.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::{NotText, decode, decode_key_file};

    #[test]
    fn each_encoding_with_a_byte_order_mark_gives_the_same_text() {
        let text_with_bom = "\u{feff}Łódź";
        let encode_utf16 = |unit_to_bytes: fn(u16) -> [u8; 2]| {
            Vec::from_iter(text_with_bom.encode_utf16().flat_map(unit_to_bytes))
        };

        for bytes in [
            text_with_bom.into(),
            encode_utf16(u16::to_le_bytes),
            encode_utf16(u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok("Łódź"));
        }
        assert_eq!(decode(b"K\xf6ln"), Err(NotText));
    }

    #[test]
    fn concatenated_key_files_of_different_encodings_decode_to_clean_lines() {
        let concatenated = b"\xef\xbb\xbfone\r\n\xff\xfet\0w\0o\0\r\0\n\0\xa0 three ";

        assert_eq!(decode_key_file(concatenated), "one\ntwo\nthree\n");
    }
}
