//! Tests the encoding of peer messages.

use super::{ReplicaSummary, Request, RequestFrame, Response, ResponseFrame};
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::{Object, Stamp};
use crate::kv::wire::{EncodedObject, WireKey};
use ringfort_base::id::BucketId;

#[test]
fn frames_round_trip_and_truncated_or_mismatched_bytes_are_rejected() {
    let key = IndexKey::new(BucketId(7), &Key::new(b"k".to_vec()).unwrap());
    let object = Object::default();
    let request = Request::Merge {
        key: WireKey::from(&key),
        object: EncodedObject::encode(&key, &object),
        round: 3,
    };
    let request_frame = RequestFrame {
        epoch: 1,
        view_index: 2,
        monotonic_ms: 3,
        time_left_ms: 4,
        purge_floor: 5,
        log_stamp: 6,
        request,
    };
    let bytes = request_frame.encode();
    assert_eq!(RequestFrame::decode(&bytes), Ok(request_frame.clone()));
    assert_eq!(request_frame.partition(), Some(key.partition()));
    assert!(
        ResponseFrame::decode(&bytes).is_err(),
        "a question is no answer"
    );
    let Request::Merge {
        object: encoded_object,
        ..
    } = &request_frame.request
    else {
        unreachable!()
    };
    assert_eq!(encoded_object.decode(&key), Ok(object));
    let other_key = IndexKey::new(BucketId(8), &Key::new(b"k".to_vec()).unwrap());
    assert!(
        encoded_object.decode(&other_key).is_err(),
        "sealed for its place"
    );
    let response_frame = ResponseFrame {
        view_index: 1,
        monotonic_ms: 2,
        durable_positions: None,
        purge_floor: 3,
        highest_purged_stamp: None,
        log_stamp: 4,
        response: Response::Received,
    };
    assert_eq!(
        ResponseFrame::decode(&response_frame.encode()),
        Ok(response_frame)
    );
    let summary_request = RequestFrame {
        request: Request::ReplicaSummary {
            key: WireKey::from(&key),
        },
        ..request_frame
    };
    assert_eq!(summary_request.partition(), Some(key.partition()));
    assert_eq!(
        RequestFrame::decode(&summary_request.encode()),
        Ok(summary_request)
    );
    let summary = Response::ReplicaSummary(ReplicaSummary::Object {
        fingerprint: 1,
        value_bytes: 2,
        value_count: 3,
    });
    let response_frame = ResponseFrame {
        view_index: 1,
        monotonic_ms: 2,
        durable_positions: None,
        purge_floor: 3,
        highest_purged_stamp: Some(Stamp(4)),
        log_stamp: 5,
        response: summary,
    };
    assert_eq!(
        ResponseFrame::decode(&response_frame.encode()),
        Ok(response_frame)
    );
    for length in 0..bytes.len() {
        assert!(RequestFrame::decode(&bytes[..length]).is_err());
    }
}
