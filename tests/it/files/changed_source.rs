//! `ringfort file put` of a file that another program changes during the upload.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::time::SystemTime;

use crate::support::{Ended, ringfort_in};

/// More than the socket buffers and the command's read-ahead hold.
const FILE_BYTES: u64 = 32 << 20;

/// Calls `change` once the body has begun. Returns the command's result, and whether the whole body
/// arrived.
fn upload(change: fn(&File) -> io::Result<()>) -> (Ended, bool) {
    let dir = tempfile::tempdir().unwrap();
    let file = File::create(dir.path().join("image")).unwrap();
    file.set_len(FILE_BYTES).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (stream, _) = listener.accept().unwrap();
        let mut request = BufReader::new(&stream);
        request
            .by_ref()
            .lines()
            .find(|line| line.as_ref().unwrap().is_empty());
        request.fill_buf().unwrap();
        change(&file).unwrap();

        let is_whole =
            io::copy(&mut request.take(FILE_BYTES), &mut io::sink()).unwrap() == FILE_BYTES;
        if is_whole {
            (&stream)
                .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}")
                .unwrap();
        }
        is_whole
    });

    let ended = ringfort_in(
        dir.path(),
        &[
            "--url", &url, "--json", "file", "put", "firmware", "key", "image",
        ],
    );
    (ended, server.join().unwrap())
}

#[test]
fn an_overwritten_or_truncated_file_is_not_stored() {
    for (ended, is_whole) in [
        upload(|file| file.write_all_at(b"new", 0)),
        upload(|file| file.set_len(1)),
    ] {
        assert_eq!((ended.code, is_whole), (65, false), "{ended:?}");
        assert!(
            format!("{ended:?}").contains("changed during the upload"),
            "{ended:?}"
        );
    }
}

#[test]
fn a_growing_file_is_stored_with_its_first_length() {
    let (ended, is_whole) = upload(|file| file.write_all_at(b"more", FILE_BYTES));

    assert_eq!((ended.code, is_whole), (0, true), "{ended:?}");
}
