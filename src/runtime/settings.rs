//! The effective configuration. It combines the cluster-wide settings with this machine's
//! configuration file. Values in the file take precedence. Subsystems watch [`Settings`], so a
//! change applies without a restart.

pub mod calls;
pub mod hub;
pub mod mail;
pub mod release_keys;
pub mod s3;
pub mod secrets;
pub mod shared;
pub mod sign_on;
pub mod support;
pub mod web;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};

use crate::certificate::CertificateView;
use crate::cluster::Cluster;
use crate::control::Control;
use crate::error::NodeError;
use crate::settings::mail::MailOptions;
use crate::settings::support::SupportSettings;
use crate::vendor::VendorServer;
use crate::worker;
use crate::worker::{Stop, Wake, Worker};
use ringfort_base::listen;
use ringfort_base::shared::Shared;
use ringfort_config::Config;
use ringfort_config::age_key::AgeKey;
use ringfort_config::disk_share::DiskShare;
use ringfort_config::shared::{DEFAULT_BACKUP_DIR, format_for_display};
use ringfort_proto::control::settings::{self, MAIL_PASSWORD};
use ringfort_proto::kv::backup::Schedule;

/// The maximum number of queued reload requests. The limit is low, because each further request
/// would only read the same files again.
const QUEUED_RELOADS_MAX: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigEntry {
    pub key: String,
    pub value: String,
    /// The origin of the value: `default`, `FILE:LINE`, a variable or a flag.
    pub source: String,
    /// A newer value that needs a restart to take effect.
    pub pending: Option<String>,
    /// Whether a reload changes the value without a restart.
    pub live: bool,
    pub help: String,
}

/// The effective settings of this machine.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// Additional host names and addresses of this node.
    pub host_names: Vec<String>,
    /// Names and addresses that all nodes share.
    pub cluster_names: Vec<String>,
    /// The first host in the setting `advertise` that is specific to this node. Shared names and
    /// loopback addresses are skipped.
    pub advertised_host: Option<String>,
    /// The `HOST:PORT` addresses of other machines that tasks may connect to.
    pub outbound_allowlist: Vec<String>,
    /// The proxy and the certificate authorities for outgoing connections.
    pub outbound: Arc<calls::OutboundConnector>,
    /// The directory from which sources (scheduled imports) may read files.
    pub import_dir: Option<PathBuf>,
    /// The size limit of change logs. If `None`, the limit is a fraction of the disk's size.
    pub change_log_bytes_max: Option<u64>,
    /// The browser origins that may call the data API (CORS).
    pub cors_origins: Vec<String>,
    pub web: web::WebSettings,
    /// The write quota of a device token (a token with only `device:` scopes), in bytes per hour. 0
    /// means no limit.
    pub token_bytes_per_hour: u64,
    /// The schedule of backups to a local directory, whether configured or default.
    pub local_backups: Option<Schedule>,
    /// The interval of automatic backups. It is set even if `local_backups` is `None`.
    pub backup_interval: Duration,
    /// The interval of automatic incremental backups. `None` if they are off.
    pub backup_increment_interval: Option<Duration>,
    /// The size limit of the default backup directory.
    pub backup_space_limit: DiskShare,
    pub s3_backups: Option<Schedule<s3::S3Folder>>,
    /// The public keys to which backups are encrypted. Empty if backups are not encrypted.
    pub backup_keys: Vec<AgeKey>,
    /// Automatic backups omit the values of these buckets.
    pub backup_excluded_buckets: BTreeSet<String>,
    pub mail: Option<MailOptions>,
    pub support: SupportSettings,
    /// The server from which releases are downloaded.
    pub release_server: Option<VendorServer>,
    /// The settings for status reports to the vendor's server, the hub.
    pub hub: hub::HubSettings,
    /// The public keys that verify releases. Each entry is a key, or the name of a file with a key.
    pub release_keys: Vec<String>,
    pub allows_unsigned_apps: bool,
    /// The socket of this machine's `snmpd`.
    pub snmp_socket: Option<PathBuf>,
    pub syslog: Option<SyslogServer>,
    pub sign_on: Option<sign_on::SignOnOptions>,
    /// All configuration entries, for display. Secrets are left out.
    pub config: Vec<ConfigEntry>,
    /// The certificate presented to clients. `None` if no listener uses HTTPS.
    pub certificate: Option<CertificateView>,
    /// Why the last configuration was rejected.
    pub rejection_reason: Option<String>,
    /// The settings that will apply once an admin promotes this cluster to normal operation. Set
    /// only on a *restored copy*, which was restored from another cluster's backup and must not
    /// contact that cluster's external servers before its promotion.
    pub after_promotion: Option<Arc<Settings>>,
}

impl Settings {
    /// Returns the settings as configured, including the server addresses that are disabled on a
    /// restored copy. Use the result only for display, for signing in and for reading backups, all
    /// of which must work on a restored copy.
    pub fn configured(&self) -> &Self {
        self.after_promotion.as_deref().unwrap_or(self)
    }

    /// Isolates a restored copy: removes the addresses of external servers, and refuses outgoing
    /// connections. Subsystems then behave as if no server were configured.
    fn isolated(self, data_dir: &Path) -> Self {
        Self {
            // Keep local backups only if they go into the data directory. Any other directory may
            // be shared with the original cluster.
            local_backups: self
                .local_backups
                .clone()
                .filter(|schedule| schedule.dir.starts_with(data_dir)),
            s3_backups: None,
            outbound: Arc::new(calls::OutboundConnector::refusing_all()),
            mail: None,
            support: SupportSettings {
                key: self.support.key.clone(),
                ..SupportSettings::default()
            },
            release_server: None,
            hub: hub::HubSettings {
                client: None,
                mail_to: None,
                update_window: None,
                ..self.hub.clone()
            },
            snmp_socket: None,
            syslog: None,
            after_promotion: Some(Arc::new(self.clone())),
            ..self
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyslogServer {
    pub url: String,
    /// The certificate authorities that verify the server. `None` uses the system's trust store.
    pub authorities: Option<String>,
    /// Whether messages are framed by a trailing line feed instead of a length prefix.
    pub uses_newline_framing: bool,
    /// If set, the audit log is sent again, starting at the entry with this sequence number.
    pub resend_from_seq: Option<u64>,
}

/// This machine's local configuration, as read by the daemon.
#[derive(Debug, Clone)]
pub struct MachineConfig {
    pub effective: Config,
    /// The configuration as last read. It differs from `effective` in the values that need a
    /// restart.
    pub last_read: Config,
    pub certificate: Option<CertificateView>,
    /// Why the last configuration was rejected.
    pub rejection_reason: Option<String>,
}

/// The result of reloading the configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reloaded {
    /// Keys whose new value has taken effect.
    pub changed: Vec<String>,
    /// The changed keys with their old and new values, for the audit.
    #[serde(skip)]
    pub changes: Vec<String>,
    /// Keys whose new value needs a restart.
    pub needs_restart: Vec<String>,
    /// Whether the certificate presented to clients has changed.
    pub certificate_changed: bool,
    pub warnings: Vec<String>,
}

/// The part of the configuration that the daemon should read again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReloadScope {
    All,
    Certificate,
    /// A dry run: reads everything and changes nothing, to check whether a start would succeed.
    Check,
}

/// A request to the daemon, with the channel for its reply. The reply lists what changed, or
/// explains why nothing did.
pub type ReloadRequest = (ReloadScope, oneshot::Sender<Result<Reloaded, String>>);

/// Combines this machine's configuration with the cluster's settings, and publishes the result.
/// Callers also use it to change the cluster's settings.
pub struct Configuration {
    control: Arc<Control>,
    cluster: Arc<Cluster>,
    data_dir: PathBuf,
    machine: Mutex<MachineConfig>,
    effective_settings: watch::Sender<Arc<Settings>>,
    reload_sender: OnceLock<mpsc::Sender<ReloadRequest>>,
}

impl Configuration {
    pub fn new(
        config: Config,
        data_dir: PathBuf,
        control: Arc<Control>,
        cluster: Arc<Cluster>,
    ) -> Self {
        let machine = Mutex::new(MachineConfig {
            effective: config.clone(),
            last_read: config,
            certificate: None,
            rejection_reason: None,
        });
        let this = Self {
            control,
            cluster,
            data_dir,
            machine,
            effective_settings: watch::Sender::default(),
            reload_sender: OnceLock::new(),
        };
        this.change_machine_config(|_| {});
        this
    }

    pub fn current(&self) -> Arc<Settings> {
        Arc::clone(&self.effective_settings.borrow())
    }

    pub fn watch(&self) -> watch::Receiver<Arc<Settings>> {
        self.effective_settings.subscribe()
    }

    /// Changes the machine's configuration, combines it with the cluster's latest settings, and
    /// publishes the result.
    pub fn change_machine_config(&self, change: impl FnOnce(&mut MachineConfig)) {
        // The lock is held until the result is published, so that an older result never replaces a
        // newer result.
        let mut machine = self.machine.lock();
        change(&mut machine);

        let state = self.control.state();
        let settings = compute_settings(
            &machine,
            &state.sections.settings,
            &self.data_dir,
            &self.cluster.identity.name,
        );
        let settings = if state.is_restored_copy() {
            settings.isolated(&self.data_dir)
        } else {
            settings
        };
        self.effective_settings.send_replace(Arc::new(settings));
    }

    /// Creates the queue of reload requests. Call it once: the receivers from later calls never get
    /// a request.
    pub fn reload_requests(&self) -> mpsc::Receiver<ReloadRequest> {
        let (sender, receiver) = mpsc::channel(QUEUED_RELOADS_MAX);
        let _already_set = self.reload_sender.set(sender);
        receiver
    }

    /// Makes the daemon read the configuration again. If this fails with [`NodeError::BadConfig`],
    /// nothing has changed.
    pub async fn reload(&self, scope: ReloadScope) -> Result<Reloaded, NodeError> {
        let (reply_sender, reply) = oneshot::channel();
        let reload_sender = self.reload_sender.get().ok_or(NodeError::Stopping)?;
        reload_sender
            .try_send((scope, reply_sender))
            .map_err(|_full_or_gone| NodeError::Busy)?;

        reply
            .await
            .map_err(|_gone| NodeError::Stopping)?
            .map_err(NodeError::BadConfig)
    }

    /// Whether `name` is this node's own name, or one of its configured host names.
    pub fn is_local_name(&self, name: &str) -> bool {
        let is_match = |local_name: &String| local_name.eq_ignore_ascii_case(name);
        let settings = self.current();
        is_match(&self.cluster.identity.name)
            || settings
                .host_names
                .iter()
                .chain(&settings.cluster_names)
                .any(is_match)
            || settings
                .web
                .host()
                .is_some_and(|host| host.eq_ignore_ascii_case(name))
    }
}

fn advertised_host(config: &Config) -> Option<String> {
    let cluster_names = config.list("cluster_names");
    let is_node_specific = |host: &String| {
        let is_loopback_or_wildcard = host == "localhost"
            || host
                .parse::<IpAddr>()
                .is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified());
        !is_loopback_or_wildcard
            && !cluster_names
                .iter()
                .any(|name| name.eq_ignore_ascii_case(host))
    };

    let host_of = |address: &String| {
        let host_and_port = listen::with_port(address, 0);
        let (host, _port) = host_and_port.rsplit_once(':')?;
        Some(host.trim_matches(['[', ']']).to_owned())
    };
    config
        .advertised_addresses()
        .iter()
        .filter_map(host_of)
        .find(is_node_specific)
}

/// Computes the effective settings from the machine's configuration and the cluster's settings.
fn compute_settings(
    machine: &MachineConfig,
    cluster_settings: &settings::Settings,
    data_dir: &Path,
    node_name: &str,
) -> Settings {
    let config = machine.effective.with_cluster_settings(cluster_settings);
    let vendor_server = |key, url: String| {
        // A URL in the machine's own file may contain a secret, which the cluster's admins must not
        // learn. For such a URL, ignore a cluster-wide proxy or CA setting that could intercept the
        // secret.
        let is_from_machine_file = !config.is_set_by_cluster(key);
        let is_ignored = |proxy_or_ca_key: &&str| {
            is_from_machine_file
                && config.is_set_by_cluster(proxy_or_ca_key)
                && secrets::could_reveal_secret(proxy_or_ca_key, &url)
        };
        let ignored_setting = secrets::CONNECTION_SETTINGS.into_iter().find(is_ignored);
        let unless_ignored = |proxy_or_ca_key| {
            if ignored_setting == Some(proxy_or_ca_key) {
                None
            } else {
                config.non_empty_value(proxy_or_ca_key)
            }
        };

        VendorServer {
            proxy: unless_ignored("update_proxy"),
            ca_certificates: unless_ignored("update_ca"),
            ignored_setting,
            url,
        }
    };

    let last_read = machine.last_read.with_cluster_settings(cluster_settings);
    let entries = config
        .rows()
        .zip(last_read.rows())
        .map(|(row, last_read_row)| ConfigEntry {
            key: row.key.to_owned(),
            value: format_for_display(row.value),
            source: row.source.to_string(),
            pending: (last_read_row.value != row.value)
                .then(|| format_for_display(last_read_row.value)),
            live: row.is_reloadable,
            help: row.help.to_owned(),
        });

    // A relative `backup_dir` is resolved against the data directory if it comes from the cluster's
    // settings. If it comes from the machine's file, it is resolved against the working directory,
    // for backward compatibility.
    let base_dir = if config.is_set_by_cluster("backup_dir") {
        data_dir
    } else {
        Path::new("")
    };
    let local_backups = if config.uses_default_backup_dir() {
        config.backup_schedule(data_dir.join(DEFAULT_BACKUP_DIR))
    } else {
        config.explicit_backup_schedule().map(|schedule| Schedule {
            dir: base_dir.join(schedule.dir),
            ..schedule
        })
    };

    let hub = hub::HubSettings::from_config(&config, |url| vendor_server("hub_url", url));
    let support =
        SupportSettings::from_config(&config, &hub, |url| vendor_server("support_url", url));

    Settings {
        host_names: config.certificate_names(),
        cluster_names: config.list("cluster_names"),
        advertised_host: advertised_host(&config),
        outbound_allowlist: config.outbound_allowlist(),
        outbound: Arc::new(calls::OutboundConnector::from_config(&config)),
        import_dir: config.import_dir(),
        change_log_bytes_max: config.change_log_bytes_max(),
        cors_origins: config.cors_origins(),
        web: web::WebSettings::from_config(&config),
        token_bytes_per_hour: config.token_bytes_per_hour(),
        local_backups,
        backup_interval: config
            .backup_schedule(())
            .map(|schedule| schedule.interval)
            .unwrap_or_default(),
        backup_increment_interval: config.backup_increment_interval(),
        backup_space_limit: config.backup_space(),
        s3_backups: s3::S3Folder::from_config(&config, cluster_settings)
            .and_then(|folder| config.backup_schedule(folder)),
        backup_keys: config
            .list("backup_key")
            .iter()
            .filter_map(|key| key.parse().ok())
            .collect(),
        backup_excluded_buckets: config.list("backup_without").into_iter().collect(),
        mail: MailOptions::from_config(&config, cluster_settings.get(MAIL_PASSWORD), node_name),
        support,
        hub,
        release_server: config
            .update_url()
            .map(|url| vendor_server("update_url", url)),
        release_keys: config.list("update_keys"),
        allows_unsigned_apps: config
            .non_empty_value("app_unsigned")
            .is_some_and(|value| value == "true"),
        snmp_socket: config.non_empty_value("snmp_master").map(Into::into),
        sign_on: sign_on::SignOnOptions::from_config(&config, cluster_settings),
        syslog: syslog_server(&config),
        config: entries.collect(),
        certificate: machine.certificate.clone(),
        rejection_reason: machine.rejection_reason.clone(),
        after_promotion: None,
    }
}

/// The cluster's settings, and whether the cluster is a restored copy. The effective settings are
/// recomputed when either changes.
type SettingsInputs = (Shared<ringfort_proto::control::settings::Settings>, bool);

/// The background task that publishes new effective settings whenever the cluster's settings
/// change.
impl Worker<Option<SettingsInputs>> for Configuration {
    const NAME: &str = "settings";
    const STOP: Stop = Stop::Never;

    async fn work(self: &Arc<Self>, last_inputs: &mut Option<SettingsInputs>) -> Wake {
        let state = self.control.state();
        let inputs = (state.sections.settings.clone(), state.is_restored_copy());
        if last_inputs.as_ref() == Some(&inputs) {
            return Wake::ControlChange;
        }
        self.change_machine_config(|_| {});

        let data_dir = self.data_dir.clone();
        let support_key = inputs
            .0
            .get("support_key")
            .map(|support_key| support_key.reveal().to_owned());
        let save_result = worker::run_blocking("saving the vendor's key", move || {
            support::save_key(&data_dir, support_key.as_deref())
        });
        if let Err(error) = save_result.await {
            tracing::warn!(%error, "a rescue console would not know the vendor's key");
            worker::record_error(&error);
        }
        *last_inputs = Some(inputs);
        Wake::ControlChange
    }
}

fn syslog_server(config: &Config) -> Option<SyslogServer> {
    config
        .non_empty_value("syslog_url")
        .map(|url| SyslogServer {
            url,
            authorities: config.non_empty_value("syslog_ca"),
            uses_newline_framing: config
                .non_empty_value("syslog_framing")
                .is_some_and(|value| value == "lines"),
            resend_from_seq: config
                .non_empty_value("syslog_resend_from")
                .and_then(|value| value.parse().ok()),
        })
}
