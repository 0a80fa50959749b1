//! `ringfort register` inspects and repairs registers. A register is a bucket in which each id
//! works like a lock with attached state: one client program at a time, the holder, owns the id and
//! may save state under it. If a program tries to save after it has lost the id, its data becomes a
//! refused state, which is set aside so that an operator can restore or discard it.

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::client::{Client, escape, with_query, with_segments};
use crate::output;
use crate::output::{CommandResult, Failure};
use crate::table::{print_table, text_or_empty};
use ringfort_api::register::{RefusedStates, RegisterIds};
use ringfort_base::exit::Exit;
use ringfort_base::units;
use ringfort_features::register::{IdView, RefusedView};

#[derive(Subcommand, Debug)]
pub enum RegisterCommand {
    /// List the ids, with the program that holds each
    #[command(visible_alias = "list")]
    Ls {
        /// The register
        name: String,
        /// Only ids with this prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Only ids that this program holds
        #[arg(long, value_name = "PROGRAM")]
        by: Option<String>,
    },
    /// Show which program holds an id, and which program gets it next
    Show {
        #[command(flatten)]
        id: IdArguments,
        /// Print the id's saved state instead of its holder
        #[arg(long)]
        state: bool,
    },
    /// Take an id away from its holder
    Free(IdArguments),
    /// List refused states, which programs tried to save after they had lost the id, or print one
    /// of them
    Refused {
        /// The register
        name: String,
        /// Only the refused states of this id
        id: Option<String>,
        /// Print the refused state that has this name
        kept: Option<String>,
    },
    /// Make a refused state the current state, and free the id
    Restore(RefusedStateArguments),
    /// Remove a refused state
    Discard(RefusedStateArguments),
}

#[derive(Args, Debug)]
pub struct IdArguments {
    /// The register
    name: String,
    /// The id
    id: String,
}

#[derive(Args, Debug)]
pub struct RefusedStateArguments {
    #[command(flatten)]
    id: IdArguments,
    /// The name of the refused state [default: the id's only refused state]
    kept: Option<String>,
}

fn register_api_path(parts: &[&str]) -> String {
    with_segments("/v1/register", parts)
}

impl IdArguments {
    fn path(&self, suffix: &str) -> String {
        register_api_path(&[&self.name, &self.id]) + suffix
    }
}

impl RefusedStateArguments {
    /// Returns the name of the refused state, escaped for a URL. If the user gave no name, the id
    /// must have exactly one refused state.
    async fn escaped_name(&self, client: &Client) -> Result<String, Failure> {
        if let Some(name) = &self.kept {
            return Ok(escape(name.as_bytes()));
        }

        match fetch_all_refused(client, &self.id.path("/refused"))
            .await?
            .as_slice()
        {
            [only_state] => Ok(only_state.name.clone()),
            [] => Err(Failure::new(
                Exit::NoInput,
                "this id has no refused state; nothing was changed",
            )),
            states => Err(Failure::usage(format!(
                "this id has {} refused states; name one of `ringfort register refused`; nothing was changed",
                states.len()
            ))),
        }
    }
}

pub async fn register(client: &Client, command: &RegisterCommand, as_json: bool) -> CommandResult {
    match command {
        RegisterCommand::Ls { name, prefix, by } => {
            let filter = [("prefix", prefix.as_deref()), ("by", by.as_deref())];
            let ids = fetch_all_ids(client, &register_api_path(&[name]), &filter).await?;
            output::print_response(&json!({ "ids": ids }), as_json, |listing: RegisterIds| {
                print_ids(listing.ids)
            })
        }
        RegisterCommand::Show { id, state: true } => print_state(client, &id.path("/state")).await,
        RegisterCommand::Show { id, state: false } => {
            client
                .get_and_print(&id.path(""), as_json, |view| print_ids(vec![view]))
                .await
        }
        RegisterCommand::Refused {
            name,
            id: Some(id),
            kept: Some(state_name),
        } => {
            print_state(
                client,
                &register_api_path(&[name, id, "refused", state_name]),
            )
            .await
        }
        RegisterCommand::Refused { name, id, .. } => {
            let path_for_all_ids = || format!("/v1/buckets/{}/refused", escape(name.as_bytes()));
            let path = id.as_ref().map_or_else(path_for_all_ids, |id| {
                register_api_path(&[name, id, "refused"])
            });
            output::print_response(
                &json!({ "refused": fetch_all_refused(client, &path).await? }),
                as_json,
                print_refused,
            )
        }
        RegisterCommand::Free(id) => {
            send_change(client, Method::POST, id.path("/free"), "the id is free").await
        }
        RegisterCommand::Restore(arguments) => {
            let path =
                arguments.id.path("/restore?kept=") + &arguments.escaped_name(client).await?;
            send_change(
                client,
                Method::POST,
                path,
                "the state is restored, and the id is free",
            )
            .await
        }
        RegisterCommand::Discard(arguments) => {
            let path = arguments.id.path("/refused/") + &arguments.escaped_name(client).await?;
            send_change(
                client,
                Method::DELETE,
                path,
                "the refused state is discarded",
            )
            .await
        }
    }
}

async fn fetch_all_ids(
    client: &Client,
    path: &str,
    filter: &[(&str, Option<&str>)],
) -> Result<Vec<IdView>, Failure> {
    let mut all_pages: RegisterIds = client.get(&with_query(path, filter)).await?;
    while all_pages.next.is_some() || all_pages.next_b64.is_some() {
        let after = [
            ("after", all_pages.next.as_deref()),
            ("after_b64", all_pages.next_b64.as_deref()),
        ];
        let page: RegisterIds = client
            .get(&with_query(path, &[filter, &after].concat()))
            .await?;
        all_pages.ids.extend(page.ids);
        all_pages = RegisterIds {
            ids: all_pages.ids,
            ..page
        };
    }
    Ok(all_pages.ids)
}

async fn fetch_all_refused(client: &Client, path: &str) -> Result<Vec<RefusedView>, Failure> {
    let RefusedStates {
        mut refused,
        mut next,
    } = client.get(path).await?;
    while next.is_some() {
        let page: RefusedStates = client
            .get(&with_query(path, &[("after", next.as_deref())]))
            .await?;
        refused.extend(page.refused);
        next = page.next;
    }
    Ok(refused)
}

async fn send_change(
    client: &Client,
    method: Method,
    path: String,
    success_message: &str,
) -> CommandResult {
    client.request(method, &path).await?;
    output::note(success_message);
    Ok(())
}

async fn print_state(client: &Client, path: &str) -> CommandResult {
    let state = client.get_bytes(path).await?;
    output::print_raw(&state)
}

fn id_text(id: Option<String>, base64: Option<String>) -> String {
    id.unwrap_or_else(|| format!("base64:{}", text_or_empty(base64)))
}

fn print_ids(ids: Vec<IdView>) {
    let row = |view: IdView| {
        let [holder, next_holder] = [view.holder, view.next]
            .map(|program| text_or_empty(program.map(|program| program.name)));
        [
            id_text(view.id, view.id_b64),
            holder,
            text_or_empty(view.since),
            view.fence.to_string(),
            next_holder,
            text_or_empty(view.size.map(units::size)),
        ]
    };
    print_table(
        ids,
        ["ID", "HOLDER", "SINCE", "FENCE", "NEXT", "STATE"],
        row,
        "there are no such ids",
    )
}

fn print_refused(states: RefusedStates) {
    let row = |state: RefusedView| {
        [
            id_text(state.id, state.id_b64),
            state.name,
            state.fence.to_string(),
            state.by,
            state.at,
            units::size(state.size),
        ]
    };
    print_table(
        states.refused,
        ["ID", "KEPT", "FENCE", "BY", "AT", "SIZE"],
        row,
        "no refused state is kept",
    )
}
