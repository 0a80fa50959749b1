//! The linearizability checker accepts and rejects the right histories.

use crate::support::strong::checker::{Answer, Condition, Entry, Operation, is_linearizable};

#[test]
fn an_unknown_write_takes_effect_at_most_once_and_a_failed_one_never() {
    let in_turn = |operations: &[Operation]| {
        let entry = |(at, operation): (u64, &Operation)| Entry {
            began: 2 * at,
            ended: 2 * at + 1,
            operation: *operation,
        };
        is_linearizable(&(0..).zip(operations).map(entry).collect::<Vec<_>>())
    };
    let put = |value, condition, answer| Operation::Write(Some(value), condition, answer);
    let one = put(1, Condition::Absent, Answer::Done);
    let read = |value| Operation::Read(Some(value));
    let unknown = put(2, Condition::None, Answer::Unknown);
    assert!(in_turn(&[one, unknown, read(1)]));
    assert!(in_turn(&[one, unknown, read(1), read(2)]));
    assert!(!in_turn(&[one, unknown, read(2), read(1)]));
    assert!(!in_turn(&[
        unknown,
        read(2),
        put(3, Condition::None, Answer::Done),
        read(2)
    ]));
    assert!(!in_turn(&[one, put(2, Condition::Absent, Answer::Done)]));
    assert!(!in_turn(&[
        one,
        put(2, Condition::Matches(1), Answer::ConditionFailed)
    ]));
    assert!(!in_turn(&[
        one,
        put(2, Condition::Matches(7), Answer::ConditionFailed),
        read(2)
    ]));
}
