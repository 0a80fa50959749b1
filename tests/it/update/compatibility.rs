//! What users and programs rely on stays. Every command, option, route, parameter, schema and field
//! of release 0.5.0 is in `tests/fixtures/surface-0.5.0.txt`, and is still there. A line leaves
//! that file only with an entry in the changelog.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::support::{Node, call, ringfort_in};

/// The word of a line of help at its beginning, behind a short option.
fn first_word(line: &str) -> Option<&str> {
    let is_long =
        |word: &&str| word.starts_with("--") || !word.is_empty() && !word.starts_with('-');
    line.split([' ', ',']).find(is_long)
}

/// The aliases at the end of a command's line of help, as in `[aliases: remove, unset]`.
fn aliases(line: &str) -> impl Iterator<Item = &str> {
    let list = line
        .split_once("[alias: ")
        .or_else(|| line.split_once("[aliases: "));
    list.into_iter()
        .flat_map(|(_, names)| names.trim_end_matches(']').split(", "))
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
                is_command = line.ends_with(':')
                    && !["Arguments:", "Options:", "General options:", "Examples:"].contains(&line)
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
    let named = schema["$ref"]
        .as_str()
        .map(|to| document.pointer(&to[1..]).unwrap());
    let choices = ["oneOf", "anyOf"]
        .into_iter()
        .filter_map(|word| schema[word].as_array())
        .flatten();
    choices
        .chain(schema.get("items"))
        .chain(named)
        .for_each(|part| fields(document, name, part, found));
}

#[tokio::test]
async fn everything_that_release_0_5_0_had_is_still_there() {
    let dir = tempfile::tempdir().unwrap();
    let mut found = BTreeSet::new();
    commands(dir.path(), &[], &mut found);
    let node = Node::start(&dir.path().join("data")).await;
    let document = call(&node.owner(), "GET", "/v1/openapi.json", &[], "")
        .await
        .json();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            found.insert(format!("route {method} {path}"));
            for parameter in operation["parameters"].as_array().unwrap() {
                found.insert(format!(
                    "parameter {method} {path} {}",
                    parameter["name"].as_str().unwrap()
                ));
            }
        }
    }
    for (name, schema) in document["components"]["schemas"].as_object().unwrap() {
        found.insert(format!("schema {name}"));
        fields(&document, name, schema, &mut found);
    }
    let gone: Vec<&str> = include_str!("../../fixtures/surface-0.5.0.txt")
        .lines()
        .filter(|line| !found.contains(*line))
        .collect();
    assert_eq!(gone, Vec::<&str>::new());
}
