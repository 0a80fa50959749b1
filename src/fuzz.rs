//! The fuzz targets for all parsers of network or disk input. Each target takes a byte slice, and
//! panics if an invariant is violated. The fuzzers in `tests/fuzz` call the targets, and
//! `tests/it/system/corpus.rs` runs them on the seed corpus.

pub mod apps;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use ringfort_features::fleets::keys;
use ringfort_features::watch::subscription::EventId;
use ringfort_http::{path, simple};
use ringfort_proto::access::fleet::Pattern;
use ringfort_proto::change_log::change::LoggedChange;
use ringfort_proto::change_log::entry;
use ringfort_proto::documents::routes::Table;
use ringfort_proto::kv::map::{self, patch::Patch};
use ringfort_proto::kv::{index, pointer};
use ringfort_proto::presence;
use ringfort_proto::site::exchange::{Call, Frame};
use ringfort_proto::site::invite;
use ringfort_proto::tasks::program::ProgramSession;
use ringfort_proto::tasks::schedule::Schedule;

use ringfort_api::{admin, batch, bucket};
use ringfort_base::checksum::HmacKey;
use ringfort_base::id::{BucketId, ClusterId, NodeId};
use ringfort_base::limits::QUEUED_MEMBER_MESSAGES_MAX;
use ringfort_base::redact::Redacted;
use ringfort_base::{checksum, codec, limits};
use ringfort_config::Config;
use ringfort_control::log::record;
use ringfort_control::log::record::RaftRecord;
use ringfort_control::message::{Request, RequestFrame, ResponseFrame};
use ringfort_control::{message, snapshot};
use ringfort_http::framing::FramingChecker;
use ringfort_http::query::Query;
use ringfort_net::wire;
use ringfort_net::wire::decode::Decoder;
use ringfort_net::wire::hello::{Hello, Refusal};
use ringfort_proto::applied::Applied;
use ringfort_proto::cluster::invite::JoinToken;
use ringfort_proto::cluster::member::{self, Membership, MembershipConfig};
use ringfort_proto::control::{ClusterIdentity, Command, State};
use ringfort_proto::kv::causal::token;
use ringfort_proto::kv::key::{IndexKey, Key};
use ringfort_proto::kv::object::Object;
use ringfort_store::journal::{Position, format};
use ringfort_store::partition::record as object_record;
use ringfort_transfer::import;
use ringfort_transfer::import::rows::Format;

/// A fuzz target, which takes arbitrary input bytes.
pub type Target = fn(&[u8]);

/// All targets with their names. A target's fuzzer and its seed directory use the same name.
pub const TARGETS: [(&str, Target); 21] = [
    ("answers", apps::answers),
    ("search", apps::search),
    ("apps", apps::apps),
    ("rows", apps::rows),
    ("codecs", codecs),
    ("config", config),
    ("control", control),
    ("control_command", control_command),
    ("documents", documents),
    ("fleets", fleets),
    ("frame", frame),
    ("framing", framing),
    ("import_csv", import_csv),
    ("import_ndjson", import_ndjson),
    ("journal", journal),
    ("member_message", member_message),
    ("names", names),
    ("records", records),
    ("request", request),
    ("routes", routes),
    ("simple_request", simple_request),
];

/// Decodes the bytes as stored records, key-value objects, causal context tokens and join tokens. A
/// decoded object or join token must survive a round trip.
pub fn codecs(bytes: &[u8]) {
    let _file_metadata = ringfort_proto::files::FileMetadata::decode(bytes);
    let _decoded = object_record::decode(bytes);
    let _parsed = IndexKey::parse(bytes);

    let Ok(key) = Key::new(b"EDDF".to_vec()) else {
        return;
    };
    let index_key = IndexKey::new(BucketId(1), &key);
    let _decoded_object = Object::decode(&index_key, bytes);

    // Append the valid checksum, so that the decoder reaches the content.
    let crc = checksum::crc32c(&[index_key.as_bytes(), bytes]).to_le_bytes();
    if let Ok(object) = Object::decode(&index_key, &[bytes, &crc].concat()) {
        assert_eq!(
            Object::decode(&index_key, &object.encode(&index_key)),
            Ok(object.clone())
        );
        let _etag_and_live_count = (object.etag(0), object.live_siblings(u64::MAX).count());
    }

    let secret = Redacted::new(HmacKey::new(&[7; 32]));
    let text = String::from_utf8_lossy(bytes);
    assert!(
        token::decode(&secret, &index_key, &text).is_err(),
        "nobody can guess this secret"
    );
    if let Ok(join_token) = JoinToken::parse(&text) {
        assert_eq!(JoinToken::parse(&join_token.reveal()), Ok(join_token));
    }
}

/// Parses the bytes as a configuration file.
pub fn config(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes)
        && let Err(error) = Config::from_text(text)
    {
        assert!(!error.to_string().is_empty());
    }
}

/// Applies length-prefixed Raft commands to the metadata state of a new cluster. A refused command
/// must change nothing, and the final state must survive a round trip through a snapshot.
pub fn control_command(bytes: &[u8]) {
    const CHECKSUM_TAG: &[u8] = b"fuzz";
    let identity = ClusterIdentity {
        cluster: ClusterId(1),
        first_node: NodeId(1),
        created_ms: 1,
        context_secret: [1; 32],
    };
    let mut state = State::default();
    assert_eq!(
        state.apply(Command::Bootstrap(identity)),
        Ok(Applied::Created)
    );

    for command_bytes in split_length_prefixed(bytes) {
        let Ok(command) = Command::from_bytes(command_bytes) else {
            continue;
        };
        assert_eq!(
            Command::from_bytes(&command.to_bytes()),
            Ok(command.clone())
        );
        assert!(!command.describe().is_empty() || command.wrapped_command().is_some());
        let state_before = state.clone();
        match state.apply(command) {
            Ok(Applied::Unchanged | Applied::AlreadyAdmitted(_)) | Err(_) => {
                assert!(state == state_before)
            }
            Ok(_) => {}
        }
    }

    let snapshot_bytes = codec::encode_checked(1, CHECKSUM_TAG, &state);
    assert!(
        codec::decode_checked::<State>(1, CHECKSUM_TAG, &snapshot_bytes)
            .is_ok_and(|decoded| decoded == state)
    );
}

/// Splits the bytes into pieces. Each piece is preceded by its length as a little-endian `u16`.
fn split_length_prefixed(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (len, rest) = bytes.split_first_chunk::<2>()?;
        let len = usize::from(u16::from_le_bytes(*len)).min(rest.len());
        let (piece, rest) = rest.split_at_checked(len)?;
        bytes = rest;
        Some(piece)
    })
}

/// Feeds length-prefixed gossip messages to the membership state machine. The number of outgoing
/// messages must stay bounded, and the next timeout must be in the future.
///
/// The first byte of each message selects the sender and how far the clock advances. The rest is
/// delivered twice: with and without a valid header in front.
pub fn member_message(bytes: &[u8]) {
    let membership_config = MembershipConfig {
        cluster: ClusterId(0),
        node: NodeId(1),
        incarnation: 7,
        seed: 1,
    };
    let mut now_ms = 0;
    let mut membership = Membership::new(membership_config, now_ms);
    for node in [2, 3, 4] {
        membership.add_peer(NodeId(node), now_ms);
    }

    for piece in split_length_prefixed(bytes) {
        let Some((sender_and_delay, payload)) = piece.split_first() else {
            continue;
        };
        now_ms += u64::from(sender_and_delay >> 2) * 50;
        let sender_id = NodeId(u64::from(sender_and_delay & 3) + 1);
        let message_with_header =
            [&[member::message::FORMAT_VERSION][..], &[0; 16], payload].concat();
        let _ignored = (
            membership.handle_message(sender_id, &message_with_header, now_ms),
            membership.handle_message(sender_id, payload, now_ms),
        );
        membership.handle_timeout(now_ms);
        let effect_count = std::iter::from_fn(|| membership.poll_effect()).count();
        assert!(
            effect_count <= QUEUED_MEMBER_MESSAGES_MAX
                && membership
                    .poll_timeout()
                    .is_some_and(|deadline_ms| deadline_ms > now_ms)
        );
        assert_eq!(membership.view().count(), 3);
    }
}

/// Decodes the bytes as Raft messages, as a record of the Raft log, and as a snapshot. Decoded
/// messages and records must survive a round trip. Converting a request to the Raft library's types
/// must not panic.
pub fn control(bytes: &[u8]) {
    assert!(
        RequestFrame::decode(bytes).is_none() || ResponseFrame::decode(bytes).is_none(),
        "each has a context of its own"
    );
    let _snapshot = snapshot::decode(bytes);

    // Append the valid checksum, so that the decoder reaches the content.
    let with_checksum = |checksum_tag: &[u8]| {
        [
            bytes,
            &checksum::crc32c(&[checksum_tag, bytes]).to_le_bytes(),
        ]
        .concat()
    };
    if let Some(frame) = RequestFrame::decode(&with_checksum(message::REQUEST_CHECKSUM_TAG)) {
        assert_eq!(RequestFrame::decode(&frame.encode()), Some(frame.clone()));
        match frame.request {
            Request::Append { entries, .. } => entries
                .into_iter()
                .for_each(|entry| drop(entry.into_raft_entry())),
            Request::SnapshotChunk { membership, .. } => drop(membership.to_stored_membership()),
            Request::Vote { .. }
            | Request::Propose(_)
            | Request::PreVoteCheck { .. }
            | Request::ReadIndex
            | Request::LeaderContact
            | Request::HasLostVote
            | Request::Status
            | Request::Fragment { .. }
            | Request::FinishTransfer { .. }
            | Request::Introduce { .. }
            | Request::CompareHistory(_)
            | Request::SlowDiskHeartbeat(_) => {}
        }
    }

    if let Some(response) = ResponseFrame::decode(&with_checksum(message::RESPONSE_CHECKSUM_TAG)) {
        assert_eq!(ResponseFrame::decode(&response.encode()), Some(response));
    }
    if let Ok(record) = RaftRecord::decode(&with_checksum(record::CHECKSUM_TAG)) {
        assert_eq!(RaftRecord::decode(&record.encode()), Ok(record));
    }
}

/// Parses the bytes as the JSON bodies of API requests. Each refusal must have a 4xx status.
pub fn documents(bytes: &[u8]) {
    let refusals = [
        bucket::fuzz_request_body(bytes).err(),
        admin::fuzz_request_bodies(bytes).err(),
        batch::fuzz_request_body(bytes).err(),
    ];
    for refusal in refusals.into_iter().flatten() {
        assert!(refusal.status.is_client_error() && refusal.detail.contains("nothing was changed"));
    }
}

/// Applies each line as a write to one record (a JSON object in a `map` bucket): as a patch if
/// possible, or else as a replacement. The record must remain normalized JSON. Each line is also
/// looked up as a field path.
pub fn records(bytes: &[u8]) {
    let mut record: Option<String> = None;
    for line in bytes.split(|byte| *byte == b'\n') {
        let patches = [
            Patch::parse_operations(line),
            Patch::parse_merge_patch(line),
        ];
        let patched = patches.iter().flatten().find_map(|patch| {
            map::patch_plain_json(record.as_deref().map(str::as_bytes), patch).ok()
        });
        record = patched.unwrap_or_else(|| map::normalize(line).ok().or(record.take()));
        if let Some(json) = &record {
            assert_eq!(map::normalize(json.as_bytes()).as_ref(), Ok(json));
        }
        let _ignored = pointer::parse_field_path(&String::from_utf8_lossy(line))
            .map(|path| pointer::find(record.as_deref().unwrap_or_default().as_bytes(), &path));
    }
}

/// Parses the bytes as the settings of a fleet (a group of devices): as public keys, and as an
/// access pattern such as `config/{id}/`. The keys and the pattern must survive a round trip.
pub fn fleets(bytes: &[u8]) {
    for key in keys::parse_public_keys(bytes).unwrap_or_default() {
        assert!(
            keys::parse_public_keys(keys::public_key_to_pem(&key).as_bytes())
                .is_ok_and(|decoded| decoded == [key])
        );
    }
    if let Ok(pattern) = Pattern::parse(&String::from_utf8_lossy(bytes)) {
        let _pattern_results = (pattern.area("meter-7"), pattern.could_overlap(&pattern));
        assert!(Pattern::parse(&pattern.to_string()).is_ok_and(|decoded| decoded == pattern));
    }
}

/// Parses the bytes as short client input, such as ids, times and schedules. Also decodes them as
/// change log entries, device presence records and messages between clusters.
pub fn names(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(session) = ProgramSession::parse("life", &text) {
        assert!(
            ProgramSession::parse("life", &session.to_string())
                .is_ok_and(|decoded| decoded == session)
        );
    }
    if let Some(id) = entry::EntryId::parse(&text) {
        assert_eq!(entry::EntryId::parse(&id.to_string()), Some(id));
    }
    if let Ok(schedule) = Schedule::cron(&text, "Europe/Stockholm") {
        const NOW_MS: u64 = 1_800_000_000_000;
        assert!(
            schedule
                .next_tick_after(NOW_MS)
                .is_none_or(|tick_ms| tick_ms > NOW_MS)
        );
    }
    let _times = (
        entry::parse_hour(&text),
        ringfort_proto::documents::parse_time("at", &text),
    );
    if let Some(period) =
        ringfort_proto::typed_time::Period::parse_absolute_or_relative(&text, 1_800_000_000_000)
    {
        assert!(period.first_ms <= period.last_ms);
    }
    let _parsed_numbers = (
        index::Type::NumberWithComma.encode_value(&text),
        index::numbers::parse_number(&text),
    );
    let _parsed_size = ringfort_base::size::parse_limit(&text);
    let _removed_parameter_count = ringfort_base::redact::removed_parameters(
        &ringfort_base::redact::without_secret_parameters(&text),
    )
    .len();
    let _ids = (
        EventId::parse(&text),
        invite::SiteInviteCode::parse(&text),
        invite::split_link_command(&text),
    );
    let _index_values = (
        index::Type::Number.encode_value(&text),
        index::Type::Text.encode_value(&text),
        index::key_of(bytes),
    );
    let _records = (
        LoggedChange::decode(bytes),
        presence::PresenceClaim::decode(bytes),
        Frame::<Call>::decode(bytes),
    );
}

/// Parses the first line as a path and the rest as a routing table. The table must survive a round
/// trip.
pub fn routes(bytes: &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
    let path = parts.next().unwrap_or_default();
    let table_bytes = parts.next().unwrap_or_default();
    let Ok(table) = Table::parse(table_bytes) else {
        return;
    };
    assert_eq!(
        Table::parse(table.to_stored_json().as_bytes())
            .ok()
            .map(|decoded| decoded.to_stored_json()),
        Some(table.to_stored_json())
    );

    let request_path = String::from_utf8_lossy(path);
    let _target = table
        .find_rule(&ringfort_proto::documents::routes::percent_decode(
            &request_path,
        ))
        .map(|(_, rule)| rule.target(&request_path));
}

/// Feeds the bytes to the fast-path parser for simple HTTP requests. The parser must remove an
/// accepted request from the front of the buffer. It must leave all other bytes for hyper, the full
/// HTTP parser.
pub fn simple_request(bytes: &[u8]) {
    let mut buffer = bytes.into();
    let is_accepted = simple::take_request(&mut buffer).is_some();
    assert!(bytes.ends_with(&buffer) && is_accepted == (buffer.len() < bytes.len()));
}

/// Decodes the bytes as node-to-node frames, for both an untrusted and a trusted peer. Checks that:
///
/// - the frames are the same whether the bytes arrive at once or one by one;
/// - each frame re-encodes to its original bytes;
/// - memory use is proportional to the number of bytes received.
pub fn frame(bytes: &[u8]) {
    for is_trusted in [false, true] {
        let decode_in_chunks = |chunk_len: usize| {
            let mut decoder = Decoder::default();
            let mut frames = Vec::new();
            let mut received_len = 0;
            if is_trusted {
                decoder.allow_large_frames();
            }
            for mut chunk in bytes.chunks(chunk_len) {
                received_len += chunk.len();
                loop {
                    match decoder.next(&mut chunk) {
                        Ok(Some(frame)) => frames.push(frame),
                        Ok(None) => break,
                        Err(error) => return (frames, Some(error)),
                    }
                }
                assert!(
                    decoder.allocated_bytes()
                        <= limits::FRAME_ALLOCATION_STEP_BYTES.max(2 * received_len),
                    "memory by what came"
                );
            }
            (frames, decoder.check_end_of_stream().err())
        };

        let decoded_at_once = decode_in_chunks(bytes.len().max(1));
        assert_eq!(decode_in_chunks(1), decoded_at_once);
        let reencoded: Vec<u8> = decoded_at_once
            .0
            .iter()
            .filter_map(|frame| wire::encode(frame.kind, frame.request_id, &frame.body))
            .flatten()
            .collect();
        assert!(bytes.starts_with(&reencoded));
    }

    let _handshakes = (Hello::decode(bytes), Refusal::decode(bytes));
}

/// Feeds the bytes to the HTTP/1 framing checker, which guards against request smuggling. The
/// checker rejects a request by overwriting one byte, and must change no other byte. It must reject
/// the same inputs whether the bytes arrive at once or one by one.
pub fn framing(bytes: &[u8]) {
    let mut inspected_at_once = bytes.to_vec();
    let mut inspected_bytewise = bytes.to_vec();
    FramingChecker::default().inspect(&mut inspected_at_once);
    let mut bytewise_checker = FramingChecker::default();
    inspected_bytewise
        .chunks_mut(1)
        .for_each(|byte| bytewise_checker.inspect(byte));

    let count_changed_bytes = |inspected: &[u8]| {
        inspected
            .iter()
            .zip(bytes)
            .filter(|(after, before)| after != before)
            .count()
    };
    assert!(
        count_changed_bytes(&inspected_at_once) <= 1
            && count_changed_bytes(&inspected_bytewise) <= 1
    );
    // The checker overwrites with NUL. If the byte was already NUL, the overwrite is invisible. So
    // compare the two counts only for input without NULs.
    assert!(
        bytes.contains(&0)
            || count_changed_bytes(&inspected_at_once) == count_changed_bytes(&inspected_bytewise)
    );
}

/// Imports the bytes as a CSV file and as a spreadsheet workbook.
pub fn import_csv(bytes: &[u8]) {
    import::fuzz_rows(bytes, Format::Csv, None);
    import::fuzz_rows(bytes, Format::Csv, Some("id,:row"));
    import::fuzz_workbook_parts(bytes);
}

/// Imports the bytes as an NDJSON file in two ways: as arbitrary rows whose fields supply the keys,
/// and as a file that Ringfort exported.
pub fn import_ndjson(bytes: &[u8]) {
    import::fuzz_rows(bytes, Format::Ndjson, Some("id"));
    import::fuzz_rows(bytes, Format::Ndjson, Some("rows[].id,:row"));
    import::fuzz_rows(bytes, Format::Ndjson, None);
}

/// Encodes most of the input as journal groups (batches of records), then corrupts the journal. The
/// first input bytes specify where to corrupt it. Each group must either decode to its original
/// records or fail to decode.
pub fn journal(bytes: &[u8]) {
    const JOURNAL_TAG: u64 = 0x7269_6e67;
    let _decoded = format::decode_group(JOURNAL_TAG, bytes);
    let Some((corruption_plan, content)) = bytes.split_at_checked(
        bytes
            .first()
            .map_or(0, |first| usize::from(first % 32) * 3 + 1),
    ) else {
        return;
    };

    let mut intact_journal = Vec::new();
    let mut group_offsets = Vec::new();
    let mut position = Position {
        segment_number: 1,
        offset: 0,
        group_number: 1,
        chain_hash: [0; 16],
    };
    for group_content in content.chunks(97) {
        let records: Vec<&[u8]> = group_content
            .chunks(usize::from(group_content.first().copied().unwrap_or(1)).max(1))
            .collect();
        group_offsets.push(intact_journal.len());
        let (group, next_position) = format::encode_group(JOURNAL_TAG, position, 0, records);
        intact_journal.extend(group);
        position = next_position;
    }

    let mut damaged_journal = intact_journal.clone();
    for &[offset_high, offset_low, xor_mask] in
        corruption_plan.get(1..).unwrap_or_default().as_chunks().0
    {
        if let Some(byte) =
            damaged_journal.get_mut(usize::from(offset_high) << 8 | usize::from(offset_low))
        {
            *byte ^= xor_mask;
        }
    }

    for group_offset in group_offsets {
        let (Some(intact_group), Some(damaged_group)) = (
            intact_journal.get(group_offset..),
            damaged_journal.get(group_offset..),
        ) else {
            return;
        };
        if let Some(group) = format::decode_group(JOURNAL_TAG, damaged_group) {
            let original_records =
                format::decode_group(JOURNAL_TAG, intact_group).map(|group| group.records);
            assert_eq!(Some(group.records), original_records, "damage is noticed");
        }
    }
}

/// Parses the first line as a request's path and query, and the other lines as its headers.
pub fn request(bytes: &[u8]) {
    let mut lines = bytes.split(|byte| *byte == b'\n');
    let Ok(uri) = Uri::try_from(lines.next().unwrap_or_default()) else {
        return;
    };

    let mut headers = HeaderMap::new();
    for line in lines.take(100) {
        let Some(colon_index) = line.iter().position(|byte| *byte == b':') else {
            continue;
        };
        let (name, value) = line.split_at_checked(colon_index).unwrap_or_default();
        if let (Ok(name), Ok(value)) = (
            HeaderName::from_bytes(name),
            HeaderValue::from_bytes(value.get(1..).unwrap_or_default()),
        ) {
            headers.append(name, value);
        }
    }

    if let Ok((_, key)) = path::kv_bucket_and_key(uri.path()) {
        assert!(!key.as_bytes().is_empty() && key.as_bytes().len() <= limits::KEY_BYTES_MAX);
    }
    let _path_params = (
        path::kv_bucket(uri.path()),
        path::RESOURCE_PARAM.extract(&uri),
    );
    if let Ok(query) = Query::parse(&uri, &["prefix", "after", "after_b64", "limit", "ttl", "w"]) {
        let _numbers = (query.number::<usize>("limit"), query.number::<u8>("w"));
        let ttl = query.ttl_ms("ttl");
        assert!(ttl.is_err() || ttl.is_ok_and(|ttl| ttl.is_none_or(|ms| ms > 0)));
    }
    ringfort_api::fuzz::parse_query_and_headers(&uri, &headers);
}
