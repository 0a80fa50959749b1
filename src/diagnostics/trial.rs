//! Tests whether a group of related settings, such as those for mail or backups, works. Each
//! machine runs the test with its own effective settings.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::contacts::{Contacts, ProbeError};
use crate::notifications::mail::SendError;
use crate::notifications::mail::outbox::Outbox;
use crate::notifications::mail::relay::Relay;
use crate::notifications::snmp::{self, SnmpdError};
use crate::notifications::syslog;
use crate::notifications::syslog::transport::SyslogError;
use ringfort_admin::access::session::sign_on::{SignOn, SignOnTestError};
use ringfort_backup::Backups;
use ringfort_backup::s3::S3Backups;
use ringfort_backup::s3::trial::S3TestError;
use ringfort_backup::view::DirectoryTestError;
use ringfort_base::sort;
use ringfort_config::shared;
use ringfort_proto::access::audit::record::AuditAction;
use ringfort_proto::diagnostics::diagnosis::DiagnosisQuery;
use ringfort_proto::refusal::Reason;
use ringfort_runtime::addresses::Addresses;
use ringfort_runtime::app_alarms::AppAlarms;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::cluster::Cluster;
use ringfort_runtime::control::Control;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::hub::HubError;
use ringfort_runtime::settings::calls::IsolatedCopyError;
use ringfort_runtime::settings::{Configuration, ReloadScope, Settings};
use ringfort_runtime::vendor::VendorServer;
use ringfort_runtime::vendor::error::VendorError;
use ringfort_runtime::{Runtime, worker};

/// The timeout of one machine's test. It is short because a person is waiting.
const TEST_TIMEOUT: Duration = Duration::from_secs(25);
/// The timeout for a peer's response. It exceeds `TEST_TIMEOUT`, so that the peer can report that
/// its test timed out.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of testing a group of settings on one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Trial {
    /// The machine's name.
    pub machine: String,
    pub ok: bool,
    /// What worked, or why the test failed.
    pub text: String,
}

/// Why the test of a group of settings failed.
#[derive(Debug, thiserror::Error)]
enum SettingsTestError {
    #[error("no result within {} s", TEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("`{key}` is not set")]
    NotSet { key: &'static str },
    #[error("`{key}` needs a relay, and `mail_server` is not set")]
    NoMailRelay { key: &'static str },
    #[error("neither `support_url` nor `support_mail` is set")]
    NoSupportAddress,
    #[error("automatic backups are off; `backup_dir` turns them on")]
    BackupsOff,
    #[error("it serves no HTTPS; set `listen` to https://0.0.0.0:7480")]
    NoHttps,
    #[error("its certificate lacks {name}")]
    CertificateLacksName { name: String },
    #[error("`mail_alarms` names `{name}`, which is no alarm of the app")]
    UnknownAlarm { name: String },
    #[error("`import_dir` cannot be read: {0}")]
    ImportDir(#[source] io::Error),
    #[error("{reason}")]
    WebUrls { reason: &'static str },
    /// The listener for the app's pages cannot bind its port.
    #[error("{problem}")]
    WebPort { problem: String },
    #[error(transparent)]
    WebListenerGone(#[from] watch::error::RecvError),
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The cluster is a copy restored from a backup, and may not connect to external servers.
    #[error(transparent)]
    OutboundDisabled(#[from] IsolatedCopyError),
    #[error(transparent)]
    S3(#[from] S3TestError),
    #[error(transparent)]
    BackupDir(#[from] DirectoryTestError),
    #[error(transparent)]
    Mail(#[from] SendError),
    #[error(transparent)]
    Hub(#[from] HubError),
    #[error(transparent)]
    Vendor(#[from] VendorError),
    #[error(transparent)]
    Snmp(#[from] SnmpdError),
    #[error(transparent)]
    Syslog(#[from] SyslogError),
    #[error(transparent)]
    SignOn(#[from] SignOnTestError),
    #[error(transparent)]
    OutboundProbe(#[from] ProbeError),
}

/// Tests groups of settings, such as those for mail or backups.
pub struct SettingsTester {
    addresses: Arc<Addresses>,
    cluster: Arc<Cluster>,
    configuration: Arc<Configuration>,
    control: Arc<Control>,
    outbox: Arc<Outbox>,
    backups: Arc<Backups>,
    s3_backups: Arc<S3Backups>,
    sign_on: Arc<SignOn>,
    outbound_endpoints: Arc<Contacts>,
    app_alarms: Arc<dyn AppAlarms>,
}

impl SettingsTester {
    pub fn new(
        runtime: &Runtime,
        outbox: Arc<Outbox>,
        backups: Arc<Backups>,
        s3_backups: Arc<S3Backups>,
        sign_on: Arc<SignOn>,
        outbound_endpoints: Arc<Contacts>,
        app_alarms: Arc<dyn AppAlarms>,
    ) -> Self {
        Self {
            addresses: runtime.addresses.clone(),
            cluster: runtime.cluster.clone(),
            configuration: runtime.configuration.clone(),
            control: runtime.control.clone(),
            outbox,
            backups,
            s3_backups,
            sign_on,
            outbound_endpoints,
            app_alarms,
        }
    }

    /// Tests a group of settings on every machine, and sorts the results by machine name.
    /// `group_or_key` is the group's name or one of its keys. Fails if there is no such group.
    pub async fn test_on_all_machines(
        &self,
        caller: &Caller,
        group_or_key: &str,
    ) -> Result<Vec<Trial>, NodeError> {
        // The two proxy settings belong to the group `guards`, but they are tested with the group
        // `calls` (outbound connections).
        let group_or_key = if ["call_proxy", "call_direct"].contains(&group_or_key) {
            "calls"
        } else {
            group_or_key
        };
        let group = shared::find_group(group_or_key)
            .ok_or_else(|| Reason::NotFound.because(shared::not_shared_message(group_or_key)))?;

        // Writing to the audit log needs a Raft majority. Without a majority, skip the audit entry
        // and run the test anyway.
        if self.control.raft.catch_up().await.is_ok() {
            self.control
                .record_audit(
                    caller,
                    AuditAction::Inspect,
                    format!("tests the settings for {}", group.name),
                )
                .await?;
        }

        let request = DiagnosisQuery::TestSettings(group.name.to_owned());
        let (mut results, unanswered) = self
            .cluster
            .query_all(request, PEER_TIMEOUT, self.test_locally(group.name))
            .await;
        results.extend(unanswered.into_iter().map(|peer| Trial {
            machine: peer.machine,
            ok: false,
            text: peer.why,
        }));
        sort::by(&mut results, |left, right| left.machine.cmp(&right.machine));
        Ok(results)
    }

    /// Tests a group of settings on this machine.
    pub async fn test_locally(&self, group: &str) -> Trial {
        // Fetch the cluster-wide settings, because another machine may have just changed them. Then
        // apply a no-op configuration change, which recomputes this machine's effective settings.
        self.control.catch_up_if_possible().await;
        self.configuration.change_machine_config(|_| {});

        let result = tokio::time::timeout(
            TEST_TIMEOUT,
            Box::pin(self.test_group(&self.configuration.current(), group)),
        )
        .await
        .unwrap_or(Err(SettingsTestError::Timeout));

        Trial {
            machine: self.cluster.identity.name.clone(),
            ok: result.is_ok(),
            text: result.unwrap_or_else(|error| error.to_string()),
        }
    }

    /// Checks that this machine's certificate covers all names in the setting `cluster_names`.
    async fn test_cluster_names(&self) -> Result<String, SettingsTestError> {
        // The names may have just changed. If the cluster issues its own certificate, reload it
        // first so that it has the new names.
        if self
            .configuration
            .current()
            .certificate
            .as_ref()
            .is_some_and(|certificate| certificate.is_own())
        {
            self.configuration.reload(ReloadScope::Certificate).await?;
        }

        let settings = self.configuration.current();
        let certificate = settings
            .certificate
            .as_ref()
            .ok_or(SettingsTestError::NoHttps)?;
        let covers_name = |certificate_name: &str, name: &str| match (
            name.parse::<IpAddr>(),
            certificate_name.strip_prefix("*."),
        ) {
            (Ok(address), _) => certificate_name.parse() == Ok(address),
            (Err(_), Some(domain)) => name
                .split_once('.')
                .is_some_and(|(_, parent_domain)| parent_domain.eq_ignore_ascii_case(domain)),
            (Err(_), None) => certificate_name.eq_ignore_ascii_case(name),
        };

        match settings.cluster_names.iter().find(|name| {
            !certificate
                .names
                .iter()
                .any(|certificate_name| covers_name(certificate_name, name))
        }) {
            Some(name) => Err(SettingsTestError::CertificateLacksName { name: name.clone() }),
            None => Ok(format!(
                "its certificate has {}",
                settings.cluster_names.join(", ")
            )),
        }
    }

    /// Checks that this machine listens on the port that serves the deployed app's web pages.
    async fn test_web(&self, settings: &Settings) -> Result<String, SettingsTestError> {
        settings
            .web
            .check_urls()
            .map_err(|reason| SettingsTestError::WebUrls { reason })?;

        // Wait for the listener, because the port setting may have just changed.
        let mut listener_state = self.addresses.web_listeners.subscribe();
        let bind_error = listener_state
            .wait_for(|listener| listener.port == settings.web.port)
            .await
            .map(|listener| listener.bind_error.clone());
        if let Some(problem) = bind_error? {
            return Err(SettingsTestError::WebPort { problem });
        }
        Ok(format!(
            "it listens for the app's pages at {}",
            require_setting("web_port", self.addresses.web_url())?
        ))
    }

    async fn test_group(
        &self,
        settings: &Settings,
        group: &str,
    ) -> Result<String, SettingsTestError> {
        let calls_external_server = [
            "s3", "mail", "support", "hub", "updates", "snmp", "syslog", "calls",
        ]
        .contains(&group);
        if calls_external_server || (group == "backups" && settings.local_backups.is_none()) {
            settings.outbound.check_allowed()?;
        }

        match group {
            "s3" => Ok(self.s3_backups.test().await?),
            "backups" if settings.local_backups.is_none() && settings.s3_backups.is_some() => {
                Ok(self.s3_backups.test().await?)
            }
            "backups" => {
                let backups = settings
                    .local_backups
                    .clone()
                    .ok_or(SettingsTestError::BackupsOff)?;
                Ok(self.backups.test_directory(backups).await?)
            }
            "mail" => self.test_mail(settings).await,
            "support" => test_support(settings).await,
            // The hub is the vendor's monitoring server. If it is reached by mail, a successful
            // test proves that the SMTP login works. Clear the outbox's failures then, so that
            // paused mail is sent again.
            "hub" if settings.hub.mail_to.is_some() => test_hub(settings)
                .await
                .inspect(|_| self.outbox.clear_failures()),
            "hub" => test_hub(settings).await,
            "updates" => {
                let vendor = require_setting("update_url", settings.release_server.clone())?;
                probe_vendor(vendor, VendorServer::probe_release_list).await
            }
            "snmp" => {
                let snmp_socket = require_setting("snmp_master", settings.snmp_socket.as_ref())?;
                Ok(snmp::test_snmpd(snmp_socket).await?)
            }
            "syslog" => {
                let server = require_setting("syslog_url", settings.syslog.as_ref())?;
                Ok(syslog::test_server(server, &self.cluster.identity.name).await?)
            }
            "oidc" => Ok(self.sign_on.test_settings().await?),
            "calls" => Ok(self.outbound_endpoints.probe_all(settings).await?),
            "address" if settings.cluster_names.is_empty() => Err(SettingsTestError::NotSet {
                key: "cluster_names",
            }),
            "address" => self.test_cluster_names().await,
            "web" => self.test_web(settings).await,
            "cors" => Ok(format!(
                "it allows web pages of {}",
                format_list(&settings.cors_origins)
            )),
            _ => test_job_access(settings).await,
        }
    }

    async fn test_mail(&self, settings: &Settings) -> Result<String, SettingsTestError> {
        let mail = require_setting("mail_server", settings.mail.as_ref())?;

        let mut alarm_names = mail
            .alarm_recipients
            .iter()
            .filter_map(|recipient_rule| Some(recipient_rule.split_once('=')?.0.trim()));
        if let Some(name) =
            alarm_names.find(|name| *name != "*" && self.app_alarms.is_undeclared(name))
        {
            return Err(SettingsTestError::UnknownAlarm {
                name: name.to_owned(),
            });
        }
        Ok(self
            .outbox
            .send_test_mail(mail, &self.cluster.identity.name)
            .await?)
    }
}

/// Checks that `import_dir` is readable. Returns a description of the hosts that jobs may call and
/// the files that they may import.
async fn test_job_access(settings: &Settings) -> Result<String, SettingsTestError> {
    let dir = settings.import_dir.clone();
    let check_readable = move || {
        Ok(dir
            .map(|dir| std::fs::read_dir(&dir).map(|_| dir))
            .transpose())
    };
    let dir = worker::run_blocking("trying a setting", check_readable)
        .await?
        .map_err(SettingsTestError::ImportDir)?;

    let importable_files = dir.map_or_else(
        || "no files".to_owned(),
        |dir| format!("files in {}", dir.display()),
    );
    let other_hosts = if settings.outbound_allowlist.is_empty() {
        "no other".to_owned()
    } else {
        format_list(&settings.outbound_allowlist)
    };
    Ok(format!(
        "jobs may call this machine and {other_hosts}, and may import {importable_files}"
    ))
}

/// Returns the value of the setting `key`, or an error if it is not set.
fn require_setting<T>(key: &'static str, value: Option<T>) -> Result<T, SettingsTestError> {
    value.ok_or(SettingsTestError::NotSet { key })
}

fn format_list(items: &[String]) -> String {
    if items.is_empty() {
        "nothing".to_owned()
    } else {
        items.join(", ")
    }
}

/// Tests the destination of support bundles without sending anything. Otherwise the vendor would
/// get test messages from every machine of every customer.
async fn test_support(settings: &Settings) -> Result<String, SettingsTestError> {
    if let Some(vendor) = settings.support.upload_server.clone() {
        return probe_vendor(vendor, VendorServer::probe_upload_url).await;
    }
    let recipients = settings.support.mail_recipients.clone();
    if recipients.is_empty() {
        return Err(SettingsTestError::NoSupportAddress);
    }
    test_recipients(settings, "support_mail", recipients).await
}

/// Tests the setting `hub_url`: the URL or mail address of the hub, the vendor's monitoring server.
async fn test_hub(settings: &Settings) -> Result<String, SettingsTestError> {
    if let Some(client) = settings.hub.client.clone() {
        return Ok(worker::run_blocking("trying a setting", move || Ok(client.probe())).await??);
    }
    let recipient = require_setting("hub_url", settings.hub.mail_to.clone())?;
    test_recipients(settings, "hub_url", vec![recipient]).await
}

/// Checks that the mail relay accepts `recipients`, which come from the setting `key`.
async fn test_recipients(
    settings: &Settings,
    key: &'static str,
    recipients: Vec<String>,
) -> Result<String, SettingsTestError> {
    let mail = settings
        .mail
        .as_ref()
        .ok_or(SettingsTestError::NoMailRelay { key })?;

    let success_text = format!(
        "the relay accepts mail for {}; none was sent",
        recipients.join(", ")
    );
    Relay::with_session(mail, TEST_TIMEOUT, move |relay| {
        relay.check_recipients(&recipients)
    })
    .await
    .map_err(SendError::Relay)?;
    Ok(success_text)
}

async fn probe_vendor(
    vendor: VendorServer,
    probe: fn(&VendorServer) -> Result<String, VendorError>,
) -> Result<String, SettingsTestError> {
    Ok(worker::run_blocking("trying a setting", move || Ok(probe(&vendor))).await??)
}
