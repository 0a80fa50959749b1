//! A device with Mbed TLS and a small buffer.

use std::process::Command;

use crate::support::wire::prepare;
use crate::support::{Node, call, ended, fixtures};

const VALUE_BYTES: usize = 20_000;

#[tokio::test]
async fn mbed_tls_connects_by_address_and_gets_records_of_the_configured_size() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("node");
    let device = dir.path().join("device");
    let mut compile = Command::new("cc");
    compile
        .args(["-Wall", "-Wextra", "-Wpedantic", "-Werror", "-o"])
        .arg(&device)
        .arg(fixtures::client_program("mbedtls.c"));
    compile.args(["-lmbedtls", "-lmbedx509", "-lmbedcrypto"]);
    let compiled = ended(compile);
    assert_eq!(compiled.code, 0, "{}", compiled.err);

    let limit = [("RINGFORT_TLS_RECORD_BYTES", "2048")];
    let mut node = Node::spawn_saying(&data, &[], &limit, &["--listen", "https://127.0.0.1:0"]);
    node.get_ready().await;
    let token = prepare(&node, "b").await;
    let url = node.url().await;
    assert_eq!(
        call(
            &node.owner(),
            "PUT",
            "/v1/kv/b/k",
            &[],
            vec![b'x'; VALUE_BYTES]
        )
        .await
        .status,
        200
    );
    let read = || {
        let mut command = Command::new(&device);
        command
            .arg(data.join("identity/ca.pem"))
            .args(["127.0.0.1", url.rsplit(':').next().unwrap()]);
        command.arg(format!(
            "GET /v1/kv/b/k HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n"
        ));
        let ended = ended(command);
        assert_eq!(ended.code, 0, "{}", ended.err);
        let records: Vec<usize> = ended
            .out
            .lines()
            .map(|line| line.parse().unwrap())
            .collect();
        assert!(records.iter().sum::<usize>() > VALUE_BYTES, "{records:?}");
        assert_eq!(records.iter().max(), Some(&2048));
    };
    read();
    assert!(!node.log().contains("certificate was renewed"));

    // The limit outlives a new certificate.
    std::fs::write(data.join("ringfort.toml"), "names = 'store.example'").unwrap();
    assert_eq!(
        call(&node.owner(), "POST", "/v1/config/reload", &[], "")
            .await
            .json()["certificate_changed"],
        true
    );
    read();
}
