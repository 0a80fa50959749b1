//! `ringfort register`.

use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::client::{Client, escape, with_query, with_segments};
use crate::output;
use crate::output::{Done, Failure};
use crate::table::{print_table, text};
use ringfort_api::register::{RefusedStates, RegisterIds};
use ringfort_base::exit::Exit;
use ringfort_base::units;
use ringfort_features::register::{IdView, RefusedView};

#[derive(Subcommand, Debug)]
pub enum RegisterCommand {
    /// List the ids, with their holders
    #[command(visible_alias = "list")]
    Ls {
        /// The register
        name: String,
        /// Only ids that begin so
        #[arg(long)]
        prefix: Option<String>,
        /// Only ids that this program holds
        #[arg(long, value_name = "PROGRAM")]
        by: Option<String>,
    },
    /// Show who holds an id, and who is next
    Show {
        #[command(flatten)]
        id: IdArguments,
        /// Print its state instead
        #[arg(long)]
        state: bool,
    },
    /// Take an id away from its holder
    Free(IdArguments),
    /// List refused states, or print one
    Refused {
        /// The register
        name: String,
        /// Only those of this id
        id: Option<String>,
        /// Print the state of this name
        kept: Option<String>,
    },
    /// Make a refused state the present one, and free the id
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
    /// The name of the refused state [default: the only one of this id]
    kept: Option<String>,
}

fn path_of(parts: &[&str]) -> String {
    with_segments("/v1/register", parts)
}

impl IdArguments {
    fn path(&self, rest: &str) -> String {
        path_of(&[&self.name, &self.id]) + rest
    }
}

impl RefusedStateArguments {
    /// Returns the name of the refused state, escaped for a URL. If none was given, the id must
    /// have exactly one.
    async fn name(&self, client: &Client) -> Result<String, Failure> {
        if let Some(kept) = &self.kept {
            return Ok(escape(kept.as_bytes()));
        }

        match all_refused(client, &self.id.path("/refused"))
            .await?
            .as_slice()
        {
            [only] => Ok(only.name.clone()),
            [] => Err(Failure::new(
                Exit::NoInput,
                "this id has no refused state; nothing was changed",
            )),
            all => Err(Failure::usage(format!(
                "this id has {} refused states; name one of `ringfort register refused`; nothing was changed",
                all.len()
            ))),
        }
    }
}

pub async fn register(client: &Client, command: &RegisterCommand, as_json: bool) -> Done {
    match command {
        RegisterCommand::Ls { name, prefix, by } => {
            let filter = [("prefix", prefix.as_deref()), ("by", by.as_deref())];
            let ids = all_ids(client, &path_of(&[name]), &filter).await?;
            output::answer(&json!({ "ids": ids }), as_json, |all: RegisterIds| {
                print_ids(all.ids)
            })
        }
        RegisterCommand::Show { id, state: true } => print_state(client, &id.path("/state")).await,
        RegisterCommand::Show { id, state: false } => {
            client
                .show(&id.path(""), as_json, |view| print_ids(vec![view]))
                .await
        }
        RegisterCommand::Refused {
            name,
            id: Some(id),
            kept: Some(kept),
        } => print_state(client, &path_of(&[name, id, "refused", kept])).await,
        RegisterCommand::Refused { name, id, .. } => {
            let path_for_all_ids = || format!("/v1/buckets/{}/refused", escape(name.as_bytes()));
            let path = id
                .as_ref()
                .map_or_else(path_for_all_ids, |id| path_of(&[name, id, "refused"]));
            output::answer(
                &json!({ "refused": all_refused(client, &path).await? }),
                as_json,
                print_refused,
            )
        }
        RegisterCommand::Free(id) => {
            change(client, Method::POST, id.path("/free"), "the id is free").await
        }
        RegisterCommand::Restore(kept) => {
            let path = kept.id.path("/restore?kept=") + &kept.name(client).await?;
            change(
                client,
                Method::POST,
                path,
                "the state is restored, and the id is free",
            )
            .await
        }
        RegisterCommand::Discard(kept) => {
            let path = kept.id.path("/refused/") + &kept.name(client).await?;
            change(
                client,
                Method::DELETE,
                path,
                "the refused state is discarded",
            )
            .await
        }
    }
}

async fn all_ids(
    client: &Client,
    path: &str,
    filter: &[(&str, Option<&str>)],
) -> Result<Vec<IdView>, Failure> {
    let mut all: RegisterIds = client.get(&with_query(path, filter)).await?;
    while all.next.is_some() || all.next_b64.is_some() {
        let after = [
            ("after", all.next.as_deref()),
            ("after_b64", all.next_b64.as_deref()),
        ];
        let page: RegisterIds = client
            .get(&with_query(path, &[filter, &after].concat()))
            .await?;
        all.ids.extend(page.ids);
        all = RegisterIds {
            ids: all.ids,
            ..page
        };
    }
    Ok(all.ids)
}

async fn all_refused(client: &Client, path: &str) -> Result<Vec<RefusedView>, Failure> {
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

async fn change(client: &Client, method: Method, path: String, done: &str) -> Done {
    client.request(method, &path).await?;
    output::note(done);
    Ok(())
}

async fn print_state(client: &Client, path: &str) -> Done {
    let state = client.get_bytes(path).await?;
    output::print_raw(&state)
}

fn id_text(id: Option<String>, base64: Option<String>) -> String {
    id.unwrap_or_else(|| format!("base64:{}", text(base64)))
}

fn print_ids(ids: Vec<IdView>) {
    let row = |view: IdView| {
        let [holder, next] =
            [view.holder, view.next].map(|program| text(program.map(|it| it.name)));
        [
            id_text(view.id, view.id_b64),
            holder,
            text(view.since),
            view.fence.to_string(),
            next,
            text(view.size.map(units::size)),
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
