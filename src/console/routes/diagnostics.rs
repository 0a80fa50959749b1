//! The routes for live page updates, sign-in, diagnostics and vendor support.

use crate::diagnostics::{convergence, runtime, timeline};
use crate::{activity, check_ins, crashes, live, login, logs, monitoring, outcomes, page, support};
use ringfort_http::route::Route;
use ringfort_proto::access::scope::Need;

#[expect(clippy::too_many_lines, reason = "a table")]
pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get(
            page::LIVE_PATH,
            Need::Observe,
            "Events that keep an open page live",
            live::stream,
        ),
        Route::get(
            "/sign-in",
            Need::Nothing,
            "Sign-in form",
            login::sign_in_form,
        ),
        Route::post(
            "/sign-in",
            Need::Nothing,
            "Sign in with name and password",
            login::sign_in,
        ),
        Route::get(
            login::LINK_PATH,
            Need::Nothing,
            "Sign in with a one-time link",
            login::open_link,
        ),
        Route::post(
            login::LINK_PATH,
            Need::Nothing,
            "Confirm a sign-in link that was opened indirectly",
            login::confirm_link,
        ),
        Route::get(
            "/sign-in/oidc",
            Need::Nothing,
            "Begin a single sign-on",
            login::sign_on::begin,
        ),
        Route::get(
            login::sign_on::CALLBACK_PATH,
            Need::Nothing,
            "Finish a single sign-on",
            login::sign_on::finish,
        ),
        Route::get(
            login::CONTINUE_TO_APP_PATH,
            Need::SignedIn,
            "Continue to the app's pages",
            login::continue_to_app,
        ),
        Route::post("/sign-out", Need::SignedIn, "Sign out", login::sign_out),
        Route::get(
            "/claim",
            Need::Nothing,
            "Form for creating the first user",
            login::claim_form,
        ),
        Route::post(
            "/claim",
            Need::Nothing,
            "Create the first user with the claim code",
            login::claim,
        ),
        Route::get(
            activity::ACTIVITY_PATH,
            Need::Observe,
            "Search changes, logs and crashes",
            activity::show,
        ),
        Route::get(
            timeline::TIMELINE_PATH,
            Need::Observe,
            "Cluster changes with their causes",
            timeline::show,
        ),
        Route::get(
            convergence::CONVERGENCE_PATH,
            Need::Observe,
            "Differences between replicas",
            convergence::show,
        ),
        Route::get(
            "/refused",
            Need::Observe,
            "Refused requests",
            monitoring::show_refusals,
        ),
        Route::get(
            "/outcomes",
            Need::Observe,
            "Request outcomes",
            outcomes::show,
        ),
        Route::get(
            "/requests",
            Need::Observe,
            "Slow requests and busy keys",
            monitoring::show_requests,
        ),
        Route::get(
            "/availability",
            Need::Observe,
            "Availability and outages",
            monitoring::show_availability,
        ),
        Route::get(
            crashes::LIST_PATH,
            Need::Observe,
            "Crash reports, grouped by cause",
            crashes::list,
        ),
        Route::get(
            crashes::REPORT_PATH,
            Need::Observe,
            "One crash report",
            crashes::show,
        ),
        Route::get(
            runtime::RUNTIME_PATH,
            Need::Observe,
            "A machine's tasks, load and failures",
            runtime::show_runtime,
        ),
        Route::get(
            runtime::MACHINE_DETAILS_PATH,
            Need::Observe,
            "A machine's resource usage and configuration",
            runtime::show_details,
        ),
        Route::get(
            logs::LOGS_PATH,
            Need::Observe,
            "Search the log of all machines",
            logs::show,
        ),
        Route::get(
            logs::DOWNLOAD_PATH,
            Need::Observe,
            "Download the matching log lines",
            logs::download,
        ),
        Route::get(
            support::PATH,
            Need::Observe,
            "Support bundles",
            support::show,
        ),
        Route::post(
            support::PATH,
            Need::Observe,
            "Create a support bundle",
            support::create,
        ),
        Route::post(
            support::SEND_PATH,
            Need::Operate,
            "Send a support bundle to the vendor",
            support::send,
        ),
        Route::post(
            support::ANSWER_REQUEST_PATH,
            Need::Operate,
            "Send or decline a requested bundle",
            support::answer_request,
        ),
        Route::get(
            check_ins::PATH,
            Need::Observe,
            "Check-ins with the vendor, and its offers",
            check_ins::show,
        ),
        Route::post(
            check_ins::PATH,
            Need::Operate,
            "Check in with the vendor now",
            check_ins::check_in,
        ),
        Route::post(
            check_ins::OFFER_PATH,
            Need::Admin,
            "Download and check an offer",
            check_ins::check_offer,
        ),
    ]
}
