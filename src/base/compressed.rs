//! Reads files that may have been compressed in transit. The format is detected from the content,
//! because browsers and mail gateways add and remove gzip without changing a file's name.

use std::cell::Cell;
use std::io;
use std::io::{Cursor, Read};
use std::path::Path;
use std::rc::Rc;

use flate2::read::MultiGzDecoder;

/// The first bytes of a gzip file.
pub const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
/// The most nested layers of gzip that are removed. A limit is needed because a crafted gzip file
/// can decompress to itself.
pub const GZIP_LAYERS_MAX: usize = 4;
/// The offset of a tar archive's magic number.
const TAR_MAGIC_OFFSET: usize = 257;
/// Enough bytes to recognise every format.
const HEAD_BYTES: u64 = 512;
/// The maximum ratio of decompressed to compressed size. One layer of gzip expands at most 1,032
/// times, but nested layers multiply. Without a limit, a tiny upload could keep a node busy for
/// days.
const EXPANSION_MAX: u64 = 1100;
/// The maximum ratio of decompressed to compressed size for an imported file. It is stricter than
/// the general [`EXPANSION_MAX`], because an import costs far more per byte than, for example,
/// restoring a backup.
const IMPORT_EXPANSION_MAX: u64 = 250;
/// Up to this decompressed size, a file may expand by any factor.
const EXPANSION_CHECK_THRESHOLD_BYTES: u64 = 64 << 20;

/// The known compression formats. Each has a magic number, a file extension, a name, and the
/// command that unpacks it.
const FORMATS: [(&[u8], &str, &str, &str); 7] = [
    (GZIP_MAGIC, "gz", "gzip", "gunzip"),
    (b"PK\x03\x04", "zip", "zip", "unzip"),
    (b"\xfd7zXZ\0", "xz", "xz", "unxz"),
    (b"\x28\xb5\x2f\xfd", "zst", "zstd", "unzstd"),
    (b"BZh", "bz2", "bzip2", "bunzip2"),
    (b"\x04\x22\x4d\x18", "lz4", "lz4", "unlz4"),
    (b"7z\xbc\xaf\x27\x1c", "7z", "7z", "7z x"),
];

/// Like [`gunzip_reader`], but fails on an archive or a compression format other than gzip. The
/// error has the kind `InvalidData` and the message from [`unpack_advice`].
pub fn decompressing_reader<'a>(reader: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let (head, content) = peek(gunzip_reader(reader)?)?;
    match unpack_advice(&head) {
        Some(advice) => Err(io::Error::new(io::ErrorKind::InvalidData, advice)),
        None => Ok(content),
    }
}

/// Returns a reader that removes up to [`GZIP_LAYERS_MAX`] layers of gzip, and passes any other
/// content through. This call and later reads fail if the gzip data is truncated (`UnexpectedEof`),
/// is damaged, or exceeds the expansion limit.
pub fn gunzip_reader<'a>(reader: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    strip_gzip_layers(reader, None)
}

#[derive(Debug, thiserror::Error)]
pub enum GunzipError {
    #[error("it unpacks to more than the limit")]
    TooLarge,
    #[error(transparent)]
    Damaged(#[from] io::Error),
}

/// Removes one layer of gzip in memory.
pub fn gunzip(compressed: &[u8], bytes_max: usize) -> Result<Vec<u8>, GunzipError> {
    let decompressed = gunzip_prefix(compressed, bytes_max.saturating_add(1))?;
    if decompressed.len() > bytes_max {
        Err(GunzipError::TooLarge)
    } else {
        Ok(decompressed)
    }
}

/// Like [`gunzip`], but truncates the content to `bytes_max` instead of failing.
pub fn gunzip_prefix(compressed: &[u8], bytes_max: usize) -> io::Result<Vec<u8>> {
    let mut decompressed = Vec::new();
    MultiGzDecoder::new(compressed)
        .take(bytes_max as u64)
        .read_to_end(&mut decompressed)?;
    Ok(decompressed)
}

/// How many bytes an imported file may unpack to.
#[derive(Debug, Clone, Copy)]
pub struct ImportLimit(u64);

impl ImportLimit {
    pub fn for_file_size(file_bytes: u64) -> Self {
        Self(EXPANSION_CHECK_THRESHOLD_BYTES.max(file_bytes.saturating_mul(IMPORT_EXPANSION_MAX)))
    }

    /// Fails with `InvalidData` if `unpacked_bytes` exceeds the limit. The error message ends with
    /// `advice`.
    pub fn check(self, unpacked_bytes: u64, advice: &str) -> io::Result<()> {
        if unpacked_bytes <= self.0 {
            return Ok(());
        }

        let limit_text = format!(
            "{} MiB and more than {IMPORT_EXPANSION_MAX} times its size",
            EXPANSION_CHECK_THRESHOLD_BYTES >> 20
        );
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("this file expands to more than {limit_text}; {advice}"),
        ))
    }

    /// Like [`gunzip_reader`], but reading fails once the content exceeds this limit.
    pub fn gunzip_reader<'a>(self, reader: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
        strip_gzip_layers(reader, Some(self))
    }
}

fn strip_gzip_layers<'a>(
    reader: impl Read + 'a,
    import_limit: Option<ImportLimit>,
) -> io::Result<Box<dyn Read + 'a>> {
    let compressed_bytes_read = Rc::new(Cell::new(0));
    let (mut head, mut content) = peek(CountingReader {
        reader,
        bytes_read: Rc::clone(&compressed_bytes_read),
    })?;

    for _ in 0..GZIP_LAYERS_MAX {
        if head.starts_with(GZIP_MAGIC) {
            let decoder = MultiGzDecoder::new(content);
            (head, content) = peek(GzipLayer {
                decoder,
                output_bytes: 0,
                compressed_bytes_read: Rc::clone(&compressed_bytes_read),
                import_limit,
            })?;
        }
    }
    Ok(content)
}

/// Returns advice for the user if these are the first bytes of a compressed file or an archive.
pub fn unpack_advice(head: &[u8]) -> Option<String> {
    if is_tar(head) {
        return Some("this file is a tar archive; unpack it first (`tar -xf`)".to_owned());
    }
    let (.., name, command) = FORMATS.iter().find(|(magic, ..)| head.starts_with(magic))?;
    Some(format!(
        "this file is compressed with {name}; unpack it first (`{command}`)"
    ))
}

/// Whether these are the first bytes of a POSIX or GNU tar archive.
pub fn is_tar(head: &[u8]) -> bool {
    head.get(TAR_MAGIC_OFFSET..)
        .is_some_and(|magic| magic.starts_with(b"ustar\0") || magic.starts_with(b"ustar  \0"))
}

/// The compression format that a file's extension indicates: `gzip` for `a.csv.gz`.
pub fn format_from_extension(path: &Path) -> Option<&'static str> {
    let extension = path.extension()?;
    FORMATS
        .iter()
        .find(|(_, format_extension, ..)| extension.eq_ignore_ascii_case(format_extension))
        .map(|(_, _, name, _)| *name)
}

/// The file's extension without compression suffixes, in lower case: `csv` for `A.CSV.gz`.
pub fn inner_extension(mut path: &Path) -> Option<String> {
    while format_from_extension(path).is_some() {
        path = Path::new(path.file_stem()?);
    }
    Some(path.extension()?.to_string_lossy().to_ascii_lowercase())
}

/// Reads enough bytes to recognise a format.
pub fn read_head(reader: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    reader.take(HEAD_BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// The first bytes, and a reader that still includes them.
fn peek<'a>(mut reader: impl Read + 'a) -> io::Result<(Vec<u8>, Box<dyn Read + 'a>)> {
    let head = read_head(&mut reader)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(reader))))
}

struct CountingReader<R> {
    reader: R,
    bytes_read: Rc<Cell<u64>>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.reader
            .read(buffer)
            .inspect(|len| self.bytes_read.update(|total| total + *len as u64))
    }
}

/// A reader that decompresses one layer of gzip and enforces the expansion limits.
struct GzipLayer<R> {
    decoder: MultiGzDecoder<R>,
    /// How many bytes this layer has produced.
    output_bytes: u64,
    /// How many bytes have been read from the original, compressed file.
    compressed_bytes_read: Rc<Cell<u64>>,
    import_limit: Option<ImportLimit>,
}

impl<R: Read> Read for GzipLayer<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.decoder.read(buffer).map_err(explain_gzip_error)?;
        self.output_bytes += len as u64;

        if let Some(import_limit) = self.import_limit {
            import_limit.check(self.output_bytes, "unpack it first (`gunzip`)")?;
        }
        if self.output_bytes
            > EXPANSION_CHECK_THRESHOLD_BYTES.max(
                self.compressed_bytes_read
                    .get()
                    .saturating_mul(EXPANSION_MAX),
            )
        {
            let advice = format!(
                "this file expands more than {EXPANSION_MAX} times; unpack it first (`gunzip`)"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, advice));
        }
        Ok(len)
    }
}

/// Replaces the decoder's message for truncated or damaged data with one that a user understands.
fn explain_gzip_error(error: io::Error) -> io::Error {
    let kind = error.kind();
    let cause = if kind == io::ErrorKind::UnexpectedEof {
        "cut off"
    } else if kind == io::ErrorKind::InvalidInput {
        "damaged, or followed by other bytes"
    } else {
        return error;
    };

    io::Error::new(
        kind,
        format!("the gzip data is {cause}; copy the file again"),
    )
}
