//! `ringfort shared` prints two tables about the state that all nodes share. `kinds` lists the
//! replication methods, such as gossip or quorum writes, with the cost of one change. `pieces`
//! lists the parts of the state, with the method that each uses.

use hyper::Method;

use crate::client::Client;
use crate::output;
use crate::output::CommandResult;
use crate::table::{format_field, print_tuple_table};
use ringfort_diagnostics::shared::SharedView;

pub async fn run(client: &Client, as_json: bool) -> CommandResult {
    let response = client.request(Method::GET, "/v1/shared").await?;
    output::print_response(
        &response,
        as_json,
        |SharedView { kinds, pieces, .. }| {
            print_tuple_table(
                kinds.clone(),
                &["KIND", "PIECES", "ONE CHANGE TAKES"],
                |kind_view| (kind_view.kind, kind_view.piece_count, kind_view.cost),
            );

            for kind_view in &kinds {
                output::note(format_args!(
                    "{}: {}",
                    format_field(kind_view.kind),
                    kind_view.health
                ));
            }

            let headings = ["PIECE", "KIND", "ENTRIES", "BYTES", "STOPS WITHOUT IT"];
            print_tuple_table(pieces, &headings, |piece| {
                (
                    piece.name,
                    piece.kind,
                    piece.entries,
                    piece.bytes,
                    piece.stops_working,
                )
            });
        },
    )
}
