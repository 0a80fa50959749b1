//! `ringfort shared` lists all state that the machines share, and what a change of it costs.

use hyper::Method;

use crate::client::Client;
use crate::output;
use crate::output::Done;
use crate::table::{print_fields, shown};
use ringfort_diagnostics::shared::SharedView;

pub async fn shared(client: &Client, as_json: bool) -> Done {
    let response = client.request(Method::GET, "/v1/shared").await?;
    output::answer(
        &response,
        as_json,
        |SharedView { kinds, pieces, .. }| {
            print_fields(
                kinds.clone(),
                &["KIND", "PIECES", "ONE CHANGE TAKES"],
                |it| (it.kind, it.pieces, it.cost),
            );

            for kind in &kinds {
                output::note(format_args!("{}: {}", shown(kind.kind), kind.now));
            }

            let head = ["PIECE", "KIND", "ENTRIES", "BYTES", "STOPS WITHOUT IT"];
            print_fields(pieces, &head, |piece| {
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
