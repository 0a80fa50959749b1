//! Checks the zip archive of a workbook before calamine, the `.xlsx` library, opens it. The files
//! in the archive are called parts.
//!
//! calamine trusts its input: it holds whole parts in memory, and copies some strings once for each
//! use. So this module enforces size limits on every part that calamine will read, using the same
//! XML parser as calamine.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::io::{BufReader, Read, Seek, SeekFrom};

use quick_xml::events::{BytesStart, Event};
use zip::ZipArchive;
use zip::result::ZipError;

use crate::import::text::{NOT_A_WORKBOOK_MESSAGE, UNSUPPORTED_SPREADSHEET_MESSAGE, content_error};
use crate::import::workbook::{SAVE_AS_CSV_ADVICE, damaged_workbook_error};
use ringfort_base::compressed::ImportLimit;

/// The size limit of the zip central directory (the list of parts), which the zip library holds in
/// memory. The limit allows tens of thousands of parts.
const ZIP_DIRECTORY_BYTES_MAX: u64 = 8 << 20;
/// The size limit of one XML tag, text node or cell. This is ample, because a spreadsheet's cell
/// has at most 32,767 characters.
const TEXT_BYTES_MAX: u64 = 4 << 20;
/// The length limit of a part's path. calamine copies a path for each sheet.
const PATH_BYTES_MAX: usize = 1024;
const SHEETS_MAX: usize = 10_000;
const SHARED_STRINGS_MAX: usize = 3_000_000;
/// The limit on XML nesting. The parser holds the names of all open tags in memory.
const XML_DEPTH_MAX: usize = 64;
const TAG_NAME_BYTES_MAX: usize = 256;
const STYLE_TAGS_MAX: usize = 500_000;
/// The limit on calamine's estimated memory use for all cell styles. calamine copies a font name
/// and a number format into each style that uses them.
const STYLE_BYTES_MAX: usize = 96 << 20;
/// calamine's memory use for one style, without its font name and number format, rounded up.
const STYLE_OVERHEAD_BYTES: usize = 512;

/// The role of a part (a file in the archive), which decides how calamine reads it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PartRole {
    /// The relationships file (a list of links to other parts) that links to the workbook part.
    PackageLinks,
    /// The relationships file that links to the sheet parts.
    WorkbookLinks,
    Workbook,
    SharedStrings,
    Styles,
    Theme,
    Sheet,
}

impl PartRole {
    /// The size limit of a part with this role, in MiB. `None` for a part that calamine streams
    /// instead of holding it in memory.
    fn size_limit_mib(self) -> Option<u64> {
        match self {
            Self::SharedStrings => Some(64),
            Self::Workbook | Self::Styles => Some(16),
            Self::PackageLinks | Self::WorkbookLinks | Self::Theme => Some(4),
            Self::Sheet => None,
        }
    }
}

struct Part {
    /// The part's path in lower case, because calamine ignores case.
    path: String,
    /// The unpacked size that the archive declares, which may be false.
    declared_bytes: u64,
}

struct Archive<'f> {
    zip: ZipArchive<BufReader<&'f File>>,
    parts: Vec<Part>,
}

/// Refuses a zip archive that is not a workbook, or too large for calamine.
pub fn check(file: &File, limit: ImportLimit) -> io::Result<()> {
    let mut archive = Archive::open(file)?;
    let has_part = |suffix: &str| archive.parts.iter().any(|part| part.path.ends_with(suffix));
    if !has_part("workbook.xml") {
        let is_other_spreadsheet_format =
            has_part("workbook.bin") || has_part("mimetype") && has_part("content.xml");
        return Err(content_error(
            if is_other_spreadsheet_format {
                UNSUPPORTED_SPREADSHEET_MESSAGE
            } else {
                NOT_A_WORKBOOK_MESSAGE
            }
            .to_owned(),
        ));
    }

    limit.check(
        archive
            .parts
            .iter()
            .fold(0, |sum, part| part.declared_bytes.saturating_add(sum)),
        SAVE_AS_CSV_ADVICE,
    )?;
    for (role, name) in [
        (PartRole::SharedStrings, "sharedstrings.xml"),
        (PartRole::Styles, "styles.xml"),
        (PartRole::Theme, "theme1.xml"),
    ] {
        archive.check_parts(role, &[name.to_owned()].into())?;
    }

    let workbook_file_names = archive.workbook_file_names()?;
    archive.check_parts(PartRole::Workbook, &workbook_file_names)?;
    let relationship_files = workbook_file_names
        .iter()
        .map(|name| format!("{name}.rels"))
        .collect();
    let sheet_file_names = archive.check_parts(PartRole::WorkbookLinks, &relationship_files)?;
    archive
        .check_parts(PartRole::Sheet, &sheet_file_names)
        .map(drop)
}

/// Whether a workbook that has passed [`check`] requests a recalculation when it is opened. A
/// program sets this flag if it writes formulas without computing their results.
pub fn requests_recalculation(file: &File) -> io::Result<bool> {
    let mut archive = Archive::open(file)?;
    let workbook_file_names = archive.workbook_file_names()?;

    let Archive { mut zip, parts } = archive;
    for (index, part) in parts.iter().enumerate() {
        if workbook_file_names.contains(file_name(&part.path))
            && has_full_calc_on_load(zip.by_index(index).map_err(invalid_archive_error)?)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn has_full_calc_on_load(workbook: impl Read) -> io::Result<bool> {
    let mut xml_reader = quick_xml::Reader::from_reader(BufReader::new(workbook));
    let mut buffer = Vec::new();
    loop {
        buffer.clear();
        let event = xml_reader
            .read_event_into(&mut buffer)
            .map_err(damaged_workbook_error)?;
        if let Event::Start(tag) | Event::Empty(tag) = &event
            && tag.local_name().as_ref() == "calcPr"
        {
            let flag = tag
                .try_get_attribute("fullCalcOnLoad")
                .map_err(damaged_workbook_error)?;
            return Ok(flag.is_some_and(|flag| matches!(flag.value.as_ref(), "1" | "true")));
        }
        if matches!(event, Event::Eof) {
            return Ok(false);
        }
    }
}

fn file_name(path: &str) -> &str {
    path.rsplit(['/', '\\']).next().unwrap_or(path)
}

fn invalid_archive_error(error: ZipError) -> io::Error {
    content_error(format!(
        "{NOT_A_WORKBOOK_MESSAGE}; if it is a workbook, it is damaged or cut off ({error})"
    ))
}

impl<'f> Archive<'f> {
    fn open(file: &'f File) -> io::Result<Self> {
        ZipArchive::new(LimitedReader {
            inner: BufReader::new(file),
            bytes_left: ZIP_DIRECTORY_BYTES_MAX,
        })
        .map_err(invalid_archive_error)?;
        let mut zip = ZipArchive::new(BufReader::new(file)).map_err(invalid_archive_error)?;

        let mut parts = Vec::new();
        for index in 0..zip.len() {
            let part = zip.by_index_raw(index).map_err(invalid_archive_error)?;
            parts.push(Part {
                path: String::from_utf8_lossy(part.name_raw()).to_ascii_lowercase(),
                declared_bytes: part.size(),
            });
        }
        Ok(Self { zip, parts })
    }

    /// The file names that calamine may open as the workbook part.
    fn workbook_file_names(&mut self) -> io::Result<BTreeSet<String>> {
        let mut file_names =
            self.check_parts(PartRole::PackageLinks, &[".rels".to_owned()].into())?;
        // calamine falls back to `workbook.xml` if the link to the workbook part ends with a slash.
        file_names.insert("workbook.xml".to_owned());
        Ok(file_names)
    }

    /// Checks the parts with these file names, in any directory. For relationships files, returns
    /// the file names of the workbook or sheet parts that they link to.
    fn check_parts(
        &mut self,
        role: PartRole,
        file_names: &BTreeSet<String>,
    ) -> io::Result<BTreeSet<String>> {
        let mut link_targets = BTreeSet::new();
        for (
            index,
            Part {
                path,
                declared_bytes,
            },
        ) in self.parts.iter().enumerate()
        {
            if !file_names.contains(file_name(path)) {
                continue;
            }

            let too_large_error = |problem: String| {
                content_error(format!(
                    "the workbook's part {path} {problem}; {SAVE_AS_CSV_ADVICE}"
                ))
            };
            if let Some(limit_mib) = role
                .size_limit_mib()
                .filter(|limit_mib| *declared_bytes > limit_mib << 20)
            {
                return Err(too_large_error(format!("has more than {limit_mib} MiB")));
            }

            let part = self.zip.by_index(index).map_err(invalid_archive_error)?;
            let mut content = part.take(declared_bytes.saturating_add(1));
            // Do not parse the theme: it is small, and calamine ignores a theme that it cannot
            // parse.
            let limits_result = if role == PartRole::Theme {
                Ok(())
            } else {
                check_part_limits(&mut content, role, &mut link_targets)
            };
            if limits_result.is_ok() {
                io::copy(&mut content, &mut io::sink()).map_err(damaged_workbook_error)?;
            }

            match limits_result {
                _ if content.limit() == 0 => {
                    return Err(damaged_workbook_error(format!(
                        "{path} is larger than declared"
                    )));
                }
                Err(PartError::TooLarge(problem)) => return Err(too_large_error(problem)),
                Err(PartError::Damaged(cause)) => {
                    return Err(damaged_workbook_error(format!("{path}: {cause}")));
                }
                Ok(()) => {}
            }
        }
        Ok(link_targets)
    }
}

/// A reader that fails after `bytes_left` bytes. It bounds what the zip library reads while it
/// lists the parts.
struct LimitedReader<R> {
    inner: R,
    bytes_left: u64,
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes_read = self.inner.read(buffer)?;
        let limit_error = || {
            io::Error::other(format!(
                "no list of parts ends within {} MiB",
                ZIP_DIRECTORY_BYTES_MAX >> 20
            ))
        };
        self.bytes_left = self
            .bytes_left
            .checked_sub(bytes_read as u64)
            .ok_or_else(limit_error)?;
        Ok(bytes_read)
    }
}

impl<R: Seek> Seek for LimitedReader<R> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.inner.seek(position)
    }

    fn stream_position(&mut self) -> io::Result<u64> {
        self.inner.stream_position()
    }
}

enum PartError {
    TooLarge(String),
    Damaged(String),
}

#[derive(Default)]
struct PartStats {
    tag_count: usize,
    /// The size of the longest attribute list of any tag so far. It is an upper bound for a font
    /// name or a number format, because both are attributes.
    max_attribute_bytes: usize,
    /// The number of sheets, shared strings or styles, depending on the part's role.
    item_count: usize,
    depth: usize,
    /// If the parser is inside a cell or a shared string, the depth of that element. calamine
    /// concatenates all text in the element, so [`TEXT_BYTES_MAX`] applies to the element as a
    /// whole.
    cell_depth: Option<usize>,
}

/// Parses a part's XML, and fails if it exceeds a limit. Adds the file names of its link targets to
/// `link_targets`.
fn check_part_limits(
    part: impl Read,
    role: PartRole,
    link_targets: &mut BTreeSet<String>,
) -> Result<(), PartError> {
    let mut xml_reader = quick_xml::Reader::from_reader(BufReader::new(part).take(TEXT_BYTES_MAX));
    let mut stats = PartStats::default();
    let mut buffer = Vec::new();
    loop {
        buffer.clear();
        if stats.cell_depth.is_none() {
            xml_reader.get_mut().set_limit(TEXT_BYTES_MAX);
        }
        let event = xml_reader.read_event_into(&mut buffer);
        if xml_reader.get_ref().limit() == 0 {
            return Err(PartError::TooLarge(format!(
                "has a text of more than {} MiB",
                TEXT_BYTES_MAX >> 20
            )));
        }

        match event.map_err(|error| PartError::Damaged(error.to_string()))? {
            Event::Start(tag) => {
                stats.count_tag(&tag, role, link_targets)?;
                stats.enter_tag(&tag)?;
            }
            Event::Empty(tag) => stats.count_tag(&tag, role, link_targets)?,
            Event::End(_) => {
                stats.depth = stats.depth.saturating_sub(1);
                stats.cell_depth.take_if(|depth| *depth == stats.depth);
            }
            Event::Eof => return Ok(()),
            Event::Text(_)
            | Event::CData(_)
            | Event::Comment(_)
            | Event::Decl(_)
            | Event::PI(_)
            | Event::DocType(_)
            | Event::GeneralRef(_) => {}
        }
    }
}

/// For the fuzzer: checks the limits of `part` once for each role whose XML is parsed.
pub fn check_limits_in_all_roles(part: &[u8]) {
    for role in [
        PartRole::PackageLinks,
        PartRole::WorkbookLinks,
        PartRole::Workbook,
        PartRole::SharedStrings,
        PartRole::Styles,
        PartRole::Sheet,
    ] {
        let _check_result = check_part_limits(part, role, &mut BTreeSet::new());
    }
}

impl PartStats {
    fn enter_tag(&mut self, tag: &BytesStart<'_>) -> Result<(), PartError> {
        if self.depth >= XML_DEPTH_MAX || tag.name().as_ref().len() > TAG_NAME_BYTES_MAX {
            return Err(PartError::Damaged(
                "its tags are nested too deeply, or a name is too long".to_owned(),
            ));
        }
        if matches!(tag.local_name().as_ref(), "c" | "si") {
            self.cell_depth.get_or_insert(self.depth);
        }
        self.depth += 1;
        Ok(())
    }

    fn count_tag(
        &mut self,
        tag: &BytesStart<'_>,
        role: PartRole,
        link_targets: &mut BTreeSet<String>,
    ) -> Result<(), PartError> {
        self.tag_count += 1;
        match (role, tag.local_name().as_ref()) {
            (PartRole::Styles, name) => self.count_style(name, tag.attributes_raw().len()),
            (PartRole::Workbook, "sheet") => self.count_item(SHEETS_MAX, "sheets"),
            (PartRole::SharedStrings, "si") => self.count_item(SHARED_STRINGS_MAX, "texts"),
            (PartRole::PackageLinks, "Relationship") => {
                record_link(tag, "officeDocument", link_targets)
            }
            (PartRole::WorkbookLinks, "Relationship") => record_link(tag, "sheet", link_targets),
            _ => Ok(()),
        }
    }

    fn count_style(&mut self, tag_name: &str, attribute_bytes: usize) -> Result<(), PartError> {
        match tag_name {
            "xf" => self.item_count += 1,
            // Leave these tags out of `max_attribute_bytes`. Their attributes are long lists of
            // namespaces, which calamine does not copy into styles.
            "styleSheet" | "ext" => {}
            _ => self.max_attribute_bytes = self.max_attribute_bytes.max(attribute_bytes),
        }

        let estimated_bytes = self
            .item_count
            .saturating_mul(2 * self.max_attribute_bytes + STYLE_OVERHEAD_BYTES);
        let is_within_limits =
            self.tag_count <= STYLE_TAGS_MAX && estimated_bytes <= STYLE_BYTES_MAX;
        if is_within_limits {
            Ok(())
        } else {
            Err(PartError::TooLarge("has too many styles".to_owned()))
        }
    }

    fn count_item(&mut self, limit: usize, item_name: &str) -> Result<(), PartError> {
        self.item_count += 1;
        if self.item_count > limit {
            Err(PartError::TooLarge(format!(
                "has more than {limit} {item_name}"
            )))
        } else {
            Ok(())
        }
    }
}

/// Records the file name of a link's target, if the link's type ends with `type_suffix`.
///
/// The suffix `sheet` matches chart sheets as well as worksheets. This is deliberate, because
/// calamine opens a sheet by name regardless of its type.
fn record_link(
    tag: &BytesStart<'_>,
    type_suffix: &str,
    link_targets: &mut BTreeSet<String>,
) -> Result<(), PartError> {
    let attributes: Result<Vec<_>, _> = tag.attributes().collect();
    let attributes = attributes.map_err(|error| PartError::Damaged(error.to_string()))?;
    let attribute_values = |name: &'static str| {
        attributes
            .iter()
            .filter(move |attribute| attribute.key.local_name().as_ref() == name)
            .map(|attribute| attribute.value.as_ref())
    };

    let has_matching_type =
        attribute_values("Type").any(|value: &str| value.ends_with(type_suffix));
    for target in attribute_values("Target") {
        if target.len() > PATH_BYTES_MAX {
            return Err(PartError::TooLarge(format!(
                "has a path of more than {PATH_BYTES_MAX} bytes"
            )));
        }
        // Refuse XML entities and control characters. calamine would decode or replace them, and
        // then open a part that was never checked.
        if has_matching_type
            && target.contains(|character: char| character == '&' || character.is_control())
        {
            return Err(PartError::Damaged(
                "the path of a part has an entity or a control character".to_owned(),
            ));
        }
        if has_matching_type {
            link_targets.insert(file_name(target).to_ascii_lowercase());
        }
    }
    Ok(())
}
