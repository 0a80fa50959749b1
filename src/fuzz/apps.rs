//! Fuzz targets for apps (JavaScript packages that run on the nodes), for stored rows and ids, and
//! for input from other servers and from browsers.

use std::io::Read;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri, header};
use flate2::Compression;
use flate2::read::GzEncoder;

use ringfort_admin::access::session::sign_on::SignOnFlow;
use ringfort_admin::access::session::sign_on::tokens::IdToken;
use ringfort_apps::manifest::{self, Manifest};
use ringfort_apps::package::{self, ArchiveEntries, Package, TrustPolicy};
use ringfort_backup::file_buckets::FileHeader;
use ringfort_base::proxy::Proxy;
use ringfort_engine::wire::{self, ToNode};
use ringfort_features::fleets::jwt;
use ringfort_features::sinks::verdict;
use ringfort_features::sources::fetch;
use ringfort_http::range::{self, RequestedRange};
use ringfort_manual::PageRequest;
use ringfort_net::call;
use ringfort_observe::alarm::remedy;
use ringfort_observe::outcomes::history::{History, MergedHistory};
use ringfort_observe::outcomes::trends;
use ringfort_proto::access::certificate;
use ringfort_proto::cluster::join::JoinRequest;
use ringfort_proto::control::State;
use ringfort_proto::control::sign_on;
use ringfort_proto::queue::id::{JobId, Receipt};
use ringfort_proto::{app, files, migrate, queue};

/// Parses the bytes as a manifest, as a package, as the source map in a package, and as messages
/// from the app's JavaScript engine.
pub fn apps(bytes: &[u8]) {
    let _ignored = Manifest::parse(bytes);
    let trust_policy = TrustPolicy {
        trusted_keys: vec![[9; 32]],
        allows_unsigned: true,
    };
    let _ignored = Package::open(bytes.to_vec().into(), &trust_policy);

    // A mutated package rarely has a valid gzip checksum. To reach the parser behind gzip, also try
    // a gzipped copy of the bytes.
    let mut gzipped = Vec::new();
    let _cannot_fail = GzEncoder::new(bytes, Compression::none()).read_to_end(&mut gzipped);
    let _ignored = Package::open(gzipped.into(), &trust_policy);

    ringfort_apps::fuzz_engine_output(&String::from_utf8_lossy(bytes));
    if bytes.starts_with(b"{") {
        let files = [
            (manifest::FILE_NAME, &b"name = 'a'\nversion = '1'"[..]),
            (package::CODE_FILE, b"1"),
            (package::SOURCE_MAP_FILE, bytes),
        ];
        let entries: ArchiveEntries = files
            .map(|(name, bytes)| (name.to_owned(), bytes.to_vec()))
            .into();
        let _ignored =
            package::pack(&entries, None).map(|packed| Package::open(packed.into(), &trust_policy));
    }

    let mut rest = bytes;
    while let Ok(Some(_)) = wire::read_frame::<ToNode<'_>>(&mut rest, 4096) {}
}

/// Parses the bytes as stored rows of queues, app objects and files. Also parses them as ids, short
/// settings and a `Range` header. Queue rows and job ids must survive a round trip.
pub fn rows(bytes: &[u8]) {
    if let Some(mut row) = queue::row::QueueRow::decode(bytes) {
        row.advance(1_800_000_000_000);
        assert!(
            row.encode()
                .is_none_or(|encoded| queue::row::QueueRow::decode(&encoded) == Some(row))
        );
    }
    let _ignored = (
        queue::row::RowHeader::decode(bytes),
        app::row::ObjectRow::decode(bytes),
        files::Chunk::parse(bytes),
    );
    let _ignored = (
        files::FileMetadata::decode(bytes),
        History::decode(bytes)
            .map(|history| trends::find_trends(&MergedHistory::from_histories(&[history]))),
    );

    let text = String::from_utf8_lossy(bytes);
    if let Some(job_id_text) = &JobId::parse(&text).map(|id| id.to_string()) {
        assert_eq!(
            JobId::parse(job_id_text).map(|id| id.to_string()).as_ref(),
            Some(job_id_text)
        );
    }
    let _ignored = (
        Receipt::parse(&text),
        text.parse::<Proxy>(),
        sign_on::parse_grants(&text),
    );
    let _ignored = (
        ringfort_apps::log::parse_cursor(&text),
        remedy::cause_without_commands(&text),
    );
    let _ignored = (
        ringfort_proto::access::audit::migrate::record_from_text(&text),
        migrate::texts::exit_status(&text),
    );

    let headers =
        HeaderMap::from_iter(HeaderValue::from_bytes(bytes).map(|value| (header::RANGE, value)));
    for file_size in [0, 1, 1000, u64::MAX] {
        if let RequestedRange::Part(byte_range) =
            range::requested_range(&headers, b"\"a\"", file_size)
        {
            assert!(byte_range.start < byte_range.end && byte_range.end <= file_size);
        }
    }
}

/// Parses the bytes as input from external parties: servers that receive change feeds, OpenID
/// providers, devices and joining nodes. Also parses them as the metadata of a file in a backup.
pub fn answers(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ignored = (
        verdict::parse_refusal_response(bytes),
        fetch::parse_charset(&text),
        SignOnFlow::from_cookie(&text),
        jwt::unverified_issuer(&text),
    );
    assert!(jwt::verify(&text, &State::default()).is_err());
    let _ignored = (
        certificate::parse_peer_certificate(bytes),
        JoinRequest::mismatched_architecture(bytes),
    );
    let _ignored = serde_json::from_slice(bytes).map(FileHeader::parse);
    let _ignored = serde_json::from_slice(bytes)
        .map(|claims| sign_on::groups_from_claims(&[claims], "realm.roles"));
    let _ignored = IdToken::parse(&text);

    if let Ok(value) = HeaderValue::from_bytes(bytes) {
        let names = ["authorization", "proxy-status", "digest"].map(HeaderName::from_static);
        let headers = HeaderMap::from_iter(names.map(|name| (name, value.clone())));
        let _ignored = (
            ringfort_http::peer::token(&headers),
            call::proxy_error::from_headers(503, &headers),
        );
        ringfort_api::fuzz::parse_query_and_headers(&Uri::default(), &headers);
    }

    let values = text.lines().filter_map(|line| line.parse().ok());
    let retry_delay = call::retry_after(
        &[header::RETRY_AFTER, header::DATE]
            .into_iter()
            .zip(values)
            .collect(),
    );
    assert!(retry_delay.is_none_or(|retry_delay| retry_delay.as_secs() <= 3600));
}

/// Uses the bytes as a search query for the manual, which anybody can search without signing in.
pub fn search(bytes: &[u8]) {
    let query = &String::from_utf8_lossy(bytes);
    let page_request = PageRequest {
        path: ringfort_manual::HOME,
        query,
        current_url: query,
        theme: "auto",
        asset_url: str::to_owned,
    };
    assert!(ringfort_manual::content_for(page_request).is_ok());
}
