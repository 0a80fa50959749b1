//! `ringfort backup` saves everything in the cluster as one file, and `ringfort restore` loads it.

mod to_time;

use std::io;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use hyper::Method;

use crate::client::{Client, escape, with_query};
use crate::output::{CommandResult, Failure, parse_response};
use crate::table::print_tuple_table;
use crate::transfer::source::UploadSource;
use crate::transfer::{FileDownload, FileUpload};
use crate::{output, prompt, secret, transfer};
use ringfort_api::backup::{Backups, Promotion, RestoreRequest};
use ringfort_api::config::Configuration;
use ringfort_api::restore_points;
use ringfort_api::s3_backups::S3Backups;
use ringfort_backup::chain::catalog::{BackupPlace, RestorableSpans};
use ringfort_backup::encryption;
use ringfort_backup::restore::{RestoreOptions, RestoreReport};
use ringfort_base::exit::Exit;
use ringfort_base::file::Privacy;
use ringfort_base::limits::PEM_BYTES_MAX;
use ringfort_base::time::WallTime;
use ringfort_base::units::plural;
use ringfort_base::{units, user_file};
use ringfort_diagnostics::status::Status;
use ringfort_proto::kv::backup;

/// `ringfort backup`.
#[derive(Args, Debug)]
pub struct BackupArguments {
    /// The file to write, or a directory in which to create a timestamped file; `-` writes to
    /// standard output
    pub to: PathBuf,
}

// These are subcommands of `ringfort backups` (plural), because `ringfort backup ls` would treat
// `ls` as the name of the file to write.
#[derive(Subcommand, Debug)]
pub enum BackupsCommand {
    /// List the automatic backups on all machines and in S3 (the default subcommand)
    #[command(visible_alias = "list")]
    Ls,
    /// Save everything in one file, as `ringfort backup` does
    Create(BackupArguments),
}

/// `ringfort restore`.
#[derive(Args, Debug)]
pub struct RestoreArguments {
    /// The backup file; `-` reads standard input
    #[arg(required_unless_present = "at")]
    pub file: Option<PathBuf>,
    /// Restore to this point in time from the automatic backups: a timestamp with its time zone, a
    /// duration before now such as 10m, or `now`
    #[arg(long, value_name = "TIME", conflicts_with_all = ["file", "s3", "listed"])]
    pub at: Option<String>,
    /// With --at, only print the restore point that was found and the buckets that it would replace
    #[arg(long, requires = "at", conflicts_with = "file")]
    pub dry_run: bool,
    /// With --at, use only the backups in this place: machines or s3
    #[arg(long, value_name = "PLACE", requires = "at", conflicts_with = "file")]
    pub from: Option<BackupPlace>,
    /// With --at, use the backups of the cluster with this id [default: this cluster, or the only
    /// other one if this cluster is empty]
    #[arg(long, value_name = "ID", requires = "at", conflicts_with = "file")]
    pub cluster: Option<String>,
    /// Treat FILE as the name of a backup in S3, as listed by `ringfort backups`; the node
    /// downloads the backup itself
    #[arg(long)]
    pub s3: bool,
    /// Treat FILE as the name of a backup stored on one of the cluster's machines, as listed by
    /// `ringfort backups`
    #[arg(long, conflicts_with = "s3")]
    pub listed: bool,
    /// Restore only this bucket; with --at, this option may be repeated [default: everything, into
    /// a new cluster]
    #[arg(long, value_name = "NAME")]
    pub bucket: Vec<String>,
    /// If the bucket exists, replace its content with that of the backup
    #[arg(long, requires = "bucket")]
    pub replace: bool,
    /// Make the restored cluster take over from the original at once. Without this option, the
    /// restored cluster contacts no external server until you run `ringfort promote`
    #[arg(long, conflicts_with = "bucket")]
    pub promote: bool,
    /// Restore the bucket under this name
    #[arg(long = "as", value_name = "NAME", requires = "bucket")]
    pub called: Option<String>,
    /// Restore this bucket without its values; may be repeated
    #[arg(long, value_name = "BUCKET", conflicts_with = "bucket")]
    pub without: Vec<String>,
    /// Keep the restored app stopped until you run `ringfort app start`
    #[arg(long, conflicts_with = "without_app")]
    pub hold_app: bool,
    /// Do not restore the app, for example if its signature is not trusted
    #[arg(long)]
    pub without_app: bool,
    /// The private key file from age-keygen that decrypts the backup; the key is sent to the node
    /// only with --at, --s3 or --listed
    #[arg(long, value_name = "FILE")]
    pub key: Option<PathBuf>,
}

impl RestoreArguments {
    /// The name under which the first bucket is restored. `None` for the whole cluster.
    fn target_bucket(&self) -> Option<&String> {
        self.called.as_ref().or(self.bucket.first())
    }
}

pub async fn run(
    client: &Client,
    command: Option<&BackupsCommand>,
    as_json: bool,
) -> CommandResult {
    match command {
        None | Some(BackupsCommand::Ls) => list(client, as_json).await,
        Some(BackupsCommand::Create(arguments)) => create(client, arguments).await,
    }
}

pub async fn create(client: &Client, arguments: &BackupArguments) -> CommandResult {
    if let Some(subcommand @ ("ls" | "list" | "create")) = arguments.to.to_str() {
        output::warnings(&[format!(
            "writing a backup to the file `{subcommand}`; did you mean `ringfort backups {subcommand}`?"
        )]);
    }

    let config = client.get::<Configuration>("/v1/config").await?.config;
    let is_encrypted = config
        .iter()
        .any(|entry| entry.key == "backup_key" && !entry.value.is_empty());
    if is_encrypted {
        output::note(
            "the backup is encrypted to `backup_key`; `ringfort restore --key FILE` opens it",
        );
    }

    let destination = match arguments.to.as_path() {
        to if to.is_dir() && !user_file::is_stdout(to) => {
            let name = backup::file_name(
                &client.get::<Status>("/v1/status").await?.name,
                WallTime::now().as_millis(),
            );
            to.join(if is_encrypted {
                name + backup::ENCRYPTED_SUFFIX
            } else {
                name
            })
        }
        to => to.to_owned(),
    };

    let download = FileDownload {
        request_path: "/v1/backup",
        file: &destination,
        label: "backing up",
        privacy: Privacy::Secret,
        should_gzip: false,
    };
    transfer::download_file(client, download).await
}

/// Returns the decrypted backup. If the backup was encrypted, also returns the public keys that
/// match the private keys in the `--key` file.
fn open_decrypted(file: &Path, key: Option<&Path>) -> Result<(UploadSource, Vec<String>), Failure> {
    let private_keys = key
        .map(|key_path| secret::read_bytes(key_path, PEM_BYTES_MAX))
        .transpose()?;
    let bad_data = |reason: String| {
        Failure::bad_data(format!("{}: {reason}; nothing was sent", file.display()))
    };
    let decrypt = |source: UploadSource| {
        encryption::decrypting_reader(source.reader, private_keys.as_deref())
            .map_err(|error| bad_data(error.to_string()))
    };

    let source = UploadSource::open(file).map_err(|mut failure| {
        if file.parent() == Some(Path::new("")) && !file.exists() {
            failure.message +=
                "; to restore a backup that `ringfort backups` lists, add `--listed` or `--s3`";
        }
        failure
    })?;

    let mut upload_len = source.len;
    if private_keys.is_some() && upload_len.is_some() {
        // Decrypt the file once in advance, to measure its length and to detect corruption before
        // anything is sent.
        let decrypted_len = io::copy(
            &mut decrypt(UploadSource::open(file)?)?.reader,
            &mut io::sink(),
        );
        upload_len = Some(decrypted_len.map_err(|error| bad_data(error.to_string()))?);
    }

    let encryption::DecryptedBackup {
        reader,
        public_keys,
    } = decrypt(source)?;
    Ok((
        UploadSource {
            reader,
            len: upload_len,
        },
        public_keys,
    ))
}

async fn list(client: &Client, as_json: bool) -> CommandResult {
    let Backups {
        machines,
        unresponsive_machines,
        coverage,
        ..
    } = client.get("/v1/backups").await?;
    let s3_backups = client.get::<S3Backups>("/v1/s3-backups").await;
    // An error here is ignored. The S3 request above needs the same access scope, so its error
    // already reports a missing permission.
    let restorable = client.get::<RestorableSpans>(restore_points::PATH).await;
    let spans = restorable.map_or_default(|restorable| restorable.spans);
    if let Ok(S3Backups {
        upload_failure,
        warnings,
        ..
    }) = &s3_backups
    {
        for note in upload_failure.iter().chain(warnings) {
            output::note(format_args!("S3: {note}"));
        }
    }

    let s3_backups = s3_backups.map(|list| list.backups);
    if as_json {
        output::json(
            &serde_json::json!({ "machines": machines, "unanswered": unresponsive_machines, "s3": s3_backups?, "coverage": coverage, "restorable": spans }),
        );
        return Ok(());
    }

    let s3_location = |is_this_cluster| {
        if is_this_cluster {
            "S3"
        } else {
            "S3, other cluster"
        }
    };
    let s3_rows = s3_backups.iter().flatten().flatten().map(|backup| {
        (
            s3_location(backup.of_this_cluster),
            &backup.at,
            backup.bytes,
            &backup.name,
        )
    });
    let machine_rows = machines.iter().flat_map(|machine| {
        machine
            .backups
            .iter()
            .map(|backup| (&*machine.machine, &backup.at, backup.bytes, &backup.name))
    });
    let rows: Vec<_> = s3_rows.chain(machine_rows).collect();
    if !rows.is_empty() {
        print_tuple_table(
            rows,
            &["WHERE", "MADE", "SIZE", "NAME"],
            |(location, created_at, size_bytes, name)| {
                (location, created_at, units::size(size_bytes), name)
            },
        );
    } else if s3_backups.is_ok() && spans.is_empty() && unresponsive_machines.is_empty() {
        output::note(
            "no backups were found; to find those of a lost cluster, set `backup_dir` or the S3 settings",
        );
    }

    coverage
        .iter()
        .for_each(|coverage| output::note(&coverage.text));
    spans
        .iter()
        .map(to_time::describe_span)
        .for_each(output::note);

    for bucket in machines
        .iter()
        .flat_map(|machine| &machine.without)
        .collect::<std::collections::BTreeSet<_>>()
    {
        output::note(format_args!(
            "automatic backups leave out the values of {bucket}"
        ));
    }
    for machine in &machines {
        if let Some(space) = &machine.default_space {
            output::note(format_args!("{}: {}", machine.machine, space.summary()));
        }
        if let Some(reason) = &machine.failure {
            output::note(format_args!("{}: {reason}", machine.machine));
        }
        for job in &machine.running {
            output::note(format_args!("{} is {}", machine.machine, job.summary()));
        }
    }
    for unresponsive_machine in &unresponsive_machines {
        output::note(format_args!(
            "{}: {}",
            unresponsive_machine.machine, unresponsive_machine.why
        ));
    }

    s3_backups.map(drop)
}

/// Builds the restore request for `--s3` or `--listed`. Returns its URL path and body.
fn request_for_listed_backup(
    name: &Path,
    arguments: &RestoreArguments,
) -> Result<(String, UploadSource), Failure> {
    let request = RestoreRequest {
        replace: arguments.replace,
        promote: arguments.promote,
        bucket: arguments.bucket.first().cloned(),
        called: arguments.called.clone(),
        excluded_buckets: RestoreOptions::parse_bucket_names(&arguments.without.join(",")),
        hold_app: arguments.hold_app,
        without_app: arguments.without_app,
        key_file_text: read_key_file(arguments)?,
    };

    let collection = if arguments.s3 {
        "s3-backups"
    } else {
        "backups"
    };
    let path = format!(
        "/v1/{collection}/{}/restore",
        escape(name.as_os_str().as_encoded_bytes())
    );
    Ok((path, json_upload(&request)))
}

fn read_key_file(arguments: &RestoreArguments) -> Result<Option<String>, Failure> {
    let key_path = arguments.key.as_deref();
    key_path
        .map(|key_path| secret::read_text(key_path, PEM_BYTES_MAX))
        .transpose()
}

fn json_upload(request: &impl serde::Serialize) -> UploadSource {
    let json = serde_json::json!(request).to_string();
    UploadSource {
        len: Some(json.len() as u64),
        reader: Box::new(io::Cursor::new(json)),
    }
}

fn request_for_file(
    file: &Path,
    arguments: &RestoreArguments,
) -> Result<(String, UploadSource), Failure> {
    let excluded_buckets = arguments.without.join(",");
    let (source, public_keys) = open_decrypted(file, arguments.key.as_deref())?;
    let encrypted_to = public_keys.join(",");

    let query = [
        ("replace", arguments.replace.then_some("true")),
        ("promote", arguments.promote.then_some("true")),
        (
            "encrypted_to",
            (!encrypted_to.is_empty()).then_some(encrypted_to.as_str()),
        ),
        (
            "without",
            (!excluded_buckets.is_empty()).then_some(excluded_buckets.as_str()),
        ),
        ("hold_app", arguments.hold_app.then_some("true")),
        ("bucket", arguments.bucket.first().map(String::as_str)),
        ("as", arguments.called.as_deref()),
        ("without_app", arguments.without_app.then_some("true")),
    ];
    Ok((with_query("/v1/restore", &query), source))
}

pub async fn restore(
    client: &Client,
    arguments: &RestoreArguments,
    as_json: bool,
) -> CommandResult {
    if let Some(at) = &arguments.at {
        return to_time::restore(client, arguments, at, as_json).await;
    }
    if arguments.bucket.len() > 1 {
        return Err(Failure::new(
            Exit::Usage,
            "only `--at` restores several buckets; give one `--bucket`",
        ));
    }

    let file = arguments.file.as_deref().unwrap_or(Path::new(""));
    let request = if arguments.s3 || arguments.listed {
        request_for_listed_backup(file, arguments)?
    } else {
        request_for_file(file, arguments)?
    };

    if arguments.replace
        && let Some(name) = arguments.target_bucket()
    {
        prompt::confirm(
            &format!("This discards all changes of bucket `{name}` since the backup."),
            name,
        )?;
    }

    run_restore(client, arguments, request, as_json).await
}

/// Sends a restore request, shows its progress and prints its report.
async fn run_restore(
    client: &Client,
    arguments: &RestoreArguments,
    (request_path, source): (String, UploadSource),
    as_json: bool,
) -> CommandResult {
    let restore_name = Some(arguments.target_bucket().cloned().unwrap_or_default());
    let upload = FileUpload {
        request_path,
        source,
        label: "the backup",
        hide_bar: false,
        rejected_file: None,
        restore_name,
    };
    let report = transfer::upload_file(client, upload)
        .await
        .map_err(|mut failure| {
            if failure.exit == Exit::Io {
                failure.message +=
                    "; if `ringfort status` shows an unfinished restore, repeat this command";
            }
            failure
        })?;

    if as_json {
        output::json(&report);
    }

    let RestoreReport {
        made,
        buckets,
        stored,
        expired,
        users,
        tokens,
        kept,
        notes,
        ..
    } = parse_response(&report)?;
    output::note(format_args!(
        "restored the backup of {made}: {} in {}",
        plural(stored, "value", "values"),
        buckets.join(", ")
    ));
    if arguments.bucket.is_empty() {
        output::note(format_args!(
            "{} and {} are back",
            plural(users, "user", "users"),
            plural(tokens, "token", "tokens")
        ));
    }

    for name in &kept {
        output::note(format_args!("{name} was there already and stays as it is"));
    }
    if expired > 0 {
        output::note(format_args!(
            "left out {} whose time to live has ended",
            plural(expired, "value", "values")
        ));
    }
    notes.iter().for_each(output::note);
    Ok(())
}

/// Runs `ringfort promote`.
pub async fn promote(client: &Client, as_json: bool) -> CommandResult {
    if prompt::is_interactive() && client.get::<Status>("/v1/status").await?.restored_copy {
        let warning = "This cluster will run the site's tasks, call its servers and upload backups. The site that made the \
            backup must no longer run.";
        prompt::confirm(warning, "promote")?;
    }

    let response = client.request(Method::POST, "/v1/promote").await?;
    output::print_response(&response, as_json, |Promotion { was_copy }| {
        output::note(if was_copy {
            "this cluster replaces the site; restored sinks and sources stay paused until you resume them"
        } else {
            "this cluster is no copy; nothing was changed"
        });
    })
}
