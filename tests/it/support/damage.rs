//! Damages the data directory of a stopped node, and recovers it with `ringfort doctor`.

use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use ringfort::cli::client::Client;

use crate::support::timing::until;
use crate::support::{BINARY, call};

pub fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

fn segments(data: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(data.join("journal"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let mut segments: Vec<_> = files
        .filter(|path| path.extension().is_some_and(|end| end == "seg"))
        .collect();
    segments.sort();
    segments
}

/// The tables of the index, the smallest first.
pub fn tables(data: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(data.join("index/db/keyspaces/1/tables")).unwrap();
    let mut tables: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    tables.sort_by_key(|path| path.metadata().unwrap().len());
    tables
}

pub fn cut(path: &Path, len: u64) {
    fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .set_len(len)
        .unwrap();
}

/// Writes more than the journal's first segment holds. After the next checkpoint, earlier writes
/// are only in the index.
pub async fn outgrow_the_first_segment(client: &Client) {
    until("a bucket", async || {
        call(client, "PUT", "/v1/buckets/padding", &[], "{}")
            .await
            .status
            < 300
    })
    .await;
    for bytes in [600_000, 600_000, 1] {
        let put = async || {
            call(client, "PUT", "/v1/kv/padding/k", &[], "p".repeat(bytes))
                .await
                .status
                == 200
        };
        until("a write", put).await;
    }
    assert!(
        call(client, "DELETE", "/v1/buckets/padding", &[], "")
            .await
            .status
            < 300
    );
}

/// In the middle of what was written last.
fn flip_a_bit(data: &Path) {
    let used = |path: &PathBuf| {
        fs::read(path)
            .unwrap()
            .iter()
            .rposition(|byte| *byte != 0)
            .unwrap_or(0)
    };
    let last = segments(data)
        .into_iter()
        .rev()
        .find(|path| used(path) > 4096)
        .unwrap();
    let at = used(&last) as u64 * 9 / 10;
    let file = fs::File::options()
        .read(true)
        .write(true)
        .open(last)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 4], at).unwrap();
}

/// What is done to the directory of a node that does not run.
pub fn damage(how: &str, data: &Path, kept: &Path) {
    match how {
        "put back from a copy" => {
            fs::remove_dir_all(data).unwrap();
            copy(kept, data);
        }
        "segments gone" => segments(data)
            .iter()
            .for_each(|path| fs::remove_file(path).unwrap()),
        "a flipped bit" => flip_a_bit(data),
        "the index gone" => fs::remove_dir_all(data.join("index")).unwrap(),
        "the journal gone" => fs::remove_dir_all(data.join("journal")).unwrap(),
        "the marks gone" => fs::remove_file(data.join("journal/marks")).unwrap(),
        other => panic!("{other}"),
    }
}

/// Runs the doctor with something typed.
pub fn doctor(data: &Path, words: &[&str], typed: &str) -> Output {
    let mut doctor = Command::new(BINARY)
        .args(["doctor", "--data"])
        .arg(data)
        .args(words)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // It may end without reading.
    let _unread = doctor.stdin.take().unwrap().write_all(typed.as_bytes());
    doctor.wait_with_output().unwrap()
}

pub fn text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// The doctor names the damage, does nothing without the typed words, and goes on with them.
pub fn accept_loss(data: &Path, named: &str) -> String {
    let examined = doctor(data, &[], "");
    assert_eq!(examined.status.code(), Some(3), "{}", text(&examined));
    assert!(
        text(&examined).contains(named),
        "{named} is not in:\n{}",
        text(&examined)
    );
    let unconfirmed = doctor(data, &["--accept-loss"], "yes\n");
    assert_eq!(
        unconfirmed.status.code(),
        Some(77),
        "{}",
        text(&unconfirmed)
    );
    let accepted = doctor(data, &["--accept-loss"], "accept loss\n");
    assert_eq!(accepted.status.code(), Some(0), "{}", text(&accepted));
    text(&accepted)
}
