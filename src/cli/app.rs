//! `ringfort app`: creates, tests, packs, deploys and inspects the app. The app is a vendor's
//! JavaScript program that runs inside the cluster.

mod objects;
mod scaffold;
mod secrets;
mod servers;
mod testing;

use std::io::Read;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use hyper::Method;

use crate::app_log::print_logs;
use crate::client::Client;
use crate::deploy::send_package;
use crate::output::{self, CommandResult, Failure, parse_response};
use crate::table::print_tuple_table;
use crate::transfer::source::UploadSource;
use crate::{pack, prompt};
use ringfort_apps::deploy::Plan;
use ringfort_apps::package;
use ringfort_apps::view::{AppMachineStatus, AppStatus};
use ringfort_base::units;
use ringfort_proto::app::PACKAGE_BYTES_MAX;

/// The subcommands of `ringfort app`.
#[derive(Subcommand, Debug)]
pub enum AppCommand {
    /// Write a small working app with a page, types and a test
    New {
        /// The directory to create, whose name becomes the app's name
        dir: PathBuf,
        /// The template to start from
        #[arg(long, value_name = "TEMPLATE", default_value = "sensors")]
        from: scaffold::Template,
    },
    /// Run the app's tests, each against a temporary node; needs no cluster
    Test {
        /// The directory with app.toml and the files *.test.js or *.test.ts
        #[arg(default_value = ".")]
        dir: PathBuf,
        /// Run only the tests whose name or path contains this text
        #[arg(long, value_name = "TEXT")]
        filter: Option<String>,
    },
    /// Create a key pair for signing apps
    Keygen {
        /// The file for the private key
        private: PathBuf,
        /// The file for the public key, which each cluster needs in its setting `update_keys`
        public: PathBuf,
    },
    /// Bundle and sign an app; needs no cluster
    Pack {
        /// The directory with app.toml
        #[arg(default_value = ".")]
        dir: PathBuf,
        /// The private key file that `app keygen` created
        #[arg(long, value_name = "FILE", required_unless_present = "unsigned")]
        key: Option<PathBuf>,
        /// Do not sign the package; it then runs only with the setting `app_unsigned`
        #[arg(long, conflicts_with = "key")]
        unsigned: bool,
        /// The file or directory to write to [default: app-NAME-VERSION.tar.gz]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Show the changes that a package would make, and deploy the package
    Apply {
        /// The package; `-` reads standard input
        file: PathBuf,
        /// Only show the changes; do not deploy
        #[arg(long)]
        plan: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Do not roll back automatically if this version fails
        #[arg(long)]
        no_rollback: bool,
    },
    /// Show the deployed version, its calls and failures, and how the cluster's configuration
    /// differs from the app's manifest
    Status,
    /// Roll back to the previous version; restores the code, never data
    Rollback,
    /// Start the app after `ringfort restore --hold-app`
    Start {
        /// Start even though restored objects may overwrite newer values on the second site (a
        /// linked cluster)
        #[arg(long)]
        accept_overwrite: bool,
    },
    /// Print the app's log from all machines
    Logs {
        /// Keep printing new lines
        #[arg(short, long)]
        follow: bool,
    },
    /// Call a method of an app object (a stored instance of one of the app's classes), and print
    /// the result
    Call(objects::CallArguments),
    /// Run an app object's `wake` method now, as if its timer had fired
    Wake(objects::ObjectArguments),
    /// Show an app object's state, timer and last failure; without arguments, show the app's status
    #[command(mut_arg("class", |class| class.required(false).requires("id")), mut_arg("id", |id| id.required(false)))]
    Show {
        #[command(flatten)]
        object: Option<objects::ObjectArguments>,
    },
    /// Set the address of an external server that the app calls; see also `app servers`
    Server(servers::ServerArguments),
    /// List, change and test the servers that the app calls
    Servers {
        #[command(subcommand)]
        command: Option<servers::ServersCommand>,
    },
    /// List and set the secrets that the app reads
    Secrets {
        #[command(subcommand)]
        command: Option<secrets::SecretsCommand>,
    },
    /// Remove the app; its data and configuration stay
    #[command(visible_alias = "remove")]
    Rm,
}

pub async fn run(
    command: &AppCommand,
    connect: impl Fn() -> Result<Client, Failure>,
    as_json: bool,
) -> CommandResult {
    match command {
        AppCommand::New { dir, from } => scaffold::write_starter_app(dir, *from),
        AppCommand::Test { dir, filter } => {
            testing::run(dir, filter.as_deref().unwrap_or_default(), as_json).await
        }
        AppCommand::Keygen { private, public } => pack::keygen(private, public),
        AppCommand::Pack {
            dir, key, output, ..
        } => pack::build_and_write(dir, key.as_deref(), output.as_deref(), as_json).await,
        AppCommand::Apply {
            file,
            plan,
            yes,
            no_rollback,
        } => {
            let flags = ApplyFlags {
                plan_only: *plan,
                skip_confirmation: *yes,
                no_rollback: *no_rollback,
            };
            apply(&connect()?, file, flags, as_json).await
        }
        AppCommand::Status | AppCommand::Show { object: None } => {
            connect()?
                .get_and_print("/v1/app", as_json, print_status)
                .await
        }
        AppCommand::Start { accept_overwrite } => {
            let path = if *accept_overwrite {
                "/v1/app/start?accept_overwrite=true"
            } else {
                "/v1/app/start"
            };
            output::print_response(
                &connect()?.request(Method::POST, path).await?,
                as_json,
                print_status,
            )
        }
        AppCommand::Rollback => output::print_response(
            &connect()?.request(Method::POST, "/v1/app/rollback").await?,
            as_json,
            print_status,
        ),
        AppCommand::Logs { follow } => print_logs(&connect()?, *follow, as_json).await,
        AppCommand::Call(call) => objects::call(&connect()?, call.clone(), as_json).await,
        AppCommand::Wake(object) => objects::wake(&connect()?, object.clone(), as_json).await,
        AppCommand::Show {
            object: Some(object),
        } => objects::show(&connect()?, object, as_json).await,
        AppCommand::Server(arguments) => servers::set(&connect()?, arguments).await,
        AppCommand::Servers { command } => {
            servers::run(&connect()?, command.as_ref(), as_json).await
        }
        AppCommand::Secrets { command } => {
            secrets::run(&connect()?, command.as_ref(), as_json).await
        }
        AppCommand::Rm => {
            prompt::confirm(
                "The app stops answering devices, and its earlier versions are forgotten.",
                "remove",
            )?;
            connect()?.delete("/v1/app").await?;
            output::note(
                "the app is removed, and its tasks, sources and consumers are paused; its data stays",
            );
            Ok(())
        }
    }
}

/// The flags of [`AppCommand::Apply`].
struct ApplyFlags {
    plan_only: bool,
    skip_confirmation: bool,
    no_rollback: bool,
}

/// Shows the planned changes for the package in `file`, asks for confirmation, and deploys the
/// package.
async fn apply(client: &Client, file: &Path, flags: ApplyFlags, as_json: bool) -> CommandResult {
    let ApplyFlags {
        plan_only,
        skip_confirmation,
        no_rollback,
    } = flags;
    let package = read_package(file)?;
    let plan_response = send_package(client, Method::POST, "/v1/app/plan", &package).await?;
    if plan_only || !as_json {
        output::print_response(&plan_response, as_json, print_plan)?;
    }
    if plan_only {
        return Ok(());
    }

    let Plan {
        revision,
        changes,
        notes: planned_notes,
        ..
    } = parse_response(&plan_response)?;
    if !skip_confirmation && !changes.is_empty() {
        prompt::confirm("Apply this package?", "yes")?;
    }

    let apply_response = send_package(
        client,
        Method::PUT,
        &format!("/v1/app?revision={revision}&no_rollback={no_rollback}"),
        &package,
    )
    .await?;
    output::print_response(
        &apply_response,
        as_json,
        |Plan {
             name,
             version,
             notes,
             ..
         }| {
            for note in &notes {
                if !planned_notes.contains(note) {
                    output::line(note);
                }
            }
            output::line(format_args!("{name} {version} is in force"));
        },
    )
}

fn read_package(file: &Path) -> Result<Vec<u8>, Failure> {
    if file.is_dir() {
        return Err(Failure::usage(format!(
            "{} is a directory; make a package with `ringfort app pack`",
            file.display()
        )));
    }

    let mut bytes = Vec::new();
    let read_result = UploadSource::open(file)?
        .reader
        .take(PACKAGE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes);
    if read_result.map_err(|error| Failure::io(file.display(), &error))? > PACKAGE_BYTES_MAX {
        return Err(Failure::bad_data(format!(
            "{}: {}",
            file.display(),
            package::TOO_LARGE_MESSAGE
        )));
    }
    Ok(bytes)
}

fn print_list(heading: &str, items: &[String]) {
    if !items.is_empty() {
        output::line(format_args!("{heading}:\n  {}", items.join("\n  ")));
    }
}

pub(crate) fn print_plan(
    Plan {
        name,
        version,
        changes,
        new_rights,
        notes,
        ..
    }: Plan,
) {
    if changes.is_empty() {
        output::line(format_args!("Plan for {name} {version}: nothing to change"));
    }
    print_list(&format!("Plan for {name} {version}"), &changes);
    print_list("New rights of its code", &new_rights);
    print_list("Notes", &notes);
}

fn print_status(status: AppStatus) {
    let (Some(name), [current_version, earlier_versions @ ..]) =
        (&status.name, status.versions.as_slice())
    else {
        return output::line("this cluster has no app; `ringfort app apply FILE` deploys one");
    };

    output::line(format_args!(
        "{name} {} is in force, deployed at {}",
        current_version.version, current_version.at
    ));
    match &status.on_trial_until {
        Some(trial_end) => output::line(format_args!(
            "It is rolled back by itself if it fails before {trial_end}"
        )),
        None if !earlier_versions.is_empty() => output::line("It is not rolled back by itself"),
        None => {}
    }
    if let Some(url) = status.pages.as_ref().and_then(|pages| pages.url.as_ref()) {
        output::line(format_args!("Its pages are at {url}"));
    }
    if let Some(reason) = &status.rolled_back {
        output::line(format_args!("Rolled back {reason}"));
    }

    let column_names = [
        "MACHINE",
        "VERSION",
        "CALLS",
        "FAILURES",
        "RESTARTS",
        "MEAN TIME",
    ];
    print_tuple_table(status.machines.iter().collect(), &column_names, |machine| {
        (
            &machine.machine,
            &machine.version,
            units::count(machine.calls),
            units::count(machine.failures),
            units::count(machine.restarts),
            units::latency(machine.mean_us()),
        )
    });
    print_exports_timers_and_servers(&status);

    let mut problems: Vec<_> = status
        .unanswered
        .iter()
        .map(|failure| format!("{}: {}", failure.machine, failure.why))
        .collect();
    for AppMachineStatus {
        machine,
        problem,
        causes,
        ..
    } in &status.machines
    {
        problems.extend(
            problem
                .iter()
                .map(|problem| format!("{machine}: {problem}")),
        );
        problems.extend(
            causes
                .iter()
                .map(|cause| format!("{machine}, {} ×: {}", cause.count, cause.reason)),
        );
    }
    print_list("Problems", &problems);
    print_list("Still to do", &status.to_do);
    print_list("Its alarms", &status.alarms);
    print_list("Differences from its manifest", &status.differences);
    print_list(
        "Earlier versions",
        &earlier_versions
            .iter()
            .map(|earlier| format!("{}, deployed at {}", earlier.version, earlier.at))
            .collect::<Vec<_>>(),
    );
}

fn print_exports_timers_and_servers(status: &AppStatus) {
    let exports = status.total_export_stats();
    if exports.iter().any(|export| export.name != "fetch") {
        let column_names = ["EXPORT", "CALLS", "FAILURES", "MEAN TIME", "LONGEST"];
        print_tuple_table(exports.iter().collect(), &column_names, |export| {
            (
                &export.name,
                units::count(export.calls),
                units::count(export.failures),
                units::latency(export.mean_us()),
                units::latency(export.longest_us),
            )
        });
    }

    let describe_timers = |AppMachineStatus {
                               machine, timers, ..
                           }: &AppMachineStatus| {
        format!(
            "{machine}: {} fired, {} of them over 2 s late; the lag is {} ms",
            timers.fired, timers.late, timers.lag_ms
        )
    };
    if !status.classes.is_empty() {
        print_list(
            "Timers",
            &status
                .machines
                .iter()
                .map(describe_timers)
                .collect::<Vec<_>>(),
        );
    }

    print_list(
        "Servers",
        &status
            .servers
            .iter()
            .map(servers::describe)
            .collect::<Vec<_>>(),
    );
}
