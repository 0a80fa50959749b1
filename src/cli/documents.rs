//! `ringfort document` manages documents. A document is versioned configuration that devices read.
//! Each version takes effect at a set time. `ringfort route` manages the routing table, a special
//! document whose rules map request paths to keys or redirects.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, escape, with_query};
use crate::output::{CommandResult, Failure};
use crate::table::{print_table, text_or_empty};
use crate::{output, secret};
use ringfort_api::documents::{DocumentReceipt, Documents};
use ringfort_api::routing::RouteTestResult;
use ringfort_base::{compressed, units};
use ringfort_features::documents::view::{DocumentView, VersionView, VersionsView};
use ringfort_net::client::full_body;
use ringfort_proto::documents::routes;

const ROUTES_PATH: &str = "/v1/routes";

#[derive(Subcommand, Debug)]
pub enum DocumentCommand {
    /// List all documents
    #[command(visible_alias = "list")]
    Ls,
    /// Add a version, which takes effect now or at a later time
    #[command(visible_alias = "set")]
    Put {
        /// The name of the document
        name: String,
        #[command(flatten)]
        upload: UploadArguments,
    },
    /// Print the version that is in effect
    #[command(visible_alias = "show")]
    Get {
        /// The name of the document
        name: String,
        #[command(flatten)]
        which: VersionSelector,
    },
    /// List the versions, the latest first
    Versions {
        /// The name of the document
        name: String,
        #[command(flatten)]
        page: VersionsArguments,
    },
    /// Show what differs between two versions
    Diff {
        /// The name of the document
        name: String,
        #[command(flatten)]
        pair: DiffArguments,
    },
    /// Cancel a version that is scheduled for a later time
    Cancel {
        /// The name of the document
        name: String,
        /// The version number
        number: u64,
    },
    /// Remove a document; its past versions are retained
    #[command(visible_alias = "remove")]
    Rm {
        /// The name of the document
        name: String,
        #[command(flatten)]
        terms: ChangeArguments,
    },
    /// Move the seal back to the present. The seal is the time up to which history is immutable. If
    /// the clocks ran ahead and were corrected, the seal lies in the future and blocks the
    /// scheduling of versions
    ResetSeal,
}

#[derive(Subcommand, Debug)]
pub enum RouteCommand {
    /// Print the routing table
    Show(VersionSelector),
    /// Replace the whole routing table, now or at a later time
    #[command(visible_alias = "set")]
    Put(UploadArguments),
    /// Show where a request for a path is routed, and which rule matches
    Try {
        /// The request path without its `/d` prefix, such as /stations/EDDF
        path: String,
        /// Use the routing table that is in effect at this time
        #[arg(long, value_name = "TIME")]
        at: Option<String>,
    },
    /// List the versions, the latest first
    Versions(VersionsArguments),
    /// Show what differs between two versions
    Diff(DiffArguments),
    /// Cancel a routing table that is scheduled for a later time
    Cancel {
        /// The version number
        number: u64,
    },
}

#[derive(Args, Debug)]
pub struct ChangeArguments {
    /// When the change takes effect, such as 2026-12-20T02:00:00+01:00 [default: at once]
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// Make the change only if VERSION is the current version or the latest scheduled version
    #[arg(long, value_name = "VERSION")]
    if_match: Option<u64>,
}

#[derive(Args, Debug)]
pub struct UploadArguments {
    /// The file; `-` reads standard input
    file: PathBuf,
    #[command(flatten)]
    terms: ChangeArguments,
    /// The file's content type [default: JSON for a .json file, else detected from the content]
    #[arg(long = "type", value_name = "TYPE")]
    content_type: Option<String>,
    /// Confirm that the file is meant to be empty
    #[arg(long)]
    empty: bool,
}

#[derive(Args, Debug)]
pub struct VersionSelector {
    /// The version that is in effect at this time, such as 2026-12-18T14:05:00Z
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// The version with this number
    #[arg(long, value_name = "VERSION", conflicts_with = "at")]
    number: Option<u64>,
}

#[derive(Args, Debug)]
pub struct VersionsArguments {
    /// Only versions with a lower number than VERSION
    #[arg(long, value_name = "VERSION")]
    before: Option<String>,
}

#[derive(Args, Debug)]
pub struct DiffArguments {
    /// The older version [default: the predecessor of the newer version]
    old: Option<String>,
    /// The newer version [default: the latest]
    new: Option<String>,
}

fn document_path(name: &str) -> String {
    format!("/v1/documents/{}", escape(name.as_bytes()))
}

pub async fn document(client: &Client, command: &DocumentCommand, as_json: bool) -> CommandResult {
    match command {
        DocumentCommand::Ls => {
            client
                .get_and_print("/v1/documents", as_json, print_documents)
                .await
        }
        DocumentCommand::Put { name, upload } => {
            put_version(client, &document_path(name), upload, as_json).await
        }
        DocumentCommand::Get {
            name,
            which: selector,
        } => print_document_version(client, &document_path(name), selector).await,
        DocumentCommand::Versions {
            name,
            page: arguments,
        } => list_versions(client, &document_path(name), arguments, as_json).await,
        DocumentCommand::Diff {
            name,
            pair: arguments,
        } => print_diff(client, &document_path(name), arguments).await,
        DocumentCommand::Cancel { name, number } => {
            cancel_version(client, &document_path(name), *number).await
        }
        DocumentCommand::Rm {
            name,
            terms: change_arguments,
        } => {
            send_change(
                client,
                Method::DELETE,
                &with_query(
                    &document_path(name),
                    &[("from", change_arguments.from.as_deref())],
                ),
                change_arguments,
                ("", Vec::new()),
            )
            .await?;
            output::note(format_args!(
                "document {name} is removed{}",
                text_or_empty(
                    change_arguments
                        .from
                        .as_ref()
                        .map(|effective_at| format!(" from {effective_at}"))
                )
            ));
            Ok(())
        }
        DocumentCommand::ResetSeal => {
            client.request(Method::POST, "/v1/seal/reset").await?;
            output::note("history is sealed up to the present at most");
            Ok(())
        }
    }
}

pub async fn route(client: &Client, command: &RouteCommand, as_json: bool) -> CommandResult {
    match command {
        RouteCommand::Show(selector) => print_document_version(client, ROUTES_PATH, selector).await,
        RouteCommand::Put(upload) => put_version(client, ROUTES_PATH, upload, as_json).await,
        RouteCommand::Versions(arguments) => {
            list_versions(client, ROUTES_PATH, arguments, as_json).await
        }
        RouteCommand::Diff(diff_arguments) => print_diff(client, ROUTES_PATH, diff_arguments).await,
        RouteCommand::Cancel { number } => cancel_version(client, ROUTES_PATH, *number).await,
        RouteCommand::Try { path, at } => {
            let path = with_query(
                "/v1/routes/try",
                &[("path", Some(path)), ("at", at.as_deref())],
            );
            client.get_and_print(&path, as_json, print_route_test).await
        }
    }
}

/// Sends a request that changes a document, conditional on `--if-match` if that is given.
async fn send_change(
    client: &Client,
    method: Method,
    path: &str,
    change_arguments: &ChangeArguments,
    (content_type, body): (&str, Vec<u8>),
) -> Result<Value, Failure> {
    let etag = change_arguments
        .if_match
        .map(|version_number| format!("\"{version_number}\""));
    let mut headers = vec![("content-type", content_type)];
    headers.extend(etag.as_deref().map(|etag| ("if-match", etag)));

    client
        .send(method, path, &headers, full_body(body))
        .await?
        .json()
        .await
}

async fn put_version(
    client: &Client,
    path: &str,
    upload: &UploadArguments,
    as_json: bool,
) -> CommandResult {
    let body = secret::read_bytes(&upload.file, routes::UPLOAD_BYTES_MAX)?;
    let default_content_type =
        if compressed::inner_extension(&upload.file).is_some_and(|extension| extension == "json") {
            "application/json"
        } else {
            ""
        };

    let path = with_query(
        path,
        &[
            ("from", upload.terms.from.as_deref()),
            ("empty", upload.empty.then_some("yes")),
        ],
    );
    let receipt = send_change(
        client,
        Method::PUT,
        &path,
        &upload.terms,
        (
            upload
                .content_type
                .as_deref()
                .unwrap_or(default_content_type),
            body,
        ),
    )
    .await?;

    output::print_response(
        &receipt,
        as_json,
        |DocumentReceipt {
             version,
             effective_from: effective_at,
             warnings,
             ..
         }| {
            output::line(format_args!("version {version} holds from {effective_at}"));
            warnings.iter().for_each(output::note);
        },
    )
}

async fn print_document_version(
    client: &Client,
    path: &str,
    selector: &VersionSelector,
) -> CommandResult {
    let path = selector.number.map_or_else(
        || with_query(path, &[("at", selector.at.as_deref())]),
        |number| format!("{path}/versions/{number}"),
    );
    let response = client.send_get(&path).await?;

    let version_headers = response
        .header("etag")
        .zip(response.header("ringfort-from"));
    let notes = [
        version_headers.map(|(etag, effective_at)| {
            format!("version {} from {effective_at}", etag.trim_matches('"'))
        }),
        response
            .header("ringfort-next")
            .map(|next_version| format!("next: version {next_version}")),
        response
            .header("ringfort-final")
            .filter(|is_final| *is_final == "false")
            .map(|_| "this answer may still change".to_owned()),
    ];
    notes.into_iter().flatten().for_each(output::note);

    output::print_raw(&response.bytes().await?)
}

async fn list_versions(
    client: &Client,
    path: &str,
    arguments: &VersionsArguments,
    as_json: bool,
) -> CommandResult {
    let path = with_query(
        &format!("{path}/versions"),
        &[("before", arguments.before.as_deref())],
    );

    let response = client.request(Method::GET, &path).await?;
    output::print_response(&response, as_json, |VersionsView { versions, next }| {
        let to_row = |version: VersionView| {
            let size = if version.removes {
                "removes it".to_owned()
            } else {
                units::size(version.bytes)
            };
            [
                version.version.to_string(),
                version.state.to_string(),
                version.from,
                version.made,
                version.author,
                size,
            ]
        };
        print_table(
            versions,
            ["VERSION", "STATE", "FROM", "MADE", "BY", "SIZE"],
            to_row,
            "there are no such versions",
        );
        if let Some(next) = next {
            output::note(format_args!("older versions: add --before {next}"));
        }
    })
}

async fn print_diff(client: &Client, path: &str, arguments: &DiffArguments) -> CommandResult {
    let path = with_query(
        &format!("{path}/diff"),
        &[
            ("old", arguments.old.as_deref()),
            ("new", arguments.new.as_deref()),
        ],
    );
    output::print_raw(&client.get_bytes(&path).await?)
}

async fn cancel_version(client: &Client, path: &str, version_number: u64) -> CommandResult {
    client
        .delete(&format!("{path}/versions/{version_number}"))
        .await?;
    output::note(format_args!("version {version_number} is cancelled"));
    Ok(())
}

fn print_documents(Documents { documents }: Documents) {
    let to_row = |document: DocumentView| {
        let current_version_text = document.current.as_ref().map(|version| {
            if version.removes {
                "removed".to_owned()
            } else {
                version.version.to_string()
            }
        });
        let scheduled_versions: Vec<String> = document
            .staged
            .iter()
            .map(|scheduled| format!("{} at {}", scheduled.version, scheduled.from))
            .collect();
        [
            document.name,
            text_or_empty(current_version_text),
            text_or_empty(document.current.map(|current| current.from)),
            scheduled_versions.join(", "),
        ]
    };
    print_table(
        documents,
        ["NAME", "VERSION", "SINCE", "STAGED"],
        to_row,
        "there are no documents; `ringfort document put` makes one",
    )
}

fn print_route_test(
    RouteTestResult {
        version,
        rule,
        redirect_url,
        bucket,
        key,
        ..
    }: RouteTestResult,
) {
    let matched_rule = text_or_empty(rule.map(|rule| {
        format!(
            "by rule {} (`{}`) of version {}",
            rule.number,
            rule.path_pattern,
            text_or_empty(version)
        )
    }));
    output::line(match (redirect_url, bucket, version) {
        (Some(redirect_url), ..) => format!("307 to {redirect_url}, {matched_rule}"),
        (_, Some(bucket), _) => format!(
            "key `{}` of bucket {bucket}, {matched_rule}",
            text_or_empty(key)
        ),
        (.., Some(version)) => format!("404: no rule of version {version} fits"),
        (.., None) => "404: no table is in force".to_owned(),
    });
}
