//! Tests layout detection: title lines, unnamed columns, footers, and files that are not tables.

use super::{options_for, read, read_csv};
use crate::import::is_web_page;
use crate::import::rows::{Format, ParseOptions, Rows, too_few_valid_message};
use ringfort_proto::sources::definition::TableOptions;

fn with_skip_lines(lines: u32) -> ParseOptions {
    ParseOptions {
        skip_lines: Some(lines),
        ..options_for(Format::Csv, None)
    }
}

fn layout_notes(file: &str) -> Vec<String> {
    Rows::open(file.as_bytes(), &options_for(Format::Csv, None), 0)
        .unwrap()
        .notes()
}

#[test]
fn title_lines_are_skipped_where_the_header_is_certain() {
    let titles = [
        "Readings\n",
        "Readings\nof March\n",
        "Logger,L-7\nInterval,60\n\n",
        "\"Plot\" title; north\n",
        "An \"open quote\n\"and another\n",
        "Readings,,\n,,\n",
        ",Readings,\n",
        "Readings, north, March, 2026\n",
        "\n# exported\n\n",
    ];
    for title in titles {
        for (separator, line_ending) in [(",", "\n"), (";", "\r\n"), ("\t", "\r")] {
            let file = format!("{title}id,celsius,site\n1,20.5,a\n2,NA,b")
                .replace(',', separator)
                .replace('\n', line_ending);
            let header_line = title.lines().count() + 1;
            let expected = [
                format!(
                    r#"{} 1={{"id":"1","celsius":"20.5","site":"a"}}"#,
                    header_line + 1
                ),
                format!(
                    r#"{} 2={{"id":"2","celsius":"NA","site":"b"}}"#,
                    header_line + 2
                ),
            ];
            assert_eq!(
                read_csv(file.as_bytes()).as_deref(),
                Ok(&expected[..]),
                "{file:?}"
            );
            assert_eq!(
                layout_notes(&file),
                [format!(
                    "line {header_line} is the header; the text above it was skipped"
                )]
            );
        }
    }
    assert_eq!(
        read_csv(b"Sites\nid,site,area\na,north,x\n").unwrap(),
        [r#"3 a={"id":"a","site":"north","area":"x"}"#]
    );
    assert_eq!(
        read_csv(b"Sites\n\nid;site\na;north\n").unwrap(),
        [r#"4 a={"id":"a","site":"north"}"#]
    );
}

#[test]
fn an_ambiguous_header_is_refused_until_skip_lines_is_given() {
    let files = [
        ("Sites\nid,site\na,north\nb,south\n", 1),
        ("Sites\nof March\nid;site\na;north\nb;south\n", 2),
        (
            "Logger,L-7\nInterval,60\nid,site,area\na,north,x\nb,south,y\n",
            2,
        ),
        ("Log\nLogger,L-7\nid,celsius\na,1\nb,2\n", 2),
    ];
    for (file, title_lines) in files {
        let error = read_csv(file.as_bytes()).unwrap_err();
        assert!(error.contains("`--skip-lines"), "{file:?}: {error}");
        let rows = read(file.as_bytes(), &with_skip_lines(title_lines)).unwrap();
        assert!(rows.len() == 2, "{rows:?}");
        assert!(
            rows[0].starts_with(&format!(r#"{} a={{"id":"a","#, title_lines + 2)),
            "{rows:?}"
        );
    }
    let rows = read(
        b"Logger,L-7\nInterval,60\nn,celsius,rh\n1,2,3\n2,3,4\n",
        &with_skip_lines(0),
    )
    .unwrap();
    assert_eq!(rows[0], r#"2 Interval={"Logger":"Interval","L-7":"60"}"#);
    assert!(
        read(b"a,b\n1,2\n", &with_skip_lines(u32::MAX))
            .unwrap_err()
            .contains("there is none")
    );
    // The header begins at the very end of the first 64 KiB chunk, and continues in the next.
    let with_long_title = format!("{}\nid;n\n1;a\n", "x".repeat(64 * 1024 - 3));
    assert_eq!(
        read(with_long_title.as_bytes(), &with_skip_lines(1)).unwrap(),
        [r#"3 1={"id":"1","n":"a"}"#]
    );
    let json_options = ParseOptions {
        skip_lines: Some(1),
        ..options_for(Format::Ndjson, Some("id"))
    };
    assert_eq!(
        read(b"# export\n{\"id\":1}\n", &json_options).unwrap(),
        [r#"2 1={"id":1}"#]
    );
}

#[test]
fn the_first_row_is_the_header_if_its_width_matches_the_other_rows() {
    let files = [
        (
            "Logger,L-7\nn,celsius\n1,20\n",
            r#"2 n={"Logger":"n","L-7":"celsius"}"#,
        ),
        (
            "id,site\na,north,\nb,south,\n",
            r#"2 a={"id":"a","site":"north"}"#,
        ),
        (
            "note\nplain\na; b\nc; d\ne; f\n",
            r#"2 plain={"note":"plain"}"#,
        ),
        (",a,b\n0,x,y\n1,z,w\n", r#"2 0={"":"0","a":"x","b":"y"}"#),
    ];
    for (file, first_row) in files {
        assert_eq!(
            (
                read_csv(file.as_bytes()).unwrap()[0].as_str(),
                layout_notes(file)
            ),
            (first_row, Vec::new())
        );
    }
    let keyed_by_id = options_for(Format::Csv, Some("id"));
    assert_eq!(
        read(b",id\n,1\n", &keyed_by_id).unwrap(),
        [r#"2 1={"":"","id":"1"}"#]
    );
}

#[test]
fn empty_columns_left_of_a_table_are_dropped_and_a_row_with_a_value_there_is_rejected() {
    let file = format!("Title,,\n,id,n\n{},x,1\nstray,y,2\n", ",a,1\n".repeat(60));
    let rows = read_csv(file.as_bytes()).unwrap();
    assert_eq!(
        rows[60..],
        [
            r#"63 x={"id":"x","n":"1"}"#,
            "64 1: the header has no name for this column"
        ]
    );
}

#[test]
fn an_unnamed_first_column_is_accepted_only_if_unambiguous() {
    let unambiguous_files = [
        (
            "\"a\",\"b\"\n\"1\",3,4\n\"2\",5,6\n",
            r#"2 1={"":"1","a":"3","b":"4"}"#,
        ),
        (
            "\"a\";\"b\"\n\"p\";3,5;4\n\"o\";5,5;6\n",
            r#"2 p={"":"p","a":"3,5","b":"4"}"#,
        ),
        ("\"a\"\n\"1\",3\n\"2\",5\n", r#"2 1={"":"1","a":"3"}"#),
        (
            "a,b\n1,x,4.5\n2,y,6.5\n",
            r#"2 1={"":"1","a":"x","b":"4.5"}"#,
        ),
    ];
    for (file, first_row) in unambiguous_files {
        assert_eq!(read_csv(file.as_bytes()).unwrap()[0], first_row);
        assert!(layout_notes(file)[0].contains("no name for the first column"));
    }
    let ambiguous_files = [
        "day,celsius\n1,20,5\n2,21,0\n",
        "\"site\",\"celsius\"\n\"a\",20,5\n\"b\",21,0\n",
        "room,place\n1,hall, north\n2,lab, south\n",
        "id,site\n1,north,x\n2,south,y\n",
        "a,b\n2,x,y\n1,z,w\n",
    ];
    for file in ambiguous_files {
        let error = read_csv(file.as_bytes()).unwrap_err();
        assert!(
            error.starts_with("line 1 has 2 names, and the rows below it have 3 fields"),
            "{error}"
        );
    }
}

#[test]
fn a_web_page_is_detected_and_refused() {
    let utf16_page: Vec<u8> = "\u{feff}<html>"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for page in [
        &b"<!DOCTYPE html><p>K\xf6ln"[..],
        b"\xef\xbb\xbf\r\n <HTML lang=en>",
        b"<?xml version=",
        &utf16_page,
    ] {
        assert!(is_web_page(page));
        for format in [Format::Csv, Format::Ndjson] {
            assert!(
                read(page, &options_for(format, None))
                    .unwrap_err()
                    .starts_with("this is a web page")
            );
        }
    }
    for table in [
        "<TICKER>,<DATE>\nA,1\n",
        "<title>,<year>\nA,1\n",
        "html,n\n<html>,1\n",
    ] {
        assert_eq!(read_csv(table.as_bytes()).unwrap().len(), 1);
    }
}

#[test]
fn a_file_is_refused_unless_one_row_in_ten_is_valid() {
    let is_refused =
        |total, rejected| too_few_valid_message(total, rejected, Format::Csv).is_some();
    assert_eq!(
        [
            is_refused(9, 8),
            is_refused(10, 9),
            is_refused(100, 90),
            is_refused(0, 0)
        ],
        [false; 4]
    );
    assert_eq!(
        [
            is_refused(1, 1),
            is_refused(9, 9),
            is_refused(11, 10),
            is_refused(100, 91)
        ],
        [true; 4]
    );
}

const NUMERIC_ROWS: &str = "1,2,3,4\n2,2,3,4\n3,2,3,4\n4,2,3,4\n5,2,3,4\n";

#[test]
fn text_rows_below_the_header_are_not_stored_as_numeric_data() {
    let with_units_rows =
        format!("name,vac,pac,pdc\nUnits,V,W,W\n[0],ac_voltage,paco,pdco\n{NUMERIC_ROWS}");
    assert_eq!(read_csv(with_units_rows.as_bytes()).unwrap().len(), 5);
    assert!(layout_notes(&with_units_rows)[0].starts_with("the header has 3 rows"));

    let with_text_row = format!("name,vac,pac,pdc\nm0,off,off,off\n{NUMERIC_ROWS}");
    assert_eq!(read_csv(with_text_row.as_bytes()).unwrap().len(), 6);
    assert!(
        read_csv(with_text_row.as_bytes()).unwrap()[0]
            .starts_with("2 1: this row may be a part of the header")
    );

    let with_two_headers = format!(
        "Source,Place,Latitude,Longitude,Version\nSurvey,7,40.5,-108.5,v3\nYear,Month,Day,Watts,\n{}",
        NUMERIC_ROWS.replace('\n', ",\n")
    );
    assert!(
        read_csv(with_two_headers.as_bytes())
            .unwrap_err()
            .contains("`--skip-lines 2`")
    );
}

#[test]
fn a_short_table_is_found_between_a_long_title_and_a_footer() {
    let title = "Latitude (degrees):\t45.0\nLongitude (degrees):\t8.0\nHeight (m):\t250\nDatabase:\tNorth\n\n\nSlope: 30 deg.\n";
    let footer = "\ng: the light on the plane\nh: the sun, in degrees\nt: the air at 2 m\n\nMade by a survey, 2001-2021\n";
    let rows =
        read_csv(format!("{title}time,g,h,t\n{NUMERIC_ROWS}{NUMERIC_ROWS}{footer}").as_bytes())
            .unwrap();

    assert_eq!(
        rows.iter()
            .map(|row| row.contains("may be a footer"))
            .collect::<Vec<_>>(),
        [[false; 10].as_slice(), &[true; 4]].concat()
    );
    assert_eq!(rows[0], r#"9 1={"time":"1","g":"2","h":"3","t":"4"}"#);
}

#[test]
fn rows_that_resemble_a_footer_or_units_are_not_silently_dropped() {
    for (text, row_count) in [
        (
            format!(
                "time,g,h,t\n{NUMERIC_ROWS}\nPump no 1;1;Wien\nPump three south\n{NUMERIC_ROWS}"
            ),
            12,
        ),
        (
            format!("time,g,h,t\n{NUMERIC_ROWS}\nPump three south, 7\n"),
            6,
        ),
        (
            format!("name,v,a,w\nUnits,V,A,W\nm1,offline,error,unknown\n{NUMERIC_ROWS}"),
            6,
        ),
        (
            "setting,value\nunit,kWh\ninterval,15\nmax,100\nmin,0\n".to_owned(),
            4,
        ),
    ] {
        assert_eq!(
            read_csv(text.as_bytes()).unwrap().len(),
            row_count,
            "{text}"
        );
    }
}

#[test]
fn the_repeated_header_of_concatenated_files_is_skipped() {
    assert_eq!(
        read_csv("id,v\na,1\nb,2\n\u{feff}id,v\nc,3\n".as_bytes())
            .unwrap()
            .len(),
        3
    );
    assert_eq!(read_csv(b"id,v\na,1\nb,2\nID,V\nc,3\n").unwrap().len(), 3);

    let reordered_error = read_csv(b"id,v\na,1\nb,2\nv,id\n3,c\n").unwrap_err();
    assert!(
        reordered_error.starts_with("line 4 repeats the header in another order"),
        "{reordered_error}"
    );
}

#[test]
fn a_last_row_labelled_as_a_total_is_rejected() {
    for last_row in ["Total,6,kWh", "Total (all),6,kWh", "Average,2,"] {
        let rows = read_csv(
            format!("site,n,unit\nNorth East,1,kWh\nSouth,2,kWh\nWest,3,kWh\n{last_row}\n")
                .as_bytes(),
        )
        .unwrap();
        assert!(rows[3].contains("this row may be"), "{rows:?}");
    }
}

#[test]
fn a_note_names_the_first_line_of_a_skipped_footer() {
    for (footer_rows, line) in [(1, 4), (2, 3)] {
        let table_options = TableOptions {
            column_names: None,
            footer_row_count: Some(footer_rows),
        };
        let options = ParseOptions {
            table_options,
            ..options_for(Format::Csv, None)
        };
        let mut rows = Rows::open(&b"id,v\na,1\nb,2\nc,3\n"[..], &options, 0).unwrap();
        while rows.next_row().unwrap().is_some() {}

        assert_eq!(
            rows.notes(),
            [format!("the footer was left out, from line {line}")]
        );
    }
}

#[test]
fn a_file_without_a_header_is_refused_until_its_columns_are_named() {
    let hex_ids_file = "9f3ac01e-aa,x\nb7c9e2f0-1c,y\n";
    for file in [
        "1001,Berlin\n1002,Bonn\n",
        "M-0001,Works\nM-0002,Plant 2\n",
        "a,2026-12-01\nb,2026-12-02\n",
        hex_ids_file,
    ] {
        assert!(
            read_csv(file.as_bytes())
                .unwrap_err()
                .starts_with("line 1 looks like data"),
            "{file}"
        );

        let table_options = TableOptions {
            column_names: Some("id, name".to_owned()),
            footer_row_count: None,
        };
        let rows = read(
            file.as_bytes(),
            &ParseOptions {
                table_options,
                ..options_for(Format::Csv, None)
            },
        )
        .unwrap();
        assert!(rows.len() == 2, "{rows:?}");
        assert!(rows[0].starts_with("1 "), "{rows:?}");
        assert!(rows[0].contains(r#","name":"#), "{rows:?}");
    }
    for text_only_file in [
        "pump,DE\nfan,DE\nvalve,DE\n",
        "a@example.org,north\nb@example.org,south\n",
    ] {
        assert!(
            read_csv(text_only_file.as_bytes())
                .unwrap_err()
                .starts_with("line 1 looks like data"),
            "{text_only_file}"
        );
    }
    assert!(read_csv(b"4711\n4712\n").is_err());
    assert!(read_csv(b"4711,7\n").is_err());
    assert_eq!(
        read(b"site,7\na,1\n", &with_skip_lines(0)).unwrap(),
        [r#"2 a={"site":"a","7":"1"}"#]
    );
    assert_eq!(read_csv(b"site,1/22/20,pm2.5\na,1,2\n").unwrap().len(), 1);
}

#[test]
fn a_header_of_consecutive_numbers_is_found_below_a_title() {
    let price_row = |zone| format!("Zone {zone};  91,01;  92,02;  90,03;  94,04;  95,05;\n");
    let file = format!(
        "Operator;Issued;;Prices\n\n;1;2;3;4;5;\n{}{}{}",
        price_row("A"),
        price_row("B"),
        price_row("C")
    );
    let rows = read_csv(file.as_bytes()).unwrap();
    assert!(rows.len() == 3, "{rows:?}");
    assert!(
        rows[0].starts_with(r#"4 Zone A={"":"Zone A","1":"#),
        "{rows:?}"
    );
}

#[test]
fn the_key_column_is_found_despite_a_trailing_space_in_its_name() {
    assert!(
        Rows::open(
            &b"id ,town \nm1,Linz\n"[..],
            &options_for(Format::Csv, Some("id")),
            0
        )
        .is_ok()
    );
}

#[test]
fn a_subtotal_a_heading_or_a_ruled_line_is_rejected_and_a_sparse_row_is_not() {
    let read_with_row = |row: &str| {
        read_csv(format!("id,name,price\nA1,a,1\nA2,b,2\nA3,c,3\n{row}\nA4,d,4\n").as_bytes())
            .unwrap()
    };

    for row in [
        "A Total,,6",
        "Total (3 items),,6",
        "Average,,2",
        "Spare parts,,",
        "---,---,---",
        "// later,,",
        "Total,kg,6",
        "North Total,all,6",
        "Total 2026,all,6",
    ] {
        let rows = read_with_row(row);
        assert!(rows[3].contains("this row may be"), "{rows:?}");
        assert!(rows[4].starts_with("6 A4="), "{rows:?}");
    }
    for row in ["B7,,6", "AAXX,,6", "B7,Total Energies,6", "Spare parts,d,6"] {
        assert!(!read_with_row(row)[3].contains("this row may be"), "{row}");
    }
}

#[test]
fn a_json_array_that_is_truncated_between_rows_is_refused() {
    let read_json = |text: &str| read(text.as_bytes(), &options_for(Format::Ndjson, Some("id")));

    assert_eq!(read_json(r#"[{"id":1},{"id":2}]"#).unwrap().len(), 2);
    assert!(
        read_json(r#"[{"id":1},{"id":2}"#)
            .unwrap_err()
            .contains("cut off")
    );
}
