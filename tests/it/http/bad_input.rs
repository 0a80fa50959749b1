//! Bad HTTP input: each has a proper answer, applies nothing by half, leaves the
//! process alive and its memory bounded, and stops nobody else.

use std::time::Duration;

use crate::support::bad_input::{Bench, MIB, WellBehaved};
use crate::support::timing::until;

mod bodies;
mod documents;
mod framing;
mod hosts;
mod http2;
mod slow;

#[tokio::test]
async fn ambiguous_or_broken_framing_is_refused_and_closed() {
    framing::ambiguous_framing(&Bench::start().await).await;
}

#[tokio::test]
async fn http2_that_is_malformed_is_refused() {
    http2::malformed(&Bench::start().await).await;
}

#[tokio::test]
async fn a_host_that_is_not_ours_is_told_so_and_nothing_done() {
    hosts::only_ours_are_answered(&Bench::start().await).await;
    hosts::a_reload_adds_names(tempfile::tempdir().unwrap().path()).await;
}

#[tokio::test]
async fn a_body_that_is_too_large_is_refused_before_it_is_read() {
    bodies::too_large(&Bench::start().await).await;
}

#[tokio::test]
async fn a_batch_of_far_too_many_operations_takes_little_more_memory_than_its_bytes() {
    bodies::huge_batch(&Bench::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_thousand_slow_clients_stop_nobody() {
    slow::slow_clients(&Bench::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_exports_hold_no_threads() {
    slow::stalled_exports(&Bench::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http2_floods_stop_nobody() {
    http2::floods(&Bench::start().await).await;
}

#[tokio::test]
async fn what_comes_late_of_refused_uploads_ends_no_http2_connection() {
    http2::refused_uploads(&Bench::start().await).await;
}

#[tokio::test]
async fn http2_pings_are_answered_up_to_a_limit() {
    http2::pings(&Bench::start().await).await;
}

#[tokio::test]
async fn hostile_json_in_a_request_document_is_refused_with_its_place() {
    documents::hostile_json(&Bench::start().await).await;
}

#[tokio::test]
async fn what_is_unknown_or_out_of_range_is_named_and_nothing_applied() {
    documents::unknown_fields(&Bench::start().await).await;
}

#[tokio::test]
async fn a_key_is_bytes_and_never_a_path() {
    documents::odd_keys(&Bench::start().await).await;
}

#[tokio::test]
async fn a_content_type_is_one_however_it_comes_in() {
    documents::content_types(&Bench::start().await).await;
}

#[tokio::test]
async fn a_deletion_needs_a_context_and_a_stale_one_removes_nothing_newer() {
    documents::stale_contexts(&Bench::start().await).await;
}

#[tokio::test]
async fn an_idempotency_key_is_for_one_request() {
    documents::idempotency_keys(&Bench::start().await).await;
}

#[tokio::test]
async fn limits_and_places_in_a_list_are_checked() {
    documents::list_limits(&Bench::start().await).await;
}

#[tokio::test]
async fn an_import_cannot_date_its_rows() {
    documents::dated_rows(&Bench::start().await).await;
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_bad_inputs_together_leave_memory_as_it_was() {
        let bench = Bench::start().await;
        // What a node takes for itself when it is first used is not growth.
        WellBehaved::during(&bench, tokio::time::sleep(Duration::from_secs(2)))
            .await
            .check("before");
        let before = bench.resident_at_rest(12 * MIB).await;
        framing::ambiguous_framing(&bench).await;
        http2::malformed(&bench).await;
        bodies::too_large(&bench).await;
        documents::hostile_json(&bench).await;
        documents::unknown_fields(&bench).await;
        documents::odd_keys(&bench).await;
        documents::content_types(&bench).await;
        documents::stale_contexts(&bench).await;
        documents::idempotency_keys(&bench).await;
        documents::list_limits(&bench).await;
        documents::dated_rows(&bench).await;
        http2::floods(&bench).await;
        slow::stalled_exports(&bench).await;
        slow::slow_clients(&bench).await;
        until("the slow ones are gone", async || {
            slow::connections(&bench).await < 50
        })
        .await;
        let after = bench.resident_at_rest(before + 24 * MIB).await;
        eprintln!(
            "resident: {} MiB before, {} MiB after",
            before / MIB,
            after / MIB
        );
        assert!(
            after < before + 32 * MIB,
            "{before} bytes before, {after} after"
        );
    }
}
