//! `ringfort shared`: every piece of shared state, and what it costs.

use hyper::Method;

use crate::client::Client;
use crate::output;
use crate::output::Done;
use crate::table::{print_fields, shown};
use ringfort_diagnostics::shared::SharedView;

pub async fn shared(client: &Client, as_json: bool) -> Done {
    output::answer(
        &client.ask(Method::GET, "/v1/shared").await?,
        as_json,
        |SharedView { kinds, pieces, .. }| {
            print_fields(
                kinds.clone(),
                &["KIND", "PIECES", "ONE CHANGE TAKES"],
                |it| (it.kind, it.pieces, it.cost),
            );
            kinds
                .iter()
                .for_each(|it| output::note(format_args!("{}: {}", shown(it.kind), it.now)));
            let head = ["PIECE", "KIND", "ENTRIES", "BYTES", "STOPS WITHOUT IT"];
            print_fields(pieces, &head, |it| {
                (it.name, it.kind, it.entries, it.bytes, it.stops)
            });
        },
    )
}
