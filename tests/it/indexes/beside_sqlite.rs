//! Random queries on the airports give what SQLite gives, after updates, deletes, a kill and a
//! join. The check takes an eighth of the airports and 150 queries; `tests/run --long indexes` takes all
//! and 1,000.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use futures_util::{StreamExt, stream};
use ringfort::cli::client::{Client, escape};
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::indexes::{create, import_airports, keys_of, ready};
use crate::support::machines::invite;
use crate::support::{Node, ended, eventually};

const INDEXES: [(&str, &str); 4] = [
    ("country", "text"),
    ("name", "text"),
    ("elevation", "number"),
    ("lat", "number"),
];
/// Of one query.
const KEYS_MAX: usize = 120;

type Row = BTreeMap<String, String>;

struct Dice(u64);

impl Dice {
    fn below(&mut self, count: usize) -> usize {
        self.0 += 1;
        xxhash_rust::xxh3::xxh3_64(&self.0.to_le_bytes()) as usize % count
    }

    fn field<'r>(&mut self, rows: &'r [Row], name: &str) -> &'r str {
        &rows[self.below(rows.len())][name]
    }

    fn change(&mut self, rows: &[Row]) -> (String, Value) {
        let key = self.field(rows, "icao").to_owned() + ["", "", "", "-new"][self.below(4)];
        let mut row: Value = INDEXES
            .iter()
            .map(|(name, _)| (*name, self.field(rows, name)))
            .collect();
        match self.below(8) {
            0 | 1 => row = Value::Null,
            2 => row["elevation"] = json!(self.below(3000) as f64 / 2.0 - 100.0),
            3 => row = json!({ "name": row["name"], "elevation": "unknown" }),
            _ => {}
        }
        (key, row)
    }

    fn query(&mut self, rows: &[Row]) -> BTreeMap<&'static str, String> {
        let (name, of_type) = INDEXES
            .get(self.below(5))
            .copied()
            .unwrap_or(("icao", "key"));
        let mut query = BTreeMap::from_iter((name != "icao").then(|| ("index", name.to_owned())));
        let words: &[&str] = match (self.below(5), of_type) {
            (0, "text" | "number") => &["equals"],
            (1, "text") => &["starts"],
            (2, _) => &["from"],
            (3, _) => &["before"],
            _ => &["from", "before"],
        };
        for word in words {
            let length = if *word == "starts" || of_type == "key" {
                1 + self.below(4)
            } else {
                usize::MAX
            };
            query.insert(word, self.field(rows, name).chars().take(length).collect());
        }
        query.extend((self.below(3) == 0).then(|| ("reverse", "true".to_owned())));
        query.extend(
            (self.below(5) == 0).then(|| ("prefix", self.field(rows, "icao")[..1].to_owned())),
        );
        query
    }
}

/// Changes of different keys go side by side.
async fn apply(client: &Client, dice: &mut Dice, rows: &[Row], changes: &mut Vec<(String, Value)>) {
    let some: BTreeMap<_, _> = (0..rows.len() / 25).map(|_| dice.change(rows)).collect();
    let write = async |(key, row): (&String, &Value)| {
        let method = if row.is_null() { "DELETE" } else { "PUT" };
        let path = format!("kv/airports/{}", escape(key.as_bytes()));
        eventually("a change", async || {
            (ask(client, method, &path, row.clone()).await.status == 200).then_some(())
        })
        .await;
    };
    stream::iter(&some).for_each_concurrent(16, write).await;
    changes.extend(some);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_queries_give_what_sqlite_gives() {
    let (every, count) = if std::env::var_os("RINGFORT_TIMED").is_some() {
        (1, 1000)
    } else {
        (8, 150)
    };
    let dir = tempfile::tempdir().unwrap();
    let start = async |name: &str, more: &[&str]| {
        let words = [
            &[
                "--listen",
                "http://127.0.0.1:0",
                "--peer-listen",
                "127.0.0.1:0",
                "--name",
                name,
            ],
            more,
        ]
        .concat();
        Node::start_saying(&dir.path().join(name), &[], &words).await
    };
    let mut nodes = vec![start("n1", &[]).await];
    let first = nodes[0].owner();
    let mut dice = Dice(38);
    let mut changes = Vec::new();
    let mut line = 0;
    let csv = import_airports(&first, |_| {
        line += 1;
        line % every == 0
    })
    .await;
    let rows: Vec<Row> = csv::Reader::from_reader(csv.as_bytes())
        .deserialize()
        .map(Result::unwrap)
        .collect();
    let at_rest = async |machines: usize| {
        let is_so = |ring: Value| {
            ring["at_rest"] == true && ring["nodes"].as_array().unwrap().len() == machines
        };
        eventually("the ring", async || {
            is_so(get(&first, "ring").await).then_some(())
        })
        .await;
    };
    for (name, of_type) in &INDEXES[..2] {
        create(&first, "airports", name, of_type).await;
    }
    for name in ["n2", "n3"] {
        nodes.push(start(name, &["--join", &invite(&nodes[0]).await]).await);
    }
    at_rest(3).await;
    for (name, of_type) in &INDEXES[2..] {
        create(&first, "airports", name, of_type).await;
    }
    apply(&nodes[1].owner(), &mut dice, &rows, &mut changes).await;
    nodes[1].kill();
    apply(&first, &mut dice, &rows, &mut changes).await;
    nodes[1] = start("n2", &[]).await;
    nodes.push(start("n4", &["--join", &invite(&nodes[0]).await]).await);
    apply(&nodes[2].owner(), &mut dice, &rows, &mut changes).await;
    ready(&first, "airports").await;

    let queries: Vec<_> = (0..count).map(|_| dice.query(&rows)).collect();
    let job = json!({ "csv": csv, "changes": changes, "queries": queries, "most": KEYS_MAX });
    let expected = run_oracle(dir.path(), &job);
    for (number, (query, expected)) in queries.iter().zip(&expected).enumerate() {
        // The first half meets partitions on their way, and the second half lacks a machine.
        if number == count / 2 {
            at_rest(4).await;
            nodes.remove(2).kill();
        }
        let words: String = query
            .iter()
            .flat_map(|(name, value)| {
                ["&".to_owned(), format!("{name}="), escape(value.as_bytes())]
            })
            .collect();
        let path = format!("airports?limit={}{words}", [1000, 100, 17][dice.below(3)]);
        assert_eq!(
            &keys_of(&nodes[number % nodes.len()].owner(), &path, KEYS_MAX).await,
            expected,
            "{query:?}"
        );
    }
    let hits: usize = expected.iter().map(Vec::len).sum();
    eprintln!(
        "{count} queries on {} airports after {} changes: {hits} hits, all as SQLite has them",
        rows.len(),
        changes.len()
    );
    assert!(hits > 30 * count);
}

fn run_oracle(dir: &Path, job: &Value) -> Vec<Vec<String>> {
    let path = dir.join("job.json");
    std::fs::write(&path, job.to_string()).unwrap();

    let mut oracle = Command::new("python3");
    oracle
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/it/indexes/oracle.py"
        ))
        .arg(path);
    serde_json::from_value(ended(oracle).json()).unwrap()
}
