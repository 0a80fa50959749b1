//! `ringfort shared` lists the state that all machines of the cluster share. Each item of that
//! state is called a piece. A piece's kind is the mechanism that keeps it consistent, such as
//! gossip or a quorum. The first table shows what one change costs with each mechanism. The second
//! table lists the pieces.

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
