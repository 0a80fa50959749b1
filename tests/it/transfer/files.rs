//! The files that people have: workbooks, title lines, R's tables. `stations.xlsx` and
//! `stations.csv` are one sheet as LibreOffice saves it.

use serde_json::json;

use crate::support::http::get;
use crate::support::transfer::{counts, import, start, succeeds};
use crate::support::{self, airports, call};

const XLSX: &str = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet";

#[tokio::test]
async fn a_workbook_gives_the_rows_of_its_csv() {
    succeeds(
        r#"
        cp "$FIXTURES"/stations.{xlsx,csv} .
        r import csv stations.csv; r export csv want.csv; test "$(r kv ls csv | wc -l)" = 3
        r import stations stations.xlsx 2> said; holds stations
        grep 'sheet `Stations` was read; the workbook also has: Cover, Lookup, Parts' said; grep 'line 3 is the header' said
        gzip < stations.xlsx | r import piped -; holds piped
        cp stations.xlsx named.json; r import named named.json --skip-lines 2 --key id; holds named
        r import spares stations.xlsx --sheet Parts; r kv get spares A-1 | grep north
        fails 'the workbook has: Cover, Lookup, Stations, Parts' r import none stations.xlsx --sheet Nope
        fails 'is empty' r import none stations.xlsx --sheet cover
        fails 'has no sheet' r import none in.csv --sheet Parts
        printf '\xd0\xcf\x11\xe0' > old.xls; fails 'save it as .xlsx' r import none old.xls
        fails none r export none
        "#,
    )
    .await;
}

#[tokio::test]
async fn a_file_comes_in_below_its_title_or_not_at_all() {
    succeeds(
        r#"
        (printf 'Logger,L-7\nInterval,60\n\nnumber,celsius,humidity\n'; seq -f %g,20.5,40 100) > log.csv
        r import log log.csv; cmp <(r kv ls log | sort -n) <(seq 100)
        r import log log.csv --skip-lines 3 2>&1 | grep '100 there already'
        fails 'only 1 of 102 rows' r import none log.csv --skip-lines 0; grep -e --skip-lines said
        (echo Sites; cat in.csv) > titled.csv; fails '--skip-lines 1' r import none titled.csv
        r import titled titled.csv --skip-lines 1; holds titled
        printf '"site"\n"1","north"\n"2","south"\n' | r import from-r -
        r export from-r r.csv; r import again r.csv; r kv get again 2 | grep -F '{"":"2","site":"south"}'
        echo '<!doctype html><title>Sign in</title>' > page.csv; fails 'web page' r import none page.csv
        (echo id; head -c 65M /dev/zero) | gzip > huge.csv.gz; fails '250 times' r import none huge.csv.gz
        fails none r export none
        "#,
    )
    .await;
}

#[tokio::test]
async fn an_export_is_what_its_name_says_or_is_refused() {
    succeeds(
        r#"
        r export parts out.tsv; tr , '\t' < want.csv | cmp - out.tsv
        r export parts out.TSV.gz; gunzip < out.TSV.gz | cmp - out.tsv
        r export parts out.tsv --separator ,; cmp out.tsv want.csv
        for name in out.xlsx out.ods out.xml.gz out.parquet; do
            fails 'does not write' r export parts "$name" --for spreadsheet; test ! -e "$name"
        done
        r export parts out.xls --format csv; cmp out.xls want.csv
        r export parts out.json 2>&1 | grep NDJSON; r export parts | cmp - out.json
        "#,
    )
    .await;
}

#[tokio::test]
async fn the_api_and_the_console_take_a_workbook_with_its_options() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&dir).await;
    let data = node.client("data", &["data"]).await;
    let file = std::fs::read(airports().with_file_name("stations.xlsx")).unwrap();
    let report = call(
        &data,
        "POST",
        "/v1/buckets/a/import",
        &[("content-type", XLSX)],
        file.clone(),
    )
    .await
    .json();
    assert_eq!(counts(&report), [3, 3, 0, 0]);
    let expected = json!({
        "id": "S-1", "name": "Köln, \"Dom\"", "zip": "01067", "level": "0.3", "built": "2026-12-20",
        "seen": "2026-12-20 14:05:00", "opens": "08:30:00", "uptime": "36:00:00", "active": "TRUE", "note": "two\nlines",
    });
    assert_eq!(get(&data, "/v1/kv/a/S-1").await.json(), expected);
    let again = import(
        &data,
        "a",
        "format=xlsx&sheet=Stations&skip_lines=2&key=id",
        file.clone(),
    )
    .await
    .json();
    assert_eq!(
        (counts(&again), &again["notes"]),
        ([3, 0, 3, 0], &json!([]))
    );
    assert_eq!(
        import(&data, "a", "format=csv&skip_lines=-1", "")
            .await
            .problem(),
        (400, "bad_parameter".to_owned())
    );
    assert_eq!(
        get(&data, "/v1/buckets/a/export?format=xlsx").await.status,
        400
    );

    let upload = async |sheet: &str, lines: &str| {
        let part = "--Xx\r\nContent-Disposition: form-data; name=";
        let head = format!(
            "{part}\"sheet\"\r\n\r\n{sheet}\r\n{part}\"skip_lines\"\r\n\r\n{lines}\r\n{part}\"file\"; filename=\"s.xlsx\"\r\n\r\n"
        );
        let form = [("content-type", "multipart/form-data; boundary=Xx")];
        call(
            &data,
            "POST",
            "/data/a/import",
            &form,
            [head.as_bytes(), &file, b"\r\n--Xx--\r\n"].concat(),
        )
        .await
    };
    for (sheet, lines, said) in [
        ("Nope", "", "the workbook has"),
        ("", "two", "must be a whole number"),
        ("", "99", "Line 100"),
    ] {
        let refused = upload(sheet, lines).await;
        assert!(refused.status == 422, "{said}: {}", refused.text());
        assert!(refused.text().contains(said), "{said}: {}", refused.text());
    }
    assert_eq!(upload("Parts", "0").await.status, 303);
    let stored = async || (get(&data, "/v1/kv/a/A-1").await.status == 200).then_some(());
    support::eventually("the sheet's row is stored", stored).await;
}

#[tokio::test]
async fn an_import_fails_if_its_bucket_is_removed_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let node = support::Node::start(dir.path()).await;
    let owner = node.owner();
    call(&owner, "PUT", "/v1/buckets/b", &[], r#"{"kind":"lww"}"#).await;
    let rows: String = (0..400_000).map(|id| format!("{id},x\n")).collect();

    let importing = call(
        &owner,
        "POST",
        "/v1/buckets/b/import?format=csv",
        &[],
        format!("id,text\n{rows}"),
    );
    let replacing = async {
        support::timing::until("the first row", async || {
            call(&owner, "GET", "/v1/kv/b/0", &[], "").await.status == 200
        })
        .await;
        call(&owner, "DELETE", "/v1/buckets/b", &[], "").await;
        call(&owner, "PUT", "/v1/buckets/b", &[], r#"{"kind":"lww"}"#).await;
    };
    let (reply, ()) = tokio::join!(importing, replacing);

    assert_eq!(reply.problem(), (503, "bucket_changed".to_owned()));
}
