//! `ringfort hub` manages the cluster's contact with the hub, a server that the software vendor
//! runs. The hub knows each customer's cluster as a *site*.
//!
//! A site checks in with the hub regularly. The hub's response can request a support bundle of
//! diagnostics, and can offer new releases and app versions.

use clap::{Subcommand, ValueEnum};
use hyper::Method;
use serde_json::Value;

use crate::client::{Client, escape};
use crate::output::{self, CommandResult, Failure, parse_response};
use crate::{app, bundle, prompt, update};
use ringfort_api::hub::{OfferCondition, SendBundleRequest};
use ringfort_base::exit::Exit;
use ringfort_base::units;
use ringfort_hub::offers::TakenOffer;
use ringfort_hub::view::{HubView, OfferView, RequestView};
use ringfort_proto::hub::OfferKind;

#[derive(Subcommand, Debug)]
pub enum HubCommand {
    /// Show the last check-in, and the vendor's requests and offers
    #[command(visible_alias = "status")]
    Show,
    /// Check in with the vendor now
    CheckIn,
    /// Send a support bundle in answer to the vendor's open request
    Send(bundle::BundleSelection),
    /// Decline the vendor's open request for a support bundle
    Decline,
    /// Download, verify and install a release or app version that the vendor offers
    Install {
        kind: OfferedSoftware,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(ValueEnum, Debug, Clone, Copy)]
pub enum OfferedSoftware {
    /// The offered release of Ringfort
    Release,
    /// The offered version of the app
    App,
}

pub async fn run(client: &Client, command: Option<&HubCommand>, as_json: bool) -> CommandResult {
    match command {
        None | Some(HubCommand::Show) => {
            client.get_and_print("/v1/hub", as_json, print_status).await
        }
        Some(HubCommand::CheckIn) => {
            output::print_response(&check_in(client).await?, as_json, print_status)
        }
        Some(HubCommand::Send(selection)) => send_bundle(client, selection).await,
        Some(HubCommand::Decline) => {
            let request = fetch_open_request(client).await?;
            client
                .request(Method::POST, &request_path(&request, "decline"))
                .await?;
            output::line(format_args!("request {} is declined", request.id));
            Ok(())
        }
        Some(HubCommand::Install {
            kind: OfferedSoftware::Release,
            yes,
        }) => install_release(client, *yes, as_json).await,
        Some(HubCommand::Install {
            kind: OfferedSoftware::App,
            yes,
        }) => install_app(client, *yes, as_json).await,
    }
}

async fn check_in(client: &Client) -> Result<Value, Failure> {
    client.request(Method::POST, "/v1/hub/check-in").await
}

async fn fetch_open_request(client: &Client) -> Result<RequestView, Failure> {
    let view: HubView = client.get("/v1/hub").await?;
    let no_request_failure = || {
        Failure::new(
            Exit::NoInput,
            "no request is open; `ringfort hub check-in` asks the hub again",
        )
    };
    view.open_request().cloned().ok_or_else(no_request_failure)
}

fn request_path(request: &RequestView, action: &str) -> String {
    format!(
        "/v1/hub/requests/{}/{action}",
        escape(request.id.as_bytes())
    )
}

async fn send_bundle(client: &Client, selection: &bundle::BundleSelection) -> CommandResult {
    let request = fetch_open_request(client).await?;
    let created_bundle = bundle::find_or_create(client, selection).await?;
    bundle::save_pseudonyms(&created_bundle, None)?;

    let body = SendBundleRequest {
        bundle_id: created_bundle.id.clone(),
    };
    client.post(&request_path(&request, "send"), &body).await?;
    output::line(format_args!(
        "bundle {} is sent for request {}",
        created_bundle.id, request.id
    ));
    Ok(())
}

/// Checks in, and prints the vendor's current offer. Returns that offer's version and SHA-256 as a
/// precondition for the install request. The node then refuses to install any other offer.
async fn fetch_and_print_offer(
    client: &Client,
    kind: OfferKind,
) -> Result<OfferCondition, Failure> {
    // A failed check-in is ignored if the node already knows of an offer. The failure may be
    // unrelated to offers, such as an unsent status email. A stale offer is harmless, because the
    // node confirms it with the vendor before installing.
    let check_in_result = check_in(client).await;
    let view: HubView = client.get("/v1/hub").await?;
    let Some(offer) = view.offer(kind) else {
        check_in_result?;
        return Err(Failure::new(
            Exit::NoInput,
            format!("the vendor offers no new {} to this site", kind.name()),
        ));
    };

    describe_offer(offer).into_iter().for_each(output::note);
    Ok(OfferCondition {
        version: Some(offer.id.version.clone()),
        sha256: offer.sha256.clone(),
    })
}

async fn install_release(client: &Client, skip_confirmation: bool, as_json: bool) -> CommandResult {
    let precondition = fetch_and_print_offer(client, OfferKind::Release).await?;
    if !skip_confirmation {
        prompt::confirm("Update all machines, one after the other?", "yes")?;
    }

    let response = client
        .post("/v1/hub/offers/release/install", &precondition)
        .await?;
    update::follow_rollout(
        client,
        response.get("update").cloned().unwrap_or_default(),
        as_json,
    )
    .await
}

async fn install_app(client: &Client, skip_confirmation: bool, as_json: bool) -> CommandResult {
    let precondition = fetch_and_print_offer(client, OfferKind::App).await?;
    if !skip_confirmation {
        let checked_offer: TakenOffer = parse_response(
            &client
                .post("/v1/hub/offers/app/check", &precondition)
                .await?,
        )?;
        if !as_json && let Some(plan) = checked_offer.plan {
            app::print_plan(plan);
        }
        prompt::confirm("Apply this package?", "yes")?;
    }

    let response = client
        .post("/v1/hub/offers/app/install", &precondition)
        .await?;
    output::print_response(&response, as_json, |TakenOffer { plan, .. }| {
        if let Some(plan) = plan {
            plan.notes.iter().for_each(output::line);
            output::line(format_args!("{} {} is in force", plan.name, plan.version));
        }
    })
}

fn describe_offer(offer: &OfferView) -> Vec<String> {
    let running_version_suffix = offer
        .running
        .as_ref()
        .map(|version| format!("; this site runs {version}"))
        .unwrap_or_default();

    let mut lines = vec![format!(
        "The vendor offers {}{running_version_suffix}",
        offer.id
    )];
    if !offer.notes.is_empty() {
        lines.push(format!("  Notes: {}", offer.notes));
    }
    if let Some(problem) = &offer.problem {
        lines.push(format!("  But {problem}"));
    }
    lines
}

fn print_status(view: HubView) {
    let interval = units::duration(view.every_s);
    match (&view.address, &view.site) {
        (Some(address), Some(site)) => output::line(format_args!(
            "This site checks in as {site} at {address}, every {interval}"
        )),
        (Some(address), None) => output::line(format_args!(
            "This site mails its summary to {address}, every {interval}"
        )),
        (None, _) if view.uses_release_list => output::line(format_args!(
            "This site reads the list of releases every {interval}"
        )),
        (None, _) => {
            return output::line(
                "This site contacts no vendor; `hub_url` and `update_url` are not set",
            );
        }
    }

    match &view.last_check_in {
        None => output::line("No check-in since the start"),
        Some(last_check_in) => {
            let result_text = last_check_in.failure.as_ref().map_or_else(
                || "succeeded".to_owned(),
                |reason| format!("failed: {reason}"),
            );
            output::line(format_args!(
                "The last check-in, by {} at {}, {result_text}",
                last_check_in.machine, last_check_in.at
            ));
        }
    }

    if let Some(window) = &view.update_window {
        let window_state_text = view.window_waits_for.as_ref().map_or_else(
            || "is open".to_owned(),
            |condition| format!("waits for {condition}"),
        );
        output::line(format_args!(
            "The update window, {window}, {window_state_text}"
        ));
    }

    if let Some(request) = view.open_request() {
        output::line(format_args!(
            "Support requests a bundle since {}: {}",
            request.received, request.reason
        ));
        if let Some(problem) = &request.problem {
            output::line(format_args!("  It has not left by itself: {problem}"));
        }
        output::line(
            "  `ringfort bundle preview` shows one; then run `ringfort hub send --id ID` or `ringfort hub decline`",
        );
    }

    view.offers
        .iter()
        .flat_map(describe_offer)
        .for_each(output::line);
}
