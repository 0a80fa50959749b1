//! `ringfort backup` and `ringfort restore`: everything in the cluster as one file, and back.

use std::io;
use std::path::PathBuf;

use clap::Args;

use crate::client::Client;
use crate::output::Failure;
use crate::output::{Done, read};
use crate::secret;
use crate::transfer::source::Source;
use crate::transfer::{Receiving, Sending};
use crate::{output, transfer};
use ringfort_api::config::Configuration;
use ringfort_base::exit::Exit;
use ringfort_base::file::Privacy;
use ringfort_base::limits::PEM_BYTES_MAX;
use ringfort_base::{time, user_file};
use ringfort_diagnostics::status::Status;
use ringfort_features::backup::encryption;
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
    /// Leave out the values of this bucket, which comes back empty; may be repeated
    #[arg(long, value_name = "BUCKET", conflicts_with = "bucket")]
    pub without: Vec<String>,
    /// Run none of the app's code until `ringfort app start`
    #[arg(long, conflicts_with_all = ["bucket", "without_app"])]
    pub hold_app: bool,
    /// Leave the app out, as when its signature is refused
    #[arg(long)]
    pub without_app: bool,
    /// The file of age-keygen that opens an encrypted backup; the key is not sent to the cluster
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,
}

pub async fn make(client: &Client, arguments: &BackupArguments) -> Done {
    let config = client.get::<Configuration>("/v1/config").await?.config;
    let is_encrypted = config.iter().any(|entry| entry.key == "backup_key" && !entry.value.is_empty());
    if is_encrypted {
        output::note("the backup is encrypted to `backup_key`; `ringfort restore --key FILE` opens it");
    }
    let file = match arguments.to.as_path() {
        to if to.is_dir() && !user_file::is_stdout(to) => {
            let name = backup::name_of(&client.get::<Status>("/v1/status").await?.name, time::wall_ms());
            to.join(if is_encrypted { name + backup::ENCRYPTED } else { name })
        }
        to => to.to_owned(),
    };
    let receiving =
        Receiving { path: "/v1/backup", file: &file, what: "backing up", privacy: Privacy::Secret, gzip: false };
    transfer::receive(client, receiving).await
}

fn open(RestoreArguments { file, key, .. }: &RestoreArguments) -> Result<Source, Failure> {
    let key = key.as_deref().map(|key| secret::read_whole(key, PEM_BYTES_MAX)).transpose()?;
    let bad = |why: String| Failure::new(Exit::BadData, format!("{}: {why}; nothing was sent", file.display()));
    let opened = |source: Source| encryption::opened(source.reader, key.as_deref()).map_err(bad);
    let source = Source::open(file)?;
    let mut len = source.len;
    if key.is_some() && len.is_some() {
        // A first pass finds damage before anything is sent, and the length.
        let copied = io::copy(&mut opened(Source::open(file)?)?, &mut io::sink());
        len = Some(copied.map_err(|error| bad(error.to_string()))?);
    }
    Ok(Source { reader: opened(source)?, len })
}

pub async fn restore(client: &Client, arguments: &RestoreArguments, as_json: bool) -> Done {
    let without = arguments.without.join(",");
    let query = [
        ("without", (!without.is_empty()).then_some(without.as_str())),
        ("hold_app", arguments.hold_app.then_some("true")),
        ("bucket", arguments.bucket.as_deref()),
        ("as", arguments.called.as_deref()),
        ("without_app", arguments.without_app.then_some("true")),
    ];
    let path = transfer::with_query("/v1/restore", &query);
    let sending = Sending { path, source: open(arguments)?, what: "the backup", plain: false, rejected: None };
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
