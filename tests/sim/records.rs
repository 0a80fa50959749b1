//! The reference for records. It knows which operations took effect and what their owner had seen,
//! and nothing of items or merges. From that it says what a record must show:
//! - an operation counts unless a removal that had seen it is in the record too;
//! - an operation counts once. Two owners apply it only if its device repeated it after an unknown
//!   outcome, or its owner could not read first.

use std::collections::{BTreeMap, BTreeSet};

use ringfort_base::id::OpId;
use ringfort_proto::kv::causal::{Context, Dot};
use ringfort_proto::kv::map::patch::Patch;
use ringfort_proto::kv::object::Object;
use serde_json::{Value, json};

use crate::check::{Promise, Violation};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Edit {
    Add(i64),
    Put(u8),
    Take(u8),
    Set(u64),
    Reset,
    Delete,
}

impl Edit {
    /// Each try of an operation makes the same one.
    pub fn of(op: OpId) -> Self {
        let drawn = (op.0 as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        match (drawn % 10, (drawn / 10 % 1000) as i64) {
            (..5, amount) => Self::Add(amount - 300),
            (5 | 6, tag) => Self::Put((tag % 3) as u8),
            (7, tag) => Self::Take((tag % 3) as u8),
            (8, _) => Self::Set(op.0 as u64),
            _ => Self::Reset,
        }
    }

    pub fn patch(self) -> Patch {
        let operations = match self {
            Self::Add(amount) => json!({ "in": { "n": { "add": amount } } }),
            Self::Put(tag) => json!({ "tags": { "put": [tag] } }),
            Self::Take(tag) => json!({ "tags": { "remove": [tag] } }),
            Self::Set(name) => json!({ "name": { "set": name } }),
            Self::Reset | Self::Delete => json!({ "in": { "remove": true } }),
        };
        Patch::parse_operations(operations.to_string().as_bytes()).expect("a patch")
    }

    fn removes(self, other: Self) -> bool {
        match (self, other) {
            (Self::Take(taken), Self::Put(put)) => taken == put,
            (Self::Delete, _) | (Self::Reset, Self::Add(_)) | (Self::Set(_), Self::Set(_)) => true,
            _ => false,
        }
    }
}

#[derive(Debug, Default)]
struct Key {
    /// Each with what its owner had seen.
    applied: Vec<(Dot, Edit, Context)>,
    ops: BTreeMap<Dot, OpId>,
    /// All that was purged so far, after each purge.
    purged: Vec<Context>,
}

#[derive(Debug, Default)]
pub struct Records {
    keys: BTreeMap<usize, Key>,
    applied: BTreeSet<OpId>,
    pub may_repeat: BTreeSet<OpId>,
    /// Writes that counted beside a removal which had not seen them, in the reads that were
    /// checked.
    pub outlived_a_removal: u64,
}

impl Records {
    pub fn applied(
        &mut self,
        key: usize,
        (op, dot): (OpId, Dot),
        edit: Edit,
        seen: Context,
    ) -> Result<(), Violation> {
        let record = self.keys.entry(key).or_default();
        record.applied.push((dot, edit, seen));
        record.ops.insert(dot, op);
        if self.applied.insert(op) || self.may_repeat.contains(&op) {
            return Ok(());
        }
        Err(Violation(
            Promise::Once,
            format!("{op:?} of k{key} took effect twice, and no answer to it was unknown"),
        ))
    }

    pub fn purged(&mut self, index_key: usize, tombstone: &Object) {
        let Some(key) = self.keys.get_mut(&index_key) else {
            return;
        };
        let mut all = tombstone.context.clone();
        key.purged
            .last()
            .into_iter()
            .for_each(|earlier| all.merge(earlier));
        key.purged.push(all);
    }

    pub fn check(&mut self, index_key: usize, found: Option<&Object>) -> Result<(), Violation> {
        let (Some(key), Some(found)) = (self.keys.get(&index_key), found) else {
            return Ok(());
        };
        let shown = found
            .siblings
            .iter()
            .find_map(|sibling| serde_json::from_slice(&sibling.live_value(0)?.1.0).ok());
        let shown: Value = shown.unwrap_or_default();
        let none = Context::new();
        let tags: BTreeSet<u64> = shown["tags"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_u64)
            .collect();
        let mut expected = String::new();
        // The read may be of before any purge.
        for purged in key.purged.iter().rev().chain([&none]) {
            let known: Vec<_> = key
                .applied
                .iter()
                .filter(|(dot, ..)| found.context.covers(*dot) && !purged.covers(*dot))
                .collect();
            let mut copies = BTreeMap::<OpId, Vec<Dot>>::new();
            known
                .iter()
                .for_each(|(dot, ..)| copies.entry(key.ops[dot]).or_default().push(*dot));
            let is_removed = |dot: Dot, edit| {
                let has_seen =
                    |seen: &Context| copies[&key.ops[&dot]].iter().any(|copy| seen.covers(*copy));
                known
                    .iter()
                    .rev()
                    .any(|(_, other, seen)| other.removes(edit) && has_seen(seen))
            };
            let mut added = BTreeSet::new();
            let mut sum = 0;
            let mut put = BTreeSet::new();
            let mut names = Vec::new();
            let mut outlived = 0;
            for (dot, edit, seen) in known
                .iter()
                .filter(|(dot, edit, _)| !is_removed(*dot, *edit))
            {
                match edit {
                    Edit::Add(amount) if added.insert(key.ops[dot]) => sum += amount,
                    Edit::Put(tag) => drop(put.insert(u64::from(*tag))),
                    Edit::Set(name) => names.push(*name),
                    _ => continue,
                }
                let is_beside = |(other, removal, _): &&(Dot, Edit, Context)| {
                    other != dot && removal.removes(*edit) && !seen.covers(*other)
                };
                outlived += u64::from(known.iter().any(is_beside));
            }
            let has_name = shown["name"]
                .as_u64()
                .map_or(names.is_empty(), |name| names.contains(&name));
            if shown["in"]["n"].as_i64().unwrap_or(0) == sum && tags == put && has_name {
                self.outlived_a_removal += outlived;
                return Ok(());
            }
            expected += &format!(" [sum {sum}, tags {put:?}, a name of {names:?}]");
        }
        Err(Violation(
            Promise::Merged,
            format!("k{index_key} shows {shown}, and its operations give{expected}"),
        ))
    }
}
