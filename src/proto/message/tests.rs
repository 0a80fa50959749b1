//! The encoding of peer messages.

use super::{Holding, Request, RequestFrame, Response, ResponseFrame};
use crate::kv::key::{IndexKey, Key};
use crate::kv::object::{Object, Stamp};
use crate::kv::wire::{Sealed, WireKey};
use ringfort_base::id::BucketId;

#[test]
fn only_known_names_decode_and_each_as_it_was_encoded() {
    let key = IndexKey::new(BucketId(7), &Key::new(b"k".to_vec()).unwrap());
    let object = Object::default();
    let request = Request::Merge {
        key: WireKey::from(&key),
        object: Sealed::of(&key, &object),
        round: 3,
    };
    let frame = RequestFrame {
        epoch: 1,
        view: 2,
        steady_ms: 3,
        left_ms: 4,
        floor: 5,
        stamp: 6,
        request,
    };
    let bytes = frame.encode();
    assert_eq!(RequestFrame::decode(&bytes), Ok(frame.clone()));
    assert_eq!(frame.partition(), Some(key.partition()));
    assert!(
        ResponseFrame::decode(&bytes).is_err(),
        "a question is no answer"
    );
    let Request::Merge { object: sealed, .. } = &frame.request else {
        unreachable!()
    };
    assert_eq!(sealed.open(&key), Ok(object));
    let other = IndexKey::new(BucketId(8), &Key::new(b"k".to_vec()).unwrap());
    assert!(sealed.open(&other).is_err(), "sealed for its place");
    let answer = ResponseFrame {
        view: 1,
        steady_ms: 2,
        durable_positions: None,
        floor: 3,
        purged: None,
        stamp: 4,
        response: Response::Received,
    };
    assert_eq!(ResponseFrame::decode(&answer.encode()), Ok(answer));
    let asked = RequestFrame {
        request: Request::Where {
            key: WireKey::from(&key),
        },
        ..frame
    };
    assert_eq!(asked.partition(), Some(key.partition()));
    assert_eq!(RequestFrame::decode(&asked.encode()), Ok(asked));
    let reported = Response::Where(Holding::Object {
        digest: 1,
        size: 2,
        values: 3,
    });
    let answer = ResponseFrame {
        view: 1,
        steady_ms: 2,
        durable_positions: None,
        floor: 3,
        purged: Some(Stamp(4)),
        stamp: 5,
        response: reported,
    };
    assert_eq!(ResponseFrame::decode(&answer.encode()), Ok(answer));
    for cut in 0..bytes.len() {
        assert!(RequestFrame::decode(&bytes[..cut]).is_err());
    }
}
