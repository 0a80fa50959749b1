//! The `ringfort` command line, with one module for each family of commands. [`client`] talks to a
//! node, and [`output`] writes to the terminal.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::output::Failure;

pub mod admin;
mod alarms;
// Runs a command on only one machine at a time.
pub mod alone;
pub mod app;
mod app_log;
pub mod audit;
pub mod backup;
pub mod bucket;
pub mod bundle;
pub mod ca;
pub mod cache;
pub mod client;
pub mod cluster;
pub mod connect;
pub mod crashes;
mod definition;
mod deploy;
pub mod dev;
mod devices;
pub mod dispatch;
pub mod doctor;
pub mod documents;
pub mod event_stream;
pub mod events;
mod files;
mod fleets;
mod help;
mod hub;
pub mod indexes;
pub mod install;
mod invite;
pub mod kv;
// Lists and searches the keys of a bucket.
pub mod lists;
pub mod load;
pub mod logs;
mod machine;
mod monitoring;
pub mod output;
// Builds an app's package from its directory.
mod pack;
// The options that locate a node's files, and the commands that show its configuration.
pub mod place;
pub mod plan;
// Accepts the plural of a command's name, as in `ringfort buckets`.
mod plural;
pub mod presence;
pub mod prompt;
pub mod queues;
pub mod recover;
// Inspects and repairs buckets of named locks.
pub mod register;
pub mod rescue;
pub mod secret;
mod settings;
// Describes the state that all nodes share.
pub mod shared;
pub mod sinks;
// Manages the link to a second cluster.
pub mod site;
pub mod sources;
mod standby;
pub mod status;
mod table;
pub mod tasks;
pub mod timeline;
pub mod transfer;
pub mod trust;
pub mod update;
pub mod watch;

/// A store for devices that survives the loss of a machine.
#[derive(Parser, Debug)]
#[command(
    name = "ringfort",
    version,
    about,
    propagate_version = true,
    subcommand_required = true,
    arg_required_else_help = true
)]
#[command(color = clap::ColorChoice::Never)]
pub struct Arguments {
    /// The command to run
    #[command(subcommand)]
    pub command: Command,
    /// The options that every command accepts
    #[command(flatten)]
    pub global: GlobalOptions,
}

/// Options of every command.
#[derive(Parser, Debug, Clone, Default)]
pub struct GlobalOptions {
    /// Print machine-readable JSON
    #[arg(long, global = true)]
    pub json: bool,
    /// Print more detail: which machine is contacted, the full text of each alarm, and the logs of
    /// the nodes that `ringfort dev` starts
    #[arg(short, long, global = true)]
    pub verbose: bool,
    /// The address of a machine, such as `https://host.example:7480`
    #[arg(long, global = true, value_name = "URL")]
    pub url: Option<String>,
    /// A file with the access token in its first line; `-` reads standard input, and
    /// `credential:NAME` reads a systemd credential
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// A file with the cluster's CA certificate, as `ringfort ca` prints it
    #[arg(long, global = true, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    // These two options are always refused. They are declared only so that `refuse_inline_secrets`
    // can say why, in place of clap's generic error for an unknown option.
    #[arg(long = "token", global = true, hide = true)]
    refused_token: Option<String>,
    #[arg(long = "password", global = true, hide = true)]
    refused_password: Option<String>,
}

impl GlobalOptions {
    /// Refuses `--token` and `--password`, because every process on the machine can read a command
    /// line.
    ///
    /// # Errors
    /// Returns a usage failure that does not contain the secret.
    pub fn refuse_inline_secrets(&self) -> Result<(), Failure> {
        let refuse = |flag: &str, alternative: &str| {
            let reason = "a secret on a command line can be read by every process of this machine";
            Err(Failure::usage(format!(
                "{flag}: {reason}; {alternative}; nothing was sent"
            )))
        };

        if self.refused_token.is_some() {
            return refuse(
                "--token",
                "give --token-file FILE or set RINGFORT_TOKEN, and replace this token",
            );
        }
        if self.refused_password.is_some() {
            return refuse(
                "--password",
                "give --password-file FILE, and choose another password",
            );
        }
        Ok(())
    }
}

/// The commands, grouped by purpose as the help shows them.
const HELP_GROUPS: [(&str, &[&str]); 9] = [
    (
        "Run",
        &[
            "install",
            "uninstall",
            "run",
            "dev",
            "config",
            "claim-code",
            "paths",
            "completions",
            "manual",
            "version",
        ],
    ),
    (
        "Look",
        &[
            "status",
            "alarms",
            "members",
            "timeline",
            "logs",
            "crashes",
            "refused",
            "outcomes",
            "requests",
            "availability",
            "ring",
            "where",
            "events",
            "shared",
            "log-level",
            "bundle",
            "hub",
            "mail",
        ],
    ),
    (
        "Data",
        &[
            "bucket", "kv", "file", "index", "watch", "import", "source", "sink", "export",
            "backup", "backups", "restore", "promote", "load",
        ],
    ),
    ("Configuration for devices", &["document", "route"]),
    (
        "Presence, registers and cache",
        &["presence", "register", "cache"],
    ),
    (
        "App, queues and tasks",
        &["app", "queue", "alone", "task", "programs"],
    ),
    (
        "Access",
        &[
            "user",
            "token",
            "fleet",
            "device",
            "audit",
            "ca",
            "certificate",
        ],
    ),
    (
        "Cluster",
        &[
            "invite", "replace", "leave", "remove", "drain", "undrain", "restart", "plan",
            "update", "standby", "site",
        ],
    ),
    ("Repair", &["doctor", "rescue", "recover"]),
];

impl Arguments {
    /// Parses this process's command line.
    pub fn from_command_line() -> Result<Self, clap::Error> {
        Self::from_argv(std::env::args_os().collect())
    }

    fn from_argv(argv: Vec<OsString>) -> Result<Self, clap::Error> {
        let command = Self::grouped_command();
        let argv = plural::rewrite_arguments(&command, argv);
        Self::from_arg_matches(&command.try_get_matches_from(argv)?)
    }

    /// Returns the command tree for shell completions and the manual page. Omits the `help`
    /// subcommand, under which clap would list every command a second time.
    pub fn command_without_help_subcommand() -> clap::Command {
        Self::grouped_command().disable_help_subcommand(true)
    }

    /// Returns the command tree, with help that groups the commands by purpose.
    pub fn grouped_command() -> clap::Command {
        let command = help::add_general_options_and_examples(Self::command());

        let description_of = |name: &str| {
            command
                .find_subcommand(name)
                .and_then(clap::Command::get_about)
                .map(ToString::to_string)
        };
        let format_group = |(title, names): (&str, &[&str])| {
            let lines = names.iter().map(|name| {
                format!(
                    "  {name:<12} {}\n",
                    description_of(name).unwrap_or_default()
                )
            });
            format!("{title}:\n{}\n", lines.collect::<String>())
        };
        let groups_text: String = HELP_GROUPS.into_iter().map(format_group).collect();

        let template = format!(
            "{{about}}\n\n{{usage-heading}} {{usage}}\n\nNew here? `install` sets up this machine as root; `dev` tries Ringfort out in one directory.\nEach machine serves the manual at /manual/ of its console.\n\n{groups_text}General options:\n{{options}}{{after-help}}\n"
        );
        command.help_template(template)
    }
}

/// All top-level commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Install Ringfort as a service that starts with this machine
    Install(install::InstallArguments),
    /// Remove the service, but not its data
    Uninstall(install::UninstallArguments),
    /// Run Ringfort in this terminal
    Run(place::NodeArguments),
    /// Try Ringfort out: run a cluster on this machine, in one directory
    Dev(dev::DevArguments),
    /// Show an overview of the cluster
    Status,
    /// Show the active alarms of all machines
    #[command(alias = "alarm")]
    Alarms {
        #[command(subcommand)]
        command: Option<alarms::AlarmsCommand>,
    },
    /// List all machines, with their state, load and disk use
    #[command(aliases = ["member", "machine", "machines", "node", "nodes"])]
    Members(cluster::MembersArguments),
    /// Show which machines own which data, and which data is being copied between them
    Ring(cluster::RingArguments),
    /// Print each change of a bucket as it happens
    Watch(watch::WatchArguments),
    /// Print the cluster's events, as one machine sees them
    Events(events::EventsArguments),
    /// Show what changed in the cluster, and why
    Timeline(timeline::TimelineArguments),
    /// List and show the crash reports of all machines
    #[command(alias = "crash")]
    Crashes {
        /// The subcommand; `ls` by default
        #[command(subcommand)]
        command: Option<crashes::CrashesCommand>,
    },
    /// Collect the cluster's diagnostics in one file, for your vendor's support
    #[command(subcommand)]
    Bundle(bundle::BundleCommand),
    /// Check in with your vendor, send requested support bundles, and install offered updates
    Hub {
        #[command(subcommand)]
        command: Option<hub::HubCommand>,
    },
    #[command(flatten)]
    Monitoring(monitoring::MonitoringCommand),
    /// Test the email that the cluster sends to its operator
    #[command(subcommand)]
    Mail(bundle::MailCommand),
    /// Print the logs of all machines
    Logs(logs::LogsArguments),
    /// Change the log level for a limited time
    LogLevel(logs::LogLevelArguments),
    /// List each kind of cluster-wide state, and what depends on that state
    Shared,
    /// Show which machines store a key, and the state of each copy
    Where(cluster::WhereArguments),
    /// Print the command that adds a machine; list or remove invites
    Invite(invite::InviteArguments),
    /// Take a machine out of the cluster; its data is copied to the others first
    Leave(cluster::LeaveArguments),
    /// Remove a machine that is permanently lost
    Remove(cluster::RemoveArguments),
    /// Replace a machine with a new machine
    Replace(cluster::ReplaceArguments),
    /// Make a machine's devices use the other machines, for maintenance
    Drain(cluster::DrainArguments),
    /// Let devices use a drained machine again
    Undrain(cluster::UndrainArguments),
    /// Restart a machine, if the other machines can serve without it
    Restart {
        /// The machine's name or number
        machine: String,
    },
    /// Review a planned move of data between machines, and start it
    #[command(subcommand)]
    Plan(plan::PlanCommand),
    /// Share buckets with a second cluster
    #[command(subcommand)]
    Site(site::SiteCommand),
    /// Keep a standby cluster that can take over, and switch between the two
    Standby(standby::StandbyArguments),
    /// Recover the cluster after most machines are permanently lost
    #[command(subcommand)]
    Recover(recover::RecoverCommand),
    /// Explain why Ringfort does not start on this machine, and what to do
    Rescue(rescue::RescueArguments),
    /// Create, list, change and remove buckets
    #[command(subcommand)]
    Bucket(bucket::BucketCommand),
    /// Read and write values
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// Upload and download files of up to 1 GiB
    #[command(subcommand)]
    File(files::FileCommand),
    /// Write, sign and deploy the app that runs inside the cluster
    #[command(subcommand)]
    App(app::AppCommand),
    /// Index a field of JSON values, so that `kv find` can search by it
    #[command(subcommand)]
    Index(indexes::IndexCommand),
    /// Import a CSV, NDJSON or .xlsx file
    Import(transfer::ImportArguments),
    /// Import a file or URL on a schedule
    #[command(subcommand)]
    Source(sources::SourceCommand),
    /// Deliver every change of a bucket to another system
    #[command(subcommand)]
    Sink(sinks::SinkCommand),
    /// Export a bucket to a file
    Export(transfer::ExportArguments),
    /// Back up the whole cluster to one file
    Backup(backup::BackupArguments),
    /// List the automatic backups on all machines and in S3
    Backups {
        #[command(subcommand)]
        command: Option<backup::BackupsCommand>,
    },
    /// Restore a backup or a point in time, in whole or in part
    Restore(backup::RestoreArguments),
    /// Put a restored cluster into production, and enable its outbound calls
    Promote,
    /// Update all machines to another release, one after the other
    Update {
        /// The subcommand; `status` by default
        #[command(subcommand)]
        command: Option<update::UpdateCommand>,
    },
    /// Manage configuration documents, whose versions take effect at set times
    #[command(subcommand)]
    Document(documents::DocumentCommand),
    /// Manage the table that routes the requests of devices
    #[command(subcommand)]
    Route(documents::RouteCommand),
    /// Which devices are online, and at which machine
    #[command(subcommand)]
    Presence(presence::PresenceCommand),
    /// Manage registers: sets of named locks, each with saved state and one holder at a time
    #[command(subcommand)]
    Register(register::RegisterCommand),
    /// Print a cached result; on a miss, compute it with a command
    Cache(cache::CacheArguments),
    /// Enqueue jobs, process them, and retry failed jobs
    #[command(subcommand)]
    Queue(queues::QueueCommand),
    /// Run a command on one machine at a time; another machine takes over on failure
    Alone(alone::AloneArguments),
    /// Manage scheduled tasks, which run once for the whole cluster
    #[command(subcommand)]
    Task(tasks::TaskCommand),
    /// List the programs that run tasks, including standby programs
    Programs,
    /// Run a load test, and measure throughput and latency
    Load(load::LoadArguments),
    /// Create, list and remove tokens of devices and programs
    #[command(subcommand)]
    Token(admin::TokenCommand),
    /// Manage fleets: groups of devices that each have their own token and data
    #[command(subcommand)]
    Fleet(fleets::FleetCommand),
    /// List and search the devices of all fleets
    #[command(subcommand)]
    Device(devices::DeviceCommand),
    /// Create, list, change and remove users
    #[command(subcommand)]
    User(admin::UserCommand),
    /// Show the audit log: who changed what
    Audit(audit::AuditArguments),
    /// Print the code that is needed to create the first user
    ClaimCode,
    /// Print, fetch or replace the certificate that devices and browsers trust
    Ca(ca::CaArguments),
    /// Set or remove a machine's custom HTTPS certificate
    #[command(subcommand)]
    Certificate(machine::CertificateCommand),
    /// Change the cluster's settings; show, check or reload a machine's settings
    #[command(subcommand, alias = "setting")]
    Config(place::ConfigCommand),
    /// Check all files and stored data
    Doctor(doctor::DoctorArguments),
    /// Print the version of Ringfort
    Version {
        /// Print this program's bill of materials instead, as CycloneDX
        #[arg(long, conflicts_with = "notices")]
        sbom: bool,
        /// Print the licence notices of this program's dependencies instead
        #[arg(long)]
        notices: bool,
    },
    /// Print the paths of the program, configuration, data and control socket
    Paths(place::NodeArguments),
    /// Print completions for a shell
    Completions {
        /// bash, zsh, fish, elvish or powershell
        shell: clap_complete::Shell,
    },
    /// Print the manual page, for `man -l -`
    Manual,
}

#[cfg(test)]
mod tests;
