//! Decompresses HTTP bodies for the app (the user's JavaScript), according to their
//! `Content-Encoding`. This covers incoming requests, and responses from external servers.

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

/// Returns the decompressed body, and updates `headers` to match. Ignores a `Content-Encoding` that
/// is not a known compression format, because some devices send values such as `utf-8`.
pub fn decode(
    headers: &mut HeaderMap,
    mut body: Bytes,
    bytes_max: usize,
) -> Result<Bytes, CodingError> {
    if body.len() > bytes_max {
        return Err(CodingError::TooLarge);
    }

    let header_values = headers
        .get_all(header::CONTENT_ENCODING)
        .into_iter()
        .map(|value| String::from_utf8_lossy(value.as_bytes()));
    let codings = Vec::from_iter(header_values).join(",").to_ascii_lowercase();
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

        let mut decompressed = Vec::new();
        if decoder
            .take(bytes_max as u64 + 1)
            .read_to_end(&mut decompressed)?
            > bytes_max
        {
            return Err(CodingError::TooLarge);
        }

        headers.remove(header::CONTENT_ENCODING);
        headers.insert(header::CONTENT_LENGTH, decompressed.len().into());
        body = decompressed.into();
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

    /// Returns the decoded body, and whether the header `Content-Encoding` is still present.
    fn run_decode(
        coding: &'static str,
        mut body: impl Read,
    ) -> Result<(Vec<u8>, bool), CodingError> {
        let mut headers =
            HeaderMap::from_iter([(header::CONTENT_ENCODING, coding.parse().unwrap())]);
        let mut bytes = Vec::new();
        body.read_to_end(&mut bytes).unwrap();
        let uncompressed = decode(&mut headers, bytes.into(), 100)?;
        Ok((
            uncompressed.to_vec(),
            headers.contains_key(header::CONTENT_ENCODING),
        ))
    }

    #[test]
    fn gzip_and_deflate_are_decoded_and_invalid_or_oversized_bodies_are_rejected() {
        let gzip = |uncompressed: &'static [u8]| GzEncoder::new(uncompressed, Compression::fast());
        assert_eq!(
            run_decode("GZIP", gzip(b"1;2")).unwrap(),
            (b"1;2".to_vec(), false)
        );
        let compressed_twice = ZlibEncoder::new(gzip(b"1;2"), Compression::fast());
        assert_eq!(
            run_decode("gzip, deflate", compressed_twice).unwrap(),
            (b"1;2".to_vec(), false)
        );
        assert_eq!(
            run_decode("utf-8", &b"1;2"[..]).unwrap(),
            (b"1;2".to_vec(), true)
        );

        std::assert_matches!(
            run_decode("gzip", gzip(&[0; 101])),
            Err(CodingError::TooLarge)
        );
        std::assert_matches!(
            run_decode("gzip", gzip(b"1;2").take(15)),
            Err(CodingError::Damaged(_))
        );
        std::assert_matches!(
            run_decode("br", &b"1;2"[..]),
            Err(CodingError::Unsupported(_))
        );
    }
}
