//! Undoes the `Content-Encoding` of a request to the app, and of a server's response to it.

use std::io::{self, Read};

use bytes::Bytes;
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use http::{HeaderMap, header};

#[derive(Debug, thiserror::Error)]
pub enum CodingError {
    #[error("it is larger than the limit")]
    TooLarge,
    #[error("its Content-Encoding is `{0}`; use gzip or deflate, or none")]
    Unsupported(String),
    #[error("it is not compressed as its Content-Encoding says: {0}")]
    Damaged(#[from] io::Error),
}

/// Returns the decompressed body, and updates `headers` to describe it. A coding that is not a
/// compression, such as `identity` or a device's `utf-8`, is ignored.
pub fn decode(
    headers: &mut HeaderMap,
    mut body: Bytes,
    bytes_max: usize,
) -> Result<Bytes, CodingError> {
    if body.len() > bytes_max {
        return Err(CodingError::TooLarge);
    }

    let lines = headers
        .get_all(header::CONTENT_ENCODING)
        .into_iter()
        .map(|line| String::from_utf8_lossy(line.as_bytes()));
    let codings = Vec::from_iter(lines).join(",").to_ascii_lowercase();
    for coding in codings.rsplit(',').map(str::trim) {
        let decoder: Box<dyn Read> = match coding {
            _ if body.is_empty() => break,
            "gzip" | "x-gzip" => Box::new(MultiGzDecoder::new(&*body)),
            "deflate" => Box::new(ZlibDecoder::new(&*body)),
            "br" | "zstd" | "compress" | "x-compress" => {
                return Err(CodingError::Unsupported(coding.to_owned()));
            }
            _ => continue,
        };

        let mut plain = Vec::new();
        if decoder.take(bytes_max as u64 + 1).read_to_end(&mut plain)? > bytes_max {
            return Err(CodingError::TooLarge);
        }

        headers.remove(header::CONTENT_ENCODING);
        headers.insert(header::CONTENT_LENGTH, plain.len().into());
        body = plain.into();
    }
    Ok(body)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::Compression;
    use flate2::read::{GzEncoder, ZlibEncoder};
    use http::{HeaderMap, header};

    use super::{CodingError, decode};

    fn decoded(coding: &'static str, mut body: impl Read) -> Result<(Vec<u8>, bool), CodingError> {
        let mut headers =
            HeaderMap::from_iter([(header::CONTENT_ENCODING, coding.parse().unwrap())]);
        let mut bytes = Vec::new();
        body.read_to_end(&mut bytes).unwrap();
        let plain = decode(&mut headers, bytes.into(), 100)?;
        Ok((
            plain.to_vec(),
            headers.contains_key(header::CONTENT_ENCODING),
        ))
    }

    #[test]
    fn a_body_arrives_plain_or_is_refused() {
        let gzip = |plain: &'static [u8]| GzEncoder::new(plain, Compression::fast());
        assert_eq!(
            decoded("GZIP", gzip(b"1;2")).unwrap(),
            (b"1;2".to_vec(), false)
        );
        let twice = ZlibEncoder::new(gzip(b"1;2"), Compression::fast());
        assert_eq!(
            decoded("gzip, deflate", twice).unwrap(),
            (b"1;2".to_vec(), false)
        );
        assert_eq!(
            decoded("utf-8", &b"1;2"[..]).unwrap(),
            (b"1;2".to_vec(), true)
        );

        std::assert_matches!(decoded("gzip", gzip(&[0; 101])), Err(CodingError::TooLarge));
        std::assert_matches!(
            decoded("gzip", gzip(b"1;2").take(15)),
            Err(CodingError::Damaged(_))
        );
        std::assert_matches!(decoded("br", &b"1;2"[..]), Err(CodingError::Unsupported(_)));
    }
}
