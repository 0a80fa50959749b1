//! Reads a form with a file (`multipart/form-data`, RFC 7578). The small fields that precede the
//! file are buffered, and the file is streamed in chunks.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use axum::body::Bytes;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use futures_util::{FutureExt, stream};
use multer::{Field, Multipart};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::form::Form;
use crate::page::Refused;
use ringfort_http::problem::Problem;
use ringfort_node::Node;
use ringfort_proto::kv::object::check_content_type;
use ringfort_runtime::disk::BodyChunks;
use ringfort_runtime::worker;

/// The total size limit of the form fields that precede the file. It must leave room for the
/// largest such field, a private key in PEM format.
const BYTES_BEFORE_FILE_MAX: usize = 64 * 1024;
/// The maximum number of file chunks that wait in the channel for the reader.
const CHUNKS_BUFFERED_MAX: usize = 4;
const TRUNCATED_MESSAGE: &str = "the upload ends too early";

/// A submitted multipart form whose file has not been read yet.
pub struct Upload {
    parser_input: ParserInput,
    parser: Multipart<'static>,
    file_field: Option<Field<'static>>,
}

/// Passes an upload from the middleware to the handler through the request's extensions. Extensions
/// must be `Clone`, hence the `Arc`.
#[derive(Clone)]
struct UploadExtension(Arc<Mutex<Option<Upload>>>);

impl FromRequestParts<Node> for Upload {
    type Rejection = Refused;

    async fn from_request_parts(parts: &mut Parts, _node: &Node) -> Result<Self, Refused> {
        let upload = parts
            .extensions
            .get()
            .and_then(|UploadExtension(upload)| upload.lock().take());
        upload.ok_or_else(|| not_an_upload_problem().into())
    }
}

fn not_an_upload_problem() -> Problem {
    let detail = "an upload is sent as multipart/form-data with a boundary; nothing was changed";
    Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "not_an_upload", detail)
}

fn boundary(headers: &HeaderMap) -> Option<String> {
    multer::parse_boundary(headers.get(header::CONTENT_TYPE)?.to_str().ok()?).ok()
}

/// Feeds the request body to the multipart parser on demand, one chunk at a time. If the parser
/// read the body directly, it would buffer all incoming data without a limit.
struct ParserInput {
    chunks: BodyChunks,
    /// The slot from which the parser takes its next chunk. `None` means that no chunk is ready,
    /// and `Some(None)` marks the end of the body.
    next_chunk: Arc<Mutex<Option<Option<Bytes>>>>,
    /// How many more bytes may be fed to the parser. The last chunk may exceed this limit.
    bytes_left: usize,
}

impl ParserInput {
    /// Runs a parser `operation` to completion, and feeds the parser the next chunk of the body
    /// whenever the operation is pending.
    async fn run<T>(
        &mut self,
        operation: impl Future<Output = multer::Result<T>>,
    ) -> io::Result<T> {
        let mut operation = pin!(operation);
        loop {
            if let Some(result) = operation.as_mut().now_or_never() {
                return result.map_err(|error| {
                    io::Error::new(io::ErrorKind::InvalidData, describe_error(&error))
                });
            }

            if self.bytes_left == 0 {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "a field of the upload is too long",
                ));
            }

            let chunk = self.chunks.recv().await.transpose()?;
            self.bytes_left = self
                .bytes_left
                .saturating_sub(chunk.as_ref().map_or(0, Bytes::len));
            *self.next_chunk.lock() = Some(chunk);
        }
    }
}

fn describe_error(error: &multer::Error) -> String {
    use multer::Error::{IncompleteFieldData, IncompleteHeaders, IncompleteStream};
    if matches!(
        error,
        IncompleteFieldData { .. } | IncompleteHeaders | IncompleteStream
    ) {
        return TRUNCATED_MESSAGE.to_owned();
    }
    format!("the upload is malformed ({error})")
}

impl Upload {
    /// Whether the headers declare a multipart body with a boundary.
    pub fn is_multipart(headers: &HeaderMap) -> bool {
        boundary(headers).is_some()
    }

    /// Prepares to read an upload, without reading from the body yet.
    pub fn new(headers: &HeaderMap, chunks: BodyChunks) -> Result<Self, Problem> {
        let boundary = boundary(headers).ok_or_else(not_an_upload_problem)?;
        let parser_input = ParserInput {
            chunks,
            next_chunk: Arc::default(),
            bytes_left: BYTES_BEFORE_FILE_MAX,
        };

        let next_chunk = Arc::clone(&parser_input.next_chunk);
        let body = stream::poll_fn(move |_| match next_chunk.lock().take() {
            Some(chunk) => Poll::Ready(chunk.map(Ok::<_, Infallible>)),
            None => Poll::Pending,
        });

        Ok(Self {
            parser_input,
            parser: Multipart::new(body, boundary),
            file_field: None,
        })
    }

    /// Reads the fields up to the file's first byte.
    pub async fn read_fields(&mut self) -> Result<Form, Problem> {
        let to_problem = |error: io::Error| {
            let code = if error.kind() == io::ErrorKind::InvalidData {
                "bad_upload"
            } else {
                "body_broken"
            };
            Problem::bad_request(code, format!("{error}; nothing was changed"))
        };

        let mut fields = Vec::new();
        while let Some(field) = self
            .parser_input
            .run(self.parser.next_field())
            .await
            .map_err(to_problem)?
        {
            let name = field.name().unwrap_or_default().to_owned();
            if name == "file" {
                self.file_field = Some(field);
                break;
            }

            let value = self
                .parser_input
                .run(field.bytes())
                .await
                .map_err(to_problem)?;
            fields.push((name, String::from_utf8_lossy(&value).into_owned()));
        }
        Ok(Form::from_iter(fields))
    }

    /// Stores the upload in the request's extensions, where the handler's extractor finds it.
    pub(crate) fn store_in_request(self, parts: &mut Parts) {
        parts
            .extensions
            .insert(UploadExtension(Arc::new(Mutex::new(Some(self)))));
    }

    /// Returns the file name that the browser sent, or an empty string if no file was chosen.
    pub fn file_name(&self) -> &str {
        self.file_field
            .as_ref()
            .and_then(Field::file_name)
            .unwrap_or_default()
    }

    /// Returns the media type that the browser sent, or `application/octet-stream` if it is missing
    /// or invalid.
    pub fn content_type(&self) -> String {
        let media_type = self
            .file_field
            .as_ref()
            .and_then(Field::content_type)
            .map(|mime| mime.essence_str());
        media_type
            .filter(|media_type| check_content_type(media_type).is_ok())
            .unwrap_or("application/octet-stream")
            .to_owned()
    }

    /// Streams the file's bytes. If the form has no file, the stream yields an error.
    pub fn stream_file(mut self) -> BodyChunks {
        let (sender, chunks) = mpsc::channel(CHUNKS_BUFFERED_MAX);
        self.parser_input.bytes_left = usize::MAX;

        worker::spawn_producer("import-upload", sender.clone(), async move {
            let Some(mut file) = self.file_field else {
                let error = io::Error::new(io::ErrorKind::UnexpectedEof, TRUNCATED_MESSAGE);
                drop(sender.send(Err(error)).await);
                return;
            };

            while let Some(chunk) = self.parser_input.run(file.chunk()).await.transpose() {
                let has_failed = chunk.is_err();
                if sender.send(chunk).await.is_err() || has_failed {
                    return;
                }
            }
        });
        chunks
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use axum::http::{HeaderMap, HeaderValue, header};
    use tokio::sync::mpsc;

    use super::{Form, Upload};
    use ringfort_http::problem::Problem;

    /// Parses `body`, delivered in chunks of `chunk_size` bytes. Returns (form fields and file
    /// name, file content, whether reading the file failed).
    async fn parse_upload(
        body: &[u8],
        chunk_size: usize,
    ) -> (Result<(Form, String), Problem>, Vec<u8>, bool) {
        let (sender, chunks) = mpsc::channel(body.len() + 1);
        for chunk in body.chunks(chunk_size) {
            sender
                .send(Ok(Bytes::copy_from_slice(chunk)))
                .await
                .unwrap();
        }
        drop(sender);
        let mut headers = HeaderMap::new();
        headers.insert(
            "content-type",
            HeaderValue::from_static("multipart/form-data; boundary=XyZ"),
        );
        let mut upload = Upload::new(&headers, chunks).unwrap();
        let fields = upload
            .read_fields()
            .await
            .map(|fields| (fields, upload.file_name().to_owned()));
        let mut file_content = Vec::new();
        let mut has_failed = false;
        let mut chunks = upload.stream_file();
        while let Some(chunk) = chunks.recv().await {
            match chunk {
                Ok(chunk) => file_content.extend_from_slice(&chunk),
                Err(_) => has_failed = true,
            }
        }
        (fields, file_content, has_failed)
    }

    #[tokio::test]
    async fn a_file_arrives_intact_at_every_chunk_size() {
        let file_content = b"a,b\r\n1,2\r\n--XyX\r\n--Xy";
        let bytes_before_file = "--XyZ\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\nicao\r\n--XyZ\r\n\
                    Content-Disposition: form-data; name=\"file\"; filename=\"a.csv\"\r\nContent-Type: text/csv\r\n\r\n";
        let body = [
            bytes_before_file.as_bytes(),
            file_content,
            b"\r\n--XyZ--\r\n",
        ]
        .concat();
        for chunk_size in [1, 2, 3, 7, 64, 4096] {
            let (fields, received_bytes, has_failed) = parse_upload(&body, chunk_size).await;
            let (fields, file_name) = fields.unwrap();
            assert_eq!((fields.text("key"), file_name.as_str()), ("icao", "a.csv"));
            assert_eq!(
                (received_bytes.as_slice(), has_failed),
                (&file_content[..], false),
                "{chunk_size}"
            );
        }
        let (_, received_bytes, has_failed) = parse_upload(&body[..body.len() - 6], 5).await;
        assert!(
            has_failed,
            "an upload that breaks off is told from one that ends: {received_bytes:?}"
        );
    }

    #[tokio::test]
    async fn a_malformed_upload_is_rejected() {
        for body in [
            &b""[..],
            b"--XyZ",
            b"--other\r\n\r\n",
            b"--XyZ\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\n",
        ] {
            assert!(parse_upload(body, 3).await.0.is_err());
        }
        let oversized_field = [
            &b"--XyZ\r\nContent-Disposition: form-data; name=\"key\"\r\n\r\n"[..],
            &[b'x'; 100_000],
        ]
        .concat();
        assert_eq!(
            parse_upload(&oversized_field, 1000)
                .await
                .0
                .unwrap_err()
                .code,
            "bad_upload"
        );
        assert_eq!(
            parse_upload(b"--XyZ--\r\n", 3).await.0,
            Ok(Default::default()),
            "no file at all"
        );
        let headers_without_boundary =
            HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"))]);
        assert_eq!(
            Upload::new(&headers_without_boundary, mpsc::channel(1).1)
                .err()
                .unwrap()
                .code,
            "not_an_upload"
        );
        assert_eq!(
            parse_upload(&[b'x'; 100_000], 1000)
                .await
                .0
                .unwrap_err()
                .code,
            "bad_upload",
            "no first boundary"
        );
    }
}
