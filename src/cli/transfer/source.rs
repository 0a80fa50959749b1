//! Opens a file that a command uploads, and detects its format for an import. The file is opened
//! and read only once, because it may be a pipe.

use std::io::{Cursor, Read};
use std::path::Path;

use crate::output::Failure;
use crate::transfer::{FileFormat, ImportArguments, format_by_extension};
use ringfort_base::{compressed, user_file};
use ringfort_transfer::import::rows::Format;
use ringfort_transfer::import::text::ZIP_MAGIC;

/// The number of leading bytes that are read to detect the format.
const SAMPLE_BYTES: u64 = 4096;

pub struct UploadSource {
    pub(crate) reader: Box<dyn Read + Send>,
    /// The size in bytes, or `None` for a pipe.
    pub(crate) len: Option<u64>,
}

impl UploadSource {
    pub fn open(path: &Path) -> Result<Self, Failure> {
        let file = user_file::open(path).map_err(|error| Failure::io(path.display(), &error))?;
        let len = match file.metadata() {
            Ok(metadata) if !user_file::is_stream(path) => Some(metadata.len()),
            Ok(_) | Err(_) => None,
        };
        Ok(Self {
            reader: Box::new(file),
            len,
        })
    }
}

/// A file to import, with its format.
pub struct ImportFile {
    pub(super) source: UploadSource,
    pub(super) format: FileFormat,
}

impl ImportFile {
    /// Opens the file. The format comes from `--format`, else from the file's extension, else from
    /// its content.
    ///
    /// Without `--format`, a regular file with an unknown extension is refused, unless it is a ZIP
    /// archive such as an Excel workbook.
    pub fn open(arguments: &ImportArguments) -> Result<Self, Failure> {
        let path = &arguments.file;
        let mut source = UploadSource::open(&arguments.file)?;

        // Reject an empty file only if its extension is `.json`. An empty NDJSON file is valid,
        // because exporting an empty bucket produces one.
        if source.len == Some(0)
            && path
                .extension()
                .is_some_and(|extension| extension.eq_ignore_ascii_case("json"))
        {
            return Err(Failure::bad_data(format!("{} is empty", path.display())));
        }

        if let Some(format) = arguments.format.or_else(|| format_by_extension(path)) {
            return Ok(Self { source, format });
        }

        let mut sample = Vec::new();
        let read_result = source
            .reader
            .by_ref()
            .take(SAMPLE_BYTES)
            .read_to_end(&mut sample);
        read_result.map_err(|error| Failure::io(path.display(), &error))?;

        let format = Format::from_content(&sample).map(FileFormat::from);
        let format =
            format.map_err(|error| Failure::bad_data(format!("{}: {error}", path.display())))?;
        if compressed::inner_extension(path).is_some()
            && !user_file::is_stream(path)
            && !sample.starts_with(ZIP_MAGIC)
        {
            let advice = "its name does not show its format; name it .csv or .ndjson, or give `ringfort import` --format";
            return Err(Failure::usage(format!("{}: {advice}", path.display())));
        }

        source.reader = Box::new(Cursor::new(sample).chain(source.reader));
        Ok(Self { source, format })
    }

    pub fn is_empty(&self) -> bool {
        self.source.len == Some(0)
    }
}
