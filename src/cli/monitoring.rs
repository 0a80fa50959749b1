//! `ringfort refused` and `ringfort availability`.

use hyper::Method;

use crate::client::Client;
use crate::output;
use crate::output::Done;
use crate::table::{cell, print_table, text};
use ringfort_admin::access::refusals::table::{RefusalView, RefusalsView};
use ringfort_base::units::lasting;
use ringfort_diagnostics::availability::{AvailabilityView, OutageView};
use ringfort_runtime::cluster::questions::Unanswered;

pub async fn refused(client: &Client, as_json: bool) -> Done {
    output::answer(&client.ask(Method::GET, "/v1/refused").await?, as_json, |view: RefusalsView| {
        let row = |it: RefusalView| {
            let token = it.token_in_words();
            let state = if it.keeps_failing { "keeps failing" } else { "" }.to_owned();
            [it.code, token, text(it.bucket), it.count.to_string(), it.first, it.last, text(it.from), state]
        };
        let head = ["CODE", "TOKEN", "BUCKET", "COUNT", "FIRST", "LAST", "LAST FROM", "STATE"];
        print_table(view.refused, head, row, "no request was refused since the machines started");
        note_unanswered(&view.unanswered);
    })
}

pub async fn availability(client: &Client, as_json: bool) -> Done {
    output::answer(&client.ask(Method::GET, "/v1/availability").await?, as_json, |view: AvailabilityView| {
        let AvailabilityView { percent, since, .. } = view;
        output::line(format_args!("All data could be read and written {percent} % of the time since {since}."));
        let row = |it: OutageView| [it.at, lasting(it.seconds * 1000), it.cause];
        print_table(view.outages, ["OUTAGE AT", "FOR", "CAUSE"], row, "there was no outage");
        note_unanswered(&view.unanswered);
    })
}

pub(crate) fn note_unanswered(all: &[Unanswered]) {
    all.iter().for_each(|it| output::note(format_args!("{} is left out: {}", cell(&it.machine), cell(&it.why))));
}
