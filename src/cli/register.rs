//! `ringfort register` inspects and repairs registers: buckets of named locks. The help texts and
//! the code call a lock an "id". One client program at a time holds a lock, and only the holder may
//! save application state under it.
//!
//! If a former holder tries to save state, the lock's current state stays unchanged. The submitted
//! data is stored separately as a "refused state", which an operator can restore or discard.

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
    /// List the ids and their holders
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
    /// List the refused states, or print one; a state is refused if a program tries to save it
    /// after losing the id
    Refused {
        /// The register
        name: String,
        /// Only the refused states of this id
        id: Option<String>,
        /// Print the refused state with this name, as listed in the KEPT column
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

fn register_api_path(path_segments: &[&str]) -> String {
    with_segments("/v1/register", path_segments)
}

impl IdArguments {
    fn api_path(&self, suffix: &str) -> String {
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

        match fetch_refused_states(client, &self.id.api_path("/refused"))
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

pub async fn run(client: &Client, command: &RegisterCommand, as_json: bool) -> CommandResult {
    match command {
        RegisterCommand::Ls { name, prefix, by } => {
            let filter = [("prefix", prefix.as_deref()), ("by", by.as_deref())];
            let ids = fetch_all_ids(client, &register_api_path(&[name]), &filter).await?;
            output::print_response(&json!({ "ids": ids }), as_json, |listing: RegisterIds| {
                print_ids(listing.ids)
            })
        }
        RegisterCommand::Show { id, state: true } => {
            print_state(client, &id.api_path("/state")).await
        }
        RegisterCommand::Show { id, state: false } => {
            client
                .get_and_print(&id.api_path(""), as_json, |id_view| {
                    print_ids(vec![id_view])
                })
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
                &json!({ "refused": fetch_refused_states(client, &path).await? }),
                as_json,
                print_refused_states,
            )
        }
        RegisterCommand::Free(id) => {
            send_change(client, Method::POST, id.api_path("/free"), "the id is free").await
        }
        RegisterCommand::Restore(arguments) => {
            let path =
                arguments.id.api_path("/restore?kept=") + &arguments.escaped_name(client).await?;
            send_change(
                client,
                Method::POST,
                path,
                "the state is restored, and the id is free",
            )
            .await
        }
        RegisterCommand::Discard(arguments) => {
            let path = arguments.id.api_path("/refused/") + &arguments.escaped_name(client).await?;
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
        let cursor_parameters = [
            ("after", all_pages.next.as_deref()),
            ("after_b64", all_pages.next_b64.as_deref()),
        ];
        let page: RegisterIds = client
            .get(&with_query(path, &[filter, &cursor_parameters].concat()))
            .await?;
        all_pages.ids.extend(page.ids);
        all_pages = RegisterIds {
            ids: all_pages.ids,
            ..page
        };
    }
    Ok(all_pages.ids)
}

async fn fetch_refused_states(client: &Client, path: &str) -> Result<Vec<RefusedView>, Failure> {
    let RefusedStates {
        states: mut refused_states,
        next: mut next_cursor,
    } = client.get(path).await?;
    while next_cursor.is_some() {
        let page: RefusedStates = client
            .get(&with_query(path, &[("after", next_cursor.as_deref())]))
            .await?;
        refused_states.extend(page.states);
        next_cursor = page.next;
    }
    Ok(refused_states)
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

/// Formats a lock's id for display. An id that has no text form is shown in base64.
fn id_text(id: Option<String>, id_base64: Option<String>) -> String {
    id.unwrap_or_else(|| format!("base64:{}", text_or_empty(id_base64)))
}

fn print_ids(ids: Vec<IdView>) {
    let to_row = |id_view: IdView| {
        let [holder, next_holder] = [id_view.holder, id_view.next]
            .map(|program| text_or_empty(program.map(|program| program.name)));
        [
            id_text(id_view.id, id_view.id_b64),
            holder,
            text_or_empty(id_view.since),
            id_view.fence.to_string(),
            next_holder,
            text_or_empty(id_view.size.map(units::size)),
        ]
    };
    print_table(
        ids,
        ["ID", "HOLDER", "SINCE", "FENCE", "NEXT", "STATE"],
        to_row,
        "there are no such ids",
    )
}

fn print_refused_states(states: RefusedStates) {
    let to_row = |state: RefusedView| {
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
        states.states,
        ["ID", "KEPT", "FENCE", "BY", "AT", "SIZE"],
        to_row,
        "no refused state is kept",
    )
}
