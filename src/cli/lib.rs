//! The command line has one file for each family of commands. [`client`] talks to a node, and
//! [`output`] writes to the terminal.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::output::Failure;

pub mod admin;
mod alarms;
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
pub mod lists;
pub mod load;
pub mod logs;
mod machine;
mod monitoring;
pub mod output;
mod pack;
pub mod place;
pub mod plan;
mod plural;
pub mod presence;
pub mod prompt;
pub mod queues;
pub mod recover;
pub mod register;
pub mod rescue;
pub mod secret;
mod settings;
pub mod shared;
pub mod sinks;
pub mod site;
pub mod sources;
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
    /// What to do
    #[command(subcommand)]
    pub command: Command,
    /// The same for every command
    #[command(flatten)]
    pub global: Global,
}

/// Options of every command.
#[derive(Parser, Debug, Clone, Default)]
pub struct Global {
    /// Print JSON for programs
    #[arg(long, global = true)]
    pub json: bool,
    /// Say more: which machine is asked; every alarm in full; with dev the logs
    #[arg(short, long, global = true)]
    pub verbose: bool,
    /// The address of a machine, such as `https://host.example:7480`
    #[arg(long, global = true, value_name = "URL")]
    pub url: Option<String>,
    /// A file with the token in its first line; `-` reads standard input, `credential:NAME` a
    /// systemd credential
    #[arg(long, global = true, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// The certificate of the cluster, as `ringfort ca` prints it
    #[arg(long, global = true, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    // Accepted only to be refused with a reason.
    #[arg(long = "token", global = true, hide = true)]
    refused_token: Option<String>,
    #[arg(long = "password", global = true, hide = true)]
    refused_password: Option<String>,
}

impl Global {
    /// Refuses `--token` and `--password`, because every process on the machine can read a command
    /// line.
    ///
    /// # Errors
    /// Returns a usage failure that does not contain the secret.
    pub fn check(&self) -> Result<(), Failure> {
        let refuse = |flag: &str, instead: &str| {
            let reason = "a secret on a command line can be read by every process of this machine";
            Err(Failure::usage(format!(
                "{flag}: {reason}; {instead}; nothing was sent"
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
const GROUPS: [(&str, &[&str]); 9] = [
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
            "update", "site",
        ],
    ),
    ("Repair", &["doctor", "rescue", "recover"]),
];

impl Arguments {
    /// Reads the command line.
    pub fn read() -> Result<Self, clap::Error> {
        Self::from_argv(std::env::args_os().collect())
    }

    fn from_argv(argv: Vec<OsString>) -> Result<Self, clap::Error> {
        let command = Self::grouped();
        let argv = plural::expand(&command, argv);
        Self::from_arg_matches(&command.try_get_matches_from(argv)?)
    }

    /// Returns the command tree for completions and the manual page. It omits the `help`
    /// subcommand, which would repeat every command.
    pub fn without_help() -> clap::Command {
        Self::grouped().disable_help_subcommand(true)
    }

    /// Returns the command tree, with help that groups the commands by purpose.
    pub fn grouped() -> clap::Command {
        let command = help::complete(Self::command());

        let about = |name: &str| {
            command
                .find_subcommand(name)
                .and_then(clap::Command::get_about)
                .map(ToString::to_string)
        };
        let group = |(title, names): (&str, &[&str])| {
            let lines = names
                .iter()
                .map(|name| format!("  {name:<12} {}\n", about(name).unwrap_or_default()));
            format!("{title}:\n{}\n", lines.collect::<String>())
        };
        let groups: String = GROUPS.into_iter().map(group).collect();

        let template = format!(
            "{{about}}\n\n{{usage-heading}} {{usage}}\n\nNew here? `install` sets up this machine as root; `dev` tries Ringfort out in one directory.\nEach machine serves the manual at /manual/ of its console.\n\n{groups}General options:\n{{options}}{{after-help}}\n"
        );
        command.help_template(template)
    }
}

/// Commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Install Ringfort as a service that starts with this machine
    Install(install::InstallArguments),
    /// Remove the service; the data stays
    Uninstall(install::UninstallArguments),
    /// Run Ringfort in this terminal
    Run(place::RunArguments),
    /// Try it out: a cluster on this machine, in one directory
    Dev(dev::DevArguments),
    /// The cluster on one screen
    Status,
    /// The active alarms of all machines
    #[command(alias = "alarm")]
    Alarms {
        #[command(subcommand)]
        command: Option<alarms::AlarmsCommand>,
    },
    /// All machines, with their state and figures
    #[command(aliases = ["member", "machine", "machines", "node", "nodes"])]
    Members(cluster::MembersArguments),
    /// Where data is, and what is being copied
    Ring(cluster::RingArguments),
    /// Print each change of a bucket as it happens
    Watch(watch::WatchArguments),
    /// What happens, as one machine sees it
    Events(events::EventsArguments),
    /// What changed, and why
    Timeline(timeline::TimelineArguments),
    /// Crash reports of all machines
    #[command(alias = "crash")]
    Crashes {
        /// ls, if nothing else is said
        #[command(subcommand)]
        command: Option<crashes::CrashesCommand>,
    },
    /// All that is known of the cluster in one file, for your vendor's support
    #[command(subcommand)]
    Bundle(bundle::BundleCommand),
    /// Check in with your vendor, answer its requests for bundles, and install its offers
    Hub {
        #[command(subcommand)]
        command: Option<hub::HubCommand>,
    },
    #[command(flatten)]
    Monitoring(monitoring::MonitoringCommand),
    /// Mail to the operator
    #[command(subcommand)]
    Mail(bundle::MailCommand),
    /// The logs of all machines
    Logs(logs::LogsArguments),
    /// Change for a while how much is logged
    LogLevel(logs::LogLevelArguments),
    /// What machines share, and what stops without it
    Shared,
    /// The machines that have a key, and their copies of it
    Where(cluster::WhereArguments),
    /// Print the command that adds a machine; list or remove invites
    Invite(invite::InviteArguments),
    /// Take a machine out; its data is copied to the others first
    Leave(cluster::LeaveArguments),
    /// Remove a machine that never comes back
    Remove(cluster::RemoveArguments),
    /// Put a new machine in the place of another
    Replace(cluster::ReplaceArguments),
    /// Ask devices to use other machines, for maintenance
    Drain(cluster::DrainArguments),
    /// Let devices use a machine again
    Undrain(cluster::UndrainArguments),
    /// Restart a machine, if the others can serve without it
    Restart {
        /// Its name or number
        machine: String,
    },
    /// Look at what would be copied, and start it
    #[command(subcommand)]
    Plan(plan::PlanCommand),
    /// Share buckets with a second cluster
    #[command(subcommand)]
    Site(site::SiteCommand),
    /// Continue after most machines are lost for ever
    #[command(subcommand)]
    Recover(recover::RecoverCommand),
    /// Why Ringfort does not start here, and what to do
    Rescue(rescue::RescueArguments),
    /// Make, list, change and remove buckets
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
    /// Index fields of values, so that `kv find` finds their keys
    #[command(subcommand)]
    Index(indexes::IndexCommand),
    /// Import a CSV, NDJSON or .xlsx file
    Import(transfer::ImportArguments),
    /// Import a file or URL by a schedule
    #[command(subcommand)]
    Source(sources::SourceCommand),
    /// Deliver every change of a bucket to another system
    #[command(subcommand)]
    Sink(sinks::SinkCommand),
    /// Export a bucket to a file
    Export(transfer::ExportArguments),
    /// Save everything in one file
    Backup(backup::BackupArguments),
    /// List the automatic backups of all machines and in S3
    Backups {
        #[command(subcommand)]
        command: Option<backup::BackupsCommand>,
    },
    /// Restore a backup, or one of its buckets
    Restore(backup::RestoreArguments),
    /// Let a restored copy replace the site, so that it calls servers
    Promote,
    /// Update all machines to another release, one after the other
    Update {
        /// status, if nothing else is said
        #[command(subcommand)]
        command: Option<update::UpdateCommand>,
    },
    /// Configuration with versions that each hold from a given time
    #[command(subcommand)]
    Document(documents::DocumentCommand),
    /// The table that says where requests of devices go
    #[command(subcommand)]
    Route(documents::RouteCommand),
    /// Which devices are online, and at which machine
    #[command(subcommand)]
    Presence(presence::PresenceCommand),
    /// Which program holds which id, and the states that were refused
    #[command(subcommand)]
    Register(register::RegisterCommand),
    /// Print a cached result; on a miss, compute it with a command
    Cache(cache::CacheArguments),
    /// Put jobs into a queue, work on them, and retry dead ones
    #[command(subcommand)]
    Queue(queues::QueueCommand),
    /// Run a command on one machine at a time; another takes over if it fails
    Alone(alone::AloneArguments),
    /// Jobs that run by a schedule, once for the whole cluster
    #[command(subcommand)]
    Task(tasks::TaskCommand),
    /// Programs that run tasks or stand by for them
    Programs,
    /// Measure how fast the cluster is
    Load(load::LoadArguments),
    /// Make, list and remove tokens of devices and programs
    #[command(subcommand)]
    Token(admin::TokenCommand),
    /// Devices that each have a token and a part of the data of their own
    #[command(subcommand)]
    Fleet(fleets::FleetCommand),
    /// List and search the devices of all fleets
    #[command(subcommand)]
    Device(devices::DeviceCommand),
    /// Create, list, change and remove people who sign in
    #[command(subcommand)]
    User(admin::UserCommand),
    /// Who changed what
    Audit(audit::AuditArguments),
    /// Print the code that makes the first user
    ClaimCode,
    /// Print, fetch or replace the certificate that devices and browsers trust
    Ca(ca::CaArguments),
    /// Give a machine a certificate of your own for HTTPS
    #[command(subcommand)]
    Certificate(machine::CertificateCommand),
    /// Change the settings of the cluster; show, check or reload those of a machine
    #[command(subcommand, alias = "setting")]
    Config(place::ConfigCommand),
    /// Check all files and stored data
    Doctor(doctor::DoctorArguments),
    /// Print the release
    Version {
        /// Print this program's bill of materials instead, as CycloneDX
        #[arg(long, conflicts_with = "notices")]
        sbom: bool,
        /// Print the licence notices of its parts instead
        #[arg(long)]
        notices: bool,
    },
    /// Print where files are
    Paths(place::RunArguments),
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
