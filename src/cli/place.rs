//! The command-line options that locate a node's files and override its configuration. Also
//! implements `ringfort paths`, and `ringfort config show`, `check` and `reload`.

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
pub struct RunArguments {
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
    /// If this machine is behind NAT: the address at which the others reach it, HOST or HOST:PORT;
    /// may be repeated
    #[arg(long, value_name = "ADDRESS")]
    pub advertise: Vec<String>,
    /// Join a cluster with a token from `ringfort invite`; @FILE reads the token from a file
    #[arg(long, value_name = "TOKEN")]
    pub join: Option<String>,
    /// The machine's failure domain, such as a rack
    #[arg(long, value_name = "ZONE")]
    pub zone: Option<String>,
    /// The machine's share of the data, relative to the other machines; with 0 it stores none
    /// [default: 100]
    #[arg(long, value_name = "N")]
    pub weight: Option<u32>,
}

impl RunArguments {
    /// Returns the token of `--join`, if that option is given.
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
                let bytes = file::read(Path::new(path), JOIN_TOKEN_CHARS_MAX, Privacy::Secret);
                let bytes = bytes.map_err(|error| {
                    Failure::new(Exit::NoInput, format!("{error}; nothing was started"))
                })?;
                String::from_utf8_lossy(&bytes).into_owned()
            }
        };

        let token = JoinToken::parse(&text);
        token
            .map(Some)
            .map_err(|error| Failure::usage(format!("--join: {error}; nothing was started")))
    }

    /// Loads the configuration, and overrides it with these flags.
    pub fn load_config(&self) -> Result<Config, Failure> {
        self.read_config()
            .map_err(|error| Failure::new(Exit::Config, format!("{error}; nothing was started")))
    }

    /// Loads the configuration for a command that writes to the data directory. When run as root,
    /// it refuses a configuration file from another user's data directory, unless `--config` names
    /// that file. Otherwise that user could make root write anywhere, by setting `data` or
    /// `backup_dir`.
    ///
    /// # Errors
    /// Fails with [`Exit::Config`] if the configuration is invalid, and with [`Exit::Denied`] if
    /// root refuses the file.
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
            let owner = metadata
                .map_err(|error| Failure::io(path.display(), &error))?
                .uid();
            if owner != 0 {
                let reason = format!(
                    "{} belongs to user {owner}, not to root who runs this",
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

    /// Like [`Self::load_config`], but does not add "nothing was started" to the error, so that a
    /// running node can use it to reload.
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

    /// Returns the configuration keys that these flags set, with their values.
    pub(crate) fn config_entries(&self) -> Vec<(&'static str, String)> {
        let join_if_any = |items: &[String]| (!items.is_empty()).then(|| items.join(","));
        let data = self.data.as_ref().map(|data| data.display().to_string());
        let flags = [
            ("data", data),
            ("listen", join_if_any(&self.listen)),
            ("name", self.name.clone()),
            ("peer_listen", self.peer_listen.clone()),
            ("advertise", join_if_any(&self.advertise)),
            ("zone", self.zone.clone()),
            ("weight", self.weight.map(|weight| weight.to_string())),
        ];
        flags
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
            .collect()
    }
}

/// `ringfort config`.
#[derive(Subcommand, Debug)]
pub enum ConfigCommand {
    #[command(flatten)]
    Shared(crate::settings::SettingCommand),
    /// Print this machine's own configuration, with where each value came from
    Show(RunArguments),
    /// Validate a configuration and the files that it names, without applying them
    Check(RunArguments),
    /// Read the configuration and the certificate again, without a restart; connections stay open
    Reload,
}

/// Runs `ringfort config show` and `ringfort config check`.
pub fn config(command: &ConfigCommand, as_json: bool) -> CommandResult {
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
    let to_failure = |error: &dyn std::fmt::Display| {
        Failure::new(Exit::Config, format!("{error}; nothing was changed"))
    };

    let mut warnings = config.warnings.clone();
    if let Some((certificate, key)) = config.tls_files().map_err(|error| to_failure(&error))? {
        let loaded_certificate =
            certificate::load_customer_certificate(&CertificateFiles { certificate, key })
                .map_err(|error| to_failure(&error))?;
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
/// Fails if the node cannot be reached or refuses the reload. The node then keeps its
/// configuration.
pub async fn reload(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::POST, "/v1/config/reload").await?;
    output::print_response(&response, as_json, |reloaded: Reloaded| {
        reloaded.warnings.iter().for_each(output::note);
        match reloaded.changed.as_slice() {
            [] => output::note("no value changed"),
            changed => output::note(format_args!("changed: {}", changed.join(", "))),
        }
        if reloaded.certificate_changed {
            output::note("new connections are shown the new certificate");
        }
        if !reloaded.needs_restart.is_empty() {
            output::note(format_args!(
                "needs a restart: {}",
                reloaded.needs_restart.join(", ")
            ));
        }
    })
}

fn show_config(config: &Config, as_json: bool) {
    if as_json {
        let row = |row: ConfigRow<'_>| {
            let key = row.key;
            let source = row.source.to_string();
            json!({ "key": key, "value": row.value, "source": source, "live": row.is_reloadable, "help": row.help })
        };
        output::json(&config.rows().map(row).collect());
        return;
    }

    let columns = ["KEY", "VALUE", "FROM", "CHANGES", "MEANING"];
    print_tuple_table(config.rows().collect(), &columns, |row| {
        let changes = if row.is_reloadable {
            "by reload"
        } else {
            "by restart"
        };
        (
            row.key,
            row.value,
            row.source.to_string(),
            changes,
            row.help,
        )
    });
    config.warnings.iter().for_each(output::note);
}

pub fn paths(arguments: &RunArguments, as_json: bool) -> CommandResult {
    let config = arguments.load_config()?;
    let binary = std::env::current_exe().unwrap_or_default();
    let rows = [
        ("binary", binary),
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
