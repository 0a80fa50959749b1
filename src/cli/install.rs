//! `ringfort install` installs this program as a systemd service, and `ringfort uninstall` removes
//! it. The installation records every path that it creates in the file [`INSTALL_MANIFEST_PATH`].
//! Uninstalling removes only those paths. If Ringfort's Debian package is installed, the module
//! `package` chooses the files to write.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use clap::Args;
use serde_json::Value;

use crate::client::Client;
use crate::output::{CommandResult, Failure};
use crate::place::NodeArguments;
use crate::settings;
use crate::{Arguments, GlobalOptions, connect, output};
use ringfort_api::admin::ClaimCodeResponse;
use ringfort_api::config::Configuration;
use ringfort_base::exit::Exit;
use ringfort_base::listen::WILDCARD_URL;
use ringfort_base::program::{self, INSTALL_MANIFEST_PATH};
use ringfort_config as config;
use ringfort_config::Config;
use ringfort_diagnostics::status::Status;

mod data;
mod package;
pub mod replace;
mod uninstall;

pub use uninstall::{UninstallArguments, uninstall};

const UNIT_PATH: &str = "/etc/systemd/system/ringfort.service";
/// The path and content of each systemd unit for upgrades. These units run as root to replace the
/// installed program.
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
/// The system account that runs the service and owns its data.
const SERVICE_USER: &str = "ringfort";
/// Each supported shell, with the path of its completion script.
const COMPLETION_PATHS: [(clap_complete::Shell, &str); 3] = [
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
const MAN_PAGE_PATH: &str = "/usr/local/share/man/man1/ringfort.1";

/// Options of `ringfort install`.
#[derive(Args, Debug, Default)]
pub struct InstallArguments {
    /// Address on which to serve clients; may be repeated [default: https://0.0.0.0:7480]
    #[arg(long, value_name = "URL")]
    listen: Vec<String>,
    /// Join a cluster with a token from `ringfort invite`; @FILE reads the token from a file
    #[arg(long, value_name = "TOKEN")]
    join: Option<String>,
    /// The machine's display name [default: the host name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// The machine's failure domain, such as a rack
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Allow the cluster to make outbound calls to this server, by adding it to the setting
    /// `may_call`; may be repeated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = settings::parse_host_and_port)]
    may_call: Vec<String>,
    /// List the files to write and the commands to run, but change nothing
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
    /// A world-readable file that is not executable.
    fn world_readable(path: &'static str, bytes: Vec<u8>) -> Self {
        Self {
            path,
            mode: 0o644,
            bytes,
        }
    }
}

impl InstallArguments {
    /// Returns the configuration keys that the options set, with their values.
    fn config_entries(&self) -> Vec<(&'static str, String)> {
        let node_arguments = NodeArguments {
            listen: self.listen.clone(),
            name: self.name.clone(),
            zone: self.zone.clone(),
            ..NodeArguments::default()
        };
        node_arguments.config_entries()
    }
}

pub async fn install(options: &InstallArguments, global_options: &GlobalOptions) -> CommandResult {
    let node_arguments = NodeArguments {
        join: options.join.clone(),
        ..NodeArguments::default()
    };
    let join_token = node_arguments.join_token()?;

    let is_packaged = program::is_package_installed();
    if is_packaged {
        package::warn_of_conflicts();
    }
    let files = if is_packaged {
        package::config_files_to_write(options)
    } else {
        files_to_install(options)
    }?;

    if options.dry_run {
        let standalone_steps: &[&str] = if is_packaged {
            &[]
        } else {
            &[INSTALL_MANIFEST_PATH, "useradd --system ringfort"]
        };
        let common_steps = [
            config::INSTALLED_DATA_DIR,
            "systemctl enable ringfort",
            "systemctl restart ringfort",
        ];
        for file in &files {
            output::line(file.path);
        }
        for step in standalone_steps.iter().copied().chain(common_steps) {
            output::line(step);
        }
        for server in &options.may_call {
            output::line(format_args!("add {server} to may_call"));
        }
        return Ok(());
    }

    require_root_and_systemd()?;
    add_service_user()?;

    let previous_config = fs::read(config::DEFAULT_CONFIG_FILE).ok();
    let has_changed_files = if is_packaged {
        write_changed_files(&files, &mut Vec::new())
    } else {
        write_files_and_manifest(&files)
    }?;

    let data_dir = Path::new(config::INSTALLED_DATA_DIR);
    let previous_join_time = data::cluster_join_time(data_dir);
    data::prepare_data_dir(
        data_dir,
        join_token.map(|token| token.reveal()).as_deref(),
        service_user_ids(),
    )
    .map_err(|error| Failure::io(data_dir.display(), &error))?;

    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--quiet", "ringfort"])?;
    let is_active = systemctl(&["is-active", "--quiet", "ringfort"]).is_ok();
    if has_changed_files || !is_active || options.join.is_some() {
        output::note("starting Ringfort ...");
        if let Err(failure) = systemctl(&["restart", "ringfort"]) {
            let exit_reason = logged_exit_reason();
            // If the node has deleted the join token, it has either joined or abandoned the join.
            // In the second case its join time is unchanged, and it is still in its old cluster.
            let join_token_was_deleted =
                options.join.is_some() && !data_dir.join(config::JOIN_TOKEN_FILE).exists();
            if join_token_was_deleted && data::cluster_join_time(data_dir) == previous_join_time {
                return Err(restart_with_previous_config(previous_config, &exit_reason));
            }
            return Err(Failure::new(
                failure.exit,
                format!("Ringfort is installed, and does not start:\n{exit_reason}"),
            ));
        }
    }

    if options.join.is_some() {
        output::line("This machine joined the cluster that invited it.");
    }

    let client = connect::connect(global_options, &NodeArguments::default().load_config()?)?;
    settings::add_to_may_call(&client, &options.may_call)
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
fn files_to_install(options: &InstallArguments) -> Result<Vec<InstallFile>, Failure> {
    let executable_bytes = program::executable_path()
        .and_then(fs::read)
        .map_err(|error| Failure::io("this program's file", &error))?;
    let config_file = Path::new(config::DEFAULT_CONFIG_FILE);
    let is_configured = config_file.exists()
        || Path::new(config::INSTALLED_DATA_DIR)
            .join(config::CONFIG_FILE_NAME)
            .exists();
    // The listen addresses decide whether the systemd unit grants the capability to bind a port
    // below 1024. Take them from the existing configuration, if there is one, so that a
    // reinstallation without `--listen` does not remove the capability.
    let listen_urls = if is_configured {
        NodeArguments::default()
            .load_config()?
            .listen_addresses()
            .iter()
            .map(ToString::to_string)
            .collect()
    } else {
        options.listen.clone()
    };

    let mut files = vec![
        InstallFile {
            path: program::INSTALLED_PATH,
            mode: 0o755,
            bytes: executable_bytes,
        },
        InstallFile::world_readable(UNIT_PATH, service_unit(&listen_urls).into_bytes()),
        InstallFile::world_readable(MAN_PAGE_PATH, render_man_page()?),
    ];
    for (path, unit) in UPDATE_UNITS {
        files.push(InstallFile::world_readable(path, unit.into()));
    }
    for (shell, path) in COMPLETION_PATHS {
        files.push(InstallFile::world_readable(path, completion_script(shell)));
    }

    if !is_configured {
        files.push(InstallFile::world_readable(
            config::DEFAULT_CONFIG_FILE,
            config_file_text(options)?.into_bytes(),
        ));
    } else if !options.config_entries().is_empty() {
        output::note(format_args!(
            "{} exists and stays as it is; write --listen, --name and --zone there",
            config_file.display()
        ));
    }

    Ok(files)
}

/// Returns the systemd unit. It grants `CAP_NET_BIND_SERVICE` only if an address in `listen_urls`
/// has a port below 1024.
fn service_unit(listen_urls: &[String]) -> String {
    let unit = include_str!("../../installer/ringfort.service");
    if listen_urls.iter().any(|url| has_privileged_port(url)) {
        let capability_lines = "CapabilityBoundingSet=CAP_NET_BIND_SERVICE\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n";
        return unit
            .replace("CapabilityBoundingSet=\n", capability_lines)
            .replace("PrivateUsers=yes\n", "");
    }
    unit.to_owned()
}

/// Whether the port of `url` is below 1024. A URL without a port counts as privileged.
fn has_privileged_port(url: &str) -> bool {
    let port = url
        .rsplit(':')
        .next()
        .and_then(|port| port.trim_end_matches('/').parse::<u16>().ok());
    port.is_none_or(|port| port < 1024)
}

/// Returns the text of the configuration file. Fails if the node would reject the options at
/// startup.
fn config_file_text(options: &InstallArguments) -> Result<String, Failure> {
    let mut entries = options.config_entries();
    if options.listen.is_empty() {
        entries.insert(0, ("listen", WILDCARD_URL.to_owned()));
    }

    Config::load(None, std::iter::empty(), &entries)
        .map_err(|error| Failure::new(Exit::Config, format!("{error}; nothing was installed")))?;

    let lines = entries
        .iter()
        .map(|(key, value)| format!("{key} = {}\n", Value::from(value.as_str())));
    Ok(include_str!("../../installer/ringfort.toml").to_owned() + &lines.collect::<String>())
}

pub(crate) fn completion_script(shell: clap_complete::Shell) -> Vec<u8> {
    let mut script = Vec::new();
    clap_complete::generate(
        shell,
        &mut Arguments::command_without_help_subcommand(),
        "ringfort",
        &mut script,
    );
    script
}

/// Renders one manual page that lists all commands.
pub(crate) fn render_man_page() -> Result<Vec<u8>, Failure> {
    let mut page = Vec::new();
    let footer = "Each machine serves the whole manual at /manual/. `ringfort COMMAND --help` describes a command.";
    let render_result =
        clap_mangen::Man::new(Arguments::command_without_help_subcommand().after_help(footer))
            .render(&mut page);
    render_result.map_err(|error| Failure::io("the manual page", &error))?;
    Ok(page)
}

fn require_root_and_systemd() -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(
            Exit::Denied,
            "run this as root, with sudo; nothing was changed",
        ));
    }

    if !Path::new("/run/systemd/system").exists() {
        let alternative = "`ringfort run --data DIR --listen URL` runs it without";
        return Err(Failure::new(
            Exit::Unavailable,
            format!("systemd does not run here; {alternative}; nothing was changed"),
        ));
    }
    Ok(())
}

fn add_service_user() -> Result<(), Failure> {
    if service_user_ids().is_some() {
        return Ok(());
    }

    let account_options = [
        "--home-dir",
        config::INSTALLED_DATA_DIR,
        "--no-create-home",
        "--shell",
        "/usr/sbin/nologin",
    ];
    run_program(
        "useradd",
        &[
            &["--system", "--user-group"],
            &account_options[..],
            &[SERVICE_USER],
        ]
        .concat(),
    )
}

/// Returns the user id and group id of the service, if its user exists.
fn service_user_ids() -> Option<(u32, u32)> {
    let passwd_text = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let mut fields = passwd_text
        .lines()
        .find(|line| line.starts_with("ringfort:"))?
        .split(':')
        .skip(2);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// Writes each file unless it is already up to date on disk. Records each newly created path in
/// [`INSTALL_MANIFEST_PATH`]. Returns whether any of `files` was written.
fn write_files_and_manifest(files: &[InstallFile]) -> Result<bool, Failure> {
    let old_manifest_text = fs::read_to_string(INSTALL_MANIFEST_PATH).unwrap_or_default();
    let mut created_paths: Vec<PathBuf> = old_manifest_text.lines().map(PathBuf::from).collect();
    let has_changed_files = write_changed_files(files, &mut created_paths)?;

    record_created_path(Path::new(INSTALL_MANIFEST_PATH), &mut created_paths);
    let lines: String = created_paths
        .iter()
        .map(|path| format!("{}\n", path.display()))
        .collect();

    let manifest_file = InstallFile::world_readable(INSTALL_MANIFEST_PATH, lines.into_bytes());
    write_if_changed(
        Path::new(INSTALL_MANIFEST_PATH),
        &manifest_file,
        &mut created_paths,
    )
    .map_err(|error| Failure::io(INSTALL_MANIFEST_PATH, &error))?;
    Ok(has_changed_files)
}

fn write_changed_files(
    files: &[InstallFile],
    created_paths: &mut Vec<PathBuf>,
) -> Result<bool, Failure> {
    let mut has_changed_files = false;
    for file in files {
        has_changed_files |= write_if_changed(Path::new(file.path), file, created_paths)
            .map_err(|error| Failure::io(file.path, &error))?;
    }
    Ok(has_changed_files)
}

/// Writes `file` to `path`, unless the content there is already the same. Returns whether the file
/// was written. Adds each newly created file and directory to `created_paths`.
fn write_if_changed(
    path: &Path,
    file: &InstallFile,
    created_paths: &mut Vec<PathBuf>,
) -> io::Result<bool> {
    if fs::read(path).is_ok_and(|existing_bytes| existing_bytes == file.bytes) {
        return Ok(false);
    }

    let mut missing_dirs: Vec<&Path> = path
        .ancestors()
        .skip(1)
        .take_while(|directory| !directory.exists())
        .collect();
    while let Some(directory) = missing_dirs.pop() {
        fs::create_dir(directory)?;
        record_created_path(directory, created_paths);
    }

    // Test `is_file`, not `exists`. Removing the Debian package leaves a symlink to /dev/null at
    // the systemd unit's path, and the file that replaces it must count as created.
    if !path.is_file() {
        record_created_path(path, created_paths);
    }

    // A running program cannot be overwritten, so write a new file and rename it.
    let temporary_path = path.with_extension("new");
    fs::write(&temporary_path, &file.bytes)?;
    fs::set_permissions(&temporary_path, fs::Permissions::from_mode(file.mode))?;
    fs::File::open(&temporary_path)?.sync_all()?;
    fs::rename(&temporary_path, path)?;
    Ok(true)
}

fn record_created_path(path: &Path, created_paths: &mut Vec<PathBuf>) {
    if !created_paths
        .iter()
        .any(|recorded_path| recorded_path == path)
    {
        created_paths.push(path.to_owned());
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

    let stderr = String::from_utf8_lossy(&process_output.stderr);
    Err(Failure::new(
        Exit::Io,
        format!("`{program} {}` failed: {}", args.join(" "), stderr.trim()),
    ))
}

/// Returns why the service exited: the reason that it logged, or else its last log lines.
fn logged_exit_reason() -> String {
    // Select by syslog identifier. Selecting by unit would return systemd's own messages about the
    // exit.
    let args = [
        "--identifier",
        "ringfort",
        "--lines",
        "5",
        "--output",
        "cat",
        "--quiet",
    ];
    let journal_bytes = Command::new("journalctl")
        .args(args)
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();

    let log_text = String::from_utf8_lossy(&journal_bytes);
    // A node that refuses to start logs the reason in one line that begins with `ringfort: `.
    // Return only that line, because the lines around it belong to the crash report.
    let reason = log_text
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("ringfort: "));
    reason.unwrap_or(log_text.trim()).to_owned()
}

/// After a failed join, restores the previous configuration and restarts the service. The machine
/// must keep serving its old cluster. Returns the failure to report.
fn restart_with_previous_config(previous_config: Option<Vec<u8>>, exit_reason: &str) -> Failure {
    let config_file = previous_config
        .map(|bytes| InstallFile::world_readable(config::DEFAULT_CONFIG_FILE, bytes));

    let restart_result = write_changed_files(config_file.as_slice(), &mut Vec::new())
        .and_then(|_| systemctl(&["restart", "ringfort"]));
    let restart_message = match restart_result {
        Ok(()) => "Ringfort runs as it did before.".to_owned(),
        Err(failure) => failure.message,
    };
    Failure::new(
        Exit::Unavailable,
        format!("this machine did not join:\n{exit_reason}\n{restart_message}"),
    )
}

/// Prints instructions for creating the cluster's first user in a browser. If the cluster already
/// has a user, prints the addresses to which clients connect.
async fn print_next_steps(client: &Client) -> CommandResult {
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

    use super::{InstallArguments, InstallFile, config_file_text, service_unit, write_if_changed};

    fn install_arguments(listen: &[&str], name: Option<&str>) -> InstallArguments {
        let listen = listen.iter().map(|url| (*url).to_owned()).collect();
        InstallArguments {
            listen,
            name: name.map(ToOwned::to_owned),
            ..InstallArguments::default()
        }
    }

    #[test]
    fn config_file_contains_the_options_and_invalid_options_are_refused() {
        let text = config_file_text(&install_arguments(&[], Some("store-1"))).unwrap();
        assert!(
            text.ends_with("listen = \"https://0.0.0.0:7480\"\nname = \"store-1\"\n"),
            "{text}"
        );
        let failure =
            config_file_text(&install_arguments(&["http://0.0.0.0:80"], None)).unwrap_err();
        assert!(
            failure.message.ends_with("nothing was installed"),
            "{failure:?}"
        );
    }

    #[test]
    fn only_a_privileged_port_needs_a_capability() {
        let unit_for = |url: &str| service_unit(&[url.to_owned()]);
        assert!(!unit_for("https://0.0.0.0:7480").contains("CAP_NET"));
        assert!(!service_unit(&[]).contains("CAP_NET"));
        assert!(
            unit_for("https://0.0.0.0:443").contains("AmbientCapabilities=CAP_NET_BIND_SERVICE")
        );
        assert!(
            !unit_for("https://0.0.0.0").contains("PrivateUsers"),
            "a right in a namespace opens no port"
        );
    }

    #[test]
    fn existing_paths_are_not_recorded_as_created() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("share/man/ringfort.1");
        fs::create_dir(dir.path().join("share")).unwrap();
        let file = InstallFile::world_readable("", b"1".to_vec());
        let mut created_paths = Vec::new();
        assert!(write_if_changed(&path, &file, &mut created_paths).unwrap());
        assert_eq!(created_paths, [dir.path().join("share/man"), path.clone()]);
        assert!(
            !write_if_changed(&path, &file, &mut created_paths).unwrap(),
            "it is the same"
        );
        let changed_file = InstallFile::world_readable("", b"2".to_vec());
        assert!(write_if_changed(&path, &changed_file, &mut created_paths).unwrap());
        assert_eq!(
            (created_paths.len(), fs::read(&path).unwrap()),
            (2, b"2".to_vec())
        );
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }
}
