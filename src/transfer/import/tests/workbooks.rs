//! Tests the import of unusual `.xlsx` workbooks: damaged ones, ambiguous ones, and ones that
//! unpack to far more than their size.

use std::io::{Cursor, Read, Seek, Write};

use zip::write::SimpleFileOptions;

use super::{options_for, read};
use crate::import::rows::{Format, ParseOptions};
use crate::import::unpack::unpack;
use ringfort_runtime::disk::DataDisk;

fn build_zip(parts: &[(&str, &str)]) -> Vec<u8> {
    let mut zip = zip::ZipWriter::new(Cursor::new(Vec::new()));
    for (name, text) in parts {
        zip.start_file(*name, SimpleFileOptions::default()).unwrap();
        zip.write_all(text.as_bytes()).unwrap();
    }
    zip.finish().unwrap().into_inner()
}

/// Builds a workbook with one sheet. The sheet is the last part (file) of the zip archive.
fn build_workbook(rows: &str, extra_parts: &[(&str, &str)]) -> Vec<u8> {
    let relationship_xml = |kind: &str, target: &str| {
        format!(
            r#"<Relationships><Relationship Id="r" Type="/relationships/{kind}" Target="{target}"/></Relationships>"#
        )
    };
    let root_links = relationship_xml("officeDocument", "xl/workbook.xml");
    let links = relationship_xml("worksheet", "sheet.xml");
    let sheet = format!("<worksheet><sheetData>{rows}</sheetData></worksheet>");
    let parts = [
        ("_rels/.rels", root_links.as_str()),
        ("xl/_rels/workbook.xml.rels", &links),
        (
            "xl/workbook.xml",
            r#"<workbook><sheets><sheet name="One" r:id="r"/></sheets></workbook>"#,
        ),
        ("xl/sheet.xml", &sheet),
    ];
    build_zip(&[extra_parts, &parts].concat())
}

fn relationship_xml(id: &str, kind: &str, target: &str) -> String {
    format!(r#"<Relationship Id="{id}" Type="/relationships/{kind}" Target="{target}"/>"#)
}

/// Builds a workbook whose main part is `xl/{main_part_name}`. `sheets` is the XML of its sheet
/// list, and `links` is the XML of its relationships (links to other parts).
fn workbook_with_links(
    main_part_name: &str,
    sheets: &str,
    links: &str,
    extra_parts: &[(&str, &str)],
) -> Vec<u8> {
    let root_links = format!(
        "<Relationships>{}</Relationships>",
        relationship_xml("r", "officeDocument", &format!("xl/{main_part_name}"))
    );
    let parts = [
        ("_rels/.rels", root_links.as_str()),
        ("unused/workbook.xml", "<workbook/>"),
        (
            &format!("xl/_rels/{main_part_name}.rels"),
            &format!("<Relationships>{links}</Relationships>"),
        ),
        (
            &format!("xl/{main_part_name}"),
            &format!("<workbook><sheets>{sheets}</sheets></workbook>"),
        ),
    ];
    build_zip(&[extra_parts, &parts].concat())
}

fn read_rows(bytes: &[u8]) -> Result<Vec<String>, String> {
    read_rows_with_options(bytes, options_for(Format::Ndjson, None))
}

fn read_rows_with_options(bytes: &[u8], options: ParseOptions) -> Result<Vec<String>, String> {
    let dir = tempfile::tempdir().unwrap();
    let disk = DataDisk::new(dir.path().to_owned(), 0);
    let mut file = disk.create_temp_file().unwrap();
    file.write_all(bytes).unwrap();
    let mut unpacked = unpack(file, options, &disk).map_err(|error| error.to_string())?;
    let mut text = Vec::new();
    unpacked
        .file
        .rewind()
        .and_then(|()| unpacked.file.read_to_end(&mut text))
        .unwrap();
    read(&text, &unpacked.parse_options)
}

fn text_cell(text: &str) -> String {
    format!(r#"<c t="inlineStr"><is><t>{text}</t></is></c>"#)
}

/// Overwrites the uncompressed size that the zip central directory declares for the last part.
fn with_declared_size(mut zip: Vec<u8>, size: u32) -> Vec<u8> {
    let directory_entry_offset = zip
        .windows(4)
        .rposition(|bytes| bytes == b"PK\x01\x02")
        .unwrap();
    zip[directory_entry_offset + 24..directory_entry_offset + 28]
        .copy_from_slice(&size.to_le_bytes());
    zip
}

#[test]
fn line_numbers_are_the_row_numbers_of_the_sheet() {
    let header = text_cell("id") + &text_cell("n");
    let (multiline_cell, last_cell) = (text_cell("a\nb"), text_cell("z"));
    let rows = format!(
        r#"<row r="2">{header}</row><row>{multiline_cell}<c><v>1e300</v></c></row><row r="7"><c><v>-0</v></c></row>
           <row><c/><c t="e"><v>#N/A</v></c></row><row><c><v>1.0000000000000002</v></c><c t="e"><v>#N/A</v></c></row>
           <row>{last_cell}<c><v>2</v></c></row>"#
    );
    let expected = [
        "3 a\nb={\"id\":\"a\\nb\",\"n\":\"1E300\"}",
        r#"7 0={"id":"0","n":""}"#,
        "8 1: the key is empty; a key has 1 to 1024 bytes",
        r##"9 1={"id":"1","n":"#N/A"}"##,
        r#"10 z={"id":"z","n":"2"}"#,
    ];
    assert_eq!(read_rows(&build_workbook(&rows, &[])).unwrap(), expected);
}

#[test]
fn other_archives_and_damaged_workbooks_are_refused_with_advice() {
    let intact_workbook = build_workbook(&format!("<row>{}</row>", text_cell("id")), &[]);
    let rows_out_of_order = r#"<row r="2"><c><v>1</v></c></row><row r="1"><c><v>1</v></c></row>"#;
    let cases = [
        (build_zip(&[("a.csv", "id\n1\n")]), "`unzip`"),
        (
            build_zip(&[("mimetype", "x"), ("content.xml", "x")]),
            "does not read .ods",
        ),
        (
            intact_workbook[..intact_workbook.len() / 2].to_vec(),
            "cut off",
        ),
        (build_workbook("<row><c>", &[]), "damaged"),
        (
            build_workbook(rows_out_of_order, &[]),
            "row 1 is out of place",
        ),
        (build_workbook("", &[]), "no visible sheet with data"),
    ];
    for (file, expected_advice) in cases {
        let error = read_rows(&file).unwrap_err();
        assert!(error.contains(expected_advice), "{error}");
        assert!(error.ends_with("nothing was stored"), "{error}");
    }
}

#[test]
fn a_workbook_that_expands_beyond_the_limits_is_refused() {
    let small_workbook = build_workbook(&format!("<row>{}</row>", text_cell("id")), &[]);
    let shared_strings = format!("<sst><si><t>{}</t></si></sst>", "x".repeat(1 << 20));
    let rows_sharing_one_string = r#"<row><c t="s"><v>0</v></c></row>"#.repeat(70);
    let styles = format!(
        r#"<styleSheet><name val="{}"/>{}</styleSheet>"#,
        "x".repeat(1 << 20),
        "<xf/>".repeat(300)
    );
    let padding: String = (0..200_000_u64)
        .map(|n| format!("{:x}", xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()) >> 40))
        .collect();
    let large_strings_archive =
        build_zip(&[("xl/workbook.xml", &padding), ("xl/sharedStrings.xml", "x")]);
    let cases = [
        (
            with_declared_size(small_workbook.clone(), 65 << 20),
            "expands to more than 64 MiB and more than 250 times its size",
        ),
        (with_declared_size(small_workbook, 10), "damaged"),
        (
            with_declared_size(large_strings_archive, 65 << 20),
            "sharedstrings.xml has more than 64 MiB",
        ),
        (
            build_workbook(
                &rows_sharing_one_string,
                &[("xl/sharedStrings.xml", &shared_strings)],
            ),
            "expands to more than 64 MiB",
        ),
        (
            build_workbook(&text_cell(&"x".repeat(5 << 20)), &[]),
            "has a text of more than 4 MiB",
        ),
        (
            build_workbook("", &[("xl/styles.xml", &styles)]),
            "too many styles",
        ),
    ];
    for (file, message) in cases {
        let error = read_rows(&file).unwrap_err();
        assert!(error.contains(message), "{message}: {error}");
    }
}

#[test]
fn memory_limits_apply_whatever_the_parts_of_a_workbook_are_named() {
    let sheet = r#"<sheet name="s" r:id="a"/>"#;
    let sheet_link = |target: &str| relationship_xml("a", "worksheet", target);
    let workbook_with_sheet = |xml: &str| {
        workbook_with_links(
            "main",
            sheet,
            &sheet_link("picture.png"),
            &[("xl/picture.png", xml)],
        )
    };
    let text_run = format!("<r><t>{}</t></r>", "x".repeat(1 << 20));
    let shared_strings = format!("<sst><si><t>{}</t></si></sst>", "x".repeat(3 << 20));
    let long_names: Vec<String> = (0..150).map(|number| format!("{number:060000}")).collect();
    let cases = [
        (
            workbook_with_links(
                "workbook.xml",
                &sheet.repeat(300),
                &sheet_link(&"a".repeat(1 << 20)),
                &[],
            ),
            "a path of more than 1024 bytes",
        ),
        (
            workbook_with_links(
                "main",
                &sheet.repeat(300),
                &sheet_link(&"a<".repeat(1 << 19)),
                &[],
            ),
            "a path of more than 1024 bytes",
        ),
        (
            workbook_with_links(&"a/".repeat(20_000), sheet, &sheet_link("s"), &[]),
            "a path of more than 1024 bytes",
        ),
        (
            workbook_with_links("main", &sheet.repeat(10_001), &sheet_link("s"), &[]),
            "more than 10000 sheets",
        ),
        (
            workbook_with_links("main", sheet, &sheet_link("s&#46;xml"), &[]),
            "an entity",
        ),
        (
            workbook_with_links(
                "main",
                sheet,
                &relationship_xml("a", "chartsheet", "c"),
                &[("xl/c", &"<a>".repeat(100))],
            ),
            "nested too deeply",
        ),
        (
            build_workbook(
                "",
                &[(
                    "xl/styles.xml",
                    &format!(
                        r#"<name val="{}"/>{}"#,
                        "x".repeat(1 << 20),
                        "<xf/>".repeat(50)
                    ),
                )],
            ),
            "too many styles",
        ),
        (workbook_with_sheet(&"<a>".repeat(100)), "nested too deeply"),
        (
            workbook_with_sheet(&format!("<c><is>{}</is></c>", text_run.repeat(5))),
            "a text of more than 4 MiB",
        ),
        (
            workbook_with_sheet(&format!("<c><is></c>{}</is>", text_run.repeat(5))),
            "damaged",
        ),
        (
            build_workbook(
                &format!("<row>{}</row>", r#"<c t="s"><v>0</v></c>"#.repeat(6)),
                &[("xl/sharedStrings.xml", &shared_strings)],
            ),
            "row 1 has more than 16 MiB",
        ),
        (
            build_workbook(
                "",
                &long_names
                    .iter()
                    .map(|name| (name.as_str(), ""))
                    .collect::<Vec<_>>(),
            ),
            "no list of parts ends within 8 MiB",
        ),
    ];
    for (file, message) in cases {
        let error = read_rows(&file).unwrap_err();
        assert!(error.contains(message), "{message}: {error:.300}");
    }
}

#[test]
fn a_cover_sheet_is_not_mistaken_for_the_data_sheet() {
    let sheet = |rows: &[&[&str]]| {
        let rows = rows.iter().map(|cells| {
            format!(
                "<row>{}</row>",
                cells.iter().map(|cell| text_cell(cell)).collect::<String>()
            )
        });
        format!(
            "<worksheet><sheetData>{}</sheetData></worksheet>",
            rows.collect::<String>()
        )
    };
    let table = sheet(&[&["id", "site"], &["a", "north"]]);
    let with_first_sheet = |first_sheet: &str| {
        let sheets = r#"<sheet name="Front" r:id="a"/><sheet name="Data" r:id="b"/>"#;
        let links = relationship_xml("a", "worksheet", "a.xml")
            + &relationship_xml("b", "worksheet", "b.xml");
        workbook_with_links(
            "workbook.xml",
            sheets,
            &links,
            &[("xl/a.xml", first_sheet), ("xl/b.xml", &table)],
        )
    };
    let with_cover = with_first_sheet(&sheet(&[&["Sites"], &["Date", "March"]]));
    let error = read_rows(&with_cover).unwrap_err();
    assert!(
        error.contains("`Front`, looks like a cover page, and sheet `Data` has a table"),
        "{error}"
    );
    let data_sheet_options = ParseOptions {
        sheet: Some("Data".to_owned()),
        ..options_for(Format::Csv, None)
    };
    assert_eq!(
        read_rows_with_options(&with_cover, data_sheet_options).unwrap(),
        [r#"2 a={"id":"a","site":"north"}"#]
    );
    let same_columns_error = read_rows(&with_first_sheet(&sheet(&[
        &["id", "site"],
        &["b", "south"],
    ])))
    .unwrap_err();
    assert!(
        same_columns_error.contains("`Front` and `Data` have the same columns"),
        "{same_columns_error}"
    );
    let single_column_workbook = with_first_sheet(&sheet(&[&["serial"], &["s1"]]));
    assert_eq!(
        read_rows_with_options(
            &single_column_workbook,
            options_for(Format::Csv, Some("serial"))
        )
        .unwrap(),
        [r#"2 s1={"serial":"s1"}"#]
    );
}

#[test]
fn a_formula_without_a_saved_result_is_refused() {
    let read_with_formula = |formula: &str| {
        let rows = format!(
            "<row>{}{}</row><row>{}{formula}</row>",
            text_cell("id"),
            text_cell("price"),
            text_cell("a")
        );
        read_rows(&build_workbook(&rows, &[]))
    };

    assert!(
        read_with_formula("<c><f>2*3</f><v></v></c>")
            .unwrap_err()
            .contains("row 2, column 2 has no saved result")
    );
    assert_eq!(
        read_with_formula(r#"<c t="str"><f>""</f><v></v></c>"#).unwrap(),
        [r#"2 a={"id":"a","price":""}"#]
    );
}

#[test]
fn placeholder_zeros_are_refused_and_calculated_zeros_are_accepted() {
    let read_with_calc_settings = |calc_settings: &str| {
        let rows = format!(
            "<row>{}{}</row><row>{}<c><f>2*3</f><v>0</v></c></row>",
            text_cell("id"),
            text_cell("n"),
            text_cell("a")
        );
        let sheet = format!("<worksheet><sheetData>{rows}</sheetData></worksheet>");
        let sheets = format!(r#"<sheet name="One" r:id="a"/></sheets>{calc_settings}<sheets>"#);
        read_rows(&workbook_with_links(
            "workbook.xml",
            &sheets,
            &relationship_xml("a", "worksheet", "a.xml"),
            &[("xl/a.xml", &sheet)],
        ))
    };

    assert!(
        read_with_calc_settings(r#"<calcPr fullCalcOnLoad="1"/>"#)
            .unwrap_err()
            .contains("has no saved result")
    );
    assert_eq!(
        read_with_calc_settings(r#"<calcPr calcId="1"/>"#).unwrap(),
        [r#"2 a={"id":"a","n":"0"}"#]
    );
}

/// A zip archive stores each file's modification time twice: in its local header and in the central
/// directory. Some report generators write two different times.
#[test]
fn a_part_with_inconsistent_modification_times_is_read() {
    let row = |text: &str| format!(r#"<row><c t="inlineStr"><is><t>{text}</t></is></c></row>"#);
    let original = build_workbook(&(row("name") + &row("one")), &[]);
    let mut changed = original.clone();
    // Change the modification time in the first local file header.
    changed[10] ^= 1;

    assert_eq!(read_rows(&changed).unwrap(), read_rows(&original).unwrap());
}
