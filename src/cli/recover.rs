//! `ringfort recover control` recovers the cluster's control plane: the Raft group that replicates
//! membership and settings. The command is needed after a majority of the group's voters are
//! permanently lost. It lets one surviving node continue as the only voter.

use clap::{Args, Subcommand};

use crate::output::{CommandResult, Failure};
use crate::place::NodeArguments;
use crate::{output, prompt};
use ringfort_base::exit::Exit;
use ringfort_diagnostics::doctor::offline;
use ringfort_diagnostics::doctor::offline::OfflineError;
use ringfort_diagnostics::recover;
use ringfort_diagnostics::recover::{RecoveryOutcome, RecoveryPlan};

/// The subcommands of `ringfort recover`.
#[derive(Subcommand, Debug)]
pub enum RecoverCommand {
    /// Recover the control plane (the Raft group) after most of its voters are permanently lost, so
    /// that settings can be changed again
    Control(RecoverArguments),
}

/// The options of `ringfort recover control`.
#[derive(Args, Debug)]
pub struct RecoverArguments {
    /// The options that locate the node
    #[command(flatten)]
    place: NodeArguments,
    /// Perform the recovery; without this option, only show what would be lost. Ringfort must be
    /// stopped on this machine
    #[arg(long)]
    accept_loss: bool,
}

/// Runs `ringfort recover`.
///
/// # Errors
/// The exit status is 77 after a dry run (without `--accept-loss`), and 69 if the recovery is
/// refused on this node. Other statuses mean that the recovery could not run.
pub async fn run(command: &RecoverCommand, as_json: bool) -> CommandResult {
    let RecoverCommand::Control(RecoverArguments {
        place: node_arguments,
        accept_loss,
    }) = command;
    let data_dir = node_arguments.load_config_for_writing()?.data_dir();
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
    if needs_confirmation && let RecoveryOutcome::DryRun(recovery_plan) = &outcome {
        print_recovery_plan(recovery_plan, "will be given up", false);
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
        RecoveryOutcome::CompletedEarlierAttempt => {
            output::note("an earlier recovery had not come to its end; it has now; start the node");
            Ok(())
        }
        RecoveryOutcome::DryRun(recovery_plan) => {
            print_recovery_plan(&recovery_plan, "would be given up", as_json);
            let advice = if recovery_plan.lost_voters.is_empty() {
                "nothing was changed. To give this up, run this command again with --accept-loss"
            } else {
                "nothing was changed. If these machines still run and only have new addresses, start this machine and run \
                 `ringfort members find ADDRESS...`. Only if they are lost for ever, run this command again with \
                 --accept-loss"
            };
            Err(Failure::new(Exit::Denied, advice))
        }
        RecoveryOutcome::Recovered(recovery_plan) => {
            print_recovery_plan(&recovery_plan, "given up", as_json);
            let new_generation = recovery_plan.generation.saturating_add(1);
            let remove_commands: Vec<String> = recovery_plan
                .lost_voters
                .iter()
                .map(|node| format!("ringfort remove {node} --accept-loss"))
                .collect();
            output::note(format_args!(
                "settings can be changed again, by this machine alone (generation {new_generation}); the old state is kept as \
                 {}\nnow start this machine",
                recovery_plan.old_control_path.as_deref().unwrap_or("?"),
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

/// Prints the state of each Raft voter. Then prints `losses_heading`, and a list of what the
/// recovery loses.
fn print_recovery_plan(recovery_plan: &RecoveryPlan, losses_heading: &str, as_json: bool) {
    if as_json {
        output::json(&serde_json::to_value(recovery_plan).unwrap_or_default());
        return;
    }

    output::line(format_args!(
        "node {} of cluster {}, generation {}; its voters:",
        recovery_plan.node, recovery_plan.cluster, recovery_plan.generation
    ));
    let to_row = |voter: &recover::VoterView| {
        vec![
            voter.id.to_string(),
            voter.name.clone(),
            voter.status.clone(),
        ]
    };
    output::table(&recovery_plan.voters.iter().map(to_row).collect::<Vec<_>>());

    output::line(format_args!("{losses_heading}:"));
    for loss in &recovery_plan.losses {
        output::line(format_args!("- {loss}"));
    }
}
