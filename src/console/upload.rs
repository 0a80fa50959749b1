//! A form with a file, without script (`multipart/form-data`, RFC 7578): its file is handed on piece by piece as it comes in.
//! Nothing but the small fields before it is ever held.

use std::collections::BTreeMap;
use std::io;

use axum::http::{HeaderMap, StatusCode, header};
use tokio::sync::mpsc;

use ringfort_http::problem::Problem;
use ringfort_runtime::disk::Pieces;
use ringfort_runtime::worker;

/// Bytes of a part's head, and of a field before the file.
const PART_BYTES_MAX: usize = 4 * 1024;
/// Letters of a boundary (RFC 2046 §5.1.1).
const BOUNDARY_LETTERS_MAX: usize = 70;
/// Fields before the file.
const FIELDS_MAX: usize = 16;
/// Pieces of the file waiting for the import.
const PIECES_AHEAD: usize = 4;

/// What a form says before its file begins.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Fields {
    values: BTreeMap<String, String>,
    /// As the browser names the file; empty where none was chosen.
    pub file_name: String,
}

impl Fields {
    /// A field without the spaces around it; empty where it is not there.
    pub fn text(&self, name: &str) -> &str {
        self.values.get(name).map_or("", |value| value.trim())
    }
}

/// A form with a file, as it comes in.
pub struct Upload {
    pieces: Pieces,
    /// Came in and is not yet used.
    ready: Vec<u8>,
    /// What ends a part: a line end, two dashes and the boundary.
    end: Vec<u8>,
}

impl Upload {
    /// Reads nothing yet.
    ///
    /// # Errors
    /// Where it is no form with a file.
    pub fn begin(headers: &HeaderMap, pieces: Pieces) -> Result<Self, Problem> {
        let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let boundary = boundary(content_type).ok_or_else(|| {
            let detail = "an upload is sent as multipart/form-data with a boundary; nothing was changed";
            Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "not_an_upload", detail)
        })?;
        // The first boundary has no line before it; with one all are alike.
        Ok(Self { pieces, ready: b"\r\n".to_vec(), end: format!("\r\n--{boundary}").into_bytes() })
    }

    /// Reads the fields up to the file's first byte.
    ///
    /// # Errors
    /// Where the form is broken.
    pub async fn fields(&mut self) -> Result<Fields, Problem> {
        let mut fields = Fields::default();
        let end = self.end.clone();
        self.take_until(&end).await?;
        loop {
            let head = self.take_until(b"\r\n\r\n").await?;
            if head.starts_with(b"--") {
                return Ok(fields);
            }
            let head = String::from_utf8_lossy(&head).into_owned();
            let name = parameter(&head, "name").unwrap_or_default();
            if name == "file" {
                fields.file_name = parameter(&head, "filename").unwrap_or_default().to_owned();
                return Ok(fields);
            }
            let value = String::from_utf8_lossy(&self.take_until(&end).await?).into_owned();
            // Whatever a form of ours does not have is not looked at.
            if fields.values.len() < FIELDS_MAX {
                fields.values.insert(name.to_owned(), value);
            }
        }
    }

    /// What comes before `mark`, which is taken too.
    async fn take_until(&mut self, mark: &[u8]) -> Result<Vec<u8>, Problem> {
        loop {
            if let Some(at) = find(&self.ready, mark) {
                let rest = self.ready.split_off(at + mark.len());
                let mut taken = std::mem::replace(&mut self.ready, rest);
                taken.truncate(at);
                return Ok(taken);
            }
            // The form's end has no blank line behind it.
            if mark == b"\r\n\r\n" && self.ready.starts_with(b"--") {
                return Ok(std::mem::take(&mut self.ready));
            }
            if self.ready.len() > PART_BYTES_MAX {
                return Err(Problem::bad_request(
                    "bad_upload",
                    "a field of the upload is too long; nothing was changed",
                ));
            }
            match self.pieces.recv().await {
                Some(Ok(piece)) => self.ready.extend_from_slice(&piece),
                Some(Err(error)) => {
                    return Err(Problem::bad_request("body_broken", format!("{error}; nothing was changed")));
                }
                None => {
                    return Err(Problem::bad_request("bad_upload", "the upload ends too early; nothing was changed"));
                }
            }
        }
    }

    /// The file's bytes from here on.
    #[must_use]
    pub fn file(mut self) -> Pieces {
        let (to, pieces) = mpsc::channel(PIECES_AHEAD);
        worker::feed("import-upload", to.clone(), async move {
            loop {
                let found = find(&self.ready, &self.end);
                // The last bytes may be the beginning of the end.
                let sure = found.unwrap_or_else(|| (self.ready.len() + 1).saturating_sub(self.end.len()));
                let rest = self.ready.split_off(sure);
                let piece = std::mem::replace(&mut self.ready, rest);
                if !piece.is_empty() && to.send(Ok(piece.into())).await.is_err() || found.is_some() {
                    return;
                }
                match self.pieces.recv().await {
                    Some(Ok(piece)) => self.ready.extend_from_slice(&piece),
                    broken => {
                        let early = || io::Error::new(io::ErrorKind::UnexpectedEof, "the upload ends too early");
                        let error = broken.and_then(Result::err).unwrap_or_else(early);
                        // Who reads no more needs no reason.
                        let _gone = to.send(Err(error)).await;
                        return;
                    }
                }
            }
        });
        pieces
    }
}

fn find(bytes: &[u8], mark: &[u8]) -> Option<usize> {
    bytes.windows(mark.len()).position(|window| window == mark)
}

fn boundary(content_type: &str) -> Option<&str> {
    let (essence, parameters) = content_type.split_once(';')?;
    let all = parameters.split(';').filter_map(|one| one.trim().split_once('='));
    let mut named = all.filter(|(name, _)| name.eq_ignore_ascii_case("boundary"));
    let boundary = named.next()?.1.trim_matches('"');
    let fits =
        (1..=BOUNDARY_LETTERS_MAX).contains(&boundary.len()) && boundary.bytes().all(|byte| byte.is_ascii_graphic());
    (essence.trim().eq_ignore_ascii_case("multipart/form-data") && fits).then_some(boundary)
}

/// A quoted parameter of a part's `Content-Disposition`; browsers escape quotes in it.
fn parameter<'h>(head: &'h str, name: &str) -> Option<&'h str> {
    let mut lines = head.lines();
    let line = lines.find(|line| line.to_ascii_lowercase().starts_with("content-disposition:"))?;
    let mut parameters = line.split(';').filter_map(|one| one.trim().split_once('='));
    parameters.find(|(known, _)| *known == name).map(|(_, value)| value.trim_matches('"'))
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use axum::http::{HeaderMap, HeaderValue};
    use tokio::sync::mpsc;

    use super::{Fields, Upload, boundary};
    use ringfort_http::problem::Problem;

    /// Sends a body in pieces of this many bytes.
    async fn upload(body: &[u8], piece_bytes: usize) -> (Result<Fields, Problem>, Vec<u8>, bool) {
        let (to, pieces) = mpsc::channel(body.len() + 1);
        for piece in body.chunks(piece_bytes) {
            to.send(Ok(Bytes::copy_from_slice(piece))).await.unwrap();
        }
        drop(to);
        let mut headers = HeaderMap::new();
        headers.insert("content-type", HeaderValue::from_static("multipart/form-data; boundary=XyZ"));
        let mut upload = Upload::begin(&headers, pieces).unwrap();
        let fields = upload.fields().await;
        let mut file = Vec::new();
        let mut broken = false;
        let mut pieces = upload.file();
        while let Some(piece) = pieces.recv().await {
            match piece {
                Ok(piece) => file.extend_from_slice(&piece),
                Err(_) => broken = true,
            }
        }
        (fields, file, broken)
    }

    #[tokio::test]
    async fn a_file_comes_through_whole_however_it_is_cut() {
        let file = b"a,b\r\n1,2\r\n--XyX\r\n--Xy";
        let head = "--XyZ\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\nicao\r\n--XyZ\r\n\
                    Content-Disposition: form-data; name=\"file\"; filename=\"a.csv\"\r\nContent-Type: text/csv\r\n\r\n";
        let body = [head.as_bytes(), file, b"\r\n--XyZ--\r\n"].concat();
        for piece_bytes in [1, 2, 3, 7, 64, 4096] {
            let (fields, received, broken) = upload(&body, piece_bytes).await;
            let fields = fields.unwrap();
            assert_eq!((fields.text("key"), fields.file_name.as_str()), ("icao", "a.csv"));
            assert_eq!((received.as_slice(), broken), (&file[..], false), "{piece_bytes}");
        }
        let (_, received, broken) = upload(&body[..body.len() - 6], 5).await;
        assert!(broken, "an upload that breaks off is told from one that ends: {received:?}");
    }

    #[tokio::test]
    async fn what_is_no_upload_is_refused() {
        for body in
            [&b""[..], b"--XyZ", b"--other\r\n\r\n", b"--XyZ\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\n"]
        {
            assert!(upload(body, 3).await.0.is_err());
        }
        let endless =
            [&b"--XyZ\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\n"[..], &[b'x'; 100_000]].concat();
        assert_eq!(upload(&endless, 1000).await.0.unwrap_err().code, "bad_upload");
        assert_eq!(upload(b"--XyZ--\r\n", 3).await.0, Ok(Fields::default()), "no file at all");
        assert_eq!(boundary("multipart/form-data; boundary=\"a b\""), None);
        assert_eq!(boundary("multipart/form-data; charset=x; Boundary=\"ab\""), Some("ab"));
        assert_eq!(boundary("text/plain; boundary=a"), None);
    }
}
