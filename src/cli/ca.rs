//! `ringfort ca`: manages the cluster's certificate authority (CA). It prints or fetches the CA
//! certificate, which clients need to verify the nodes. It also replaces the CA.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use hyper::Method;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;

use crate::client::{Client, Target};
use crate::output::{CommandResult, Failure};
use crate::trust::Trust;
use crate::{GlobalOptions, connect, output, trust};
use ringfort_admin::access::trust::AuthorityStatus;
use ringfort_base::exit::Exit;
use ringfort_base::file::Privacy;
use ringfort_base::user_file;
use ringfort_config::Config;
use ringfort_proto::control::trust::TrustStep;
use ringfort_runtime::certificate;
use ringfort_store::identity::replacement;

/// `ringfort ca`.
#[derive(Args, Debug)]
pub struct CaArguments {
    #[command(subcommand)]
    command: Option<CaCommand>,
    #[command(flatten)]
    show: ShowArguments,
}

/// The subcommands of `ringfort ca`.
#[derive(Subcommand, Debug)]
pub enum CaCommand {
    /// Print the CA certificate (the default subcommand)
    Show(ShowArguments),
    /// Fetch the CA certificate from another machine, and check its fingerprint
    Fetch(FetchArguments),
    /// Show the progress of a CA replacement, and whether the cluster has pinned (recorded) each
    /// machine's public key
    Status,
    /// Replace the CA, step 1: create a new CA; `ringfort ca` then prints both certificates
    Prepare,
    /// Replace the CA, step 2: switch to the new CA. Devices without the new CA certificate can no
    /// longer connect. This cannot be undone
    Switch,
    /// Replace the CA, step 3: stop trusting the old CA
    Finish,
    /// Discard the prepared CA; possible only before the switch
    Cancel,
}

/// The options of `ringfort ca show`.
#[derive(Args, Debug)]
pub struct ShowArguments {
    /// Print the certificate's SHA-256 fingerprint instead of the certificate
    #[arg(long)]
    fingerprint: bool,
    /// During a CA replacement, print only the new certificate
    #[arg(long)]
    new: bool,
}

/// The options of `ringfort ca fetch`. The global `--url` option selects the node to fetch from.
#[derive(Args, Debug)]
pub struct FetchArguments {
    /// The fingerprint that `ringfort ca --fingerprint` prints on the machine to fetch from; during
    /// a CA replacement, give this option once for each CA
    #[arg(long, value_name = "SHA256", required = true)]
    fingerprint: Vec<String>,
    /// The file to write [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// Runs `ringfort ca`.
///
/// # Errors
/// Fails if neither a node nor a data directory is found, or if a fingerprint does not match.
pub async fn ca(arguments: &CaArguments, global: &GlobalOptions, config: &Config) -> CommandResult {
    let connect_to_node = || connect::connect(global, config);
    match &arguments.command {
        None => show(&arguments.show, global, config).await,
        Some(CaCommand::Show(arguments)) => show(arguments, global, config).await,
        Some(CaCommand::Fetch(arguments)) => fetch(arguments, global).await,
        Some(CaCommand::Status) => {
            connect_to_node()?
                .get_and_print("/v1/ca/status", global.json, print_status)
                .await
        }
        Some(CaCommand::Prepare) => {
            run_replacement_step(&connect_to_node()?, TrustStep::Prepare, global.json).await
        }
        Some(CaCommand::Switch) => {
            run_replacement_step(&connect_to_node()?, TrustStep::Switch, global.json).await
        }
        Some(CaCommand::Finish) => {
            run_replacement_step(&connect_to_node()?, TrustStep::Finish, global.json).await
        }
        Some(CaCommand::Cancel) => {
            run_replacement_step(&connect_to_node()?, TrustStep::Cancel, global.json).await
        }
    }
}

async fn run_replacement_step(client: &Client, step: TrustStep, as_json: bool) -> CommandResult {
    let response = client
        .request(Method::POST, &format!("/v1/ca/{}", step.name()))
        .await?;
    output::print_response(&response, as_json, print_status)?;

    let unfinished_message =
        "the step has begun, and each machine does it when it is up; the same command waits again";
    let status: AuthorityStatus = output::parse_response(&response)?;
    if status.waiting_for.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(Exit::TryAgain, unfinished_message))
    }
}

fn print_status(status: AuthorityStatus) {
    let join_names = |names: &[String]| {
        Some(if names.is_empty() {
            "none".to_owned()
        } else {
            names.join(", ")
        })
    };
    let is_pending = |new_fingerprint: &String| {
        *new_fingerprint != status.fingerprint
            && status.step.as_deref() != Some(TrustStep::Cancel.name())
    };

    let rows = [
        ("authority", Some(status.fingerprint.clone())),
        (
            "new authority",
            status.new_fingerprint.clone().filter(is_pending),
        ),
        ("last step", status.step.clone()),
        (
            "waiting for",
            status.step.as_ref().and(join_names(&status.waiting_for)),
        ),
        if status.unpinned.is_empty() {
            ("pinned", Some("all machines".to_owned()))
        } else {
            ("not pinned", join_names(&status.unpinned))
        },
    ];

    output::table(&Vec::from_iter(
        rows.into_iter()
            .filter_map(|(name, value)| Some(vec![name.to_owned(), value?])),
    ));
    status.advice.iter().for_each(output::note);
}

async fn show(arguments: &ShowArguments, global: &GlobalOptions, config: &Config) -> CommandResult {
    let path = if arguments.new {
        "/v1/ca/new"
    } else {
        "/v1/ca"
    };
    let pem = match async { download_pem(&connect::connect(global, config)?, path).await }.await {
        // On the node's own machine, the certificate can be read from disk while the node is down.
        Err(failure)
            if failure.exit == Exit::Unavailable
                && !connect::has_explicit_url(global)
                && !arguments.new =>
        {
            let current_pem =
                std::fs::read_to_string(connect::ca_certificate_path(&config.data_dir()))
                    .map_err(|_io_error| failure)?;
            let second_ca_pem =
                replacement::other_trusted_authority(&config.data_dir().join("identity"));
            current_pem
                + &second_ca_pem
                    .map_err(|error| Failure::new(Exit::Io, error))?
                    .unwrap_or_default()
        }
        result => result?,
    };

    print_certificate(&pem, arguments.fingerprint, global.json)
}

async fn download_pem(client: &Client, path: &str) -> Result<String, Failure> {
    let bytes = client.get_bytes(path).await?;
    String::from_utf8(bytes).map_err(|_utf8_error| invalid_certificate_failure())
}

fn invalid_certificate_failure() -> Failure {
    Failure::bad_data("what the node sent is not a certificate; nothing was written")
}

fn fingerprint_of(pem: &str) -> Result<String, Failure> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(|_pem_error| invalid_certificate_failure())?;
    Ok(certificate::fingerprint(&der))
}

fn print_certificate(pem: &str, only_fingerprint: bool, as_json: bool) -> CommandResult {
    let fingerprint = fingerprint_of(pem)?;
    if as_json {
        output::json(&json!({ "fingerprint": fingerprint, "pem": pem }));
    } else if only_fingerprint {
        output::line(fingerprint);
    } else {
        output::line(pem.trim_end());
    }
    Ok(())
}

async fn fetch(arguments: &FetchArguments, global: &GlobalOptions) -> CommandResult {
    let trust = Trust::from_fingerprint(arguments.fingerprint.first().map_or("", String::as_str))?;
    let url = connect::explicit_url(global)?.ok_or_else(|| {
        Failure::usage("name the node: `--url https://HOST:7480`; nothing was sent")
    })?;
    let target = Target::parse(&url)?;
    if !matches!(target, Target::Tls(..)) {
        return Err(Failure::usage(
            "a fingerprint is checked over https:// only; nothing was sent",
        ));
    }

    // Send no API token, because this is the first contact with the node.
    let pem = download_pem(&Client::new(target, None).with_trust(trust), "/v1/ca").await?;
    let pem = select_by_fingerprint(&pem, &arguments.fingerprint)?;

    match arguments
        .output
        .as_deref()
        .filter(|path| !user_file::is_stdout(path))
    {
        None => print_certificate(&pem, false, global.json),
        Some(path) => write_pem_file(path, &pem),
    }
}

/// Returns only the certificates whose fingerprints the user gave.
///
/// During a CA replacement, the node sends the old and the new CA certificate. The new one needs
/// its own fingerprint, because a connection that was verified against the old CA proves nothing if
/// the old CA's key was stolen.
fn select_by_fingerprint(received_pem: &str, fingerprints: &[String]) -> Result<String, Failure> {
    let certificates: Vec<&str> = received_pem
        .split_inclusive("-----END CERTIFICATE-----\n")
        .filter(|pem| pem.matches("-----BEGIN").count() == 1)
        .collect();

    let find_certificate = |fingerprint: &String| {
        let matching_pem = trust::parse_fingerprint(fingerprint).and_then(|fingerprint| {
            certificates
                .iter()
                .copied()
                .find(|pem| replacement::certificate_sha256(pem) == Some(fingerprint))
        });
        matching_pem.ok_or_else(|| {
            Failure::new(
                Exit::Denied,
                format!("the node sent another authority than {fingerprint}; nothing was written"),
            )
        })
    };

    if certificates.len() > fingerprints.len() {
        output::note(
            "the authority is being replaced; to get both, add a second --fingerprint from `ringfort ca status`",
        );
    }
    fingerprints.iter().map(find_certificate).collect()
}

fn write_pem_file(path: &Path, pem: &str) -> CommandResult {
    user_file::write(path, pem.as_bytes(), Privacy::Public)
        .map_err(|error| Failure::io(path.display(), &error))?;
    output::note(format_args!(
        "written to {0}; use it with --ca {0} or RINGFORT_CA={0}",
        path.display()
    ));
    Ok(())
}
