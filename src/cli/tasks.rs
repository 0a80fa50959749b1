//! `ringfort task` and `ringfort programs`.

use clap::{ArgGroup, Args, Subcommand};
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, choice, escape, with_query};
use crate::definition::{Schedule, hide_default, replaced_warning};
use crate::output;
use crate::output::{Done, Failure};
use crate::table::{print_pairs, print_table, shown, text};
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
    /// Make a task, or replace its definition
    Create(Box<CreateArguments>),
    /// Show one task
    Show(TaskName),
    /// Change the given options of a task, and keep the others
    Set(Box<SetArguments>),
    /// Show the ledger of a task, the latest run first
    Runs {
        #[command(flatten)]
        task: TaskName,
        /// How many rows
        #[arg(long, default_value = "20", value_name = "COUNT")]
        limit: String,
        /// Go on where an earlier page ended
        #[arg(long, value_name = "POSITION")]
        before: Option<String>,
    },
    /// Start a run now
    Run(TaskName),
    /// Start no further runs; stop the command of `ringfort alone`
    Pause(TaskName),
    /// End a pause
    Resume(TaskName),
    /// Remove a task and its ledger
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
    /// No schedule: one program at a time runs it for as long as it lives
    #[arg(long)]
    always: bool,
    /// Run on one machine, or on each [default: one]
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
    /// Call no URL; workers take the runs
    #[arg(long, conflicts_with = "call")]
    no_call: bool,
}

#[derive(Args, Debug)]
struct TaskOptions {
    #[command(flatten)]
    schedule: Schedule,
    /// The URL that gets a POST for each run, or `app:NAME` for an export of the app [default:
    /// workers take the runs]
    #[arg(long, value_name = "URL")]
    call: Option<String>,
    /// How long after its time a run may still begin [default: 1h]
    #[arg(long, value_name = "DURATION")]
    late: Option<String>,
    /// What a run does while the one before goes on [default: skip]
    #[arg(long, value_parser = ["skip", "wait"])]
    overlap: Option<String>,
    /// How often a run is tried [default: 3]
    #[arg(long, value_name = "COUNT")]
    tries: Option<u32>,
    /// How long one try may take [default: 30m]
    #[arg(long, value_name = "DURATION")]
    limit: Option<String>,
}

impl TaskOptions {
    fn apply_to(&self, current: Document) -> Result<Document, Failure> {
        let Schedule { every, cron, zone } = self.schedule.apply_to(Schedule {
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
            overlap: choice::<Option<_>>("--overlap", &self.overlap)?.or(current.overlap),
            tries: self.tries.or(current.tries),
            ..current
        })
    }
}

impl TaskName {
    fn path(&self, rest: &str) -> String {
        format!("/v1/tasks/{}{rest}", escape(self.name.as_bytes()))
    }
}

pub async fn task(client: &Client, command: &TaskCommand, as_json: bool) -> Done {
    let task = match command {
        TaskCommand::Ls => return client.show("/v1/tasks", as_json, print_tasks).await,
        TaskCommand::Create(arguments) => create(client, arguments).await?,
        TaskCommand::Set(arguments) => set(client, arguments).await?,
        TaskCommand::Show(task) => client.request(Method::GET, &task.path("")).await?,
        TaskCommand::Runs {
            task,
            limit,
            before,
        } => {
            let path = with_query(
                &task.path("/runs"),
                &[("limit", Some(limit)), ("before", before.as_deref())],
            );
            return client.show(&path, as_json, print_runs).await;
        }
        TaskCommand::Run(task) => client.request(Method::POST, &task.path("/run")).await?,
        TaskCommand::Pause(task) => client.request(Method::POST, &task.path("/pause")).await?,
        TaskCommand::Resume(task) => client.request(Method::POST, &task.path("/resume")).await?,
        TaskCommand::Rm(task) => {
            client.delete(&task.path("")).await?;
            output::note(format_args!("task {} is removed", task.name));
            return Ok(());
        }
    };

    output::answer(&task, as_json, print_task)
}

async fn create(client: &Client, arguments: &CreateArguments) -> Result<Value, Failure> {
    let CreateArguments {
        task,
        options,
        always,
        on,
    } = arguments;
    let document = options.apply_to(Document {
        always: *always,
        on: choice("--on", on)?,
        ..Document::default()
    })?;
    client
        .create(
            &task.path(""),
            &document,
            replaced_warning("task", &task.name),
        )
        .await
}

async fn set(client: &Client, arguments: &SetArguments) -> Result<Value, Failure> {
    let change = |current: TaskView| {
        let mut document = arguments.options.apply_to(current.definition)?;
        if arguments.no_call {
            document.call = None;
        }
        Ok(document)
    };

    let (_, response) = client.update(&arguments.task.path(""), change).await?;
    Ok(response)
}

pub async fn programs(client: &Client, as_json: bool) -> Done {
    let response = client.request(Method::GET, "/v1/programs").await?;
    output::answer(&response, as_json, |Programs { programs }| {
        let row = |program: ProgramView| {
            let last_heartbeat = format!("{} s ago", program.silent_ms / 1000);
            [
                program.name,
                program.node,
                program.state.to_string(),
                last_heartbeat,
                program.patience,
                program.tasks.join(", "),
                text(program.url),
            ]
        };

        let head = [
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
            head,
            row,
            "no program has sent a heartbeat lately",
        );
    })
}

fn print_tasks(Tasks { tasks }: Tasks) {
    let row = |task: TaskView| {
        let by = text(task.by());
        let last = task.last.as_ref();
        let tick = last.map(|run| &run.tick);
        let result = last.map(RunView::result);
        let took = last.and_then(RunView::took);
        [
            task.name,
            task.schedule,
            task.state.to_string(),
            by,
            text(task.next),
            text(tick),
            text(result),
            text(took),
        ]
    };

    let head = [
        "NAME", "SCHEDULE", "STATE", "BY", "NEXT", "LAST", "OUTCOME", "TOOK",
    ];
    print_table(
        tasks,
        head,
        row,
        "there are no tasks; `ringfort task create` makes one",
    )
}

fn print_task(task: TaskView) {
    let run = |run: RunView| {
        let by = text(
            run.by
                .as_ref()
                .zip(run.fence)
                .map(|(by, fence)| format!("by {by} with fence {fence}")),
        );
        let parts = [
            run.tick.clone(),
            text(run.outcome.as_ref().map(|_| run.result())),
            by,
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
        ("next", text(task.next)),
        ("run", text(task.run.map(run))),
        ("last", text(task.last.map(run))),
        ("call", text(call)),
        ("late", text(late)),
        ("overlap", text(overlap.map(shown))),
        ("tries", text(tries)),
        ("limit", text(limit)),
    ]);
}

fn print_runs(
    RunsView {
        runs,
        next,
        incomplete,
    }: RunsView,
) {
    let row = |run: RunView| {
        [
            run.tick.clone(),
            run.result(),
            text(run.by.as_ref()),
            text(run.fence),
            text(run.try_number),
            text(run.took()),
            run.remarks(),
        ]
    };

    let last = runs
        .iter()
        .find_map(|it| Some((it.fence?, it.output.clone()?)));
    print_table(
        runs,
        ["TICK", "OUTCOME", "BY", "FENCE", "TRY", "TOOK", "NOTE"],
        row,
        "no run has ended yet",
    );

    if let Some((fence, last)) = last {
        output::note(format_args!(
            "the last output with fence {fence}; --json has that of every run:"
        ));
        for line in last.lines() {
            output::note(format_args!("  {}", crate::table::cell(line)));
        }
    }
    if let Some(next) = next {
        output::note(format_args!("older runs: add --before {next}"));
    }
    incomplete.into_iter().for_each(output::note);
}
