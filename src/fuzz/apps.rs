//! The fuzzers' targets for apps, and for the rows and ids of objects, queues and files.

use axum::http::{HeaderMap, HeaderValue, header};

use ringfort_apps::manifest::{self, Manifest};
use ringfort_apps::package::{self, Entries, Package, Trust};
use ringfort_base::proxy::Proxy;
use ringfort_engine::wire::{self, ToNode};
use ringfort_http::range::{self, Wanted};
use ringfort_proto::access::sign_on;
use ringfort_proto::diagnostics::alarm::remedy;
use ringfort_proto::diagnostics::mentions;
use ringfort_proto::diagnostics::outcomes::history::{History, Merged};
use ringfort_proto::diagnostics::outcomes::trends;
use ringfort_proto::queue::id::{JobId, Receipt};
use ringfort_proto::{app, files, queue};

/// The bytes as a manifest, as a package, as the source map in a package, and as messages of the engine.
pub fn apps(bytes: &[u8]) {
    let _any = Manifest::parse(bytes);
    let trust = Trust { keys: vec![[9; 32]], allows_unsigned: true };
    let _any = Package::open(bytes.to_vec().into(), &trust);
    if bytes.starts_with(b"{") {
        let files =
            [(manifest::FILE, &b"name = 'a'\nversion = '1'"[..]), (package::CODE, b"1"), (package::SOURCE_MAP, bytes)];
        let entries: Entries = files.map(|(name, bytes)| (name.to_owned(), bytes.to_vec())).into();
        let _any = package::pack(&entries, None).map(|packed| Package::open(packed.into(), &trust));
    }
    let mut rest = bytes;
    while let Ok(Some(_)) = wire::read::<ToNode<'_>>(&mut rest, 4096) {}
}

/// Stored rows, ids and short settings. What is read is written so that it reads the same.
pub fn rows(bytes: &[u8]) {
    if let Some(mut row) = queue::row::Row::decode(bytes) {
        row.advance(1_800_000_000_000);
        assert!(row.encode().is_none_or(|written| queue::row::Row::decode(&written) == Some(row)));
    }
    let _any = (queue::row::Head::decode(bytes), app::row::Row::decode(bytes), files::Chunk::parse(bytes));
    let _any = (files::Row::decode(bytes), History::decode(bytes).map(|it| trends::find(&Merged::of(&[it]))));
    let text = String::from_utf8_lossy(bytes);
    if let Some(written) = &JobId::parse(&text).map(|id| id.to_string()) {
        assert_eq!(JobId::parse(written).map(|id| id.to_string()).as_ref(), Some(written));
    }
    let _any = (Receipt::parse(&text), text.parse::<Proxy>(), sign_on::parse_grants(&text));
    let _any =
        (ringfort_apps::log::parse_cursor(&text), mentions::of(&text).count(), remedy::cause_without_commands(&text));
    let headers = HeaderMap::from_iter(HeaderValue::from_bytes(bytes).map(|value| (header::RANGE, value)));
    for size in [0, 1, 1000, u64::MAX] {
        if let Wanted::Part(part) = range::wanted(&headers, b"\"a\"", size) {
            assert!(part.start < part.end && part.end <= size);
        }
    }
}
