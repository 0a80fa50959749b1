//! `ringfort shared` lists each piece of state that the machines of the cluster share, and what it
//! costs to change each kind of state.

use hyper::Method;

use crate::client::Client;
use crate::output;
use crate::output::CommandResult;
use crate::table::{format_field, print_tuple_table};
use ringfort_diagnostics::shared::SharedView;

pub async fn shared(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::GET, "/v1/shared").await?;
    output::print_response(
        &response,
        as_json,
        |SharedView { kinds, pieces, .. }| {
            print_tuple_table(
                kinds.clone(),
                &["KIND", "PIECES", "ONE CHANGE TAKES"],
                |view| (view.kind, view.pieces, view.cost),
            );

            for kind in &kinds {
                output::note(format_args!("{}: {}", format_field(kind.kind), kind.now));
            }

            let headings = ["PIECE", "KIND", "ENTRIES", "BYTES", "STOPS WITHOUT IT"];
            print_tuple_table(pieces, &headings, |piece| {
                (
                    piece.name,
                    piece.kind,
                    piece.entries,
                    piece.bytes,
                    piece.stops,
                )
            });
        },
    )
}
