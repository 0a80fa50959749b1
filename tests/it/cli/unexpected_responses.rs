//! Commands against a server that answers as a failing proxy does.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::time::Duration;

use serde_json::json;

use crate::support::{Ask, Ended, Node, ringfort_in};

/// Runs a command against a server that gives one answer to each connection. One without a length
/// ends in a reset.
fn run(words: &[&str], answers: Vec<String>, has_length: bool) -> Ended {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for body in answers {
            let (mut stream, _) = listener.accept().unwrap();
            BufReader::new(&stream)
                .lines()
                .find(|line| line.as_ref().unwrap().is_empty());
            let length = if has_length {
                format!("content-length: {}\r\n", body.len())
            } else {
                String::new()
            };
            stream
                .write_all(
                    format!("HTTP/1.1 200 OK\r\nconnection: close\r\n{length}\r\n{body}")
                        .as_bytes(),
                )
                .unwrap();
            if has_length {
                let _closed = stream.read_to_end(&mut Vec::new());
            }
            rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)).unwrap();
        }
    });
    ringfort_in(
        tempfile::tempdir().unwrap().path(),
        &[&["--url", &url], words].concat(),
    )
}

#[test]
fn a_backup_that_breaks_off_is_a_failure_also_without_a_length() {
    let ended = run(&["backup", "file"], vec!["a beginning".to_owned()], false);
    assert!(ended.code != 0, "{ended:?}");
    assert!(ended.err.contains("broke"), "{ended:?}");
}

#[tokio::test]
async fn alarms_that_cannot_be_read_are_not_taken_for_none() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let members = node
        .owner()
        .ask(hyper::Method::GET, "/v1/members")
        .await
        .unwrap();
    let answers = [
        node.status().await,
        members,
        json!({ "alarms": [{ "alarm": 7 }] }),
    ];
    let ended = run(&["status"], answers.map(|it| it.to_string()).into(), true);
    assert!(ended.code == 65, "{ended:?}");
    assert!(!ended.out.contains("All is well"), "{ended:?}");
}

#[test]
fn a_silent_machine_is_not_taken_for_one_without_alarms() {
    let alarms = json!({ "alarms": [], "unanswered": { "2": "timed out" } }).to_string();

    let listed = run(
        &["alarms"],
        vec![alarms.clone(), json!({ "members": [] }).to_string()],
        true,
    );
    assert!(
        listed
            .err
            .contains("the alarms of machine 2 are missing: timed out"),
        "{listed:?}"
    );
    assert!(!listed.err.contains("no alarm is active"), "{listed:?}");

    assert_eq!(
        run(&["alarms", "show", "backup_failed"], vec![alarms], true).code,
        75
    );
}
