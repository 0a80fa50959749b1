//! Prepares an uploaded file for reading: checks how far it unpacks, and turns a workbook into CSV.

use std::fs::File;
use std::io;
use std::io::{BufWriter, Read, Seek, Write};

use zip::ZipArchive;

use crate::disk::DataDisk;
use crate::error::NodeError;
use crate::kv::import::rows::{Format, Shape};
use crate::kv::import::text::{OTHER_SPREADSHEET, ZIP_ARCHIVE, ZIP_MAGIC, refused};
use crate::kv::import::workbook;
use ringfort_base::compressed;
use ringfort_base::compressed::{GZIP_MAGIC, ImportLimit};

/// The parts of a workbook that calamine holds in memory, by the end of their names, with their limits in MiB.
const HELD_PARTS: [(&str, u64); 5] =
    [("sharedstrings.xml", 64), ("styles.xml", 16), ("workbook.xml", 16), ("theme1.xml", 4), (".rels", 4)];
/// Bytes of XML from one tag to the next. The parser holds them in memory, and a spreadsheet's cell has 32,767 characters.
const XML_TEXT_BYTES_MAX: usize = 4 << 20;
/// Tags times the longest tag of the styles. calamine copies a font's name and a number format into each style that uses it.
const STYLE_BYTES_MAX: usize = 256 << 20;
/// What calamine needs for a style besides those texts, rounded up.
const STYLE_BYTES: usize = 512;

/// A file that [`super::rows::Rows`] can read.
pub(crate) struct Unpacked {
    pub file: File,
    /// Names a sheet only if the file was a workbook.
    pub shape: Shape,
    pub notes: Vec<String>,
}

/// Converts a workbook to a temporary CSV file, and passes any other file through. It blocks.
///
/// # Errors
/// The file unpacks beyond the limit or is damaged, the sheet is missing, or the disk is full.
pub(crate) fn unpack(file: File, shape: Shape, disk: &DataDisk) -> Result<Unpacked, NodeError> {
    prepare(file, shape, disk).map_err(|error| match error.downcast::<NodeError>() {
        Ok(error) => error,
        Err(error) => NodeError::Unsuitable(format!("{error}; nothing was stored")),
    })
}

fn prepare(mut file: File, shape: Shape, disk: &DataDisk) -> io::Result<Unpacked> {
    let limit = ImportLimit::of_file(file.metadata()?.len());
    let is_gzip = compressed::head(rewound(&file)?)?.starts_with(GZIP_MAGIC);
    if !compressed::head(limit.gunzipped(rewound(&file)?)?)?.starts_with(ZIP_MAGIC) {
        if is_gzip {
            // Unpacking alone reaches the limit much sooner than parsing rows does.
            io::copy(&mut limit.gunzipped(rewound(&file)?)?, &mut io::sink())?;
        }
        return match &shape.sheet {
            Some(sheet) => Err(refused(format!("this file is not an .xlsx workbook, so it has no sheet `{sheet}`"))),
            None => Ok(Unpacked { file, shape, notes: Vec::new() }),
        };
    }
    if is_gzip {
        let mut plain = Temporary::create(disk, limit)?;
        io::copy(&mut limit.gunzipped(rewound(&file)?)?, &mut plain)?;
        file = Temporary::finish(plain)?;
    }
    check_archive(&file, limit)?;
    let mut csv = Temporary::create(disk, limit)?;
    let (sheet, note) = workbook::write_csv(rewound(&file)?, shape.sheet.as_deref(), &mut csv)?;
    let shape = Shape { format: Format::Csv, encoding: None, separator: Some(b','), sheet: Some(sheet), ..shape };
    Ok(Unpacked { file: Temporary::finish(csv)?, shape, notes: note.into_iter().collect() })
}

fn rewound(mut file: &File) -> io::Result<&File> {
    file.rewind()?;
    Ok(file)
}

/// Refuses a zip archive that is no workbook, or too large to give to calamine.
fn check_archive(file: &File, limit: ImportLimit) -> io::Result<()> {
    let damaged = |error| refused(format!("{ZIP_ARCHIVE}; if it is a workbook, it is damaged or cut off ({error})"));
    let mut archive = ZipArchive::new(io::BufReader::new(file)).map_err(damaged)?;
    let mut parts = Vec::new();
    for at in 0..archive.len() {
        let part = archive.by_index_raw(at).map_err(damaged)?;
        parts.push((String::from_utf8_lossy(part.name_raw()).to_ascii_lowercase(), part.size()));
    }
    let has = |end: &str| parts.iter().any(|(name, _)| name.ends_with(end));
    if !has("workbook.xml") {
        let is_spreadsheet = has("workbook.bin") || has("mimetype") && has("content.xml");
        return Err(refused(if is_spreadsheet { OTHER_SPREADSHEET } else { ZIP_ARCHIVE }.to_owned()));
    }
    limit.check(parts.iter().fold(0, |sum, (_, size)| size.saturating_add(sum)), workbook::AS_CSV)?;
    for (at, (name, size)) in parts.iter().enumerate() {
        let too_large = |what: String| refused(format!("the workbook's part {name} {what}; {}", workbook::AS_CSV));
        if let Some((_, mib)) = HELD_PARTS.iter().find(|(end, mib)| name.ends_with(end) && *size > mib << 20) {
            return Err(too_large(format!("has more than {mib} MiB")));
        }
        // The declared size may be a lie.
        let mut part = archive.by_index(at).map_err(damaged)?.take(size + 1);
        let mut xml = XmlSizes::default();
        if io::copy(&mut part, &mut xml).map_err(workbook::damaged)? > *size {
            return Err(workbook::damaged(format!("{name} is larger than declared")));
        }
        if name.ends_with(".xml") && xml.longest > XML_TEXT_BYTES_MAX {
            return Err(too_large(format!("has a text of more than {} MiB", XML_TEXT_BYTES_MAX >> 20)));
        }
        if name.ends_with("styles.xml") && xml.tags.saturating_mul(xml.longest + STYLE_BYTES) > STYLE_BYTES_MAX {
            return Err(too_large("has too many styles".to_owned()));
        }
    }
    Ok(())
}

/// Counts the tags of XML, and measures the longest distance between two.
#[derive(Default)]
struct XmlSizes {
    tags: usize,
    longest: usize,
    current: usize,
}

impl Write for XmlSizes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for (at, text) in bytes.split(|byte| *byte == b'<').enumerate() {
            if at > 0 {
                (self.tags, self.current) = (self.tags + 1, 0);
            }
            self.current += text.len();
            self.longest = self.longest.max(self.current);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A temporary file that stays within the limit and leaves the disk its reserve. Its errors carry a [`NodeError`].
struct Temporary<'d> {
    file: File,
    bytes: u64,
    disk: &'d DataDisk,
    limit: ImportLimit,
}

impl<'d> Temporary<'d> {
    fn create(disk: &'d DataDisk, limit: ImportLimit) -> io::Result<BufWriter<Self>> {
        let file = disk.unnamed_file().map_err(disk_failed)?;
        Ok(BufWriter::with_capacity(64 * 1024, Self { file, bytes: 0, disk, limit }))
    }

    fn finish(writer: BufWriter<Self>) -> io::Result<File> {
        Ok(writer.into_inner().map_err(io::IntoInnerError::into_error)?.file)
    }
}

fn disk_failed(source: io::Error) -> io::Error {
    io::Error::other(NodeError::Io { doing: "unpacking a workbook", source })
}

impl Write for Temporary<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes += bytes.len() as u64;
        self.limit.check(self.bytes, workbook::AS_CSV)?;
        self.disk.check_space().map_err(io::Error::other)?;
        self.file.write_all(bytes).map_err(disk_failed)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
