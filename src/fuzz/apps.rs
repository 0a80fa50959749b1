//! The fuzz targets for apps, for the rows and ids of objects, queues and files, and for the input
//! from other servers and browsers.

use std::io::Read;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use flate2::Compression;
use flate2::read::GzEncoder;

use ringfort_admin::access::session::sign_on::Flow;
use ringfort_admin::access::session::sign_on::tokens::IdToken;
use ringfort_apps::manifest::{self, Manifest};
use ringfort_apps::package::{self, Entries, Package, TrustPolicy};
use ringfort_backup::file_buckets::FileHead;
use ringfort_base::proxy::Proxy;
use ringfort_engine::wire::{self, ToNode};
use ringfort_features::fleets::jwt;
use ringfort_features::sinks::verdict;
use ringfort_features::sources::fetch;
use ringfort_http::range::{self, RequestedRange};
use ringfort_manual::Visit;
use ringfort_net::call;
use ringfort_observe::alarm::remedy;
use ringfort_observe::outcomes::history::{History, Merged};
use ringfort_observe::outcomes::trends;
use ringfort_proto::access::certificate;
use ringfort_proto::cluster::join::JoinRequest;
use ringfort_proto::control::State;
use ringfort_proto::control::sign_on;
use ringfort_proto::queue::id::{JobId, Receipt};
use ringfort_proto::{app, files, migrate, queue};

/// Parses the bytes as a manifest, as a package, as the source map in a package, and as messages of
/// the engine.
pub fn apps(bytes: &[u8]) {
    let _any = Manifest::parse(bytes);
    let trust = TrustPolicy {
        keys: vec![[9; 32]],
        allows_unsigned: true,
    };
    let _any = Package::open(bytes.to_vec().into(), &trust);

    // Few mutations of a package pass the checksum of gzip, so compress the bytes here too.
    let mut packed = Vec::new();
    let _from_memory = GzEncoder::new(bytes, Compression::none()).read_to_end(&mut packed);
    let _any = Package::open(packed.into(), &trust);

    ringfort_apps::fuzz_engine_output(&String::from_utf8_lossy(bytes));
    if bytes.starts_with(b"{") {
        let files = [
            (manifest::FILE_NAME, &b"name = 'a'\nversion = '1'"[..]),
            (package::CODE_FILE, b"1"),
            (package::SOURCE_MAP_FILE, bytes),
        ];
        let entries: Entries = files
            .map(|(name, bytes)| (name.to_owned(), bytes.to_vec()))
            .into();
        let _any = package::pack(&entries, None).map(|packed| Package::open(packed.into(), &trust));
    }

    let mut rest = bytes;
    while let Ok(Some(_)) = wire::read::<ToNode<'_>>(&mut rest, 4096) {}
}

/// Parses the bytes as stored rows, ids and short settings. Queue rows and job ids must survive a
/// round trip.
pub fn rows(bytes: &[u8]) {
    if let Some(mut row) = queue::row::QueueRow::decode(bytes) {
        row.advance(1_800_000_000_000);
        assert!(
            row.encode()
                .is_none_or(|written| queue::row::QueueRow::decode(&written) == Some(row))
        );
    }
    let _any = (
        queue::row::Head::decode(bytes),
        app::row::ObjectRow::decode(bytes),
        files::Chunk::parse(bytes),
    );
    let _any = (
        files::FileMetadata::decode(bytes),
        History::decode(bytes).map(|it| trends::find(&Merged::of(&[it]))),
    );

    let text = String::from_utf8_lossy(bytes);
    if let Some(written) = &JobId::parse(&text).map(|id| id.to_string()) {
        assert_eq!(
            JobId::parse(written).map(|id| id.to_string()).as_ref(),
            Some(written)
        );
    }
    let _any = (
        Receipt::parse(&text),
        text.parse::<Proxy>(),
        sign_on::parse_grants(&text),
    );
    let _any = (
        ringfort_apps::log::parse_cursor(&text),
        remedy::cause_without_commands(&text),
    );
    let _any = (
        ringfort_proto::access::audit::migrate::record(&text),
        migrate::texts::exit_status(&text),
    );

    let headers =
        HeaderMap::from_iter(HeaderValue::from_bytes(bytes).map(|value| (header::RANGE, value)));
    for size in [0, 1, 1000, u64::MAX] {
        if let RequestedRange::Part(part) = range::requested(&headers, b"\"a\"", size) {
            assert!(part.start < part.end && part.end <= size);
        }
    }
}

/// Parses the bytes as the input from sink receivers, OpenID providers, devices and joining
/// machines, and as the head of a file in a backup.
pub fn answers(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _any = (
        verdict::refused(bytes),
        fetch::charset(&text),
        Flow::of_cookie(&text),
        jwt::issuer(&text),
    );
    assert!(jwt::verify(&text, &State::default()).is_err());
    let _any = (
        certificate::of_node(bytes),
        JoinRequest::other_architecture(bytes),
    );
    let _any = serde_json::from_slice(bytes).map(FileHead::parse);
    let _any =
        serde_json::from_slice(bytes).map(|claims| sign_on::groups_among(&[claims], "realm.roles"));
    let _any = IdToken::parse(&text);

    if let Ok(value) = HeaderValue::from_bytes(bytes) {
        let names = ["authorization", "proxy-status", "digest"].map(HeaderName::from_static);
        let headers = HeaderMap::from_iter(names.map(|name| (name, value.clone())));
        let _any = (
            ringfort_http::peer::token(&headers),
            call::proxy_error::from_headers(503, &headers),
        );
        ringfort_api::fuzz::parse_query_and_headers(&Uri::default(), &headers);
    }

    let values = text.lines().filter_map(|line| line.parse().ok());
    let wait = call::retry_after(
        &[header::RETRY_AFTER, header::DATE]
            .into_iter()
            .zip(values)
            .collect(),
    );
    assert!(wait.is_none_or(|wait| wait.as_secs() <= 3600));
}

/// Searches the manual for the bytes. Anybody can do that without signing in.
pub fn search(bytes: &[u8]) {
    let query = &String::from_utf8_lossy(bytes);
    let visit = Visit {
        path: ringfort_manual::HOME,
        query,
        current_url: query,
        theme: "auto",
        asset: str::to_owned,
    };
    assert!(ringfort_manual::content(visit).is_ok());
}
