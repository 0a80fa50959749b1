//! `ringfort install` sets this program up as a systemd service, and `ringfort uninstall` removes
//! it. Every path that the installation creates is recorded in `LIST`, so that no other file is
//! ever removed. The module `package` handles machines that have the Debian package.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use clap::Args;
use serde_json::Value;

use crate::client::Client;
use crate::output::{Done, Failure};
use crate::place::RunArguments;
use crate::settings;
use crate::{Arguments, Global, connect, output};
use ringfort_api::admin::ClaimCodeResponse;
use ringfort_api::config::Configuration;
use ringfort_base::exit::Exit;
use ringfort_base::listen::EVERYWHERE;
use ringfort_base::program::{self, INSTALLED_LIST as LIST};
use ringfort_config as config;
use ringfort_config::Config;
use ringfort_diagnostics::status::Status;

mod data;
mod package;
pub mod replace;
mod uninstall;

pub use uninstall::{UninstallArguments, uninstall};

const UNIT: &str = "/etc/systemd/system/ringfort.service";
/// The units through which root updates the program.
const UPDATE_UNITS: [(&str, &str); 2] = [
    (
        "/etc/systemd/system/ringfort-update.path",
        include_str!("../../installer/ringfort-update.path"),
    ),
    (
        "/etc/systemd/system/ringfort-update.service",
        include_str!("../../installer/ringfort-update.service"),
    ),
];
/// The user who runs the service and owns its data.
const USER: &str = "ringfort";
const SHELLS: [(clap_complete::Shell, &str); 3] = [
    (
        clap_complete::Shell::Bash,
        "/usr/local/share/bash-completion/completions/ringfort",
    ),
    (
        clap_complete::Shell::Zsh,
        "/usr/local/share/zsh/site-functions/_ringfort",
    ),
    (
        clap_complete::Shell::Fish,
        "/usr/local/share/fish/vendor_completions.d/ringfort.fish",
    ),
];
const MANUAL: &str = "/usr/local/share/man/man1/ringfort.1";

/// Options of `ringfort install`.
#[derive(Args, Debug, Default)]
pub struct InstallArguments {
    /// Address for devices and programs; may be repeated [default: https://0.0.0.0:7480]
    #[arg(long, value_name = "URL")]
    listen: Vec<String>,
    /// Join a cluster with the token that `ringfort invite` printed there, or with @FILE that
    /// contains it
    #[arg(long, value_name = "TOKEN")]
    join: Option<String>,
    /// The machine's name for people [default: the host's name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// What fails together with this machine, such as a rack
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Add a server to the cluster's `may_call`, which only a machine's owner can do; may be
    /// repeated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = settings::parse_server)]
    may_call: Vec<String>,
    /// List what would be written and run, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// A file that the installation writes.
struct InstallFile {
    path: &'static str,
    mode: u32,
    bytes: Vec<u8>,
}

impl InstallFile {
    /// A file that every user may read, and that is no program.
    fn public(path: &'static str, bytes: Vec<u8>) -> Self {
        Self {
            path,
            mode: 0o644,
            bytes,
        }
    }
}

impl InstallArguments {
    /// Returns the configuration keys that the options set, with their values.
    fn given_keys(&self) -> Vec<(&'static str, String)> {
        let place = RunArguments {
            listen: self.listen.clone(),
            name: self.name.clone(),
            zone: self.zone.clone(),
            ..RunArguments::default()
        };
        place.flags()
    }
}

pub async fn install(options: &InstallArguments, global: &Global) -> Done {
    let place = RunArguments {
        join: options.join.clone(),
        ..RunArguments::default()
    };
    let join = place.join_token()?;

    let is_packaged = program::is_packaged();
    if is_packaged {
        package::announce();
    }
    let files = if is_packaged {
        package::install_files(options)
    } else {
        install_files(options)
    }?;

    if options.dry_run {
        let own: &[&str] = if is_packaged {
            &[]
        } else {
            &[LIST, "useradd --system ringfort"]
        };
        let steps = [
            config::INSTALLED_DATA,
            "systemctl enable ringfort",
            "systemctl restart ringfort",
        ];
        for file in &files {
            output::line(file.path);
        }
        for step in own.iter().copied().chain(steps) {
            output::line(step);
        }
        for server in &options.may_call {
            output::line(format_args!("add {server} to may_call"));
        }
        return Ok(());
    }

    check_machine()?;
    add_user()?;

    let previous_config = fs::read(config::DEFAULT_FILE).ok();
    let has_changed = if is_packaged {
        write_each(&files, &mut Vec::new())
    } else {
        write_and_record(&files)
    }?;

    let data = Path::new(config::INSTALLED_DATA);
    let since = data::in_cluster_since(data);
    data::prepare(data, join.map(|token| token.reveal()).as_deref(), owner())
        .map_err(|error| Failure::io(data.display(), &error))?;

    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--quiet", "ringfort"])?;
    let is_active = systemctl(&["is-active", "--quiet", "ringfort"]).is_ok();
    if has_changed || !is_active || options.join.is_some() {
        output::note("starting Ringfort ...");
        if let Err(failure) = systemctl(&["restart", "ringfort"]) {
            let details = service_log_tail();
            // A node that already has a cluster deletes the join token if its join fails.
            let is_dropped = options.join.is_some() && !data.join(config::JOIN_FILE).exists();
            if is_dropped && data::in_cluster_since(data) == since {
                return Err(restart_with_previous_config(previous_config, &details));
            }
            return Err(Failure::new(
                failure.exit,
                format!("Ringfort is installed, and does not start:\n{details}"),
            ));
        }
    }

    if options.join.is_some() {
        output::line("This machine joined the cluster that invited it.");
    }

    let client = connect::connect(global, &RunArguments::default().load()?)?;
    settings::allow_calls(&client, &options.may_call)
        .await
        .map_err(|failure| {
            let advice = "run `sudo ringfort install --may-call …` again";
            Failure::new(
                failure.exit,
                format!(
                    "Ringfort runs, but `may_call` is not set: {}; {advice}",
                    failure.message
                ),
            )
        })?;
    print_next_steps(&client).await
}

/// Returns the files to install. An existing configuration is not replaced.
fn install_files(options: &InstallArguments) -> Result<Vec<InstallFile>, Failure> {
    let own = program::own()
        .and_then(fs::read)
        .map_err(|error| Failure::io("this program's file", &error))?;
    let file = Path::new(config::DEFAULT_FILE);
    let is_configured = file.exists()
        || Path::new(config::INSTALLED_DATA)
            .join(config::FILE)
            .exists();
    // A reinstallation without options must keep the capability to bind a port below 1024.
    let listen = if is_configured {
        RunArguments::default()
            .load()?
            .listen()
            .iter()
            .map(ToString::to_string)
            .collect()
    } else {
        options.listen.clone()
    };

    let mut files = vec![
        InstallFile {
            path: program::INSTALLED,
            mode: 0o755,
            bytes: own,
        },
        InstallFile::public(UNIT, unit(&listen).into_bytes()),
        InstallFile::public(MANUAL, manual()?),
    ];
    for (path, unit) in UPDATE_UNITS {
        files.push(InstallFile::public(path, unit.into()));
    }
    for (shell, path) in SHELLS {
        files.push(InstallFile::public(path, completions(shell)));
    }

    if !is_configured {
        files.push(InstallFile::public(
            config::DEFAULT_FILE,
            configuration(options)?.into_bytes(),
        ));
    } else if !options.given_keys().is_empty() {
        output::note(format_args!(
            "{} exists and stays as it is; write --listen, --name and --zone there",
            file.display()
        ));
    }

    Ok(files)
}

/// Returns the systemd unit. It grants `CAP_NET_BIND_SERVICE` only if an address in `listen` has a
/// port below 1024.
fn unit(listen: &[String]) -> String {
    let unit = include_str!("../../installer/ringfort.service");
    if listen.iter().any(|url| is_privileged_port(url)) {
        let bounds = "CapabilityBoundingSet=CAP_NET_BIND_SERVICE\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n";
        return unit
            .replace("CapabilityBoundingSet=\n", bounds)
            .replace("PrivateUsers=yes\n", "");
    }
    unit.to_owned()
}

/// Whether the port of `url` is below 1024. A URL without a port counts as privileged.
fn is_privileged_port(url: &str) -> bool {
    let port = url
        .rsplit(':')
        .next()
        .and_then(|port| port.trim_end_matches('/').parse::<u16>().ok());
    port.is_none_or(|port| port < 1024)
}

/// Returns the text of the configuration file, after validating the options as the node would.
fn configuration(options: &InstallArguments) -> Result<String, Failure> {
    let mut given = options.given_keys();
    if options.listen.is_empty() {
        given.insert(0, ("listen", EVERYWHERE.to_owned()));
    }

    Config::load(None, std::iter::empty(), &given)
        .map_err(|error| Failure::new(Exit::Config, format!("{error}; nothing was installed")))?;

    let lines = given
        .iter()
        .map(|(key, value)| format!("{key} = {}\n", Value::from(value.as_str())));
    Ok(include_str!("../../installer/ringfort.toml").to_owned() + &lines.collect::<String>())
}

pub(crate) fn completions(shell: clap_complete::Shell) -> Vec<u8> {
    let mut script = Vec::new();
    clap_complete::generate(
        shell,
        &mut Arguments::without_help(),
        "ringfort",
        &mut script,
    );
    script
}

/// Renders one manual page that lists all commands.
pub(crate) fn manual() -> Result<Vec<u8>, Failure> {
    let mut page = Vec::new();
    let more = "Each machine serves the whole manual at /manual/. `ringfort COMMAND --help` describes a command.";
    let rendered =
        clap_mangen::Man::new(Arguments::without_help().after_help(more)).render(&mut page);
    rendered.map_err(|error| Failure::io("the manual page", &error))?;
    Ok(page)
}

fn check_machine() -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(
            Exit::Denied,
            "run this as root, with sudo; nothing was changed",
        ));
    }

    if !Path::new("/run/systemd/system").exists() {
        let instead = "`ringfort run --data DIR --listen URL` runs it without";
        return Err(Failure::new(
            Exit::Unavailable,
            format!("systemd does not run here; {instead}; nothing was changed"),
        ));
    }
    Ok(())
}

fn add_user() -> Result<(), Failure> {
    if owner().is_some() {
        return Ok(());
    }

    let home = [
        "--home-dir",
        config::INSTALLED_DATA,
        "--no-create-home",
        "--shell",
        "/usr/sbin/nologin",
    ];
    run_program(
        "useradd",
        &[&["--system", "--user-group"], &home[..], &[USER]].concat(),
    )
}

/// Returns the user id and group id of the service, if its user exists.
fn owner() -> Option<(u32, u32)> {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let mut fields = users
        .lines()
        .find(|line| line.starts_with("ringfort:"))?
        .split(':')
        .skip(2);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// Writes the files that differ, and records each newly created path in `LIST`. Returns whether any
/// of `files` changed.
fn write_and_record(files: &[InstallFile]) -> Result<bool, Failure> {
    let listed = fs::read_to_string(LIST).unwrap_or_default();
    let mut created: Vec<PathBuf> = listed.lines().map(PathBuf::from).collect();
    let has_changed = write_each(files, &mut created)?;

    record_created(Path::new(LIST), &mut created);
    let lines: String = created
        .iter()
        .map(|path| format!("{}\n", path.display()))
        .collect();

    let list = InstallFile::public(LIST, lines.into_bytes());
    write(Path::new(LIST), &list, &mut created).map_err(|error| Failure::io(LIST, &error))?;
    Ok(has_changed)
}

fn write_each(files: &[InstallFile], created: &mut Vec<PathBuf>) -> Result<bool, Failure> {
    let mut has_changed = false;
    for file in files {
        has_changed |= write(Path::new(file.path), file, created)
            .map_err(|error| Failure::io(file.path, &error))?;
    }
    Ok(has_changed)
}

/// Writes `file` to `path` unless the contents are equal, and returns whether it wrote. Adds each
/// path that it creates to `created`.
fn write(path: &Path, file: &InstallFile, created: &mut Vec<PathBuf>) -> io::Result<bool> {
    if fs::read(path).is_ok_and(|existing| existing == file.bytes) {
        return Ok(false);
    }

    let mut missing: Vec<&Path> = path
        .ancestors()
        .skip(1)
        .take_while(|directory| !directory.exists())
        .collect();
    while let Some(directory) = missing.pop() {
        fs::create_dir(directory)?;
        record_created(directory, created);
    }

    // A removed package leaves a link to /dev/null in the place of the unit.
    if !path.is_file() {
        record_created(path, created);
    }

    // A running program cannot be overwritten, so write a new file and rename it.
    let new = path.with_extension("new");
    fs::write(&new, &file.bytes)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(file.mode))?;
    fs::File::open(&new)?.sync_all()?;
    fs::rename(&new, path)?;
    Ok(true)
}

fn record_created(path: &Path, created: &mut Vec<PathBuf>) {
    if !created.iter().any(|known| known == path) {
        created.push(path.to_owned());
    }
}

fn systemctl(args: &[&str]) -> Result<(), Failure> {
    run_program("systemctl", args)
}

fn run_program(program: &str, args: &[&str]) -> Result<(), Failure> {
    let process_output = Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .output();
    let process_output = process_output.map_err(|error| Failure::io(program, &error))?;
    if process_output.status.success() {
        return Ok(());
    }

    let details = String::from_utf8_lossy(&process_output.stderr);
    Err(Failure::new(
        Exit::Io,
        format!("`{program} {}` failed: {}", args.join(" "), details.trim()),
    ))
}

/// Returns the last log lines of the service, which explain why it exited. They are selected by
/// identifier, because the last lines of the unit are systemd's own.
fn service_log_tail() -> String {
    let args = [
        "--identifier",
        "ringfort",
        "--lines",
        "5",
        "--output",
        "cat",
        "--quiet",
    ];
    let lines = Command::new("journalctl")
        .args(args)
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();

    let details = String::from_utf8_lossy(&lines);
    // A refused start logs its reason in one sentence. The lines around it belong to the crash
    // report.
    let sentence = details
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("ringfort: "));
    sentence.unwrap_or(details.trim()).to_owned()
}

/// Restores the previous configuration and restarts the service, because a machine that served
/// before a failed join must keep serving.
fn restart_with_previous_config(previous_config: Option<Vec<u8>>, details: &str) -> Failure {
    let before = previous_config.map(|bytes| InstallFile::public(config::DEFAULT_FILE, bytes));

    let started = write_each(before.as_slice(), &mut Vec::new())
        .and_then(|_| systemctl(&["restart", "ringfort"]));
    let now = match started {
        Ok(()) => "Ringfort runs as it did before.".to_owned(),
        Err(failure) => failure.message,
    };
    Failure::new(
        Exit::Unavailable,
        format!("this machine did not join:\n{details}\n{now}"),
    )
}

/// Prints how to claim a new cluster in a browser, or else where clients connect.
async fn print_next_steps(client: &Client) -> Done {
    let status: Status = client.get("/v1/status").await?;
    output::line("Ringfort runs on this machine, and starts with it.");

    if let Ok(ClaimCodeResponse {
        code: Some(code),
        url,
    }) = client.get("/v1/claim-code").await
    {
        let config: Configuration = client.get("/v1/config").await?;
        output::line(format_args!("\n1. Open {url} in a browser."));
        output::line(
            "   It warns once, as the certificate comes from this cluster itself. Its authority has the fingerprint",
        );
        output::line(format_args!("   {}", config.authority.fingerprint));
        output::line(format_args!(
            "2. Type this claim code there, and make the first user: {code}"
        ));
        output::line("3. The page shows how to add machines, or run `ringfort invite` here.");
    } else {
        output::line(format_args!(
            "Devices and browsers connect to {}",
            status.addresses.join(", ")
        ));
        output::line("`ringfort status` shows the cluster.");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{InstallArguments, InstallFile, configuration, unit, write};

    fn options(listen: &[&str], name: Option<&str>) -> InstallArguments {
        let listen = listen.iter().map(|url| (*url).to_owned()).collect();
        InstallArguments {
            listen,
            name: name.map(ToOwned::to_owned),
            ..InstallArguments::default()
        }
    }

    #[test]
    fn the_configuration_has_what_was_given_and_is_refused_as_a_file_would_be() {
        let written = configuration(&options(&[], Some("store-1"))).unwrap();
        assert!(
            written.ends_with("listen = \"https://0.0.0.0:7480\"\nname = \"store-1\"\n"),
            "{written}"
        );
        let refused = configuration(&options(&["http://0.0.0.0:80"], None)).unwrap_err();
        assert!(
            refused.message.ends_with("nothing was installed"),
            "{refused:?}"
        );
    }

    #[test]
    fn only_a_low_port_needs_a_right() {
        let of = |url: &str| unit(&[url.to_owned()]);
        assert!(!of("https://0.0.0.0:7480").contains("CAP_NET"));
        assert!(!unit(&[]).contains("CAP_NET"));
        assert!(of("https://0.0.0.0:443").contains("AmbientCapabilities=CAP_NET_BIND_SERVICE"));
        assert!(
            !of("https://0.0.0.0").contains("PrivateUsers"),
            "a right in a namespace opens no port"
        );
    }

    #[test]
    fn existing_paths_are_not_recorded_as_created() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("share/man/ringfort.1");
        fs::create_dir(dir.path().join("share")).unwrap();
        let file = InstallFile::public("", b"1".to_vec());
        let mut created = Vec::new();
        assert!(write(&path, &file, &mut created).unwrap());
        assert_eq!(created, [dir.path().join("share/man"), path.clone()]);
        assert!(
            !write(&path, &file, &mut created).unwrap(),
            "it is the same"
        );
        let changed = InstallFile::public("", b"2".to_vec());
        assert!(write(&path, &changed, &mut created).unwrap());
        assert_eq!(
            (created.len(), fs::read(&path).unwrap()),
            (2, b"2".to_vec())
        );
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }
}
