//! Defines the command-line options that locate a node's files and override its configuration. Also
//! implements `ringfort paths`, `ringfort config show`, `ringfort config check` and
//! `ringfort config reload`.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::client::Client;
use crate::output;
use crate::output::{CommandResult, Failure};
use crate::table::print_tuple_table;
use ringfort_admin::access::certificate;
use ringfort_admin::access::certificate::CertificateFiles;
use ringfort_base::exit::Exit;
use ringfort_base::file;
use ringfort_base::file::Privacy;
use ringfort_base::limits::JOIN_TOKEN_CHARS_MAX;
use ringfort_base::time::WallTime;
use ringfort_config::{Config, ConfigError, ConfigRow, DEFAULT_CONFIG_FILE, lenient};
use ringfort_proto::cluster::invite::JoinToken;
use ringfort_runtime::settings::Reloaded;

/// The options that locate a node's files and override its configuration.
#[derive(Args, Debug, Clone, Default)]
pub struct NodeArguments {
    /// Data directory
    #[arg(long, value_name = "DIR")]
    pub data: Option<PathBuf>,
    /// Configuration file [default: /etc/ringfort/ringfort.toml if it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Address on which to serve clients; may be repeated [default: http://127.0.0.1:7480]
    #[arg(long, value_name = "URL")]
    pub listen: Vec<String>,
    /// The machine's display name [default: the host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Address and port on which to listen for the other machines of the cluster, or `none`
    /// [default: 0.0.0.0:7400]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub peer_listen: Option<String>,
    /// The address (HOST or HOST:PORT) at which the other machines reach this machine, if it is
    /// behind NAT; may be repeated
    #[arg(long, value_name = "ADDRESS")]
    pub advertise: Vec<String>,
    /// Join a cluster with a token from `ringfort invite`; @FILE reads the token from a file
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// The machine's failure domain, such as a rack
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// The machine's share of the data, relative to the other machines; with 0 it stores no data
    /// [default: 100]
    #[arg(long, value_name = "N")]
    pub weight: Option<u32>,
}

impl NodeArguments {
    /// Returns the token given with `--join`, if any.
    ///
    /// # Errors
    /// Fails if the token is malformed, or its file cannot be read.
    pub fn join_token(&self) -> Result<Option<JoinToken>, Failure> {
        let Some(argument) = &self.join else {
            return Ok(None);
        };
        let text = match argument.strip_prefix('@') {
            None => argument.clone(),
            Some(path) => {
                let read_result =
                    file::read(Path::new(path), JOIN_TOKEN_CHARS_MAX, Privacy::Secret);
                let bytes = read_result.map_err(|error| {
                    Failure::new(Exit::NoInput, format!("{error}; nothing was started"))
                })?;
                String::from_utf8_lossy(&bytes).into_owned()
            }
        };

        let parse_result = JoinToken::parse(&text);
        parse_result
            .map(Some)
            .map_err(|error| Failure::usage(format!("--join: {error}; nothing was started")))
    }

    /// Loads the configuration, and overrides it with these options.
    pub fn load_config(&self) -> Result<Config, Failure> {
        self.read_config()
            .map_err(|error| Failure::new(Exit::Config, format!("{error}; nothing was started")))
    }

    /// Loads the configuration for a command that writes to the data directory.
    ///
    /// If the command runs as root, a configuration file in the data directory is accepted only if
    /// root owns both the file and the directory. Another owner could set `data` or `backup_dir` in
    /// the file, and so make root write to any path. A file named by `--config` is always accepted.
    ///
    /// # Errors
    /// Fails with [`Exit::Config`] if the configuration is invalid, and with [`Exit::Denied`] if
    /// the file is refused.
    pub fn load_config_for_writing(&self) -> Result<Config, Failure> {
        let config = self.load_config()?;
        let discovered_file = config
            .file()
            .filter(|file| self.config.is_none() && *file != Path::new(DEFAULT_CONFIG_FILE));
        let Some(file) = discovered_file else {
            return Ok(config);
        };
        if !rustix::process::geteuid().is_root() {
            return Ok(config);
        }

        let dir = file.parent().unwrap_or(file);
        for (path, metadata) in [(dir, dir.metadata()), (file, file.symlink_metadata())] {
            let owner_uid = metadata
                .map_err(|error| Failure::io(path.display(), &error))?
                .uid();
            if owner_uid != 0 {
                let reason = format!(
                    "{} belongs to user {owner_uid}, not to root who runs this",
                    path.display()
                );
                return Err(Failure::new(
                    Exit::Denied,
                    format!("{reason}; nothing was changed; run as its owner"),
                ));
            }
        }
        Ok(config)
    }

    /// Like [`Self::load_config`], but does not append "nothing was started" to the error message.
    /// A running node uses this method to reload its configuration.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] for the first problem.
    pub fn read_config(&self) -> Result<Config, ConfigError> {
        Config::load(
            self.config.as_deref(),
            std::env::vars_os(),
            &self.config_entries(),
        )
    }

    /// Returns the data directory, even if the configuration is invalid.
    pub fn lenient_data_dir(&self) -> PathBuf {
        lenient::find_data_dir(
            self.config.as_deref(),
            std::env::vars_os(),
            &self.config_entries(),
        )
    }

    /// Returns the configuration keys that these options set, with their values.
    pub(crate) fn config_entries(&self) -> Vec<(&'static str, String)> {
        let comma_list_if_any = |items: &[String]| (!items.is_empty()).then(|| items.join(","));
        let data_dir = self
            .data
            .as_ref()
            .map(|data_dir| data_dir.display().to_string());
        let optional_entries = [
            ("data", data_dir),
            ("listen", comma_list_if_any(&self.listen)),
            ("name", self.name.clone()),
            ("peer_listen", self.peer_listen.clone()),
            ("advertise", comma_list_if_any(&self.advertise)),
            ("zone", self.zone.clone()),
            ("weight", self.weight.map(|weight| weight.to_string())),
        ];
        optional_entries
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
            .collect()
    }
}

/// The subcommands of `ringfort config`.
#[derive(Subcommand, Debug)]
pub enum ConfigCommand {
    // The subcommands for the settings that all machines of the cluster share.
    #[command(flatten)]
    Shared(crate::settings::SettingCommand),
    /// Print this machine's local configuration, and the source of each value
    Show(NodeArguments),
    /// Validate a configuration and the files that it names, without applying them
    Check(NodeArguments),
    /// Reload the configuration and the certificate without a restart; connections stay open
    Reload,
}

/// Runs `ringfort config show` or `ringfort config check`. Does nothing for the other subcommands,
/// which the caller handles.
pub fn show_or_check_config(command: &ConfigCommand, as_json: bool) -> CommandResult {
    match command {
        ConfigCommand::Show(arguments) => {
            show_config(&arguments.load_config()?, as_json);
            Ok(())
        }
        ConfigCommand::Check(arguments) => check_config(&arguments.load_config()?),
        ConfigCommand::Reload | ConfigCommand::Shared(_) => Ok(()),
    }
}

fn check_config(config: &Config) -> CommandResult {
    let config_failure = |error: &dyn std::fmt::Display| {
        Failure::new(Exit::Config, format!("{error}; nothing was changed"))
    };

    let mut warnings = config.warnings.clone();
    if let Some((certificate_path, key_path)) =
        config.tls_files().map_err(|error| config_failure(&error))?
    {
        let loaded_certificate = certificate::load_customer_certificate(&CertificateFiles {
            certificate_path,
            key_path,
        })
        .map_err(|error| config_failure(&error))?;
        warnings.extend(
            loaded_certificate
                .view
                .expiry_warning(WallTime::now().as_millis()),
        );
    }

    warnings.iter().for_each(output::note);
    if warnings.is_empty() {
        output::note("the configuration is good");
        return Ok(());
    }
    Err(Failure::new(Exit::CheckWarned, ""))
}

/// Runs `ringfort config reload`.
///
/// # Errors
/// Fails if the node cannot be reached or refuses the reload. The node then continues with its old
/// configuration.
pub async fn reload(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::POST, "/v1/config/reload").await?;
    output::print_response(&response, as_json, |reload_report: Reloaded| {
        reload_report.warnings.iter().for_each(output::note);
        match reload_report.changed.as_slice() {
            [] => output::note("no value changed"),
            changed_keys => output::note(format_args!("changed: {}", changed_keys.join(", "))),
        }
        if reload_report.certificate_changed {
            output::note("new connections are shown the new certificate");
        }
        if !reload_report.needs_restart.is_empty() {
            output::note(format_args!(
                "needs a restart: {}",
                reload_report.needs_restart.join(", ")
            ));
        }
    })
}

fn show_config(config: &Config, as_json: bool) {
    if as_json {
        let row_to_json = |row: ConfigRow<'_>| {
            let key = row.key;
            let source = row.source.to_string();
            json!({ "key": key, "value": row.value, "source": source, "live": row.is_reloadable, "help": row.help })
        };
        output::json(&config.rows().map(row_to_json).collect());
        return;
    }

    let columns = ["KEY", "VALUE", "FROM", "CHANGES", "MEANING"];
    print_tuple_table(config.rows().collect(), &columns, |row| {
        let reload_or_restart_text = if row.is_reloadable {
            "by reload"
        } else {
            "by restart"
        };
        (
            row.key,
            row.value,
            row.source.to_string(),
            reload_or_restart_text,
            row.help,
        )
    });
    config.warnings.iter().for_each(output::note);
}

pub fn print_paths(arguments: &NodeArguments, as_json: bool) -> CommandResult {
    let config = arguments.load_config()?;
    let executable_path = std::env::current_exe().unwrap_or_default();
    let rows = [
        ("binary", executable_path),
        (
            "configuration",
            arguments
                .config
                .clone()
                .unwrap_or_else(|| ringfort_config::default_file_for(&config.data_dir())),
        ),
        ("data", config.data_dir()),
        ("control_socket", config.control_socket()),
    ];

    if as_json {
        output::json(
            &rows
                .iter()
                .map(|(name, path)| ((*name).to_owned(), json!(path)))
                .collect::<serde_json::Map<_, _>>()
                .into(),
        );
    } else {
        output::table(
            &rows
                .iter()
                .map(|(name, path)| vec![(*name).to_owned(), path.display().to_string()])
                .collect::<Vec<_>>(),
        );
    }
    Ok(())
}
