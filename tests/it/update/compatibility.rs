//! What users and programs rely on stays. A data directory of release 0.1.0, whose node was killed, opens whole. Every command, option, route, parameter, schema and field of release 0.1.0 is in
//! `tests/fixtures/surface-0.1.0.txt`, and is still there. Lines are never taken out of that file.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::support::{Node, call, client, ringfort_in};

/// The word of a line of help at its beginning, behind a short option.
fn first_word(line: &str) -> Option<&str> {
    let is_long = |word: &&str| word.starts_with("--") || !word.is_empty() && !word.starts_with('-');
    line.split([' ', ',']).find(is_long)
}

/// The aliases at the end of a command's line of help, as in `[aliases: remove, unset]`.
fn aliases(line: &str) -> impl Iterator<Item = &str> {
    let list = line.split_once("[alias: ").or_else(|| line.split_once("[aliases: "));
    list.into_iter().flat_map(|(_, names)| names.trim_end_matches(']').split(", "))
}

fn commands(dir: &Path, words: &[&str], found: &mut BTreeSet<String>) {
    let help = ringfort_in(dir, &[words, &["--help"]].concat()).out;
    let name = |word: &str| [&["command"], words, &[word]].concat().join(" ");
    let mut is_command = false;
    for line in help.lines() {
        match first_word(line).filter(|_| !line.ends_with(':')) {
            Some(option) if option.starts_with("--") => drop(found.insert(name(option))),
            Some(command) if is_command && line.starts_with("  ") && command != "help" => {
                for spelling in std::iter::once(command).chain(aliases(line)) {
                    found.insert(name(spelling));
                    commands(dir, &[words, &[spelling]].concat(), found);
                }
            }
            // Those of the first level stand in groups.
            _ => {
                is_command =
                    line.ends_with(':') && !["Arguments:", "Options:", "General options:", "Examples:"].contains(&line)
            }
        }
    }
}

fn fields(document: &Value, name: &str, schema: &Value, found: &mut BTreeSet<String>) {
    for (field, schema) in schema["properties"].as_object().into_iter().flatten() {
        let name = format!("{name}.{field}");
        fields(document, &name, schema, found);
        found.insert(format!("field {name}"));
    }
    let named = schema["$ref"].as_str().map(|to| document.pointer(&to[1..]).unwrap());
    let choices = ["oneOf", "anyOf"].into_iter().filter_map(|word| schema[word].as_array()).flatten();
    choices.chain(schema.get("items")).chain(named).for_each(|part| fields(document, name, part, found));
}

#[tokio::test]
async fn everything_that_release_0_1_0_had_is_still_there() {
    let dir = tempfile::tempdir().unwrap();
    let mut found = BTreeSet::new();
    commands(dir.path(), &[], &mut found);
    let node = Node::start(&dir.path().join("data")).await;
    let document = call(&node.owner(), "GET", "/v1/openapi.json", &[], "").await.json();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            found.insert(format!("route {method} {path}"));
            for parameter in operation["parameters"].as_array().unwrap() {
                found.insert(format!("parameter {method} {path} {}", parameter["name"].as_str().unwrap()));
            }
        }
    }
    for (name, schema) in document["components"]["schemas"].as_object().unwrap() {
        found.insert(format!("schema {name}"));
        fields(&document, name, schema, &mut found);
    }
    let gone: Vec<&str> =
        include_str!("../../fixtures/surface-0.1.0.txt").lines().filter(|line| !found.contains(*line)).collect();
    assert_eq!(gone, Vec::<&str>::new());
}

#[tokio::test]
async fn a_directory_of_release_0_1_0_opens_whole() {
    const TOKEN: &str = "rf_Eqhua9JWxXFofucCzw9rbFXOz38nHt77QaRa7csBZHc";
    let dir = tempfile::tempdir().unwrap();
    let packed = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/data-0.1.0.tar.gz");
    assert!(Command::new("tar").args(["-xzf", packed, "-C"]).arg(dir.path()).status().unwrap().success());
    let node = Node::start(&dir.path().join("data")).await;
    let device = client(&node.url().await, Some(TOKEN));
    for (key, value) in
        [("readings/room-7", "{\"celsius\":21.5}"), ("readings/last", "in the journal only"), ("meters/0001", "007")]
    {
        let read = call(&device, "GET", &format!("/v1/kv/{key}"), &[], "").await;
        assert_eq!((read.status, read.text()), (200, value), "{key}");
    }
    assert_eq!(call(&device, "GET", "/v1/kv/meters/gone", &[], "").await.status, 404);
    let owner = node.owner();
    assert_eq!(call(&owner, "GET", "/v1/buckets/readings", &[], "").await.json()["kind"], "siblings");
    assert_eq!(call(&owner, "GET", "/v1/users", &[], "").await.json()["users"][0]["name"], "ann");
    assert_eq!(call(&owner, "PUT", "/v1/kv/readings/room-7", &[], "new").await.status, 200);
}

/// It is a restored copy, has lost one block of a table, and was killed.
#[tokio::test]
async fn a_directory_of_format_level_4_opens_whole() {
    let dir = tempfile::tempdir().unwrap();
    let packed = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/data-level-4.tar.gz");
    assert!(Command::new("tar").args(["-xzf", packed, "-C"]).arg(dir.path()).status().unwrap().success());
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    let read = async |key: &str| call(&owner, "GET", &format!("/v1/kv/{key}"), &[], "").await;

    assert_eq!(read("readings/last").await.text(), "in the journal only");
    let lost = [103, 125, 126, 127, 132, 134, 135, 136, 140, 146, 150, 162, 163, 170, 179];
    for number in 100..200 {
        let response = read(&format!("meters/m{number}")).await;
        if lost.contains(&number) {
            assert_eq!(response.problem(), (500, "corrupt".to_owned()));
        } else {
            assert_eq!(response.json(), format!("{number}.").repeat(40));
        }
    }
    assert_eq!(call(&owner, "POST", "/v1/promote", &[], "").await.json()["was_copy"], true);
}
