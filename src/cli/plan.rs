//! `ringfort plan` shows, creates, starts or cancels a plan. A plan is a proposed reassignment of
//! data partitions to machines, for example after a machine joins or leaves. A plan is first
//! staged, and stays pending until it is committed, which starts the reassignment.

use clap::Subcommand;
use hyper::Method;

use crate::client::Client;
use crate::output;
use crate::output::CommandResult;
use crate::table::{format_field, print_pairs, print_tuple_table};
use ringfort_api::ring::{CommitPlanRequest, CommitPlanResponse};
use ringfort_cluster::plan::{Margins, PlansView};
use ringfort_proto::control::members::LayoutCommit;

/// The subcommands of `ringfort plan`.
#[derive(Subcommand, Debug)]
pub enum PlanCommand {
    /// Show the pending plan, and what it would change
    Show,
    /// Create a pending plan that spreads the data over all machines; unlike an automatic plan, it
    /// also uses both machines of a two-machine cluster
    Stage,
    /// Start the plan with this number
    Commit {
        /// The number that `ringfort plan show` prints
        number: u64,
        /// Start the plan even if it loses data that was stored only on removed machines
        #[arg(long)]
        accept_loss: bool,
    },
    /// Cancel the pending plan; machines that were to leave under the plan remain in the cluster
    Clear,
}

pub async fn run(client: &Client, command: &PlanCommand, as_json: bool) -> CommandResult {
    match command {
        PlanCommand::Show => {
            client
                .get_and_print("/v1/plan", as_json, print_plan)
                .await?
        }
        PlanCommand::Stage => output::print_response(
            &client.request(Method::POST, "/v1/plan").await?,
            as_json,
            print_plan,
        )?,
        PlanCommand::Commit {
            number,
            accept_loss,
        } => commit(client, *number, *accept_loss, as_json).await?,
        PlanCommand::Clear => {
            client.delete("/v1/plan").await?;
            output::note("nothing is staged");
        }
    }
    Ok(())
}

/// Commits a plan. `accept_loss` allows the plan to lose data that was stored only on removed
/// machines. The API needs the ids of those machines, so they are fetched first.
async fn commit(
    client: &Client,
    plan_number: u64,
    accept_loss: bool,
    as_json: bool,
) -> CommandResult {
    let removed_nodes = if accept_loss {
        client.get::<PlansView>("/v1/plan").await?.removed
    } else {
        Vec::new()
    };

    let request = CommitPlanRequest {
        version: plan_number,
        accept_loss: removed_nodes.into_iter().collect(),
    };
    let response = client.post("/v1/plan/commit", &request).await?;
    output::print_response(&response, as_json, |response: CommitPlanResponse| {
        output::note(format_args!(
            "plan {} has begun; `ringfort ring` shows how far it is",
            response.plan_version
        ));
    })
}

fn print_plan(
    PlansView {
        commit: commit_mode,
        removed: removed_nodes,
        plan,
    }: PlansView,
) {
    if !removed_nodes.is_empty() {
        output::note(format_args!(
            "removed and still in some list: machine {}",
            format_field(removed_nodes).replace(',', ", machine ")
        ));
    }

    let Some(plan) = plan else {
        let auto_commit_note = if commit_mode == LayoutCommit::Auto {
            "; plans commit themselves here"
        } else {
            ""
        };
        return output::note(format_args!("nothing is staged{auto_commit_note}"));
    };

    let describe_fault_tolerance = |margins: Margins| {
        format!(
            "{} machines, {} zones",
            format_field(margins.machines),
            format_field(margins.zones)
        )
    };
    print_pairs(&[
        ("plan", plan.version.to_string()),
        ("to be copied", format!("{} partitions", plan.moves.len())),
        (
            "at least",
            format!(
                "{} bytes, {} s",
                format_field(plan.bytes),
                format_field(plan.seconds)
            ),
        ),
        ("may be lost now", describe_fault_tolerance(plan.before)),
        (
            "may be lost meanwhile",
            describe_fault_tolerance(plan.during),
        ),
        ("may be lost then", describe_fault_tolerance(plan.after)),
    ]);

    let columns = ["ID", "NAME", "NOW", "THEN", "GAINS", "LOSES"];
    print_tuple_table(plan.nodes, &columns, |node| {
        (
            node.id,
            node.name,
            node.before,
            node.after,
            node.gains,
            node.loses,
        )
    });

    output::note(format_args!(
        "`ringfort plan commit {}` begins it",
        plan.version
    ));
}
