//! `ringfort backup` and `ringfort restore`: everything in the cluster as one file, and back.

use std::path::PathBuf;

use clap::Args;
use hyper::Method;
use serde_json::Value;

use crate::client::Client;
use crate::output::{Done, Failure};
use crate::transfer::source::Source;
use crate::transfer::{Receiving, Sending};
use crate::{output, transfer};
use ringfort_base::file::Privacy;
use ringfort_base::{time, user_file};
use ringfort_proto::kv::backup;

/// `ringfort backup`.
#[derive(Args, Debug)]
pub struct BackupArguments {
    /// The file, or a directory that gets one with the time in its name; `-` writes to standard output
    pub to: PathBuf,
}

/// `ringfort restore`.
#[derive(Args, Debug)]
pub struct RestoreArguments {
    /// The file; `-` reads standard input
    pub file: PathBuf,
    /// Only this bucket, which must not be there yet [default: everything, into a new cluster]
    #[arg(long, value_name = "NAME")]
    pub bucket: Option<String>,
    /// What the bucket is called here
    #[arg(long = "as", value_name = "NAME", requires = "bucket")]
    pub called: Option<String>,
}

/// Runs `ringfort backup`.
pub async fn make(client: &Client, arguments: &BackupArguments) -> Done {
    let file = match arguments.to.as_path() {
        to if to.is_dir() && !user_file::is_stdout(to) => {
            let status = client.ask(Method::GET, "/v1/status").await?;
            let node = status.get("name").and_then(Value::as_str).unwrap_or("cluster");
            to.join(backup::name_of(node, time::wall_ms()))
        }
        to => to.to_owned(),
    };
    let receiving =
        Receiving { path: "/v1/backup", file: &file, what: "backing up", privacy: Privacy::Secret, gzip: false };
    transfer::receive(client, receiving).await
}

/// Runs `ringfort restore`.
pub async fn restore(client: &Client, arguments: &RestoreArguments, as_json: bool) -> Done {
    let query = [("bucket", arguments.bucket.as_deref()), ("as", arguments.called.as_deref())];
    let path = transfer::with_query("/v1/restore", &query);
    let sending =
        Sending { path, source: Source::open(&arguments.file)?, what: "the backup", plain: false, rejected: None };
    let report: Value = transfer::send(client, sending).await?;
    if as_json {
        output::json(&report);
    }
    let number = |name: &str| report.get(name).and_then(Value::as_u64).unwrap_or(0);
    let list = |name: &str| -> Vec<String> {
        let all = report.get(name).and_then(Value::as_array).into_iter().flatten();
        all.filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let made = report.get("made").and_then(Value::as_str).unwrap_or_default();
    let buckets = list("buckets").join(", ");
    output::note(format_args!("restored the backup of {made}: {} values in {buckets}", number("stored")));
    if arguments.bucket.is_none() {
        let many = |name, one| match number(name) {
            1 => format!("1 {one}"),
            count => format!("{count} {name}"),
        };
        output::note(format_args!("{} and {} are back", many("users", "user"), many("tokens", "token")));
    }
    for name in list("kept") {
        output::note(format_args!("{name} was there already and stays as it is"));
    }
    list("notes").into_iter().for_each(output::note);
    if number("expired") > 0 {
        output::note(format_args!("{} values were left out, as their time is over", number("expired")));
    }
    Ok::<(), Failure>(())
}
