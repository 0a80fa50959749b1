//! Tests the parsing of CSV and JSON files in the forms that common programs save.

use std::io::Read;

use super::rows::{Format, ImportEntry, ParseOptions, Rows};
use super::text::Encoding;
use ringfort_proto::kv::object::Action;

mod layouts;
mod real;
mod workbooks;

const NOW_MS: u64 = 1_800_000_000_000;

fn options_for(format: Format, key: Option<&str>) -> ParseOptions {
    ParseOptions {
        format,
        key: key.map(str::to_owned),
        encoding: None,
        separator: None,
        sheet: None,
        skip_lines: None,
        table_options: Default::default(),
    }
}

/// A reader that returns at most three bytes at a time.
struct ThreeByteReader<'b>(&'b [u8]);

impl Read for ThreeByteReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let len = buffer.len().min(3);
        self.0.read(&mut buffer[..len])
    }
}

fn format_entry(entry: &ImportEntry) -> String {
    let values = entry.values.iter().map(|value| match value {
        Action::Put { body, .. } => String::from_utf8(body.0.to_vec()).unwrap(),
        Action::Delete | Action::Patch(_) => "deleted".to_owned(),
    });
    format!(
        "{}={}",
        entry.key.as_text().unwrap(),
        values.collect::<Vec<_>>().join("+")
    )
}

/// Parses a file. Returns one string per row: its line number, followed by `key=value` or, for a
/// rejected row, `column: reason`.
fn read(bytes: &[u8], options: &ParseOptions) -> Result<Vec<String>, String> {
    let mut rows =
        Rows::open(ThreeByteReader(bytes), options, NOW_MS).map_err(|error| error.to_string())?;
    let mut results = Vec::new();
    while let Some(row) = rows.next_row().map_err(|error| error.to_string())? {
        let outcome = row.entry.map_or_else(
            |(column, reason)| format!("{column}: {reason}"),
            |entry| format_entry(&entry),
        );
        results.push(format!("{} {outcome}", row.line));
    }
    Ok(results)
}

fn read_csv(bytes: &[u8]) -> Result<Vec<String>, String> {
    read(bytes, &options_for(Format::Csv, None))
}

#[test]
fn a_table_is_read_with_any_separator_line_ending_or_unicode_encoding() {
    let expected = [
        r#"2 1={"id":"1","ort":"Köln"}"#,
        r#"3 2={"id":"2","ort":"a;b,\"c\""}"#,
    ]
    .map(str::to_owned);
    let comma_file = "id,ort\n1,Köln\n2,\"a;b,\"\"c\"\"\"\n";
    let semicolon_file = "id;ort\r\n1;Köln\r\n2;\"a;b,\"\"c\"\"\"\r\n";
    let to_utf16 = |text: &str| {
        text.encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect::<Vec<_>>()
    };
    let files: Vec<Vec<u8>> = vec![
        comma_file.into(),
        comma_file.trim_end().into(),
        comma_file.replace('\n', "\r").into(),
        semicolon_file.into(),
        format!("\u{feff}{semicolon_file}").into(),
        "id, ort\n1, Köln\n2, \"a;b,\"\"c\"\"\"\n   \n".into(),
        format!(
            "{}\r\n;;\r\n;\r\n",
            semicolon_file
                .replace("ort\r\n", "ort;\r\n")
                .replace("Köln\r\n", "Köln;\r\n")
        )
        .into(),
        comma_file
            .replacen(',', "\t", 2)
            .replace("2,", "2\t")
            .into(),
        comma_file.replacen(',', "|", 2).replace("2,", "2|").into(),
        to_utf16(&format!("\u{feff}{semicolon_file}")),
        to_utf16(semicolon_file),
    ];
    for file in files {
        assert_eq!(
            read_csv(&file).as_deref(),
            Ok(&expected[..]),
            "{}",
            String::from_utf8_lossy(&file)
        );
    }
    let with_separator_line = format!("sep=;\r\n{semicolon_file}");
    assert_eq!(
        read_csv(with_separator_line.as_bytes()).unwrap()[0],
        r#"3 1={"id":"1","ort":"Köln"}"#
    );
    let file_with_formulas =
        "\u{feff}id,\"=\"\"n1\"\"\"\n\"=\"\"007\"\"\",\"=\"\"a\"\"\"\"b\"\"\"\n";
    assert_eq!(
        read_csv(file_with_formulas.as_bytes()).unwrap(),
        [r#"2 007={"id":"007","n1":"a\"b"}"#]
    );
}

#[test]
fn a_non_utf8_file_is_refused_with_the_position_unless_its_encoding_is_named() {
    let file = b"id;ort\r\n1;K\xf6ln\r\n";
    let error = read_csv(file).unwrap_err();
    assert!(
        error.starts_with("line 2, column 4: byte 0xF6 is not UTF-8; "),
        "{error}"
    );
    let options_with_encoding = |name: &str| ParseOptions {
        encoding: Encoding::from_name(name),
        ..options_for(Format::Csv, None)
    };
    assert_eq!(
        read(file, &options_with_encoding("Windows-1252")).unwrap(),
        [r#"2 1={"id":"1","ort":"Köln"}"#]
    );
    assert_eq!(
        read(b"id;ort\r\n1;K\x94ln\r\n", &options_with_encoding("cp850")).unwrap(),
        [r#"2 1={"id":"1","ort":"Köln"}"#]
    );
    assert_eq!(Encoding::from_name("klingon"), None);
    for (magic_bytes, expected_word) in [
        (&b"PK\x03\x04"[..], "workbook"),
        (b"\x1f\x8b\x08", "gunzip"),
        (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
    ] {
        assert!(read_csv(magic_bytes).unwrap_err().contains(expected_word));
    }
}

#[test]
fn unbalanced_quotes_are_errors_that_name_their_line() {
    assert_eq!(
        read_csv(b"a,b\n1,x\n2,\"5 inch\n3,z\n").unwrap_err(),
        "line 3: a quote is opened and never closed"
    );
    let error = read_csv(b"a,b\r\n1,\"19\" Rack\"\r\n").unwrap_err();
    assert!(
        error.starts_with("line 2: text follows the closing quote"),
        "{error}"
    );
    assert_eq!(
        read_csv(b"a,b\n1,5\" Rack\n").unwrap(),
        [r#"2 1={"a":"1","b":"5\" Rack"}"#],
        "within a field it is a letter"
    );
}

#[test]
fn an_invalid_row_is_rejected_with_its_line_number_and_other_rows_are_read() {
    for line_ending in ["\n", "\r\n", "\r"] {
        let file = ["a,b", "1,x,y", "\"2\n\",z", "3", ",q", "4,ok"].join(line_ending);
        let rows = read_csv(file.as_bytes()).unwrap();
        let expected = [
            "2 3: the row has 3 fields, the header 2",
            "3 2\n={\"a\":\"2\\n\",\"b\":\"z\"}",
            "5 2: the row has 1 fields, the header 2",
            "6 1: the key is empty; a key has 1 to 1024 bytes",
            "7 4={\"a\":\"4\",\"b\":\"ok\"}",
        ];
        assert_eq!(rows, expected, "{line_ending:?}");
    }
    let file_with_long_row = format!("a,b\n1,{}\n2,x\n", "y".repeat(3 << 20));
    let rows = read_csv(file_with_long_row.as_bytes()).unwrap();
    assert!(
        rows[0].starts_with("2 1: the row has more than 2 MiB"),
        "{}",
        rows.len()
    );
    assert!(rows[1].starts_with("3 2="), "{}", rows.len());
}

#[test]
fn an_invalid_header_is_refused_with_the_reason() {
    let error_of = |file: &str| read_csv(file.as_bytes()).unwrap_err();
    assert!(error_of("").contains("there is none"));
    assert!(error_of("1,b,1\n1,2,3\n").starts_with("line 1 looks like data"));
    assert!(
        error_of("1,b,1\nx,y,z\n")
            .starts_with("columns 1 and 3 of the header row have the same name, `1`; if the")
    );
    assert!(error_of("a;b,c\n1;2,3\n").contains("2 with `,`, 2 with `;`"));
    assert!(
        error_of("Inventory of 2024\n1;a\n2;b\n")
            .starts_with("line 1 has one column, and the rows below it have 2")
    );
    assert_eq!(
        read_csv(b"note\na; b\nc\n").unwrap().len(),
        2,
        "a list of texts"
    );
    let options = options_for(Format::Csv, Some("x"));
    assert_eq!(
        read(b"a,b\n1,2\n", &options).unwrap_err(),
        "there is no column `x` for `--key`; the header row has: a, b"
    );
}

#[test]
fn json_is_read_in_every_layout() {
    let expected_rows = |line_numbers: [u64; 2]| {
        [
            format!("{} 1={{\"id\":1}}", line_numbers[0]),
            format!("{} 2={{\"id\": 2}}", line_numbers[1]),
        ]
    };
    let keyed_by_id = options_for(Format::Ndjson, Some("id"));
    let files = [
        ("{\"id\":1}\n{\"id\": 2}", [1, 2]),
        ("\u{feff}{\"id\":1}\r\n\r\n{\"id\": 2}\r\n", [1, 3]),
        ("[{\"id\":1},{\"id\": 2}]", [1, 1]),
        ("[\n  {\"id\":1},\n  {\"id\": 2}\n]\n", [2, 3]),
    ];
    for (file, line_numbers) in files {
        assert_eq!(
            read(file.as_bytes(), &keyed_by_id).unwrap(),
            expected_rows(line_numbers),
            "{file}"
        );
    }
    let pretty_printed = "{\n  \"id\": \"a]\\\"\"\n}\n{\n  \"id\": \"b\"\n}\n";
    assert_eq!(
        read(pretty_printed.as_bytes(), &keyed_by_id).unwrap().len(),
        2
    );
    let with_invalid_lines = "{\"id\":1\n{\"id\":2}\nx\n{\"id\":3}\n";
    let rows = read(with_invalid_lines.as_bytes(), &keyed_by_id).unwrap();
    assert!(rows[0].starts_with("1 "), "{rows:?}");
    assert!(rows[0].contains("not JSON"), "{rows:?}");
    assert!(rows[1] == "2 2={\"id\":2}", "{rows:?}");
    assert!(rows[2].contains("not JSON"), "{rows:?}");
    assert!(rows[3] == "4 3={\"id\":3}", "{rows:?}");
}

#[test]
fn json_keys_may_be_numbers_nested_fields_or_several_fields() {
    let line_and_key = |key_fields: &str, text: &str| {
        let rows = read(
            text.as_bytes(),
            &options_for(Format::Ndjson, Some(key_fields)),
        )
        .unwrap();
        rows[0]
            .split_once('=')
            .map_or_else(|| rows[0].clone(), |(key, _)| key.to_owned())
    };
    assert_eq!(
        line_and_key("iccid", r#"{"iccid":89490200001234567890}"#),
        "1 89490200001234567890"
    );
    assert_eq!(
        line_and_key("_id", r#"{"_id":{"$oid":"5f1b"},"a":1}"#),
        "1 5f1b"
    );
    assert_eq!(line_and_key("a.b", r#"{"a":{"b":"x"}}"#), "1 x");
    assert_eq!(line_and_key("a.b", r#"{"a.b":"y","a":{"b":"x"}}"#), "1 y");
    assert_eq!(line_and_key("id", r#"{"id":1.50}"#), "1 1.5");
    assert!(line_and_key("id", r#"{"id":[]}"#).contains("neither text nor a number"));
    assert_eq!(
        line_and_key("site, a.b", r#"{"site":"x","a":{"b":7}}"#),
        "1 x/7"
    );
    assert_eq!(line_and_key(":row", r#"{"a":1}"#), "1 1");
}

#[test]
fn the_lines_of_an_export_can_be_imported() {
    let read_export = |text: &str| read(text.as_bytes(), &options_for(Format::Ndjson, None));
    assert_eq!(
        read_export(r#"{"key":"a","value":null}"#).unwrap(),
        ["1 a=null"]
    );
    assert_eq!(
        read_export(r#"{"key":"a","siblings":[{"value":1},{"value":{"x":2}}]}"#).unwrap(),
        [r#"1 a=1+{"x":2}"#]
    );
    let expired = r#"{"key":"a","value":1,"expires":"2020-01-01T00:00:00.000Z"}"#;
    assert_eq!(read_export(expired).unwrap(), ["1 a="]);
    let error = read_export("{\"serial\":\"SN-1\",\"x\":[],\"site\":\"Wien\"}\n").unwrap_err();
    assert_eq!(
        error,
        "this is no export of ringfort; say which field is the key (`--key`): serial, site"
    );
    for invalid_line in [
        r#"{"key":"a"}"#,
        r#"{"key":"a","key_b64":"","value":1}"#,
        r#"{"key":"a","value_b64":"!"}"#,
    ] {
        let rows = read_export(invalid_line).unwrap();
        assert!(!rows[0].contains('='), "{rows:?}");
    }
}
