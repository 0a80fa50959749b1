//! Reloads the configuration on SIGHUP or `ringfort config reload`. A reload first reads and
//! validates everything. If anything is invalid, the old configuration stays active.
//!
//! This module also renews a TLS certificate that the node has issued itself, when the certificate
//! nears its expiry or the node's addresses change.

use std::time::Duration;

use rustls::pki_types::CertificateDer;
use tokio::signal::unix;
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio::time::MissedTickBehavior;

use ringfort_admin::access::certificate;
use ringfort_admin::access::certificate::{
    CertificateError, CertificateFiles, CertificateOptions, ServerCertificate,
};
use ringfort_base::time::WallTime;
use ringfort_cli::place::NodeArguments;
use ringfort_config::{Config, ConfigError};
use ringfort_http::tls::Tls;
use ringfort_node::Node;
use ringfort_runtime::caller::Caller;
use ringfort_runtime::certificate::CertificateView;
use ringfort_runtime::settings::{MachineConfig, ReloadRequest, ReloadScope, Reloaded};

/// How often to check whether the server certificate needs renewal. The interval is short, so that
/// the certificate soon covers a new DHCP address.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Changes the log filter.
pub type SetLogFilter = Box<dyn Fn(&str) + Send + Sync>;

/// Why a configuration or its certificate cannot be applied. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// The sole owner of the active configuration. It also applies the TLS certificate and the log
/// filter that the configuration specifies.
pub struct Reloader {
    node_arguments: NodeArguments,
    active_config: Config,
    /// The configuration as last read. It differs from `active_config` in the settings that need a
    /// restart.
    last_read_config: Config,
    node: Node,
    tls: Option<Tls>,
    /// The description of the served certificate that is published to the rest of the node.
    certificate_view: Option<CertificateView>,
    /// The whole certificate chain that is served.
    served_chain: Vec<CertificateDer<'static>>,
    set_log_filter: SetLogFilter,
}

impl Reloader {
    /// Creates the reloader. If HTTPS is used, also validates or issues the server certificate.
    pub fn start(
        node_arguments: &NodeArguments,
        config: &Config,
        node: &Node,
        set_log_filter: SetLogFilter,
    ) -> Result<Self, ApplyError> {
        let mut reloader = Self {
            node_arguments: node_arguments.clone(),
            active_config: config.clone(),
            last_read_config: config.clone(),
            node: node.clone(),
            tls: None,
            certificate_view: None,
            served_chain: Vec::new(),
            set_log_filter,
        };

        if let Some(server_cert) = reloader
            .certificate_for(config)
            .or_else(|error| reloader.fallback_certificate(&error).map(Some).ok_or(error))?
        {
            reloader
                .served_chain
                .clone_from(&server_cert.certified_key.cert);
            reloader.tls = Some(Tls::new(
                server_cert.certified_key,
                config.tls_record_bytes(),
            )?);
            reloader.certificate_view = Some(server_cert.view);
        }

        reloader
            .warnings()
            .iter()
            .for_each(|warning| tracing::warn!("{warning}"));
        reloader.publish();
        Ok(reloader)
    }

    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Handles SIGHUP and reload requests, and checks the certificate periodically.
    pub async fn run(
        mut self,
        mut sighup: unix::Signal,
        mut requests: mpsc::Receiver<ReloadRequest>,
    ) {
        let mut ticker = tokio::time::interval(CERTIFICATE_CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_error = None;
        let mut settings_receiver = self.node.configuration.watch();
        let mut shared_host_names = settings_receiver.borrow().cluster_names.clone();

        loop {
            tokio::select! {
                Ok(()) = settings_receiver.changed() => {
                    if std::mem::replace(&mut shared_host_names, settings_receiver.borrow().cluster_names.clone()) != shared_host_names {
                        ticker.reset_immediately();
                    }
                }
                received = sighup.recv() => match received {
                    Some(()) => self.reload_on_signal().await,
                    None => return,
                },
                request = requests.recv() => match request {
                    // Ignore a failure to send the reply, because the requester may be gone.
                    Some((scope, reply_sender)) => {
                        let _send_result = reply_sender.send(self.handle_request(scope).map_err(|error| error.to_string()));
                    }
                    None => return,
                },
                _ = ticker.tick() => {
                    let error = self.renew_certificate().err().map(|error| error.to_string());
                    if let Some(reason) = &error && error != last_error {
                        tracing::error!("the server certificate is not renewed: {reason}");
                        self.publish_error(format!("the server certificate is not renewed: {reason}"));
                    }

                    // The previous check failed and this one succeeded. Clear the published error
                    // here, because `renew_certificate` clears it only if the certificate changed.
                    if last_error.is_some() && error.is_none() {
                        self.publish();
                    }
                    last_error = error;
                }
            }
        }
    }

    fn handle_request(&mut self, scope: ReloadScope) -> Result<Reloaded, ApplyError> {
        match scope {
            ReloadScope::All => return self.reload(),
            ReloadScope::Certificate => {
                let server_cert = block_in_place(|| self.certificate_for(&self.active_config))?;
                self.install_certificate(server_cert)?;
                self.node
                    .configuration
                    .change_machine_config(|machine_config| {
                        machine_config
                            .certificate
                            .clone_from(&self.certificate_view)
                    });
            }
            ReloadScope::Check => block_in_place(|| self.check_config_on_disk())?,
        }
        Ok(Reloaded::default())
    }

    /// Checks that a node would start with the configuration on disk.
    fn check_config_on_disk(&self) -> Result<(), ApplyError> {
        if let Some(files) = operator_cert_files(&self.node_arguments.read_config()?)? {
            // Ignore the validity period, because a starting node ignores it too.
            certificate::load_customer_certificate_ignoring_dates(&files)?;
        }
        Ok(())
    }

    fn publish_error(&self, reason: String) {
        self.node
            .configuration
            .change_machine_config(|machine_config| machine_config.rejection_reason = Some(reason));
    }

    /// Reloads everything. May block on the disk.
    fn reload(&mut self) -> Result<Reloaded, ApplyError> {
        let result = block_in_place(|| self.try_reload());
        match &result {
            Ok(reloaded) => tracing::info!(done = ?reloaded, "the configuration was reloaded"),
            Err(error) => {
                tracing::error!(
                    "the configuration was not taken: {error}; what ran before runs on"
                );
                self.publish_error(error.to_string());
            }
        }
        result
    }

    fn try_reload(&mut self) -> Result<Reloaded, ApplyError> {
        let new_config = self.node_arguments.read_config()?;
        let next_active_config = self.active_config.with_reloadable_values_of(&new_config);
        let server_cert = self.certificate_for(&next_active_config)?;
        let certificate_changed = self.install_certificate(server_cert)?;

        // From here on nothing fails.
        let changed_keys = self.active_config.differing_keys(&next_active_config);
        let changes = self.active_config.describe_changes_to(&next_active_config);
        let keys_needing_restart = next_active_config.differing_keys(&new_config);
        (self.set_log_filter)(next_active_config.log_filter());
        self.node
            .disk
            .set_reserve_bytes(next_active_config.disk_reserve());
        (self.active_config, self.last_read_config) = (next_active_config, new_config);
        self.publish();

        let to_strings = |keys: Vec<&str>| keys.into_iter().map(str::to_owned).collect();
        Ok(Reloaded {
            changed: to_strings(changed_keys),
            changes,
            needs_restart: to_strings(keys_needing_restart),
            certificate_changed,
            warnings: self.warnings(),
        })
    }

    /// If the node issued the served certificate, renews it when necessary. Does nothing for a
    /// customer certificate (one that the operator supplies), which is read again only on a reload.
    fn renew_certificate(&mut self) -> Result<(), ApplyError> {
        if self
            .certificate_view
            .as_ref()
            .is_some_and(CertificateView::is_own)
        {
            let server_cert = block_in_place(|| self.certificate_for(&self.active_config))?;
            if self.install_certificate(server_cert)? {
                tracing::info!("the server certificate was renewed");
                self.publish();
            }
        }
        Ok(())
    }

    /// Returns the validated certificate for `config`, or `None` if no listener uses HTTPS. The
    /// operator's certificate files are validated even if no listener uses HTTPS.
    fn certificate_for(&self, config: &Config) -> Result<Option<ServerCertificate>, ApplyError> {
        let shared_host_names = config
            .with_cluster_settings(&self.node.control.state().sections.settings)
            .list("cluster_names");
        let advertised_hosts =
            Vec::from_iter(self.node.configuration.current().advertised_host.clone());
        let extra_names = [
            config.certificate_names(),
            advertised_hosts,
            shared_host_names,
        ]
        .concat();

        let options = CertificateOptions {
            customer_files: operator_cert_files(config)?,
            extra_names,
            listeners: config.listen_addresses(),
        };
        let uses_tls = options.listeners.iter().any(|listen| listen.tls);
        if !uses_tls && options.customer_files.is_none() {
            return Ok(None);
        }

        let server_cert = self.node.certificates.choose_certificate(&options)?;
        Ok(uses_tls.then_some(server_cert))
    }

    /// Reloads after SIGHUP. The outcome is logged, and a successful reload is audited.
    async fn reload_on_signal(&mut self) {
        let Ok(reloaded) = self.reload() else { return };
        if let Err(error) = self
            .node
            .config_reloader
            .audit_reload(&Caller::local(), &reloaded)
            .await
        {
            tracing::error!(%error, "the reload is not in the audit");
        }
    }

    /// Returns a certificate to start with after `certificate_for` has failed with `error`:
    ///
    /// - If the operator supplies a certificate, returns it even if it has expired.
    /// - Otherwise the node has failed to issue its own, for example on a full disk or without the
    ///   CA key. Returns the last issued certificate, if it is still valid.
    fn fallback_certificate(&self, error: &ApplyError) -> Option<ServerCertificate> {
        if let Some(files) = operator_cert_files(&self.active_config).ok()? {
            let server_cert = certificate::load_customer_certificate_ignoring_dates(&files).ok()?;
            tracing::error!("{error}; devices that check it do not connect");
            return Some(server_cert);
        }

        let server_cert = self.node.certificates.last_issued()?;
        tracing::error!(
            "the server certificate is not renewed: {error}; the one of before is shown"
        );
        Some(server_cert)
    }

    /// Makes the TLS listeners present `server_cert`. Returns whether the certificate changed.
    fn install_certificate(
        &mut self,
        server_cert: Option<ServerCertificate>,
    ) -> Result<bool, ApplyError> {
        let (Some(tls), Some(server_cert)) = (&self.tls, server_cert) else {
            return Ok(false);
        };
        // Compare the whole chain, not just the leaf certificate. The only change may be that the
        // operator has added a missing intermediate certificate.
        if self.served_chain == server_cert.certified_key.cert {
            return Ok(false);
        }

        let served_chain = server_cert.certified_key.cert.clone();
        tls.set_certificate(server_cert.certified_key)?;
        self.served_chain = served_chain;
        self.certificate_view = Some(server_cert.view);
        Ok(true)
    }

    fn warnings(&self) -> Vec<String> {
        let expiry_warning = self
            .certificate_view
            .as_ref()
            .and_then(|view| view.expiry_warning(WallTime::now().as_millis()));
        self.last_read_config
            .warnings
            .iter()
            .cloned()
            .chain(expiry_warning)
            .collect()
    }

    /// Publishes the configuration and the certificate to the rest of the node, and clears the last
    /// error.
    fn publish(&self) {
        let effective = self.active_config.clone();
        let last_read = self.last_read_config.clone();
        let certificate = self.certificate_view.clone();
        self.node
            .configuration
            .change_machine_config(|machine_config| {
                *machine_config = MachineConfig {
                    effective,
                    last_read,
                    certificate,
                    rejection_reason: None,
                }
            });
    }
}

/// Returns the files of the certificate that the operator supplies: the files that the
/// configuration names, or else the uploaded files.
fn operator_cert_files(config: &Config) -> Result<Option<CertificateFiles>, ConfigError> {
    let files = config.tls_files()?;
    Ok(files
        .map(|(certificate_path, key_path)| CertificateFiles {
            certificate_path,
            key_path,
        })
        .or_else(|| certificate::uploaded::existing_files(&config.data_dir())))
}
