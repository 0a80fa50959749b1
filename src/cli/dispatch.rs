//! Calls the function that implements the parsed command. The exception is `ringfort run`, which
//! starts a node and is handled by the caller.

use crate::client::Client;
use crate::{
    cache, devices, documents, files, fleets, hub, indexes, machine, monitoring, presence, queues,
    register, settings, sinks, site, watch,
};
use ringfort_base::exit::Exit;
use tokio::runtime;

use crate::bundle::BundleCommand;
use crate::output::{CommandResult, Failure};
use crate::place::{ConfigCommand, NodeArguments};
use crate::{
    Arguments, Command, admin, alarms, alone, app, audit, backup, bucket, bundle, ca, cluster,
    connect, crashes, dev, doctor, events, install, invite, kv, load, logs, output, place, plan,
    recover, rescue, shared, sources, status, tasks, timeline, transfer, update,
};
use ringfort_manual::legal;
use ringfort_runtime::program::TARGET;

/// Runs the command and returns its exit status. This function creates its own runtime, so that it
/// need not be `async`. If it were `async`, the machine code of all commands would be generated in
/// the calling crate instead of this one.
pub fn run(arguments: &Arguments) -> Result<u8, Failure> {
    let runtime = runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::io("starting", &error))?;

    if let Command::Alone(options) = &arguments.command {
        return runtime.block_on(alone::alone(options, &arguments.global));
    }

    runtime
        .block_on(run_command(arguments, &arguments.command))
        .map(|()| Exit::Ok.code())
}

async fn run_command(arguments: &Arguments, command: &Command) -> CommandResult {
    let as_json = arguments.global.json;
    let connect = || connect::connect(&arguments.global, &NodeArguments::default().load_config()?);
    match command {
        Command::Run(_) | Command::Alone(_) => Ok(()),
        Command::Install(options) => install::install(options, &arguments.global).await,
        Command::Uninstall(options) => install::uninstall(options),
        Command::Dev(options) => dev::dev(options, &arguments.global).await,
        Command::Status => status::status(&connect()?, as_json, arguments.global.verbose).await,
        Command::Alarms { command } => {
            alarms::run(&connect()?, command.as_ref(), &arguments.global).await
        }
        Command::Members(options) => cluster::members(&connect()?, options, as_json).await,
        Command::Ring(options) => cluster::ring(&connect()?, options, as_json).await,
        Command::Watch(options) => watch::watch(connect()?, options, as_json).await,
        Command::Events(options) => events::events(&connect()?, options, as_json).await,
        Command::Timeline(options) => timeline::timeline(&connect()?, options, as_json).await,
        Command::Crashes { command } => {
            crashes::crashes(&connect()?, command.as_ref(), as_json).await
        }
        Command::Bundle(command) => run_bundle_command(command, connect, as_json).await,
        Command::Hub { command } => hub::run(&connect()?, command.as_ref(), as_json).await,
        Command::Mail(command) => bundle::mail(&connect()?, command).await,
        Command::Logs(options) => logs::logs(&connect()?, options, as_json).await,
        Command::LogLevel(options) => logs::log_level(&connect()?, options, as_json).await,
        Command::Shared => shared::run(&connect()?, as_json).await,
        Command::Where(options) => cluster::print_key_location(&connect()?, options, as_json).await,
        Command::Invite(options) => invite::run(&connect()?, options, as_json).await,
        Command::Leave(options) => cluster::leave(&connect()?, options, as_json).await,
        Command::Remove(options) => cluster::remove(&connect()?, options, as_json).await,
        Command::Replace(options) => cluster::replace(&connect()?, options, as_json).await,
        Command::Drain(options) => cluster::drain(&connect()?, options, as_json).await,
        Command::Undrain(options) => cluster::undrain(&connect()?, options, as_json).await,
        Command::Plan(command) => plan::run(&connect()?, command, as_json).await,
        Command::Standby(arguments) => crate::standby::run(&connect()?, arguments, as_json).await,
        Command::Site(command) => site::run(&connect()?, command, as_json).await,
        Command::Recover(command) => recover::run(command, as_json).await,
        Command::Rescue(options) => rescue::rescue(options, as_json).await,
        Command::Index(command) => indexes::run(&connect()?, command, as_json).await,
        Command::Bucket(command) => bucket::bucket(&connect()?, command, as_json).await,
        Command::Kv(command) => kv::run(&connect()?, command, as_json).await,
        Command::File(command) => files::run(&connect()?, command, as_json).await,
        Command::App(command) => app::run(command, connect, as_json).await,
        Command::Import(options) => transfer::import(&connect()?, options, as_json).await,
        Command::Source(command) => sources::run(&connect()?, command, as_json).await,
        Command::Sink(command) => sinks::run(&connect()?, command, as_json).await,
        Command::Export(options) => transfer::export(&connect()?, options).await,
        Command::Backup(options) => backup::create(&connect()?, options).await,
        Command::Backups { command } => backup::run(&connect()?, command.as_ref(), as_json).await,
        Command::Restore(options) => backup::restore(&connect()?, options, as_json).await,
        Command::Promote => backup::promote(&connect()?, as_json).await,
        Command::Update { command } => update::update(&connect()?, command.as_ref(), as_json).await,
        Command::Document(command) => documents::document(&connect()?, command, as_json).await,
        Command::Route(command) => documents::route(&connect()?, command, as_json).await,
        Command::Presence(command) => presence::run(&connect()?, command, as_json).await,
        Command::Register(command) => register::run(&connect()?, command, as_json).await,
        Command::Queue(command) => queues::run(&connect, command, as_json).await,
        Command::Cache(options) => cache::cache(&connect()?, options).await,
        Command::Task(command) => tasks::task(&connect()?, command, as_json).await,
        Command::Programs => tasks::programs(&connect()?, as_json).await,
        Command::Load(options) => load::load(&connect()?, options, as_json).await,
        Command::Audit(options) => audit::audit(&connect()?, options, as_json).await,
        Command::ClaimCode => admin::print_claim_code(&connect()?, as_json).await,
        Command::Token(command) => admin::run_token_command(&connect()?, command, as_json).await,
        Command::Device(command) => devices::run(command, connect, as_json).await,
        Command::Fleet(command) => fleets::run(command, connect, as_json).await,
        Command::User(command) => admin::run_user_command(&connect()?, command, as_json).await,
        Command::Ca(options) => {
            ca::ca(
                options,
                &arguments.global,
                &NodeArguments::default().load_config()?,
            )
            .await
        }
        Command::Monitoring(command) => monitoring::run(&connect()?, command, as_json).await,
        Command::Restart { machine } => machine::restart(&connect()?, machine).await,
        Command::Certificate(command) => machine::certificate(&connect()?, command, as_json).await,
        Command::Config(command) => run_config_command(command, connect, as_json).await,
        Command::Doctor(options) => doctor::doctor(options, as_json).await,
        Command::Version { sbom, notices } => print_version(*sbom, *notices, as_json).await,
        Command::Paths(options) => place::print_paths(options, as_json),
        Command::Manual => output::print_raw(&install::render_man_page()?),
        Command::Completions { shell } => output::print_raw(&install::completion_script(*shell)),
    }
}

/// Runs `ringfort bundle`, which handles support bundles (archives of diagnostics). The subcommands
/// that read a bundle file need no running node.
async fn run_bundle_command(
    command: &BundleCommand,
    connect: impl Fn() -> Result<Client, Failure>,
    as_json: bool,
) -> CommandResult {
    if let BundleCommand::Open {
        bundle,
        key,
        output,
    } = command
    {
        return bundle::open(bundle, key.as_deref(), output.as_deref());
    }

    if let BundleCommand::Summary { files, key } = command
        && !files.is_empty()
    {
        return bundle::summary::print(files, key.as_deref());
    }

    bundle::bundle(&connect()?, command, as_json).await
}

/// Runs `ringfort config`. Its subcommands `show` and `check` need no running node.
async fn run_config_command(
    command: &ConfigCommand,
    connect: impl Fn() -> Result<Client, Failure>,
    as_json: bool,
) -> CommandResult {
    match command {
        ConfigCommand::Shared(command) => settings::run(&connect()?, command, as_json).await,
        ConfigCommand::Reload => place::reload(&connect()?, as_json).await,
        ConfigCommand::Show(_) | ConfigCommand::Check(_) => {
            place::show_or_check_config(command, as_json)
        }
    }
}

async fn print_version(show_sbom: bool, show_notices: bool, as_json: bool) -> CommandResult {
    if show_sbom || show_notices {
        let contents = if show_sbom {
            legal::bill_of_materials(TARGET)
        } else {
            legal::licence_notices(TARGET)
        };
        let contents =
            contents.ok_or_else(|| Failure::new(Exit::NoInput, legal::NOT_EMBEDDED_MESSAGE))?;
        return output::print_raw(&contents);
    }

    status::version(as_json).await;
    Ok(())
}
