//! `ringfort backup` and `ringfort restore`: everything in the cluster as one file, and back.

use std::path::PathBuf;

use clap::Args;

use crate::client::Client;
use crate::output::{Done, read};
use crate::transfer::source::Source;
use crate::transfer::{Receiving, Sending};
use crate::{output, transfer};
use ringfort_base::file::Privacy;
use ringfort_base::{time, user_file};
use ringfort_diagnostics::status::Status;
use ringfort_features::backup::restore::RestoreReport;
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
    /// Leave the app out, as when its signature is refused
    #[arg(long)]
    pub without_app: bool,
}

pub async fn make(client: &Client, arguments: &BackupArguments) -> Done {
    let file = match arguments.to.as_path() {
        to if to.is_dir() && !user_file::is_stdout(to) => {
            to.join(backup::name_of(&client.get::<Status>("/v1/status").await?.name, time::wall_ms()))
        }
        to => to.to_owned(),
    };
    let receiving =
        Receiving { path: "/v1/backup", file: &file, what: "backing up", privacy: Privacy::Secret, gzip: false };
    transfer::receive(client, receiving).await
}

pub async fn restore(client: &Client, arguments: &RestoreArguments, as_json: bool) -> Done {
    let query = [
        ("bucket", arguments.bucket.as_deref()),
        ("as", arguments.called.as_deref()),
        ("without_app", arguments.without_app.then_some("true")),
    ];
    let path = transfer::with_query("/v1/restore", &query);
    let sending =
        Sending { path, source: Source::open(&arguments.file)?, what: "the backup", plain: false, rejected: None };
    let report = transfer::send(client, sending).await?;
    if as_json {
        output::json(&report);
    }
    let RestoreReport { made, buckets, stored, expired, users, tokens, kept, notes } = read(&report)?;
    output::note(format_args!("restored the backup of {made}: {stored} values in {}", buckets.join(", ")));
    if arguments.bucket.is_none() {
        let many = |count, one| format!("{count} {one}{}", if count == 1 { "" } else { "s" });
        output::note(format_args!("{} and {} are back", many(users, "user"), many(tokens, "token")));
    }
    kept.iter().for_each(|name| output::note(format_args!("{name} was there already and stays as it is")));
    notes.iter().for_each(output::note);
    if expired > 0 {
        output::note(format_args!("{expired} values were left out, as their time is over"));
    }
    Ok(())
}
