//! `ringfort source` manages sources. A source imports a URL or file into a bucket on a schedule.
//! Each import is called a run.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, escape, parse_flag_value};
use crate::definition::{ScheduleArguments, hide_default, replaced_definition_warning};
use crate::output::{CommandResult, Failure};
use crate::table::{format_field, print_pairs, print_table, text_or_empty};
use crate::{output, secret};
use ringfort_api::sources::{SourceApproval, Sources};
use ringfort_features::sources::view::{SourceRunView, SourceView};
use ringfort_features::task_view::TaskState;
use ringfort_proto::secret::Secret;
use ringfort_proto::sources::definition::{Document, Mode};
use ringfort_proto::sources::state::Counts;

#[derive(Subcommand, Debug)]
pub enum SourceCommand {
    /// List all sources, with their last run
    #[command(visible_alias = "list")]
    Ls,
    /// Create a source and run it, or replace an existing source's definition
    Create(Box<CreateArguments>),
    /// Show one source with its last runs
    Show(SourceName),
    /// Change the given options of a source; the other options are unchanged
    Set(Box<SetArguments>),
    /// Import now, even if the file is unchanged
    Run(SourceName),
    /// Start no further runs until `source resume`
    Pause(SourceName),
    /// Resume scheduled runs after a pause
    Resume(SourceName),
    /// Approve a file that a safety check has blocked; with --mirror, this also approves removing
    /// the stored rows that are not in the file
    Approve {
        #[command(flatten)]
        source: SourceName,
        /// Approve only the file with this SHA-256 [default: the file that is blocked now]
        #[arg(long, value_name = "HASH")]
        sha256: Option<String>,
    },
    /// Remove a source, but not its bucket
    #[command(visible_alias = "remove")]
    Rm(SourceName),
}

#[derive(Args, Debug)]
pub struct SourceName {
    /// The name of the source
    name: String,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("schedule").required(true).args(["cron", "every"])))]
#[command(mut_arg("max_removed", |option| option.requires("mirror")))]
pub struct CreateArguments {
    #[command(flatten)]
    source: SourceName,
    /// The URL to import, or a file in the directory named by the setting import_dir
    #[arg(long, value_name = "URL|FILE")]
    from: String,
    /// The bucket to import into; the first run creates it
    #[arg(long)]
    bucket: String,
    #[command(flatten)]
    options: SourceOptions,
}

#[derive(Args, Debug)]
#[command(mut_args = hide_default)]
pub struct SetArguments {
    #[command(flatten)]
    source: SourceName,
    /// The URL to import, or a file in the directory named by the setting import_dir; changing to a
    /// URL on a different server removes the stored secret
    #[arg(long, value_name = "URL|FILE")]
    from: Option<String>,
    /// The bucket to import into
    #[arg(long)]
    bucket: Option<String>,
    #[command(flatten)]
    options: SourceOptions,
    /// Stop mirroring: keep stored rows that are no longer in the file
    #[arg(long, conflicts_with_all = ["mirror", "max_removed"])]
    no_mirror: bool,
}

#[derive(Args, Debug)]
struct SourceOptions {
    /// The column or field to use as the key; `A,B` combines several fields, as in
    /// `ringfort import` [default: the first column]
    #[arg(long, value_name = "FIELD")]
    key: Option<String>,
    #[command(flatten)]
    schedule: ScheduleArguments,
    /// Also remove stored rows that are no longer in the file; the bucket then refuses writes from
    /// anything but this source
    #[arg(long)]
    mirror: bool,
    /// The percentage of rows that --mirror may remove in one run without `source approve`
    /// [default: 10]
    #[arg(long, value_name = "PERCENT")]
    max_removed: Option<u32>,
    /// A file whose first line is a bearer token, or the whole Authorization header value, for the
    /// source's URL [default: keep the stored secret]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Remove the stored secret
    #[arg(long, conflicts_with = "secret_file")]
    no_secret: bool,
    /// The format of the file [default: detected from its name or content]
    #[arg(long, value_parser = ["csv", "ndjson"])]
    format: Option<String>,
    /// The character encoding, such as windows-1252 [default: UTF-8]
    #[arg(long, value_name = "NAME")]
    encoding: Option<String>,
    /// The column separator: one character, or `tab` [default: detected from the file]
    #[arg(long, value_name = "CHARACTER")]
    separator: Option<String>,
    /// The sheet of a workbook [default: the first sheet with data]
    #[arg(long, value_name = "NAME")]
    sheet: Option<String>,
    /// The number of lines above the header
    #[arg(long, value_name = "COUNT")]
    skip_lines: Option<u32>,
    /// The column names for a file without a header row, such as id,name
    #[arg(long, value_name = "NAMES")]
    no_header: Option<String>,
    /// The number of footer rows to skip; all other rows are then imported as data [default: reject
    /// rows that appear to be a footer]
    #[arg(long, value_name = "COUNT")]
    skip_footer: Option<u32>,
}

impl SourceName {
    fn api_path(&self, suffix: &str) -> String {
        format!("/v1/sources/{}{suffix}", escape(self.name.as_bytes()))
    }
}

impl SourceOptions {
    /// Reads the secret from `--secret-file`, which may be a pipe. With `--no-secret`, returns an
    /// empty string, which tells the node to remove the stored secret.
    fn read_secret(&self) -> Result<Option<Secret>, Failure> {
        let Some(file) = &self.secret_file else {
            return Ok(self.no_secret.then(|| Secret::new(String::new())));
        };

        secret::read_for_storage(file).map(Some)
    }

    /// Returns the source definition `current`, overridden by the options that the user gave.
    fn apply_to(&self, current: Document, secret: Option<Secret>) -> Result<Document, Failure> {
        let ScheduleArguments { every, cron, zone } = self.schedule.apply_to(ScheduleArguments {
            every: current.every,
            cron: current.cron,
            zone: current.zone,
        });

        Ok(Document {
            from: current.from,
            bucket: current.bucket,
            every,
            cron,
            zone,
            key: self.key.clone().or(current.key),
            encoding: self.encoding.clone().or(current.encoding),
            separator: self.separator.clone().or(current.separator),
            sheet: self.sheet.clone().or(current.sheet),
            mode: if self.mirror {
                Some(Mode::Mirror)
            } else {
                current.mode
            },
            format: parse_flag_value::<Option<_>>("--format", &self.format)?.or(current.format),
            skip_lines: self.skip_lines.or(current.skip_lines),
            no_header: self
                .no_header
                .clone()
                .or(current.no_header)
                .filter(|names| !names.is_empty()),
            skip_footer: self.skip_footer.or(current.skip_footer),
            max_removed: self.max_removed.or(current.max_removed),
            secret,
        })
    }
}

pub async fn run(client: &Client, command: &SourceCommand, as_json: bool) -> CommandResult {
    let response = match command {
        SourceCommand::Ls => {
            return client
                .get_and_print("/v1/sources", as_json, print_sources)
                .await;
        }
        SourceCommand::Create(arguments) => create(client, arguments).await?,
        SourceCommand::Set(arguments) => set(client, arguments).await?,
        SourceCommand::Show(source) => client.request(Method::GET, &source.api_path("")).await?,
        SourceCommand::Run(source) => {
            client
                .request(Method::POST, &source.api_path("/run"))
                .await?
        }
        SourceCommand::Pause(source) => {
            client
                .request(Method::POST, &source.api_path("/pause"))
                .await?
        }
        SourceCommand::Resume(source) => {
            client
                .request(Method::POST, &source.api_path("/resume"))
                .await?
        }
        SourceCommand::Approve { source, sha256 } => {
            let source_view: SourceView = client.get(&source.api_path("")).await?;
            let no_blocked_file_failure = || {
                Failure::bad_data(format!(
                    "source {} holds no file back; nothing was changed",
                    source_view.name
                ))
            };
            let sha256 = sha256
                .as_ref()
                .or(source_view.held.as_ref())
                .ok_or_else(no_blocked_file_failure)?;

            let approval = SourceApproval {
                sha256: sha256.clone(),
            };
            client.post(&source.api_path("/approve"), &approval).await?
        }
        SourceCommand::Rm(source) => {
            client.delete(&source.api_path("")).await?;
            output::note(format_args!(
                "source {} is removed; its bucket stays",
                source.name
            ));
            return Ok(());
        }
    };

    output::print_response(&response, as_json, print_source)
}

async fn create(client: &Client, arguments: &CreateArguments) -> Result<Value, Failure> {
    let CreateArguments {
        source,
        from,
        bucket,
        options,
    } = arguments;
    let initial_definition = Document {
        from: from.clone(),
        bucket: bucket.clone(),
        mode: Some(Mode::Add),
        ..Document::default()
    };
    client
        .create_or_replace(
            &source.api_path(""),
            &options.apply_to(initial_definition, options.read_secret()?)?,
            replaced_definition_warning("source", &source.name),
        )
        .await
}

async fn set(client: &Client, arguments: &SetArguments) -> Result<Value, Failure> {
    let SetArguments {
        source,
        from,
        bucket,
        options,
        no_mirror,
    } = arguments;
    let secret = options.read_secret()?;

    let apply_options = |current_source: SourceView| {
        let mut definition = options.apply_to(current_source.definition, secret.clone())?;
        definition.from = from.clone().unwrap_or(definition.from);
        definition.bucket = bucket.clone().unwrap_or(definition.bucket);
        if *no_mirror {
            definition.mode = Some(Mode::Add);
        }
        Ok(definition)
    };
    let (previous_source, response) = client.update(&source.api_path(""), apply_options).await?;

    if previous_source.has_secret
        && !options.no_secret
        && !output::parse_response::<SourceView>(&response)?.has_secret
    {
        output::note(
            "warning: the secret was removed because the server changed; --secret-file sets it",
        );
    }
    Ok(response)
}

fn print_sources(Sources { sources }: Sources) {
    let to_row = |source: SourceView| {
        let last_run = source.runs.first();
        let mode = source.definition.mode.unwrap_or_default().name().to_owned();
        let last_run_result = last_run.map(|run| {
            run.failure
                .clone()
                .unwrap_or_else(|| run.counts.to_string())
        });
        [
            source.name,
            source.definition.bucket,
            mode,
            source.schedule,
            source.state.to_string(),
            text_or_empty(last_run.map(|run| &run.tick)),
            text_or_empty(source.failure.or(last_run_result)),
        ]
    };

    let headings = [
        "NAME", "BUCKET", "MODE", "SCHEDULE", "STATE", "LAST", "RESULT",
    ];
    print_table(
        sources,
        headings,
        to_row,
        "there are no sources; `ringfort source create` makes one",
    )
}

fn print_source(source: SourceView) {
    let definition = source.definition;
    let node_suffix = text_or_empty(source.running_on.map(|node| format!(" on {node}")));
    let pause_suffix = if source.paused && source.state != TaskState::Paused {
        ", then paused"
    } else {
        ""
    };

    print_pairs(&[
        ("name", source.name.clone()),
        ("from", definition.from),
        ("bucket", definition.bucket),
        ("key", text_or_empty(definition.key)),
        ("mode", text_or_empty(definition.mode.map(format_field))),
        (
            "max_removed",
            if definition.mode == Some(Mode::Mirror) {
                text_or_empty(definition.max_removed)
            } else {
                String::new()
            },
        ),
        ("format", text_or_empty(definition.format.map(format_field))),
        ("encoding", text_or_empty(definition.encoding)),
        ("separator", text_or_empty(definition.separator)),
        ("sheet", text_or_empty(definition.sheet)),
        ("skip_lines", text_or_empty(definition.skip_lines)),
        ("no_header", text_or_empty(definition.no_header)),
        ("skip_footer", text_or_empty(definition.skip_footer)),
        (
            "secret",
            text_or_empty(source.has_secret.then_some("stored")),
        ),
        ("schedule", source.schedule),
        (
            "state",
            format!("{}{node_suffix}{pause_suffix}", source.state),
        ),
        ("next", text_or_empty(source.next)),
        ("failure", text_or_empty(source.failure)),
        (
            "held",
            text_or_empty(source.held.map(|blocked_sha256| {
                format!(
                    "{blocked_sha256}; `ringfort source approve {}` accepts it",
                    source.name
                )
            })),
        ),
    ]);

    output::line("");
    let to_row = |run: SourceRunView| {
        let Counts {
            added,
            changed,
            removed,
            unchanged,
            rejected,
        } = run.counts;
        let [added, changed, removed, unchanged, rejected] =
            [added, changed, removed, unchanged, rejected].map(|count| count.to_string());
        let duration = run.took();
        let remarks = run.remarks();
        [
            run.tick,
            run.outcome.to_string(),
            run.by,
            added,
            changed,
            removed,
            unchanged,
            rejected,
            duration,
            remarks,
        ]
    };

    let headings = [
        "TICK",
        "OUTCOME",
        "BY",
        "ADDED",
        "CHANGED",
        "REMOVED",
        "UNCHANGED",
        "REJECTED",
        "TOOK",
        "NOTE",
    ];
    print_table(
        source.runs,
        headings,
        to_row,
        &format!(
            "no run has ended yet; see `ringfort source show {}`",
            source.name
        ),
    )
}
