//! `ringfort bundle`: collects the cluster's diagnostics in one file for the vendor's support, and
//! unpacks such a file.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use clap::{Args, Subcommand};
use hyper::Method;
use ringfort_base::limits::PEM_BYTES_MAX;
use ringfort_diagnostics::bundle::{BundleOptions, BundleView, sealed};
use serde_json::{Value, json};
use zip::ZipArchive;

use crate::client::{Client, escape};
use crate::output;
use crate::output::{CommandResult, Failure};
use crate::table::{format_field, print_tuple_table};
use ringfort_api::bundle::Bundles;
use ringfort_base::exit::Exit;
use ringfort_base::{checksum, codec, compressed, user_file};

pub mod summary;

/// `ringfort bundle …`.
#[derive(Subcommand, Debug)]
pub enum BundleCommand {
    /// Create a support bundle with the diagnostics of all machines, including the diagnostics that
    /// they hold for lost machines
    Create(CreateArguments),
    /// List the files that a bundle would contain, or print one of them
    Preview {
        /// Print this file of the bundle
        file: Option<String>,
        #[command(flatten)]
        choice: BundleSelection,
    },
    /// Create a bundle and send it to your vendor through the setting `support_url` or
    /// `support_mail`, or through the vendor's hub (its app for monitoring customers' clusters)
    Send {
        #[command(flatten)]
        choice: BundleSelection,
        /// A large bundle is mailed in parts; resend only the part with this number
        #[arg(long, value_name = "NUMBER", requires = "id")]
        part: Option<usize>,
        /// Keep a copy in this new file
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// List the bundles that were sent, with their times and recipients
    History,
    /// Print the status summary that this cluster sends to its vendor's hub, or extract the summary
    /// from a file that a customer has sent
    Summary {
        /// A bundle, all its parts, or the attachment of a mailed summary
        #[arg(value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Your private key file from age-keygen, if the file is encrypted
        #[arg(short, long, value_name = "FILE", requires = "files")]
        key: Option<PathBuf>,
    },
    /// Verify a bundle received from a customer, unpack it and open its report
    Open {
        /// The bundle, all its parts, or the directory that it was unpacked into; `-` reads
        /// standard input
        #[arg(value_name = "FILE", required = true)]
        bundle: Vec<PathBuf>,
        /// Your private key file from age-keygen, if the bundle is encrypted
        #[arg(short, long, value_name = "FILE")]
        key: Option<PathBuf>,
        /// The directory to unpack into [default: next to the bundle]
        #[arg(short, long, value_name = "DIR")]
        output: Option<PathBuf>,
    },
}

/// `ringfort mail …`.
#[derive(Subcommand, Debug)]
pub enum MailCommand {
    /// Send a test mail, to check that alarm mails would arrive
    Test,
}

pub async fn mail(client: &Client, MailCommand::Test: &MailCommand) -> CommandResult {
    client.request(Method::POST, "/v1/mail/test").await?;
    output::line("The relay took the mail.");
    Ok(())
}

/// `ringfort bundle create`.
#[derive(Args, Debug)]
pub struct CreateArguments {
    /// The file to create; `-` writes to standard output [default: named after the machine and the
    /// time]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    choice: BundleSelection,
}

/// Selects an existing bundle, or the options for a new bundle.
#[derive(Args, Debug)]
pub struct BundleSelection {
    /// Use an existing bundle instead of creating a new one; `preview` prints the ID
    #[arg(long, conflicts_with_all = ["small", "hide_names"])]
    id: Option<String>,
    /// Make the bundle small enough to send by mail
    #[arg(long)]
    small: bool,
    /// Replace names and addresses with pseudonyms; the mapping is saved in a separate local file
    /// and is not sent
    #[arg(long)]
    hide_names: bool,
}

/// Runs the subcommands of `ringfort bundle` that need a node.
pub async fn bundle(client: &Client, command: &BundleCommand, as_json: bool) -> CommandResult {
    match command {
        BundleCommand::Create(arguments) => create(client, arguments, as_json).await,
        BundleCommand::Send {
            choice,
            part,
            output,
        } => send(client, choice, *part, output.as_deref()).await,
        BundleCommand::Preview { file, choice } => {
            preview(client, choice, file.as_deref(), as_json).await
        }
        BundleCommand::History => history(client, as_json).await,
        BundleCommand::Summary { .. } => client
            .request(Method::GET, "/v1/hub/summary")
            .await
            .map(|it| output::json(&it)),
        // Not reached: `bundle open` needs no node, so the caller handles it.
        BundleCommand::Open { .. } => Ok(()),
    }
}

/// Returns the bundle that `--id` names, or creates a new one.
pub(crate) async fn find_or_create(
    client: &Client,
    selection: &BundleSelection,
) -> Result<BundleView, Failure> {
    let Some(id) = &selection.id else {
        output::note("asking all machines ...");
        let options = BundleOptions {
            small: selection.small,
            hide_names: selection.hide_names,
        };
        return output::parse_response(&client.post("/v1/debug/bundle", &options).await?);
    };

    let listing: Bundles = client.get("/v1/debug/bundles").await?;
    let not_found = || {
        Failure::new(
            Exit::NoInput,
            format!("this machine does not keep bundle {id}; make a new one"),
        )
    };
    listing
        .bundles
        .into_iter()
        .find(|bundle| bundle.id == *id)
        .ok_or_else(not_found)
}

async fn send(
    client: &Client,
    selection: &BundleSelection,
    part: Option<usize>,
    copy_path: Option<&Path>,
) -> CommandResult {
    let bundle = find_or_create(client, selection).await?;
    let id = &bundle.id;
    if let Some(copy_path) = copy_path {
        download(client, id, copy_path).await?;
    }
    save_pseudonyms(&bundle, copy_path)?;

    let query = part.map(|part| format!("?part={part}")).unwrap_or_default();
    client
        .request(
            Method::POST,
            &format!("/v1/debug/bundles/{}/send{query}", escape(id.as_bytes())),
        )
        .await?;

    let print = if copy_path.is_some_and(user_file::is_stdout) {
        output::note
    } else {
        output::line
    };
    let recipient = client
        .get::<Bundles>("/v1/debug/bundles")
        .await
        .ok()
        .and_then(|it| it.destination);
    let recipient_suffix = recipient
        .as_ref()
        .map(|it| format!(" to {}", it.to))
        .unwrap_or_default();
    print(format!("bundle {id} is on its way{recipient_suffix}"));
    if recipient.is_some_and(|it| !it.is_vendor) {
        output::note(
            "no support address is set, so it goes to those who get alarms; set `support_mail` or `support_url`",
        );
    }
    Ok(())
}

async fn history(client: &Client, as_json: bool) -> CommandResult {
    let Bundles { history, .. } = client.get("/v1/debug/bundles").await?;
    if as_json {
        output::json(&json!({ "history": history }));
    } else {
        print_tuple_table(history, &["WHEN", "WHO", "FROM", "WHAT"], |entry| {
            (entry.at, entry.by, entry.from, entry.what)
        });
    }
    Ok(())
}

async fn create(client: &Client, arguments: &CreateArguments, as_json: bool) -> CommandResult {
    let bundle = find_or_create(client, &arguments.choice).await?;
    let id = &bundle.id;
    let path = arguments.output.clone().unwrap_or_else(|| {
        PathBuf::from(format!(
            "ringfort-{id}.{}",
            if bundle.encrypted { "zip.age" } else { "zip" }
        ))
    });

    download(client, id, &path).await?;
    save_pseudonyms(&bundle, Some(&path))?;

    if user_file::is_stdout(&path) {
        return Ok(());
    }
    if as_json {
        output::json(&json!({ "file": path.to_string_lossy(), "bundle": bundle }));
        return Ok(());
    }

    output::line(path.display());
    output::note("unpack it and open report.html in a browser, or send it to your vendor as it is");
    Ok(())
}

async fn download(client: &Client, id: &str, destination: &Path) -> CommandResult {
    let response = client
        .send_get(&format!("/v1/debug/bundles/{}", escape(id.as_bytes())))
        .await?;
    write_new_file(destination, &response.bytes().await?)
}

/// With `--hide-names`, a bundle has pseudonyms instead of real names. Saves the table of those
/// pseudonyms, if any, next to `bundle_path`. Without the table, the customer cannot map the
/// pseudonyms in the vendor's reply to real names.
pub(crate) fn save_pseudonyms(bundle: &BundleView, bundle_path: Option<&Path>) -> CommandResult {
    if bundle.names.is_empty() {
        return Ok(());
    }

    let stem = bundle_path
        .filter(|path| !user_file::is_stream(path))
        .map(|path| path.with_extension(""));
    let stem = stem.unwrap_or_else(|| format!("ringfort-{}", bundle.id).into());
    let table_path = user_file::with_suffix(&stem, ".names.json");

    let table = json!(bundle.names).to_string();
    if !fs::read_to_string(&table_path).is_ok_and(|stored_table| stored_table == table) {
        write_new_file(&table_path, table.as_bytes())?;
    }

    output::note(format_args!(
        "{} says what the pseudonyms stand for: keep it here",
        table_path.display()
    ));
    Ok(())
}

fn write_new_file(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    user_file::write_new_secret(path, bytes).map_err(|error| Failure::io(path.display(), &error))
}

async fn preview(
    client: &Client,
    selection: &BundleSelection,
    file: Option<&str>,
    as_json: bool,
) -> CommandResult {
    let bundle = find_or_create(client, selection).await?;
    output::note(format_args!(
        "with `--id {}`, preview, create and send take this same bundle",
        bundle.id
    ));

    if let Some(file) = file {
        let path = format!(
            "/v1/debug/bundles/{}?file={}",
            escape(bundle.id.as_bytes()),
            escape(file.as_bytes())
        );
        let bytes = client.get_bytes(&path).await?;
        return output::print_raw(&bytes);
    }

    if as_json {
        output::json(&json!(bundle));
    } else {
        print_tuple_table(bundle.files, &["FILE", "BYTES", "MISSING"], |entry| {
            (entry.path, entry.bytes, entry.missing)
        });
    }
    Ok(())
}

/// Runs `ringfort bundle open`. Unpacks only the files that the bundle's manifest lists, after
/// verifying their checksums.
pub fn open(
    paths: &[PathBuf],
    key_path: Option<&Path>,
    requested_output_dir: Option<&Path>,
) -> CommandResult {
    let paths = sort_parts(paths)
        .map_err(|reason| Failure::bad_data(format!("{reason}; nothing was unpacked")))?;
    let Some(path) = paths.first() else {
        return Ok(());
    };
    let bad_data_error = |reason: String| {
        Failure::bad_data(format!(
            "{}: {reason}; nothing was unpacked",
            path.display()
        ))
    };

    // Accept a directory too, because some browsers unpack downloads automatically.
    let mut zip = if path.is_dir() {
        None
    } else {
        Some(open_archive(&paths, key_path, bad_data_error)?)
    };
    let mut read_entry = |name: &str| {
        let mut bytes = Vec::new();
        let read_result = match &mut zip {
            Some(zip) => zip
                .by_name(name)
                .map_err(io::Error::from)
                .and_then(|mut entry| entry.read_to_end(&mut bytes)),
            None => {
                fs::File::open(path.join(name)).and_then(|mut file| file.read_to_end(&mut bytes))
            }
        };
        read_result
            .map(|_| bytes)
            .map_err(|error| bad_data_error(format!("{name}: {error}")))
    };

    let manifest_bytes = read_entry("manifest.json")?;
    let manifest: Value = serde_json::from_slice(&manifest_bytes)
        .map_err(|error| bad_data_error(error.to_string()))?;

    let mut files = vec![("manifest.json".to_owned(), manifest_bytes)];
    for manifest_entry in manifest
        .pointer("/files")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
    {
        let name = format_field(manifest_entry.get("path"));
        let expected_sha256 = format_field(manifest_entry.get("sha256"));
        if expected_sha256.is_empty() {
            continue;
        }

        let mismatch = || bad_data_error(format!("{name} is not what was packed"));
        if name.split('/').any(|part| ["", ".", ".."].contains(&part)) {
            return Err(mismatch());
        }

        let bytes = read_entry(&name)?;
        if codec::hex(&checksum::sha256(&[&bytes])) != expected_sha256 {
            return Err(mismatch());
        }
        files.push((name, bytes));
    }

    let output_dir = requested_output_dir.map_or_else(|| default_unpack_dir(path), Path::to_owned);
    let is_already_unpacked = zip.is_none() && output_dir == *path;
    if !is_already_unpacked {
        for (name, bytes) in files {
            let file = output_dir.join(name);
            user_file::write_with_directories(&file, &bytes)
                .map_err(|error| Failure::io(file.display(), &error))?;
        }
    }

    show_report(&output_dir.join("report.html"));
    Ok(())
}

fn open_archive(
    parts: &[PathBuf],
    key_path: Option<&Path>,
    bad_data_error: impl Fn(String) -> Failure,
) -> Result<ZipArchive<Cursor<Vec<u8>>>, Failure> {
    let bytes = join_and_decode(parts, key_path, &bad_data_error)?;
    ZipArchive::new(Cursor::new(bytes))
        .map_err(|error| bad_data_error(format!("this is no whole bundle ({error})")))
}

/// Joins the parts of a file that was split for mailing, and decrypts the result. A gzipped part is
/// decompressed first. `key_path` is ignored if the file is not encrypted.
fn join_and_decode(
    parts: &[PathBuf],
    key_path: Option<&Path>,
    bad_data_error: impl Fn(String) -> Failure,
) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    for path in parts {
        let part = user_file::read(path).map_err(|error| Failure::io(path.display(), &error))?;
        let mut decompressed = Vec::new();
        match compressed::gunzip_reader(part.as_slice())
            .and_then(|mut content| content.read_to_end(&mut decompressed))
        {
            Ok(_) => bytes.extend(decompressed),
            Err(error) if bytes.is_empty() => return Err(bad_data_error(error.to_string())),
            // A part after the first may start with gzip's magic number by chance, without being
            // compressed. Decompression then fails, so use the part unchanged.
            Err(_) => bytes.extend(&part),
        }
    }

    if let Some(advice) = compressed::unpack_advice(&bytes)
        && !bytes.starts_with(b"PK")
    {
        return Err(bad_data_error(advice));
    }

    let is_zip_or_json = bytes.starts_with(b"PK") || bytes.starts_with(b"{");
    if !is_zip_or_json && let Some(key_path) = key_path {
        bytes = sealed::decrypt(&crate::secret::read_bytes(key_path, PEM_BYTES_MAX)?, &bytes)
            .map_err(|error| bad_data_error(error.to_string()))?;
    }
    if bytes.starts_with(b"age-encryption.org") {
        return Err(bad_data_error(
            "it is encrypted; give --key FILE".to_owned(),
        ));
    }
    Ok(bytes)
}

/// Returns the directory into which a bundle is unpacked by default.
fn default_unpack_dir(bundle_path: &Path) -> PathBuf {
    match bundle_path.with_extension("") {
        _ if user_file::is_stream(bundle_path) => PathBuf::from("ringfort-bundle"),
        _ if bundle_path.is_dir() => bundle_path.to_owned(),
        stem if stem.is_file() => user_file::with_suffix(&stem, ".unpacked"),
        stem => stem,
    }
}

/// Prints the report's path, and opens the report in a browser if there is a graphical session.
fn show_report(report: &Path) {
    output::line(report.display());

    if output::stderr_is_terminal()
        && ["DISPLAY", "WAYLAND_DISPLAY"]
            .iter()
            .any(|name| std::env::var_os(name).is_some())
    {
        let mut browser = Command::new("xdg-open");
        // A failure does no harm, because the path has been printed.
        let _spawn_result = browser
            .arg(report)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
    }
}

/// Why the given files cannot be joined into one bundle.
#[derive(Debug, thiserror::Error)]
enum PartsError {
    #[error("{path} is not one of the {count} parts of {bundle}")]
    ForeignPart {
        path: PathBuf,
        count: u16,
        bundle: String,
    },
    #[error(
        "missing: part {} of {count}; ask the site for `ringfort bundle send --id {id} --part {first_missing}`",
        join_numbers(.missing)
    )]
    Missing {
        missing: Vec<u16>,
        first_missing: u16,
        count: u16,
        id: String,
    },
}

fn join_numbers(numbers: &[u16]) -> String {
    Vec::from_iter(numbers.iter().map(u16::to_string)).join(", ")
}

/// Sorts the parts of a bundle by number, and drops duplicates. Fails if a part is missing or
/// belongs to another bundle. If a file name lacks a part number, the paths are only sorted by
/// name, without these checks.
fn sort_parts(paths: &[PathBuf]) -> Result<Vec<PathBuf>, PartsError> {
    let numbered_paths: Option<Vec<_>> = paths
        .iter()
        .map(|path| Some((parse_part_name(path)?, path)))
        .collect();
    let Some(numbered_paths @ [((bundle_name, count, _), _), ..]) = numbered_paths.as_deref()
    else {
        let mut paths = paths.to_vec();
        // Keep the given order if any path is a stream. The shell numbers process substitutions
        // (`/dev/fd/63`) in descending order, so sorting would reverse them.
        if !paths.iter().any(|path| user_file::is_stream(path)) {
            paths.sort_unstable();
        }
        return Ok(paths);
    };

    if let Some((_, stray_path)) = numbered_paths
        .iter()
        .find(|((name, part_count, _), _)| (name, part_count) != (bundle_name, count))
    {
        return Err(PartsError::ForeignPart {
            path: PathBuf::clone(stray_path),
            count: *count,
            bundle: (*bundle_name).to_owned(),
        });
    }

    let parts: BTreeMap<u16, &PathBuf> = numbered_paths
        .iter()
        .map(|((.., number), path)| (*number, *path))
        .collect();
    let missing: Vec<u16> = (1..=*count)
        .filter(|number| !parts.contains_key(number))
        .collect();
    let Some(&first_missing) = missing.first() else {
        return Ok(parts.into_values().cloned().collect());
    };

    let id = bundle_name.strip_prefix("ringfort-").unwrap_or(bundle_name);
    Err(PartsError::Missing {
        missing,
        first_missing,
        count: *count,
        id: id.to_owned(),
    })
}

/// Parses `BUNDLE.zip.part002of003` into the bundle's name, the part count and the part number.
/// Tolerates the `(1)` that mail programs may add before or after the extension.
fn parse_part_name(path: &Path) -> Option<(&str, u16, u16)> {
    let (name, suffix) = path.file_name()?.to_str()?.rsplit_once(".part")?;
    let (part_number, part_count) = suffix.split_once("of")?;
    Some((
        name.rsplit_once(".zip")?.0,
        part_count.get(..3)?.parse().ok()?,
        part_number.parse().ok()?,
    ))
}
