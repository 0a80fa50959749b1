//! `ringfort doctor` checks a node's files and stored data for damage. If the node is running, the
//! command requests the check from the node. If the node is stopped, the command reads the data
//! directory itself.

use std::path::Path;

use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use crate::client::Client;
use crate::output::{CommandResult, Failure, parse_response};
use crate::place::NodeArguments;
use crate::table::format_field;
use crate::{output, prompt};
use ringfort_base::exit::Exit;
use ringfort_diagnostics::doctor::losses::RepairReport;
use ringfort_diagnostics::doctor::offline::OfflineError;
use ringfort_diagnostics::doctor::{CheckVerdict, Examination, offline, repair};

/// `ringfort doctor`.
#[derive(Args, Debug)]
pub struct DoctorArguments {
    /// The options that locate the node
    #[command(flatten)]
    place: NodeArguments,
    /// Repair the damage after confirmation, and list the data that is lost; stop Ringfort on this
    /// machine first
    #[arg(long)]
    accept_loss: bool,
}

/// Runs `ringfort doctor`.
///
/// # Errors
/// Fails with [`Exit::CheckFailed`] if a check failed, or with [`Exit::CheckWarned`] if a check
/// produced a warning. Any other status means that the checks could not run. With `--accept-loss`,
/// the status instead shows whether the repair succeeded.
pub async fn doctor(arguments: &DoctorArguments, as_json: bool) -> CommandResult {
    let config = arguments.place.load_config_for_writing()?;
    let data_dir = config.data_dir();
    if arguments.accept_loss {
        return confirm_and_repair(&data_dir, as_json).await;
    }

    match offline::examine(&data_dir) {
        Ok(examination) => report_checks(&json!(examination), as_json),
        Err(OfflineError::InUse) => {
            let client = Client::for_socket(config.control_socket());
            report_checks(&client.request(Method::GET, "/v1/doctor").await?, as_json)
        }
        Err(OfflineError::Failed(message)) => Err(Failure::new(Exit::Io, message)),
    }
}

fn report_checks(examination_json: &Value, as_json: bool) -> CommandResult {
    output::print_response(
        examination_json,
        as_json,
        |Examination { checks, damaged }| {
            let rows = checks.into_iter().map(|check| {
                vec![
                    format_field(check.verdict).to_uppercase(),
                    check.name,
                    check.detail,
                ]
            });
            output::table(&rows.collect::<Vec<_>>());
            for damaged_key in &damaged {
                output::line(format_args!(
                    "  corrupt: {}/{}: {}",
                    damaged_key.bucket, damaged_key.key, damaged_key.reason
                ));
            }
        },
    )?;

    match parse_response::<Examination>(examination_json)?.verdict() {
        CheckVerdict::Ok => Ok(()),
        CheckVerdict::Warn => Err(Failure::new(Exit::CheckWarned, "")),
        CheckVerdict::Fail => Err(Failure::new(Exit::CheckFailed, "")),
    }
}

async fn confirm_and_repair(data_dir: &Path, as_json: bool) -> CommandResult {
    let to_failure = |error: OfflineError| match error {
        OfflineError::InUse => Failure::new(
            Exit::TryAgain,
            "the node is running; stop it first; nothing was changed",
        ),
        OfflineError::Failed(message) => Failure::new(Exit::Io, message),
    };
    let examination: Examination = offline::examine(data_dir).map_err(to_failure)?;
    if examination.verdict() == CheckVerdict::Ok {
        let notes = vec!["nothing was changed".to_owned()];
        return print_repair_report(
            &RepairReport {
                losses: Vec::new(),
                notes,
            },
            as_json,
        );
    }

    // Print the failures and warnings to standard error. With `--json`, standard output must
    // contain only the repair report.
    for check in examination
        .checks
        .iter()
        .filter(|check| check.verdict != CheckVerdict::Ok)
    {
        output::note(format_args!(
            "{}  {}: {}",
            format_field(check.verdict).to_uppercase(),
            check.name,
            check.detail
        ));
    }
    for damaged_key in &examination.damaged {
        output::note(format_args!(
            "  corrupt: {}/{}: {}",
            damaged_key.bucket, damaged_key.key, damaged_key.reason
        ));
    }
    output::note(
        "\nThe repair keeps all that is readable, and then lists what is lost. A backup may still have that.\n\
         A member of a cluster recovers what the other machines have, even if they have lost data too. In that case\n\
         acknowledged writes may be missing, and deleted values may return.",
    );
    output::note(format_args!(
        "\nTo go on without what cannot be read, type: {}",
        offline::CONFIRMATION_PHRASE
    ));

    prompt::require_confirmation(offline::CONFIRMATION_PHRASE, "standard input")?;

    repair::accept_loss(data_dir, &examination, |report| {
        print_repair_report(report, as_json)
    })
    .await
    .map_err(to_failure)??;
    output::note("the node can be started again");
    Ok(())
}

fn print_repair_report(report: &RepairReport, as_json: bool) -> CommandResult {
    output::print_response(&json!(report), as_json, |RepairReport { losses, notes }| {
        if losses.is_empty() {
            output::line("nothing is lost");
        }
        for loss in &losses {
            output::line(format_args!("lost: {loss}"));
        }
        notes.iter().for_each(output::line);
    })
}
