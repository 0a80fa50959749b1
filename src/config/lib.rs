//! Loads a node's configuration from built-in defaults, `ringfort.toml`, `RINGFORT_*` environment
//! variables and flags. Later sources override earlier ones, and each value records its source. The
//! module `shared` adds cluster-wide settings, which override only the defaults.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use toml_edit::Document;

use ringfort_base::limits::DISK_RESERVE_BYTES;
use ringfort_base::listen::Listen;
use ringfort_base::{file, units};
use ringfort_proto::kv::backup::Schedule;

pub mod age_key;
mod check;
pub mod disk_share;
mod keys;
pub mod lenient;
pub mod s3_encryption;
pub mod shared;
mod text;

use check::{check_node_name, check_nonzero_ports, list_items};
use disk_share::DiskShare;
use keys::KEYS;
use shared::SharedValueError;
use text::{line_and_column, read_config_text, toml_item_to_text};

/// Where a value came from. A later variant overrides an earlier one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    Default,
    /// A setting that is stored once for the whole cluster; see [`shared`].
    Cluster,
    /// A file, and the line number in it.
    File(PathBuf, usize),
    Environment(String),
    /// A flag of the command line.
    Flag(&'static str),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Cluster => f.write_str("cluster"),
            Self::File(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Environment(name) => f.write_str(name),
            Self::Flag(name) => write!(f, "--{}", name.replace('_', "-")),
        }
    }
}

/// An error in the configuration, found before anything is started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{location}: {reason}")]
pub struct ConfigError {
    /// Where the error is: a file with line and column, an environment variable, or a flag.
    pub location: String,
    /// What is wrong, and how to fix it.
    pub reason: String,
}

/// The name of the configuration file in the data directory. If this file exists, it is read unless
/// the user specifies another file.
pub const CONFIG_FILE_NAME: &str = "ringfort.toml";
/// The configuration file that is read if no file is specified and the data directory contains
/// none.
pub const DEFAULT_CONFIG_FILE: &str = "/etc/ringfort/ringfort.toml";
/// The file in the data directory that holds the token for joining a cluster, until the machine has
/// joined.
pub const JOIN_TOKEN_FILE: &str = "join";
/// The data directory of the installed service.
pub const INSTALLED_DATA_DIR: &str = "/var/lib/ringfort";
/// The installed service's control socket: the Unix socket to which the command line connects.
const INSTALLED_SOCKET: &str = "/run/ringfort/ctl.sock";
/// The prefix of the environment variables that set keys.
const ENVIRONMENT_PREFIX: &str = "RINGFORT_";
/// Environment variables that start with `RINGFORT_` but are not configuration keys. They cause no
/// warning about an unknown key.
const NON_CONFIG_VARIABLES: [&str; 20] = [
    "RINGFORT_URL",
    "RINGFORT_TOKEN",
    "RINGFORT_CA",
    "RINGFORT_FENCE",
    "RINGFORT_WORKER_OF",
    "RINGFORT_DECK",
    "RINGFORT_COURIER",
    "RINGFORT_RESCUE",
    "RINGFORT_DIE_WITH",
    "RINGFORT_COMMIT",
    "RINGFORT_CONFIG",
    "RINGFORT_TEST_CUT_FILE",
    "RINGFORT_TEST_RELEASE",
    "RINGFORT_TEST_PROBATION",
    "RINGFORT_TEST_SMALL_CACHES",
    "RINGFORT_LAUNCHED_BY",
    "RINGFORT_LAUNCHER_STATE",
    "RINGFORT_LISTENERS",
    "RINGFORT_INSTALLED",
    "RINGFORT_REHEARSAL",
];

/// One key with its value.
#[derive(Debug, Clone, Copy)]
pub struct ConfigRow<'a> {
    pub key: &'static str,
    pub value: &'a str,
    pub source: &'a Source,
    /// Whether a new value takes effect on a configuration reload, without a restart.
    pub is_reloadable: bool,
    pub help: &'static str,
}

/// All values with their sources.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    values: BTreeMap<&'static str, (String, Source)>,
    /// Problems that are reported but do not prevent a start.
    pub warnings: Vec<String>,
}

impl Default for Config {
    fn default() -> Self {
        let defaults = KEYS
            .iter()
            .map(|key| (key.name, (key.default.to_owned(), Source::Default)));
        Self {
            values: defaults.collect(),
            warnings: Vec::new(),
        }
    }
}

impl Config {
    /// Reads the file, the environment and the flags, in this order. Fails at the first error.
    pub fn load(
        file: Option<&Path>,
        environment: impl Iterator<Item = (OsString, OsString)>,
        flags: &[(&'static str, String)],
    ) -> Result<Self, ConfigError> {
        let mut config = Self::default();
        let environment: Vec<_> = environment.collect();

        if let Some(file) = file
            .map(Path::to_owned)
            .or_else(|| find_default_file(&environment, flags))
        {
            config.apply_file(&file, &read_config_text(&file)?)?;
        }
        config.apply_environment(environment.into_iter())?;
        for (name, value) in flags {
            config.set(name, value.clone(), Source::Flag(name))?;
        }

        config.check_key_dependency("tls_cert", "tls_key")?;
        config.check_key_dependency("tls_key", "tls_cert")?;

        config.check_backup_dir()?;
        Ok(config)
    }

    /// Whether this is the installed service and `backup_dir` is under /tmp or /var/tmp. Backups
    /// there would be lost: systemd gives the service private versions of those directories
    /// (`PrivateTmp`), and deletes them at each stop.
    ///
    /// The installed service is recognised by its data directory, not by detecting systemd. The
    /// check therefore also works in `ringfort config check`, which runs from a shell.
    fn has_backups_in_private_tmp(&self) -> bool {
        let is_in_tmp = ["/tmp", "/var/tmp"]
            .iter()
            .any(|tmp| Path::new(self.value("backup_dir")).starts_with(tmp));
        is_in_tmp && self.data_dir() == Path::new(INSTALLED_DATA_DIR)
    }

    fn check_backup_dir(&self) -> Result<(), ConfigError> {
        if !self.has_backups_in_private_tmp() {
            return Ok(());
        }

        let reason = format!("`backup_dir`: {}", SharedValueError::PrivateTmp);
        Err(self.error_for_key("backup_dir", reason))
    }

    /// Fails if `key` is set without `required_key`.
    fn check_key_dependency(&self, key: &str, required_key: &str) -> Result<(), ConfigError> {
        if self.value(key).is_empty() || !self.value(required_key).is_empty() {
            return Ok(());
        }
        let reason = format!("`{key}` needs `{required_key}` beside it; give both or none");
        Err(self.error_for_key(key, reason))
    }

    /// Builds an error that points to where the key `name` was set.
    fn error_for_key(&self, name: &str, reason: String) -> ConfigError {
        let location = self
            .values
            .get(name)
            .map_or_else(String::new, |(_, source)| source.to_string());
        ConfigError { location, reason }
    }

    /// Loads the defaults and the default configuration file, if that file exists. Then applies
    /// `text`, the contents of a configuration file. Fails at the first error.
    pub fn from_text(text: &str) -> Result<Self, ConfigError> {
        let mut config = Self::load(None, std::iter::empty(), &[])?;
        config.apply_file(Path::new("ringfort.toml"), text)?;
        Ok(config)
    }

    fn apply_file(&mut self, path: &Path, text: &str) -> Result<(), ConfigError> {
        let location_at = |offset: Option<usize>| {
            let (line, column) = line_and_column(text, offset.unwrap_or(0));
            format!("{}:{line}:{column}", path.display())
        };
        let document = Document::parse(text).map_err(|error| ConfigError {
            location: location_at(error.span().map(|span| span.start)),
            reason: error.message().to_owned(),
        })?;

        for (name, item) in document.as_table() {
            let key_span = document.as_table().key(name).and_then(toml_edit::Key::span);
            let location = location_at(key_span.map(|span| span.start));
            let Some(key) = KEYS.iter().find(|key| key.name == name) else {
                return Err(ConfigError {
                    location,
                    reason: unknown_key_message(name),
                });
            };

            let value = toml_item_to_text(item).ok_or_else(|| ConfigError {
                location: location.clone(),
                reason: format!("`{name}` must be text in quotes, a number, or a list of them"),
            })?;
            let line = line_and_column(text, item.span().map_or(0, |span| span.start)).0;

            let mut check_result = (key.check)(&value);
            if check_result.is_ok() && name == "listen" {
                check_result = check_nonzero_ports(&value);
            }
            check_result.map_err(|error| ConfigError {
                location,
                reason: format!("`{name}`: {}", error.redacted()),
            })?;

            self.values
                .insert(key.name, (value, Source::File(path.to_owned(), line)));
        }
        Ok(())
    }

    fn apply_environment(
        &mut self,
        environment: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<(), ConfigError> {
        for (variable, value) in environment {
            // Skip a variable whose name is not UTF-8, because it cannot be one of Ringfort's.
            let Ok(variable) = variable.into_string() else {
                continue;
            };
            let Some(name) = variable.strip_prefix(ENVIRONMENT_PREFIX) else {
                continue;
            };
            if NON_CONFIG_VARIABLES.contains(&variable.as_str()) {
                continue;
            }

            match KEYS
                .iter()
                .find(|key| key.name == name.to_ascii_lowercase())
            {
                Some(key) => {
                    let not_utf8_error = |_| ConfigError {
                        location: variable.clone(),
                        reason: "is not UTF-8 text".to_owned(),
                    };
                    let value = value.into_string().map_err(not_utf8_error)?;
                    self.set(key.name, value, Source::Environment(variable))?;
                }
                None => self.warnings.push(format!(
                    "{variable}: {}",
                    unknown_key_message(&name.to_ascii_lowercase())
                )),
            }
        }
        Ok(())
    }

    fn set(&mut self, name: &str, value: String, source: Source) -> Result<(), ConfigError> {
        let key = KEYS
            .iter()
            .find(|key| key.name == name)
            .ok_or_else(|| ConfigError {
                location: source.to_string(),
                reason: unknown_key_message(name),
            })?;
        (key.check)(&value).map_err(|error| ConfigError {
            location: source.to_string(),
            reason: error.redacted(),
        })?;
        self.values.insert(key.name, (value, source));
        Ok(())
    }

    fn value(&self, name: &str) -> &str {
        self.values
            .get(name)
            .map_or("", |(value, _)| value.as_str())
    }

    /// Every key with its value.
    pub fn rows(&self) -> impl Iterator<Item = ConfigRow<'_>> {
        KEYS.iter().filter_map(|key| {
            let (value, source) = self.values.get(key.name)?;
            Some(ConfigRow {
                key: key.name,
                value,
                source,
                is_reloadable: key.is_reloadable,
                help: key.help,
            })
        })
    }

    /// Returns a copy in which the reloadable keys have the values of `other`. The warnings also
    /// come from `other`.
    pub fn with_reloadable_values_of(&self, other: &Self) -> Self {
        let mut values = self.values.clone();
        for key in KEYS.iter().filter(|key| key.is_reloadable) {
            if let Some(value) = other.values.get(key.name) {
                values.insert(key.name, value.clone());
            }
        }
        Self {
            values,
            warnings: other.warnings.clone(),
        }
    }

    /// The keys whose value differs in `other`.
    pub fn differing_keys(&self, other: &Self) -> Vec<&'static str> {
        let names = KEYS.iter().map(|key| key.name);
        names
            .filter(|name| self.value(name) != other.value(name))
            .collect()
    }

    /// The data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.value("data").into()
    }

    /// The node's name. The default is the host name, prefixed with `n` if it is a number. If that
    /// is not a valid node name, the default is `n1`.
    pub fn name(&self) -> String {
        let configured_name = self.value("name");
        if !configured_name.is_empty() {
            return configured_name.to_owned();
        }
        // Read the host name from the kernel, not from /etc/hostname. That file is identical or
        // missing on machines that boot from the same image.
        let host_name = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned();

        // Prefix a numeric host name, which could be mistaken for a node id.
        let prefixed_name = format!("n{host_name}");
        [&host_name, &prefixed_name]
            .into_iter()
            .find(|name| !host_name.is_empty() && check_node_name(name).is_ok())
            .map_or_else(|| "n1".to_owned(), String::clone)
    }

    /// The addresses on which the node listens for devices and programs.
    pub fn listen_addresses(&self) -> Vec<Listen> {
        list_items(self.value("listen"))
            .filter_map(|url| Listen::parse(url).ok())
            .collect()
    }

    /// Additional names and addresses for the TLS certificate that the node issues to itself.
    pub fn certificate_names(&self) -> Vec<String> {
        self.list("names")
    }

    /// The external servers, as `HOST:PORT`, to which the node may connect.
    pub fn outbound_allowlist(&self) -> Vec<String> {
        self.list("may_call")
    }

    /// The hourly write limit, in bytes, of an access token that has only `device:` scopes. 0 means
    /// no limit.
    pub fn token_bytes_per_hour(&self) -> u64 {
        ringfort_base::size::parse_limit(self.value("token_volume")).unwrap_or(0)
    }

    /// The directory from which the node may import files.
    pub fn import_dir(&self) -> Option<PathBuf> {
        self.non_empty_value("import_dir").map(PathBuf::from)
    }

    /// The origins of the web pages that may call the data API from a browser (CORS).
    pub fn cors_origins(&self) -> Vec<String> {
        self.list("cors_origins")
    }

    /// The maximum payload of a TLS record that is sent to a client, if the operator set a limit.
    pub fn tls_record_bytes(&self) -> Option<usize> {
        self.explicit_value("tls_record_bytes")
            .and_then(|bytes| bytes.parse().ok())
    }

    /// The configuration file, or `None` if no value came from a file.
    pub fn file(&self) -> Option<&Path> {
        self.values.values().find_map(|(_, source)| match source {
            Source::File(path, _) => Some(path.as_path()),
            Source::Default | Source::Cluster | Source::Environment(_) | Source::Flag(_) => None,
        })
    }

    /// The paths of the TLS certificate and key that the operator supplies, if both are set. Fails
    /// if a value is `credential:NAME` and the service manager has not passed that credential.
    pub fn tls_files(&self) -> Result<Option<(PathBuf, PathBuf)>, ConfigError> {
        let resolve_path_setting = |name: &str| {
            file::resolve_path(self.value(name))
                .map_err(|error| self.error_for_key(name, format!("`{name}`: {error}")))
        };

        let are_both_set = !self.value("tls_cert").is_empty() && !self.value("tls_key").is_empty();
        if are_both_set {
            Ok(Some((
                resolve_path_setting("tls_cert")?,
                resolve_path_setting("tls_key")?,
            )))
        } else {
            Ok(None)
        }
    }

    /// The path of the Unix socket to which the command line connects.
    pub fn control_socket(&self) -> PathBuf {
        match self.value("control_socket") {
            "" => default_control_socket(&self.data_dir()),
            path => path.into(),
        }
    }

    /// The address on which the node listens for other nodes. `None` if it does not listen.
    pub fn peer_listen(&self) -> Option<SocketAddr> {
        self.value("peer_listen").parse().ok()
    }

    /// The addresses that this node advertises to other nodes. The operator sets them if other
    /// nodes cannot use the address in [`Self::peer_listen`]. Empty by default.
    pub fn advertised_addresses(&self) -> Vec<String> {
        self.list("advertise")
    }

    /// The node's failure zone, if it is set explicitly.
    pub fn zone(&self) -> Option<String> {
        self.explicit_value("zone").map(str::to_owned)
    }

    /// The node's relative share of the data, if it is set explicitly.
    pub fn weight(&self) -> Option<u32> {
        self.explicit_value("weight")
            .and_then(|weight| weight.parse().ok())
    }

    /// Whether layout changes wait until an operator commits them. The layout assigns partitions to
    /// nodes. `None` unless `layout_commit` is set explicitly.
    pub fn is_layout_commit_manual(&self) -> Option<bool> {
        self.explicit_value("layout_commit")
            .map(|mode| mode == "manual")
    }

    /// The value of a key, unless it comes from the built-in defaults.
    fn explicit_value(&self, name: &str) -> Option<&str> {
        self.values
            .get(name)
            .filter(|(_, source)| *source != Source::Default)
            .map(|(value, _)| value.as_str())
    }

    /// The free space in bytes below which writes are refused.
    pub fn disk_reserve(&self) -> u64 {
        ringfort_base::size::parse(self.value("disk_reserve")).unwrap_or(DISK_RESERVE_BYTES)
    }

    /// The total size limit of the change logs, which buffer changes for delivery to external
    /// systems. `None` selects the default, a percentage of the disk.
    pub fn change_log_bytes_max(&self) -> Option<u64> {
        ringfort_base::size::parse(self.value("log_bytes_max")).ok()
    }

    /// The schedule and directory of backups, if `backup_dir` names a directory.
    pub fn explicit_backup_schedule(&self) -> Option<Schedule> {
        let dir = self.explicit_value("backup_dir")?;
        if ["", shared::BACKUPS_OFF].contains(&dir) {
            return None;
        }
        self.backup_schedule(dir.into())
    }

    /// Whether backups are stored in the default location, inside the data directory. False if the
    /// operator chose a destination, turned backups off, or set `backup_space` to zero.
    pub fn uses_default_backup_dir(&self) -> bool {
        self.explicit_value("backup_dir").is_none()
            && self.value("backup_s3_url").is_empty()
            && !self.backup_space().is_zero()
    }

    /// How much of the disk the backups in the default location may use.
    pub fn backup_space(&self) -> DiskShare {
        self.value("backup_space").parse().unwrap_or_default()
    }

    pub fn backup_schedule<Dir>(&self, dir: Dir) -> Option<Schedule<Dir>> {
        let interval =
            Duration::from_millis(units::parse_duration_ms(self.value("backup_every")).ok()?);

        // `backup_keep` is a count or a time span. A count of N also implies a span: the N - 1
        // intervals between N backups, minus half an interval. Without that subtraction, a backup
        // that begins late would cause an extra backup to be retained.
        let keep_setting = self.value("backup_keep");
        let (retention_count, retention_span) = match keep_setting.parse::<usize>() {
            Ok(count) => {
                let interval_count = u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX);
                (
                    count,
                    interval
                        .saturating_mul(interval_count)
                        .saturating_sub(interval / 2),
                )
            }
            Err(_) => (
                1,
                Duration::from_millis(units::parse_duration_ms(keep_setting).ok()?),
            ),
        };
        Some(Schedule {
            dir,
            interval,
            retention_count,
            retention_span,
        })
    }

    /// The time between incremental backups. `None` if they are off.
    pub fn backup_increment_interval(&self) -> Option<Duration> {
        let interval_ms = units::parse_duration_ms(self.value("backup_increments")).ok()?;
        Some(Duration::from_millis(interval_ms))
    }

    /// The items of a comma-separated value.
    pub fn list(&self, name: &str) -> Vec<String> {
        list_items(self.value(name)).map(str::to_owned).collect()
    }

    /// The URL of the list of releases that the software's vendor publishes.
    pub fn update_url(&self) -> Option<String> {
        self.non_empty_value("update_url")
    }

    /// The URL to which diagnostics bundles (archives for the vendor's support) may be uploaded.
    pub fn support_url(&self) -> Option<String> {
        self.non_empty_value("support_url")
    }

    /// The key to which diagnostics bundles are encrypted.
    pub fn support_key(&self) -> Option<age_key::AgeKey> {
        self.value("support_key").trim().parse().ok()
    }

    /// The proxy and the certificate authorities for connections to the vendor. Each is `None` if
    /// it is not set.
    pub fn vendor_proxy_and_ca(&self) -> (Option<String>, Option<String>) {
        (
            self.non_empty_value("update_proxy"),
            self.non_empty_value("update_ca"),
        )
    }

    /// The value of a key, unless it is empty.
    pub fn non_empty_value(&self, name: &str) -> Option<String> {
        Some(self.value(name))
            .filter(|value| !value.is_empty())
            .map(str::to_owned)
    }

    /// The log filter.
    pub fn log_filter(&self) -> &str {
        self.value("log")
    }
}

/// The default path of the control socket for a node with this data directory.
pub fn default_control_socket(data_dir: &Path) -> PathBuf {
    if data_dir == Path::new(INSTALLED_DATA_DIR) {
        INSTALLED_SOCKET.into()
    } else {
        data_dir.join("ctl.sock")
    }
}

/// The data directory that `--data` specifies, or else `RINGFORT_DATA`.
fn explicit_data_dir(
    environment: &[(OsString, OsString)],
    flags: &[(&'static str, String)],
) -> Option<PathBuf> {
    let from_flag = flags
        .iter()
        .find(|(name, _)| *name == "data")
        .map(|(_, value)| PathBuf::from(value));
    let from_variable = environment
        .iter()
        .find(|(name, _)| name == "RINGFORT_DATA")
        .map(|(_, value)| PathBuf::from(value));
    from_flag.or(from_variable)
}

/// The configuration file to read if none is specified. `None` if the default file does not exist.
fn find_default_file(
    environment: &[(OsString, OsString)],
    flags: &[(&'static str, String)],
) -> Option<PathBuf> {
    let data_dir =
        explicit_data_dir(environment, flags).unwrap_or_else(|| INSTALLED_DATA_DIR.into());
    let file = default_file_for(&data_dir);
    file.exists().then_some(file)
}

/// The configuration file in the data directory if it exists, else [`DEFAULT_CONFIG_FILE`].
pub fn default_file_for(data_dir: &Path) -> PathBuf {
    let file_in_data_dir = data_dir.join(CONFIG_FILE_NAME);
    if file_in_data_dir.exists() {
        file_in_data_dir
    } else {
        DEFAULT_CONFIG_FILE.into()
    }
}

fn unknown_key_message(name: &str) -> String {
    let most_similar_key = KEYS
        .iter()
        .min_by_key(|key| edit_distance(name, key.name))
        .map_or("", |key| key.name);
    format!(
        "`{}` is not a key; did you mean `{most_similar_key}`?",
        name.escape_default()
    )
}

/// The Levenshtein distance: the fewest insertions, removals and replacements that turn `a` into
/// `b`.
fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut previous_row: Vec<usize> = (0..=b.len()).collect();
    for (i, a_char) in a.chars().enumerate() {
        let mut current_row = vec![i + 1];
        for (j, b_char) in b.iter().enumerate() {
            let cost_at =
                |index: usize, row: &[usize]| row.get(index).copied().unwrap_or(usize::MAX - 1);
            let replace_cost = cost_at(j, &previous_row) + usize::from(a_char != *b_char);
            current_row.push(
                replace_cost
                    .min(cost_at(j + 1, &previous_row) + 1)
                    .min(cost_at(j, &current_row) + 1),
            );
        }
        previous_row = current_row;
    }
    previous_row.last().copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::{Config, Source};

    fn load_text(text: &str) -> Result<Config, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("r.toml");
        std::fs::write(&path, text).unwrap();
        Config::load(Some(&path), std::iter::empty(), &[]).map_err(|error| {
            error
                .to_string()
                .replace(&format!("{}", dir.path().display()), "")
        })
    }

    #[test]
    fn an_unknown_key_error_gives_the_line_and_the_most_similar_key() {
        let error =
            load_text("# a comment\nlisten = \"http://127.0.0.1:1\"\n  dsik_reserve = \"1GiB\"\n")
                .unwrap_err();
        assert_eq!(
            error,
            "/r.toml:3:3: `dsik_reserve` is not a key; did you mean `disk_reserve`?"
        );
    }

    #[test]
    fn an_error_in_a_value_or_the_syntax_names_the_file() {
        for invalid_text in [
            "listen = \"http://0.0.0.0:80\"",
            "listen = \"127.0.0.1:80\"",
            "listen = \"http://127.0.0.1:65536\"",
            "listen = [\"http://127.0.0.1:1\", \"ftp://x\"]",
            "disk_reserve = \"12\"",
            "disk_reserve = 12",
            "data = \"a\"\ndata = \"b\"",
            "data = ",
            "tls_record_bytes = 511",
            "tls_record_bytes = 16385",
            "cors_origins = '*'",
            "cors_origins = 'null'",
            "cors_origins = 'panel.example'",
            "cors_origins = 'https://*.example'",
            "cors_origins = 'https://panel.example/'",
            "cors_origins = 'https://panel.example:443'",
            "cors_origins = 'https://panel.example:x'",
        ] {
            let error = load_text(invalid_text).unwrap_err();
            assert!(error.starts_with("/r.toml:"), "{invalid_text}: {error}");
        }
    }

    #[test]
    fn the_installed_service_refuses_a_backup_dir_in_its_private_tmp() {
        for dir in ["/tmp", "/var/tmp/backups"] {
            let error = load_text(&format!("backup_dir = '{dir}'")).unwrap_err();
            assert!(
                error.starts_with("/r.toml:1: `backup_dir`: the service has a /tmp"),
                "{error}"
            );
        }
        load_text("backup_dir = '/tmpfiles'").unwrap();
        load_text("backup_dir = '/tmp/backups'\ndata = '/tmp/data'").unwrap();
    }

    #[test]
    fn later_sources_override_earlier_ones_and_each_value_records_its_source() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("r.toml");
        std::fs::write(&path, "name = \"a\"\ndata = \"/a\"\nlog = \"warn\"\n").unwrap();
        let environment = [
            ("RINGFORT_DATA", "/b"),
            ("RINGFORT_LOG", "debug"),
            ("RINGFORT_DTA", "x"),
            ("HOME", "/"),
        ];
        let environment = environment
            .into_iter()
            .map(|(name, value)| (name.into(), value.into()));
        let config =
            Config::load(Some(&path), environment, &[("log", "error".to_owned())]).unwrap();
        let value_and_source = |name: &str| {
            config
                .rows()
                .find(|row| row.key == name)
                .map(|row| (row.value.to_owned(), row.source.clone()))
        };
        assert_eq!(
            value_and_source("name"),
            Some(("a".into(), Source::File(path.clone(), 1)))
        );
        assert_eq!(
            value_and_source("data"),
            Some(("/b".into(), Source::Environment("RINGFORT_DATA".into())))
        );
        assert_eq!(
            value_and_source("log"),
            Some(("error".into(), Source::Flag("log")))
        );
        assert_eq!(
            value_and_source("listen").map(|row| row.1),
            Some(Source::Default)
        );
        assert_eq!(
            config.warnings,
            ["RINGFORT_DTA: `dta` is not a key; did you mean `data`?"]
        );
        assert_eq!(config.control_socket(), Path::new("/b/ctl.sock"));
    }
}
