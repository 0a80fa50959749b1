//! Prepares an uploaded file for reading: checks its decompressed size, and converts a workbook to
//! CSV.

use std::fs::File;
use std::io;
use std::io::{BufWriter, Seek, Write};

use crate::import::rows::{Format, ParseOptions};
use crate::import::text::{ZIP_MAGIC, content_error};
use crate::import::{archive, workbook};
use ringfort_base::compressed;
use ringfort_base::compressed::{GZIP_MAGIC, ImportLimit};
use ringfort_runtime::disk::DataDisk;
use ringfort_runtime::error::NodeError;

/// A file that [`super::rows::Rows`] can read.
pub(crate) struct UnpackedFile {
    pub file: File,
    /// The options for parsing `file`. Their `sheet` is set only if the upload was a workbook.
    pub parse_options: ParseOptions,
    /// Remarks for the import's report, such as which sheet was read.
    pub notes: Vec<String>,
}

/// Converts a workbook to a temporary CSV file, and returns any other file unchanged. Does blocking
/// I/O. Fails if the file is damaged or too large after decompression, the sheet is missing, or the
/// disk is full.
pub fn unpack(
    file: File,
    parse_options: ParseOptions,
    disk: &DataDisk,
) -> Result<UnpackedFile, NodeError> {
    try_unpack(file, parse_options, disk).map_err(|error| match error.downcast::<NodeError>() {
        Ok(error) => error,
        Err(error) => NodeError::Unprocessable(format!("{error}; nothing was stored")),
    })
}

fn try_unpack(
    mut file: File,
    parse_options: ParseOptions,
    disk: &DataDisk,
) -> io::Result<UnpackedFile> {
    let size_limit = ImportLimit::for_file_size(file.metadata()?.len());
    let is_gzip = compressed::read_head(rewind_file(&file)?)?.starts_with(GZIP_MAGIC);
    if !compressed::read_head(size_limit.gunzip_reader(rewind_file(&file)?)?)?
        .starts_with(ZIP_MAGIC)
    {
        if is_gzip {
            // Decompress the file once just to check its size. That is much faster than parsing the
            // rows.
            io::copy(
                &mut size_limit.gunzip_reader(rewind_file(&file)?)?,
                &mut io::sink(),
            )?;
        }
        return match &parse_options.sheet {
            Some(sheet) => Err(content_error(format!(
                "this file is not an .xlsx workbook, so it has no sheet `{sheet}`"
            ))),
            None => Ok(UnpackedFile {
                file,
                parse_options,
                notes: Vec::new(),
            }),
        };
    }

    if is_gzip {
        let mut decompressed = LimitedTempFile::create(disk, size_limit)?;
        io::copy(
            &mut size_limit.gunzip_reader(rewind_file(&file)?)?,
            &mut decompressed,
        )?;
        file = LimitedTempFile::finish(decompressed)?;
    }
    archive::check(&file, size_limit)?;

    let mut csv_file = LimitedTempFile::create(disk, size_limit)?;
    let (sheet_name, note) =
        workbook::write_csv(rewind_file(&file)?, &parse_options, &mut csv_file)?;
    let parse_options = ParseOptions {
        format: Format::Csv,
        encoding: None,
        separator: Some(b','),
        sheet: Some(sheet_name),
        ..parse_options
    };
    Ok(UnpackedFile {
        file: LimitedTempFile::finish(csv_file)?,
        parse_options,
        notes: note.into_iter().collect(),
    })
}

fn rewind_file(mut file: &File) -> io::Result<&File> {
    file.rewind()?;
    Ok(file)
}

/// A temporary file with a size limit. A write fails if the file would exceed `size_limit`, or if
/// disk space is low. A disk error is returned as an [`io::Error`] that wraps a [`NodeError`].
struct LimitedTempFile<'d> {
    file: File,
    written_bytes: u64,
    disk: &'d DataDisk,
    size_limit: ImportLimit,
}

impl<'d> LimitedTempFile<'d> {
    fn create(disk: &'d DataDisk, size_limit: ImportLimit) -> io::Result<BufWriter<Self>> {
        let file = disk.create_temp_file().map_err(disk_error)?;
        Ok(BufWriter::with_capacity(
            64 * 1024,
            Self {
                file,
                written_bytes: 0,
                disk,
                size_limit,
            },
        ))
    }

    fn finish(writer: BufWriter<Self>) -> io::Result<File> {
        Ok(writer
            .into_inner()
            .map_err(io::IntoInnerError::into_error)?
            .file)
    }
}

fn disk_error(source: io::Error) -> io::Error {
    io::Error::other(NodeError::Io {
        operation: "unpacking a workbook",
        source,
    })
}

impl Write for LimitedTempFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.written_bytes += bytes.len() as u64;
        self.size_limit
            .check(self.written_bytes, workbook::SAVE_AS_CSV_ADVICE)?;
        self.disk.check_accepts_writes().map_err(io::Error::other)?;
        self.file.write_all(bytes).map_err(disk_error)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
