//! `ringfort task` manages scheduled tasks. `ringfort programs` lists the client programs that send
//! heartbeats, such as the workers that run tasks.

use clap::{ArgGroup, Args, Subcommand};
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, escape, parse_flag_value, with_query};
use crate::definition::{ScheduleArguments, hide_default, replaced_definition_warning};
use crate::output;
use crate::output::{CommandResult, Failure};
use crate::table::{format_field, print_pairs, print_table, text_or_empty};
use ringfort_api::tasks::{Programs, Tasks};
use ringfort_features::task_view::TaskState;
use ringfort_features::task_view::{RunView, TaskView};
use ringfort_features::tasks::ledger::RunsView;
use ringfort_features::tasks::view::ProgramView;
use ringfort_proto::tasks::definition::Document;

#[derive(Subcommand, Debug)]
pub enum TaskCommand {
    /// List all tasks, with their next and last run
    #[command(visible_alias = "list")]
    Ls,
    /// Create a task, or replace its definition
    Create(Box<CreateArguments>),
    /// Show one task
    Show(TaskName),
    /// Change the given options of a task, and keep the others
    Set(Box<SetArguments>),
    /// Show a task's run history, newest first
    Runs {
        #[command(flatten)]
        task: TaskName,
        /// Maximum number of runs to show
        #[arg(long, default_value = "20", value_name = "COUNT")]
        limit: String,
        /// Show older runs; use the position printed at the end of the previous page
        #[arg(long, value_name = "POSITION")]
        before: Option<String>,
    },
    /// Start a run now
    Run(TaskName),
    /// Start no further runs; if `ringfort alone` runs a process for this task, stop that process
    Pause(TaskName),
    /// Resume a paused task
    Resume(TaskName),
    /// Remove a task and its run history
    #[command(visible_alias = "remove")]
    Rm(TaskName),
}

#[derive(Args, Debug)]
pub struct TaskName {
    /// The name of the task
    name: String,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("schedule").required(true).args(["cron", "every", "always"])))]
pub struct CreateArguments {
    #[command(flatten)]
    task: TaskName,
    #[command(flatten)]
    options: TaskOptions,
    /// Run continuously, without a schedule: one worker runs the task until that worker exits
    #[arg(long)]
    always: bool,
    /// Whether each run happens on one machine or on every machine [default: one]
    #[arg(long, value_parser = ["one", "each"])]
    on: Option<String>,
}

#[derive(Args, Debug)]
#[command(mut_args = hide_default)]
pub struct SetArguments {
    #[command(flatten)]
    task: TaskName,
    #[command(flatten)]
    options: TaskOptions,
    /// Remove the --call target; worker programs then claim the runs
    #[arg(long, conflicts_with = "call")]
    no_call: bool,
}

#[derive(Args, Debug)]
struct TaskOptions {
    #[command(flatten)]
    schedule: ScheduleArguments,
    /// What each run calls: a URL, which receives a POST, or `app:NAME`, a function of the deployed
    /// app [default: workers claim the runs]
    #[arg(long, value_name = "URL")]
    call: Option<String>,
    /// How long after its scheduled time a run may still begin [default: 1h]
    #[arg(long, value_name = "DURATION")]
    late: Option<String>,
    /// What to do if the previous run is still in progress [default: skip]
    #[arg(long, value_parser = ["skip", "wait"])]
    overlap: Option<String>,
    /// Maximum number of attempts per run [default: 3]
    #[arg(long, value_name = "COUNT")]
    tries: Option<u32>,
    /// The timeout for one attempt [default: 30m]
    #[arg(long, value_name = "DURATION")]
    limit: Option<String>,
}

impl TaskOptions {
    /// Returns the task definition `current`, with the values of the command-line options applied.
    fn apply_to(&self, current: Document) -> Result<Document, Failure> {
        let ScheduleArguments { every, cron, zone } = self.schedule.apply_to(ScheduleArguments {
            every: current.every,
            cron: current.cron,
            zone: current.zone,
        });

        Ok(Document {
            every,
            cron,
            zone,
            call: self.call.clone().or(current.call),
            late: self.late.clone().or(current.late),
            limit: self.limit.clone().or(current.limit),
            overlap: parse_flag_value::<Option<_>>("--overlap", &self.overlap)?.or(current.overlap),
            tries: self.tries.or(current.tries),
            ..current
        })
    }
}

impl TaskName {
    fn api_path(&self, suffix: &str) -> String {
        format!("/v1/tasks/{}{suffix}", escape(self.name.as_bytes()))
    }
}

pub async fn task(client: &Client, command: &TaskCommand, as_json: bool) -> CommandResult {
    let response = match command {
        TaskCommand::Ls => {
            return client
                .get_and_print("/v1/tasks", as_json, print_tasks)
                .await;
        }
        TaskCommand::Create(arguments) => create_task(client, arguments).await?,
        TaskCommand::Set(arguments) => change_task(client, arguments).await?,
        TaskCommand::Show(task) => client.request(Method::GET, &task.api_path("")).await?,
        TaskCommand::Runs {
            task,
            limit,
            before,
        } => {
            let path = with_query(
                &task.api_path("/runs"),
                &[("limit", Some(limit)), ("before", before.as_deref())],
            );
            return client.get_and_print(&path, as_json, print_runs).await;
        }
        TaskCommand::Run(task) => client.request(Method::POST, &task.api_path("/run")).await?,
        TaskCommand::Pause(task) => {
            client
                .request(Method::POST, &task.api_path("/pause"))
                .await?
        }
        TaskCommand::Resume(task) => {
            client
                .request(Method::POST, &task.api_path("/resume"))
                .await?
        }
        TaskCommand::Rm(task) => {
            client.delete(&task.api_path("")).await?;
            output::note(format_args!("task {} is removed", task.name));
            return Ok(());
        }
    };

    output::print_response(&response, as_json, print_task)
}

async fn create_task(client: &Client, arguments: &CreateArguments) -> Result<Value, Failure> {
    let CreateArguments {
        task,
        options,
        always,
        on,
    } = arguments;
    let definition = options.apply_to(Document {
        always: *always,
        on: parse_flag_value("--on", on)?,
        ..Document::default()
    })?;
    client
        .create_or_replace(
            &task.api_path(""),
            &definition,
            replaced_definition_warning("task", &task.name),
        )
        .await
}

async fn change_task(client: &Client, arguments: &SetArguments) -> Result<Value, Failure> {
    let apply_options = |current: TaskView| {
        let mut definition = arguments.options.apply_to(current.definition)?;
        if arguments.no_call {
            definition.call = None;
        }
        Ok(definition)
    };

    let (_, response) = client
        .update(&arguments.task.api_path(""), apply_options)
        .await?;
    Ok(response)
}

pub async fn programs(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::GET, "/v1/programs").await?;
    output::print_response(&response, as_json, |Programs { programs }| {
        let to_row = |program: ProgramView| {
            let last_heartbeat = format!("{} s ago", program.silent_ms / 1000);
            [
                program.name,
                program.node,
                program.state.to_string(),
                last_heartbeat,
                program.patience,
                program.tasks.join(", "),
                text_or_empty(program.url),
            ]
        };

        let headings = [
            "NAME",
            "MACHINE",
            "STATE",
            "HEARTBEAT",
            "TIMEOUT",
            "RUNS",
            "URL",
        ];
        print_table(
            programs,
            headings,
            to_row,
            "no program has sent a heartbeat lately",
        );
    })
}

fn print_tasks(Tasks { tasks }: Tasks) {
    let to_row = |task: TaskView| {
        let runner = text_or_empty(task.by());
        let last_run = task.last.as_ref();
        let scheduled_at = last_run.map(|run| &run.tick);
        let result = last_run.map(RunView::result);
        let duration = last_run.and_then(RunView::took);
        [
            task.name,
            task.schedule,
            task.state.to_string(),
            runner,
            text_or_empty(task.next),
            text_or_empty(scheduled_at),
            text_or_empty(result),
            text_or_empty(duration),
        ]
    };

    let headings = [
        "NAME", "SCHEDULE", "STATE", "BY", "NEXT", "LAST", "OUTCOME", "TOOK",
    ];
    print_table(
        tasks,
        headings,
        to_row,
        "there are no tasks; `ringfort task create` makes one",
    )
}

fn print_task(task: TaskView) {
    let describe_run = |run: RunView| {
        let runner_text = text_or_empty(
            run.by
                .as_ref()
                .zip(run.fence)
                .map(|(runner, fencing_token)| format!("by {runner} with fence {fencing_token}")),
        );
        let parts = [
            run.tick.clone(),
            text_or_empty(run.outcome.as_ref().map(|_| run.result())),
            runner_text,
            run.remarks(),
        ];
        parts
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join(", ")
    };

    let state = if task.paused && task.state != TaskState::Paused {
        format!("{}, then paused", task.state)
    } else {
        task.state.to_string()
    };
    let Document {
        call,
        late,
        overlap,
        tries,
        limit,
        ..
    } = task.definition;
    print_pairs(&[
        ("name", task.name),
        ("schedule", task.schedule),
        ("state", state),
        ("next", text_or_empty(task.next)),
        ("run", text_or_empty(task.run.map(describe_run))),
        ("last", text_or_empty(task.last.map(describe_run))),
        ("call", text_or_empty(call)),
        ("late", text_or_empty(late)),
        ("overlap", text_or_empty(overlap.map(format_field))),
        ("tries", text_or_empty(tries)),
        ("limit", text_or_empty(limit)),
    ]);
}

fn print_runs(
    RunsView {
        runs,
        next: next_page_position,
        incomplete: incomplete_history_warning,
    }: RunsView,
) {
    let to_row = |run: RunView| {
        [
            run.tick.clone(),
            run.result(),
            text_or_empty(run.by.as_ref()),
            text_or_empty(run.fence),
            text_or_empty(run.try_number),
            text_or_empty(run.took()),
            run.remarks(),
        ]
    };

    let last_output = runs
        .iter()
        .find_map(|run| Some((run.fence?, run.output.clone()?)));
    print_table(
        runs,
        ["TICK", "OUTCOME", "BY", "FENCE", "TRY", "TOOK", "NOTE"],
        to_row,
        "no run has ended yet",
    );

    if let Some((fencing_token, last_output)) = last_output {
        output::note(format_args!(
            "the last output with fence {fencing_token}; --json has that of every run:"
        ));
        for line in last_output.lines() {
            output::note(format_args!("  {}", crate::table::format_cell(line)));
        }
    }
    if let Some(position) = next_page_position {
        output::note(format_args!("older runs: add --before {position}"));
    }
    incomplete_history_warning
        .into_iter()
        .for_each(output::note);
}
