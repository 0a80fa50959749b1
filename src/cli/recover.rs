//! `ringfort recover control` is for a cluster that has permanently lost a majority of the voters
//! in its Raft group, which replicates membership and settings. It lets one surviving node continue
//! as the only voter.

use clap::{Args, Subcommand};

use crate::output::{CommandResult, Failure};
use crate::place::RunArguments;
use crate::{output, prompt};
use ringfort_base::exit::Exit;
use ringfort_diagnostics::doctor::offline;
use ringfort_diagnostics::doctor::offline::OfflineError;
use ringfort_diagnostics::recover;
use ringfort_diagnostics::recover::{RecoveryOutcome, Survey};

/// `ringfort recover`.
#[derive(Subcommand, Debug)]
pub enum RecoverCommand {
    /// Make settings changeable again, after most of the machines that vote on them are permanently
    /// lost
    Control(RecoverArguments),
}

/// `ringfort recover control`.
#[derive(Args, Debug)]
pub struct RecoverArguments {
    /// The options that locate the node
    #[command(flatten)]
    place: RunArguments,
    /// Perform the recovery; without this option, only show what would be lost. First stop Ringfort
    /// on this machine
    #[arg(long)]
    accept_loss: bool,
}

/// Runs `ringfort recover`.
///
/// # Errors
/// The exit status is 77 if the command only showed what would be lost, and 69 if the recovery is
/// refused on this node. Other statuses mean that the recovery could not run.
pub async fn recover(command: &RecoverCommand, as_json: bool) -> CommandResult {
    let RecoverCommand::Control(RecoverArguments { place, accept_loss }) = command;
    let data_dir = place.load_config_for_writing()?.data_dir();
    let to_failure = |error| match error {
        OfflineError::InUse => Failure::new(
            Exit::TryAgain,
            "the node is running; stop it first; nothing was changed",
        ),
        OfflineError::Failed(message) => {
            Failure::new(Exit::Io, format!("{message}; nothing was changed"))
        }
    };

    let needs_confirmation = *accept_loss && prompt::is_interactive();
    let mut outcome = recover::recover(&data_dir, *accept_loss && !needs_confirmation)
        .await
        .map_err(to_failure)?;
    if needs_confirmation && let RecoveryOutcome::Surveyed(survey) = &outcome {
        print_survey(survey, "will be given up", false);
        prompt::confirm(
            "After this, never start any of the lost machines again.",
            offline::CONFIRMATION_PHRASE,
        )?;
        outcome = recover::recover(&data_dir, true)
            .await
            .map_err(to_failure)?;
    }

    match outcome {
        RecoveryOutcome::Refused(reason) => Err(Failure::new(
            Exit::Unavailable,
            format!("{reason}; nothing was changed"),
        )),
        RecoveryOutcome::CompletedInterrupted => {
            output::note("an earlier recovery had not come to its end; it has now; start the node");
            Ok(())
        }
        RecoveryOutcome::Surveyed(survey) => {
            print_survey(&survey, "would be given up", as_json);
            let advice = if survey.lost.is_empty() {
                "nothing was changed. To give this up, run this command again with --accept-loss"
            } else {
                "nothing was changed. If these machines still run and only have new addresses, start this machine and run \
                 `ringfort members find ADDRESS...`. Only if they are lost for ever, run this command again with \
                 --accept-loss"
            };
            Err(Failure::new(Exit::Denied, advice))
        }
        RecoveryOutcome::Recovered(survey) => {
            print_survey(&survey, "given up", as_json);
            let generation = survey.generation.saturating_add(1);
            let remove_commands: Vec<String> = survey
                .lost
                .iter()
                .map(|node| format!("ringfort remove {node} --accept-loss"))
                .collect();
            output::note(format_args!(
                "settings can be changed again, by this machine alone (generation {generation}); the old state is kept as \
                 {}\nnow start this machine",
                survey.kept_as.as_deref().unwrap_or("?"),
            ));
            if !remove_commands.is_empty() {
                output::note(format_args!(
                    "then remove the lost machines, and with them the data that only they had: {}\n\
                     then add new machines with `ringfort invite`",
                    remove_commands.join("; "),
                ));
            }
            Ok(())
        }
    }
}

/// Prints the state of the Raft voters, and under `heading` what the recovery gives up.
fn print_survey(survey: &Survey, heading: &str, as_json: bool) {
    if as_json {
        output::json(&serde_json::to_value(survey).unwrap_or_default());
        return;
    }

    output::line(format_args!(
        "node {} of cluster {}, generation {}; its voters:",
        survey.node, survey.cluster, survey.generation
    ));
    let row = |voter: &recover::VoterView| {
        vec![
            voter.id.to_string(),
            voter.name.clone(),
            voter.found.clone(),
        ]
    };
    output::table(&survey.voters.iter().map(row).collect::<Vec<_>>());

    output::line(format_args!("{heading}:"));
    for item in &survey.given_up {
        output::line(format_args!("- {item}"));
    }
}
