//! Tests real-world file layouts, as published by institutes, government agencies and web services.

use std::io::Write;

use super::{options_for, read, read_csv};
use crate::import::FileScan;
use crate::import::rows::{Format, ParseOptions};
use ringfort_proto::sources::definition::TableOptions;

fn options_with_key(key: &str) -> ParseOptions {
    options_for(Format::Csv, Some(key))
}

/// Validates and parses the file as an import does, but stores nothing. Returns its rows and the
/// notes for the import's report.
fn dry_run_import(text: &str, options: ParseOptions) -> Result<(Vec<String>, String), String> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    let (options, scan) =
        FileScan::scan_any_layout(&file, options).map_err(|refusal| refusal.error.to_string())?;
    scan.check(&options)
        .map_err(|refusal| refusal.error.to_string())?;
    Ok((read(text.as_bytes(), &options)?, scan.notes().join("; ")))
}

#[test]
fn leading_comment_lines_are_skipped_even_if_many_or_padded_with_separators() {
    let table = "id,site\na,north\nb,south\n";
    for comments in [
        "# Sites\n",
        "# Sites,\n#,\n,\n",
        "\"# of March, 2026\",\n# in a, b, c\n\n",
        &"# a note\n".repeat(60),
    ] {
        let first_data_line = comments.lines().count() + 2;
        let rows = read_csv(format!("{comments}{table}").as_bytes()).unwrap();
        assert_eq!(
            (rows.len(), rows[0].clone()),
            (
                2,
                format!(r#"{first_data_line} a={{"id":"a","site":"north"}}"#)
            ),
            "{comments}"
        );
    }
    assert_eq!(
        read_csv(b"# made today\n# x,y\n1,2\n").unwrap(),
        [r##"3 1={"# x":"1","y":"2"}"##]
    );
    assert_eq!(
        read_csv(b"# Sites, all\nid,n\na,1\n").unwrap(),
        [r#"3 a={"id":"a","n":"1"}"#]
    );
    assert_eq!(
        read_csv(b"# made by hand, v2\nid,name\na,x\n")
            .unwrap()
            .len(),
        1
    );
    let single_column_file = b"# blocked\nserial\nA1\n";
    assert!(
        read_csv(single_column_file)
            .unwrap_err()
            .contains("`--skip-lines 0` or `--skip-lines 1`")
    );
    assert_eq!(
        read(single_column_file, &options_with_key("serial")).unwrap(),
        [r#"3 A1={"serial":"A1"}"#]
    );
    let error = read_csv(format!("# Sites\n# north,south\n{table}").as_bytes()).unwrap_err();
    assert!(
        error.contains("`--skip-lines 1` or `--skip-lines 2`"),
        "{error}"
    );
}

#[test]
fn a_header_or_a_key_may_begin_with_a_hash_sign() {
    for (file, row_count) in [
        ("#,name\n1,bolt\n", 1),
        ("#id,name\nb,bolt\nn,nut\n", 2),
        ("#rgb,name\n#f00,red\n#0f0,green\nnone,clear\n", 3),
        ("#rgb,name\n#f00,red\n", 1),
        ("#tag\n#one\ntwo\n", 2),
        ("#station,2019,2020\nberlin,1,2\nbonn,3,4\n", 2),
        ("#code,name,level\nA,Anna,unknown\nB,Bob,3\nC,Carl,4\n", 3),
        ("# of items,name\n#1,red\n#2,green\nmany,clear\n", 3),
        ("# of items,name\nmany,clear\n", 1),
    ] {
        let rows = read_csv(file.as_bytes()).unwrap();
        assert!(rows.len() == row_count, "{file}: {rows:?}");
        assert!(rows[0].starts_with("2 "), "{file}: {rows:?}");
    }
}

#[test]
fn a_column_with_an_empty_or_repeated_name_is_renamed() {
    let (rows, notes) =
        dry_run_import("id,name,name,name_3\n1,a,b,c\n", options_with_key("id")).unwrap();
    assert_eq!(
        rows,
        [r#"2 1={"id":"1","name":"a","name_3_":"b","name_3":"c"}"#]
    );
    assert_eq!(
        notes,
        "column 3 repeats the name `name`, so it is stored as `name_3_`; if these are values, the file lacks a \
         header row"
    );

    let rows_with_unnamed_column = read_csv(b"id,n,\na,1,late\nb,2,\nc,3,\n").unwrap();
    assert_eq!(
        rows_with_unnamed_column[..2],
        [
            r#"2 a={"id":"a","n":"1","column_3":"late"}"#,
            r#"3 b={"id":"b","n":"2"}"#
        ]
    );

    let file = format!(
        "{}year,month,mean,\n1958,3,315.7,-1\n1958,4,317.4,-1\n",
        "# note,,,\n".repeat(51)
    );
    let (rows, notes) = dry_run_import(&file, options_with_key("year,month")).unwrap();
    assert_eq!(
        rows[1],
        r#"54 1958/4={"year":"1958","month":"4","mean":"317.4","column_4":"-1"}"#
    );
    assert!(notes.contains("line 52 is the header"), "{notes}");
    assert!(notes.contains("no name for column 4"), "{notes}");
}

#[test]
fn a_key_may_be_several_columns_or_the_row_number() {
    let file = "site,\"a,b\",n\nx,p,1\n\nx,q,2\n";
    let keys_for = |key| {
        let (rows, _) = dry_run_import(file, options_with_key(key)).unwrap();
        rows.iter()
            .map(|row| row.split('=').next().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(keys_for("site, n"), ["2 x/1", "4 x/2"]);
    assert_eq!(keys_for(":row"), ["2 1", "4 2"]);
    assert_eq!(keys_for("a,b"), ["2 p", "4 q"]);
    assert!(
        dry_run_import(file, options_with_key("site,m"))
            .unwrap_err()
            .contains("there is no column `m`")
    );
    assert!(
        dry_run_import(file, options_for(Format::Csv, None))
            .unwrap_err()
            .contains("`--key :row`")
    );
}

#[test]
fn a_possible_footer_row_is_rejected_until_skip_footer_is_given() {
    for (last_row, suspected_kind) in [
        ("Summe:;3,75;", "a total"),
        ("total;100;", "a total"),
        ("# 2 Pump;7;x", "a comment"),
        ("Created with a meter app;;", "a footer"),
        ("\nExported;2027-01-05;", "a footer"),
    ] {
        let file = format!("id;kg;site\na;1,5;x\nb;2,25;y\n{last_row}\n");
        let rows = read_csv(file.as_bytes()).unwrap();
        assert!(rows.len() == 3, "{rows:?}");
        assert!(
            rows[2].contains(&format!("1: this row may be {suspected_kind};")),
            "{rows:?}"
        );

        for (footer_row_count, stored_count) in [(0, 3), (1, 2), (9, 0)] {
            let table_options = TableOptions {
                column_names: None,
                footer_row_count: Some(footer_row_count),
            };
            let rows = read(
                file.as_bytes(),
                &ParseOptions {
                    table_options,
                    ..options_for(Format::Csv, None)
                },
            )
            .unwrap();
            assert!(rows.len() == stored_count, "{rows:?}");
            assert!(rows.iter().all(|row| row.contains("={")), "{rows:?}");
        }
    }

    for data_only_file in [
        "brand,n,city\na,4,Bonn\nTotal,10,Essen\n",
        "name,phone\nA B,1\nC D,\nE F,2\nG H,\n",
    ] {
        assert!(
            read_csv(data_only_file.as_bytes())
                .unwrap()
                .iter()
                .all(|row| row.contains("={")),
            "{data_only_file}"
        );
    }
}

#[test]
fn a_footer_below_a_single_column_table_is_rejected() {
    for (values, last_row) in [
        ("Bonn\nEssen\nUlm", "(3 rows affected)"),
        ("a1\na2\na3", "3 rows selected."),
    ] {
        let rows = read_csv(format!("id\n{values}\n\n{last_row}\n").as_bytes()).unwrap();
        assert!(rows.len() == 4, "{rows:?}");
        assert!(rows[3].contains("a footer;"), "{rows:?}");
    }

    for (text, stored_count) in [
        ("name\nBonn\nEssen\nUlm\n\n3 rows selected.\n", 3),
        (
            "id\n1\n2\n3\n\n3 rows selected.\n\nElapsed: 00:00:00.01\n",
            3,
        ),
        ("name\nAnna\nBert\nCarl\nEnd of report\n", 3),
        ("name\napple\n(12 pack)\nbeer\nwine\ncider\n", 4),
    ] {
        let rows = read_csv(text.as_bytes()).unwrap();
        assert_eq!(
            rows.iter().filter(|row| row.contains("={")).count(),
            stored_count,
            "{rows:?}"
        );
    }

    let rows = read_csv(b"city\nBonn\nEssen\nUlm\nNew York\n").unwrap();
    assert!(rows.iter().all(|row| row.contains("={")), "{rows:?}");
}

#[test]
fn json_rows_are_found_in_an_array_nested_in_an_object() {
    let import_json = |text: &str, key| dry_run_import(text, options_for(Format::Ndjson, key));
    let response = "{\"note\":\"a \\\"[{\",\"tags\":[\"x\",{\"id\":0}],\n\"data\":{\"results\":[\n{\"id\":1},\n{\"id\":2}]},\"next\":null}";
    let (rows, notes) = import_json(response, Some("id")).unwrap();
    assert_eq!(rows, [r#"3 1={"id":1}"#, r#"4 2={"id":2}"#]);
    assert!(notes.contains("`--key 'data.results[].id'`"), "{notes}");
    assert_eq!(import_json(response, Some(":row")).unwrap().0, rows);
    assert!(
        import_json(response, None)
            .unwrap_err()
            .contains("the rows in `data.results` have: id")
    );
    assert!(
        import_json(response, Some("serial"))
            .unwrap_err()
            .contains("there is no field `serial`")
    );
    assert_eq!(
        import_json(r#"{"parts":[{"id":1}],"id":7}"#, Some("id"))
            .unwrap()
            .0
            .len(),
        1,
        "one row with a list"
    );

    assert!(import_json(r#"{"data":[],"errors":[{"id":"e1"}]}"#, Some("id")).is_err());
    let two_arrays = r#"{"new":[{"id":1}],"old":[{"id":2}]}"#;
    assert!(
        import_json(two_arrays, Some("id"))
            .unwrap_err()
            .contains("`--key 'new[].id'` or `--key 'old[].id'`")
    );
    assert_eq!(
        import_json(&format!("{two_arrays}\n{two_arrays}"), Some("old[].id"))
            .unwrap()
            .0
            .len(),
        2,
        "pages"
    );
    assert!(
        import_json(two_arrays, Some("all[].id"))
            .unwrap_err()
            .contains("no array `all`")
    );

    let large_response = format!(
        r#"{{"rows":[{}{{"id":0}}]}}"#,
        format!(r#"{{"id":1,"text":"{}"}},"#, "x".repeat(500_000)).repeat(5)
    );
    assert_eq!(import_json(&large_response, Some("id")).unwrap().0.len(), 6);
    for truncated_len in 1..response.len() {
        assert!(
            import_json(&response[..truncated_len], Some("data.results[].id")).is_err(),
            "{}",
            &response[..truncated_len]
        );
    }
}
