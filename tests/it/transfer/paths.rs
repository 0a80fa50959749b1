//! Commands take the paths that people give Unix tools, and files that were compressed or unpacked
//! on their way.

use crate::support::cluster;
use crate::support::transfer::succeeds;

#[tokio::test]
async fn output_goes_through_links_pipes_and_descriptors() {
    // Devices are named through links, so that a regression replaces the link and not the machine's
    // device.
    succeeds(
        r#"
        e() { r export parts --format csv "$@"; }
        mkdir sub; ln -s real sub/link; ln -s sub/link link
        e link; test -L link; test -L sub/link; cmp sub/real want.csv
        chmod 640 sub/real; e link; test "$(stat -c %a sub/real)" = 640
        fails nothing r export nothing link; cmp sub/real want.csv
        r backup link; test "$(stat -c %a sub/real)" = 600; gzip -t < sub/real
        mkfifo fifo; timeout 60 cat fifo > got & e fifo; wait $!; test -p fifo; cmp got want.csv
        e >(cat > got); wait $!; cmp got want.csv
        ln -s /dev/stdout stdout; { echo 1; e stdout; echo 2; } > got; cmp got <(echo 1; cat want.csv; echo 2)
        ln -s /dev/null null; e null; r backup null; test -L null
        for name in "$odd" "$long.csv"; do e "$name"; cmp "$name" want.csv; done
        fails 'is a directory' e sub
        fails 'is a directory' r backup missing/
        fails 'another command' flock got.part "$0" export parts got
        e got; test -z "$(find . -name '*.part')"
        "#,
    )
    .await;
}

#[tokio::test]
async fn a_file_in_a_closed_directory_is_written_in_place() {
    succeeds(
        r#"
        mkdir closed; seq 1000 > closed/out.csv; chmod 555 closed; trap 'chmod 755 closed' EXIT
        limited=(); if test "$EUID" = 0; then limited=(setpriv --bounding-set -dac_override --inh-caps -dac_override); fi
        fails nothing "${limited[@]}" "$0" export nothing closed/out.csv; cmp closed/out.csv <(seq 1000)
        "${limited[@]}" "$0" export parts closed/out.csv; cmp closed/out.csv want.csv
        "#,
    )
    .await;
}

#[tokio::test]
async fn input_comes_from_pipes_and_any_name() {
    succeeds(
        r#"
        r import a <(cat in.csv); holds a
        r export parts | r import b -; r kv get b a | grep north
        (echo title; cat in.csv) > titled; { read -r; r import c /dev/stdin; } < titled; holds c
        cp in.csv "$odd.csv"; r import d "$odd.csv"; holds d
        (cat in.csv; echo ,nowhere) > "$long.csv"
        fails rejected r import e "$long.csv"; grep nowhere 0*.rejected.csv
        fails rejected r import e "$long.csv" --rejected - > got; grep nowhere got
        r restore <(r backup -) --bucket parts --as f; holds f
        fails 'is a directory' r import g .
        fails 'is a directory' r restore .
        fails 'is a directory' r update apply .
        fails 'is a directory' r status --url "$URL" --token-file .
        "#,
    )
    .await;
}

#[tokio::test]
async fn gzip_is_recognised_by_content_and_other_formats_are_named() {
    succeeds(
        r#"
        r export parts out.csv.gz; gunzip < out.csv.gz | cmp - want.csv
        r import a out.csv.gz; holds a
        (head -n 2 in.csv | gzip; tail -n 1 in.csv | gzip) > members.csv; r import b members.csv; holds b
        gzip < out.csv.gz | r import c -; holds c
        cp in.csv plain.csv.gz; r import d plain.csv.gz; holds d
        r backup - | gunzip | r restore - --bucket parts --as e; holds e
        seq 50000 | gzip > cut.csv.gz; truncate -s -4 cut.csv.gz; fails 'cut off' r import none cut.csv.gz
        tar -czf in.tgz in.csv; fails 'tar -xf' r import none in.tgz
        printf '\xfd7zXZ\0' > in.csv.xz; fails unxz r import none in.csv.xz
        printf 'PK\3\4' > in.zip; fails unzip r import none in.zip
        (echo id; head -c 70M /dev/zero | tr '\0' x) | gzip -1 | gzip > huge.csv; fails expands r import none huge.csv
        fails none r export none
        fails 'does not write zstd' r export parts out.csv.zst
        "#,
    )
    .await;
}

#[tokio::test]
async fn a_bundle_goes_through_pipes_and_opens_compressed_or_unpacked() {
    succeeds(
        r#"
        r bundle create -o - | tee plain | gzip | r bundle open -; test -s ringfort-bundle/report.html
        r bundle open plain; test -s plain.unpacked/report.html
        r bundle open plain.unpacked | grep -x plain.unpacked/report.html
        echo changed >> plain.unpacked/report.html; fails 'not what was packed' r bundle open plain.unpacked
        touch "$odd.zip"; r bundle create --json -o "$odd.zip"; r bundle open "$odd.zip"; test -s "$odd/report.html"
        fails exists r bundle create -o plain
        "#,
    )
    .await;
}

#[tokio::test]
async fn dev_imports_from_a_named_pipe_and_from_a_name_with_a_colon() {
    let script = r#"
        mkfifo fifo; timeout 60 dd if=in.csv of=fifo & gzip < in.csv > "$odd-12:00.csv.gz"
        timeout 90 "$0" dev --data dev --port "$port" --import a=fifo:id --import "b=$odd-12:00.csv.gz" &> log &
        until test -e dev/dev.json; do kill -0 $!; sleep 0.2; done
        kill $!; wait $!; grep 'a: 2 stored' log; grep 'b: 2 stored' log
    "#;
    succeeds(&format!("port={}{script}", cluster::free_ports(4))).await;
}

mod root {
    use super::*;

    /// Needs root: it gives files to another user.
    #[tokio::test]
    async fn a_link_that_another_user_planted_is_refused() {
        succeeds(
            r#"
        ln -s in.csv planted; chown -h 65534 planted
        fails "another user's link" r backup planted; grep south in.csv
        mkdir guarded; ln -s guarded way; chown -h 12345 way
        fails "another user's link" r backup way/file; test ! -e guarded/file
        "#,
        )
        .await;
    }
}
