//! Tests how a site (a customer's cluster) deals with the hub (its software vendor's server).
//! Covers requests for support bundles, offered versions, rollbacks, the time window for updates,
//! the hub's address, and how often the site contacts the hub.

use super::address::HubAddress;
use super::schedule::{Intervals, Schedule};
use super::window::Window;
use super::{
    BundleRequest, DAY_MS, HubCommand, HubResponse, HubState, Offer, OfferFile, OfferKind,
    RECORDS_MAX, REQUEST_LIFETIME_MS, RequestStatus, VersionId,
};
use crate::app::{AppCommand, DeployedVersion, Rollback};
use crate::control::tests::fixtures::{assert_stored_bytes_end_with, state_at_level};
use crate::control::update::preview::ReleaseOrigin;
use crate::control::{Command, State};
use crate::level::FormatLevel;
use crate::release_file::{PendingRelease, ReleaseFile};
use ringfort_base::{codec, time};

fn receive_request(id: &str, at_ms: u64) -> HubCommand {
    let request = Some(BundleRequest {
        id: id.to_owned(),
        reason: "why".to_owned(),
    });
    HubCommand::Receive {
        response: HubResponse {
            origin: "o".to_owned(),
            request,
            offers: Vec::new(),
        },
        at_ms,
    }
}

fn receive_empty_response() -> HubCommand {
    HubCommand::Receive {
        response: HubResponse {
            origin: "o".to_owned(),
            ..HubResponse::default()
        },
        at_ms: 0,
    }
}

fn decide_request(id: &str, status: RequestStatus) -> HubCommand {
    HubCommand::Decide {
        id: id.to_owned(),
        status,
    }
}

fn app_version(version: &str) -> VersionId {
    VersionId {
        kind: OfferKind::App,
        version: version.to_owned(),
    }
}

fn receive_offer(version: &str, at_ms: u64) -> HubCommand {
    let file = Some(OfferFile {
        key: "k".to_owned(),
        sha256: [7; 32],
    });
    let offers = vec![Offer {
        id: app_version(version),
        notes: "n".to_owned(),
        file,
    }];
    HubCommand::Receive {
        response: HubResponse {
            origin: "o".to_owned(),
            request: None,
            offers,
        },
        at_ms,
    }
}

fn deploy(state: &mut State, version: &str) {
    let revision = state.sections.app.revision;
    let version = Box::new(DeployedVersion {
        name: "a".to_owned(),
        version: version.to_owned(),
        package: [u8::try_from(revision).unwrap(); 32],
        deployed_ms: 0,
        jobs: [].into(),
        alarms: [].into(),
    });
    let command = AppCommand::Activate {
        revision,
        version,
        is_on_trial: true,
        fleet_keys: [].into(),
        paused_jobs: [].into(),
    };
    state.apply(Command::App(command)).unwrap();
}

#[test]
fn a_declined_request_stays_declined_and_a_withdrawn_one_reopens() {
    let mut state = HubState::default();
    assert!(state.apply(receive_request("a", 0)).request.is_some());
    state.apply(receive_empty_response());
    assert_eq!(state.open_request(0), None);

    assert_eq!(
        state.apply(receive_request("a", 1)).request,
        None,
        "it is announced once"
    );
    assert!(state.open_request(1).is_some());
    assert_eq!(state.open_request(REQUEST_LIFETIME_MS), None);

    state.apply(decide_request("a", RequestStatus::Declined));
    state.apply(receive_empty_response());
    state.apply(receive_request("a", 2));
    assert_eq!(state.open_request(2), None);
}

#[test]
fn a_repeated_request_does_not_expire_and_is_dropped_when_the_hub_changes() {
    let mut state = HubState::default();
    state.apply(receive_request("a", 0));
    state.apply(receive_request("a", 365 * DAY_MS));
    assert!(state.open_request(365 * DAY_MS).is_some());

    let response = HubResponse {
        origin: "another".to_owned(),
        ..HubResponse::default()
    };
    state.apply(HubCommand::Receive { response, at_ms: 0 });
    assert_eq!(state.requests, []);
}

#[test]
fn sending_the_bundle_overrides_declining_in_either_order() {
    for decisions in [
        [RequestStatus::Sent, RequestStatus::Declined],
        [RequestStatus::Declined, RequestStatus::Sent],
    ] {
        let mut state = HubState::default();
        state.apply(receive_request("a", 0));
        for status in decisions {
            state.apply(decide_request("a", status));
        }
        assert_eq!(state.requests[0].status, RequestStatus::Sent);
    }
}

#[test]
fn new_requests_and_offer_announcements_are_limited_per_day() {
    let mut state = HubState::default();
    let accepted_request_count = (0..100)
        .filter(|index| {
            state
                .apply(receive_request(&index.to_string(), *index))
                .request
                .is_some()
        })
        .count();
    let announced_offer_count: usize = (0..100)
        .map(|index| {
            state
                .apply(receive_offer(&format!("1.{index}"), index))
                .offers
                .len()
        })
        .sum();
    assert_eq!(
        (accepted_request_count, announced_offer_count),
        (RECORDS_MAX, 4)
    );
    assert_eq!(
        (state.requests.len(), state.first_offer_times.len()),
        (RECORDS_MAX, RECORDS_MAX)
    );

    assert!(
        state
            .apply(receive_request("next", DAY_MS + 100))
            .request
            .is_some()
    );
    assert_eq!(
        state.apply(receive_offer("2.0", DAY_MS + 100)).offers.len(),
        1
    );
}

#[test]
fn an_offer_that_reappears_is_not_announced_again() {
    let mut state = HubState::default();
    assert_eq!(state.apply(receive_offer("1.1", 0)).offers.len(), 1);
    state.apply(receive_empty_response());
    assert_eq!(state.offer(OfferKind::App), None);

    assert_eq!(state.apply(receive_offer("1.1", 2 * DAY_MS)).offers, []);
    assert!(state.offer(OfferKind::App).is_some());
}

#[test]
fn a_rolled_back_version_stays_listed_until_it_is_deployed_again() {
    let mut state = state_at_level(FormatLevel::OLDEST);
    deploy(&mut state, "1.0");
    deploy(&mut state, "1.1");
    assert!(state.auto_install_blocker(0).is_some());

    let rollback = Rollback {
        reason: String::new(),
        at_ms: 0,
        is_automatic: true,
    };
    state
        .apply(Command::App(AppCommand::RollBack {
            revision: 2,
            rollback,
        }))
        .unwrap();
    assert_eq!(state.rolled_back_versions(), [app_version("1.1")]);
    assert_eq!(state.auto_install_blocker(0), None);

    deploy(&mut state, "1.1");
    assert_eq!(state.rolled_back_versions(), []);
}

#[test]
fn the_encoding_of_hub_commands_and_state_is_stable() {
    let commands = [
        receive_offer("1", 5),
        receive_request("r", 6),
        decide_request("r", RequestStatus::Declined),
    ]
    .map(Command::Hub);
    let sha256_hex = "07".repeat(32);
    let expected =
        format!("2a00016f0001010131016e01016b{sha256_hex}052a00016f0101720377687900062a01017203");
    assert_eq!(codec::hex(&postcard::to_vec(&commands).unwrap()), expected);

    let mut state = state_at_level(FormatLevel::OLDEST);
    for command in commands
        .into_iter()
        .chain([Command::Hub(receive_offer("1", 7))])
    {
        state.apply(command).unwrap();
    }
    state.record_rollback(OfferKind::Release, "2".to_owned());

    let expected_state_hex =
        format!("183d016f01017203776879060301010131016e01016b{sha256_hex}010101310501000132");
    assert_stored_bytes_end_with(&state, &expected_state_hex);
}

#[test]
fn the_audit_record_of_a_release_check_has_a_stable_encoding() {
    let pending_release = PendingRelease {
        release: "1".to_owned(),
        file: ReleaseFile {
            size_bytes: 5,
            sha256: [7; 32],
        },
    };
    let detail = pending_release
        .verification_audit_record(ReleaseOrigin::Hub([8; 32]))
        .detail
        .unwrap();
    let expected = format!("03013105{}{}", "07".repeat(32), "08".repeat(32));
    assert_eq!(codec::hex(&postcard::to_vec(&detail).unwrap()), expected);
}

#[test]
fn an_update_window_respects_its_weekdays_and_time_zone() {
    // 2027-01-03 and 2027-07-04 are Sundays.
    for (window, time, is_open) in [
        ("Sun 02:00-04:00", "2027-01-03T02:00:00Z", true),
        ("Sun 02:00-04:00", "2027-01-03T04:00:00Z", false),
        ("Sun 02:00-04:00", "2027-01-04T03:00:00Z", false),
        ("sun 2:00–4:00 Europe/Berlin", "2027-01-03T01:00:00Z", true),
        (
            "Sun 02:00-04:00 Europe/Berlin",
            "2027-07-04T02:00:00Z",
            false,
        ),
        ("Sun 23:00-01:00", "2027-01-04T00:30:00Z", true),
        ("Sun 23:00-01:00", "2027-01-03T00:30:00Z", false),
        ("Sat-Mon 00:00-24:00", "2027-01-04T23:59:00Z", true),
        ("Sat, Mon 00:00-24:00", "2027-01-03T12:00:00Z", false),
        ("00:00-24:00", "2027-01-06T00:00:00Z", true),
    ] {
        let now_ms = time::parse_rfc3339(time).unwrap();
        assert_eq!(
            window.parse::<Window>().unwrap().is_open_at(now_ms),
            is_open,
            "{window} at {time}"
        );
    }

    for text in [
        "Sun",
        "02:00",
        "02:00-02:00",
        "02:00-25:00",
        "02:60-04:00",
        "Son 02:00-04:00",
        "02:00-04:00 Mars",
    ] {
        assert!(text.parse::<Window>().is_err(), "{text}");
    }
}

#[test]
fn a_hub_url_is_parsed_and_no_error_quotes_its_token() {
    let parsed = HubAddress::parse("https://plant-7:a.s3cret.c@hub.example:8443/ringfort/");
    assert!(
        parsed
            == Ok(HubAddress::Http {
                site: "plant-7",
                token: "a.s3cret.c"
            })
    );
    assert!(HubAddress::parse("https://plant-7:a.s3cret.c@[::1]").is_ok());
    assert!(
        HubAddress::parse("mailto:sites@vendor.example")
            == Ok(HubAddress::Mail("sites@vendor.example"))
    );

    for url in [
        "https://hub.example",
        "https://a.s3cret.c@hub.example",
        "https://../x:a.s3cret.c@hub.example",
        "https://plant:a.s3cret@hub.example",
        "https://plant:a.s3cret.c@hub.example/?x",
        "https://plant:a.s3cret.c@hub.example:220000",
        "https://plant:a.s3cret.c@hub.example/app/",
        "ftp://plant:a.s3cret.c@hub.example",
        "mailto:a@b?subject=s3cret",
    ] {
        assert!(
            HubAddress::parse(url).is_err_and(|error| !error.to_string().contains("s3cret")),
            "{url}"
        );
    }
}

#[test]
fn an_unreported_change_shortens_the_contact_interval_but_not_the_retry_backoff() {
    let intervals = Intervals {
        regular_ms: 900_000,
        initial_delay_ms: 5_000,
        after_change_ms: 60_000,
    };
    let due_ms = |schedule: &Schedule, has_changed| {
        (0..)
            .step_by(1000)
            .find(|now_ms| schedule.is_due(intervals, has_changed, *now_ms))
            .unwrap()
    };

    let mut schedule = Schedule::new(0);
    assert_eq!(due_ms(&schedule, true), 5_000);
    schedule.record_contact(&Ok::<(), ()>(()), 0);
    assert_eq!(
        (due_ms(&schedule, false), due_ms(&schedule, true)),
        (900_000, 60_000)
    );

    let retry_minutes = [(); 6].map(|()| {
        schedule.record_contact(&Err::<(), ()>(()), 0);
        due_ms(&schedule, true) / 60_000
    });
    assert_eq!(retry_minutes, [1, 2, 4, 8, 15, 15]);
}
