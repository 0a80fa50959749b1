//! What a node does for every request, without disk and network: five pieces of work of fixed size. `cores.rs` times them,
//! and a test counts their instructions.

use std::hint::black_box;

use bytes::BytesMut;
use ringfort::base::checksum::HmacKey;
use ringfort::base::codec::Blob;
use ringfort::base::id::{BucketId, Incarnation, NodeId, OpId};
use ringfort::base::redact::Redacted;
use ringfort::http::simple;
use ringfort::net::wire::decode::Decoder;
use ringfort::net::wire::{self, FrameKind};
use ringfort::proto::kv::bucket::Kind as BucketKind;
use ringfort::proto::kv::causal::{Actor, token};
use ringfort::proto::kv::key::{IndexKey, Key};
use ringfort::proto::kv::map::AddNotePolicy;
use ringfort::proto::kv::object::apply::{ApplyOutcome, apply};
use ringfort::proto::kv::object::{
    Action, Condition, DedupClock, NewVersion, Object, ReplaceScope, Update, merge,
};
use ringfort::proto::kv::wire::{EncodedObject, WireKey};
use ringfort::proto::message::{Request, RequestFrame};

/// One piece of work, done so many times.
pub type Scenario = fn(u64);

pub const SCENARIOS: [(&str, Scenario); 5] = [
    ("request", request),
    ("write", write),
    ("read", read),
    ("message", message),
    ("merge", merge_both),
];

const VALUE: [u8; 1024] = [7; 1024];

fn place() -> IndexKey {
    IndexKey::new(
        BucketId(1),
        &Key::new(b"site-7/pump-3".to_vec()).expect("a key"),
    )
}

/// The object after one more write.
fn written(old: Option<&Object>, node: u64, counter: u64) -> Object {
    let body = Blob(VALUE.to_vec().into());
    let action = Action::Put {
        content_type: "application/octet-stream".to_owned(),
        body,
        ttl_ms: None,
    };
    let (kind, condition, op) = (
        BucketKind::Lww,
        Condition::None,
        OpId(u128::from(node << 32 | counter)),
    );
    let op_until_ms = Some(counter + 9);
    let update = Update {
        kind,
        action,
        replace_scope: ReplaceScope::Current,
        condition,
        op_id: op,
        has_idempotency_key: false,
        dedup_until_ms: op_until_ms,
    };
    let actor = Actor {
        node: NodeId(node),
        incarnation: Incarnation(9),
    };
    let memory = DedupClock {
        now_ms: counter,
        has_just_started: false,
    };
    let version = NewVersion {
        actor,
        counter,
        now_ms: counter,
        cluster_time_ms: counter,
        fixed_stamp: None,
        add_note_policy: AddNotePolicy::DropWithDedupRecord,
        clock_lag_ms: 0,
        highest_purged_stamp: None,
        dedup_clock: memory,
    };
    match apply(old, &update, version) {
        ApplyOutcome::Applied { object, .. } => object,
        ApplyOutcome::Duplicate { .. } | ApplyOutcome::Refused(_) => {
            unreachable!("a new write is applied")
        }
    }
}

/// A device's request is found in the bytes of a connection.
fn request(times: u64) {
    let head = "PUT /v1/kv/readings/site-7/pump-3 HTTP/1.1\r\nhost: 10.0.0.5:7480\r\nauthorization: Bearer rf_0123456789\r\n\
                content-type: application/json\r\ncontent-length: 1024\r\n\r\n";
    let bytes = [head.as_bytes(), &VALUE].concat();
    let mut came = BytesMut::with_capacity(8192);
    for _ in 0..times {
        came.extend_from_slice(&bytes);
        assert!(black_box(simple::take_request(&mut came)).is_some());
    }
}

/// A value replaces another one and is made ready for the journal.
fn write(times: u64) {
    let (place, mut object) = (place(), written(None, 1, 1));
    for counter in 2..times + 2 {
        object = written(Some(&object), 1, counter);
        black_box(object.encode(&place));
    }
}

/// A value comes out of the index and is named for its reader.
fn read(times: u64) {
    let (place, secret) = (place(), Redacted::new(HmacKey::new(&[7; 32])));
    let bytes = written(None, 1, 1).encode(&place);
    for _ in 0..times {
        let object = Object::decode(&place, &bytes).expect("an object");
        black_box((
            token::encode(&secret, &place, &object.context),
            object.etag(1),
        ));
    }
}

/// A write goes to another owner and is read there.
fn message(times: u64) {
    let (place, object, mut frames) = (place(), written(None, 1, 1), Decoder::default());
    frames.allow_large_frames();
    for id in 0..times {
        let request = Request::Merge {
            key: WireKey::from(&place),
            object: EncodedObject::encode(&place, &object),
            round: 0,
        };
        let question = RequestFrame {
            epoch: 1,
            view_index: 9,
            monotonic_ms: id,
            time_left_ms: 5000,
            purge_floor: 0,
            log_stamp: id,
            request,
        };
        let sent = wire::encode(FrameKind::Request, id, &question.encode()).expect("a frame");
        let frame = frames
            .next(&mut sent.as_slice())
            .ok()
            .flatten()
            .expect("a whole frame");
        black_box(RequestFrame::decode(&frame.body).expect("a question"));
    }
}

/// Two versions of one key meet.
fn merge_both(times: u64) {
    let old = written(None, 1, 1);
    let (mine, theirs) = (written(Some(&old), 1, 2), written(Some(&old), 2, 1));
    for _ in 0..times {
        black_box(merge::merge(&mine, &theirs, BucketKind::Siblings));
    }
}
