//! `ringfort shared` lists all state that the machines share, and the cost of changing each kind.

use hyper::Method;

use crate::client::Client;
use crate::output;
use crate::output::Done;
use crate::table::{format_field, print_fields};
use ringfort_diagnostics::shared::SharedView;

pub async fn shared(client: &Client, as_json: bool) -> Done {
    let response = client.request(Method::GET, "/v1/shared").await?;
    output::print_response(
        &response,
        as_json,
        |SharedView { kinds, pieces, .. }| {
            print_fields(
                kinds.clone(),
                &["KIND", "PIECES", "ONE CHANGE TAKES"],
                |it| (it.kind, it.pieces, it.cost),
            );

            for kind in &kinds {
                output::note(format_args!("{}: {}", format_field(kind.kind), kind.now));
            }

            let headings = ["PIECE", "KIND", "ENTRIES", "BYTES", "STOPS WITHOUT IT"];
            print_fields(pieces, &headings, |piece| {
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
