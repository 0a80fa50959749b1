//! What one write does to the items of a record.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use super::patch::{self, DEPTH_MAX, Fault, FieldChange, NAME_BYTES_MAX, Patch};
use super::record::{Field, Item, Part, Shape, elements_of};
use crate::kv::causal::{Context, Dot};
use crate::kv::object::Stamp;
use crate::kv::object::apply::Refusal;
use crate::mutant::Mutant;

/// How long a removed total is remembered. An add from a longer split brings it back.
pub(super) const RESET_KEPT_MS: u64 = 30 * 86_400_000;
/// Removed totals that one record remembers.
const RESETS_MAX: usize = 2000;
/// The total bytes of removed field names that one record keeps for its resets.
const REMOVED_NAMES_BYTES_MAX: usize = super::BYTES_MAX;

pub(super) struct Write<'w> {
    pub(super) dot: Dot,
    pub(super) stamp: Stamp,
    /// The context of the client's read. Later values and elements stay. With `None` the write
    /// replaces everything.
    pub(super) seen: Option<&'w Context>,
    /// The id of the request, if its adds are noted: see [`super::retries`].
    pub(super) request: Option<u64>,
}

impl Write<'_> {
    fn item(&self, part: Part) -> Item {
        Item {
            stamp: self.stamp,
            dot: self.dot,
            part,
        }
    }

    fn has_seen(&self, dot: Dot) -> bool {
        dot == self.dot || self.seen.is_none_or(|seen| seen.covers(dot))
    }
}

impl Field {
    fn push(&mut self, item: Item) {
        if let Err(at) = self.items.binary_search(&item) {
            self.items.insert(at, item);
        }
    }

    /// Removes the items that `should_remove` selects. Each total leaves a reset behind.
    fn remove_items(&mut self, write: &Write<'_>, should_remove: impl Fn(&Item) -> bool) {
        let removed: Vec<Item> = self
            .items
            .extract_if(.., |item| item.shape().is_some() && should_remove(item))
            .collect();
        for item in removed {
            if let (Part::Total { sum, .. }, Some(first)) = (&item.part, item.run()) {
                // A total that this write began needs no reset, because no other owner has seen it.
                // The write may also begin another total under the same dot.
                if first == write.dot {
                    self.items.retain(|other| {
                        other.dot != write.dot || !matches!(other.part, Part::Added { .. })
                    });
                } else {
                    self.push(write.item(Part::Reset {
                        first,
                        last: item.dot.counter,
                        sum: *sum,
                    }));
                }
            }
        }

        let bases: Vec<Dot> = self
            .items
            .iter()
            .filter(|item| matches!(item.part, Part::Value(_)))
            .map(|item| item.dot)
            .collect();
        self.items
            .retain(|item| !matches!(&item.part, Part::Taken { of, .. } if !bases.contains(of)));
    }

    fn clear_children(&mut self, write: &Write<'_>) {
        for child in self.children.values_mut() {
            child.clear(write);
        }
        self.children.retain(|_, child| !child.is_empty());
    }

    /// Removes what the write has seen. A context cannot express part of a total, so totals are
    /// always removed.
    pub(super) fn clear(&mut self, write: &Write<'_>) {
        self.remove_items(write, |item| {
            item.run().is_some() || write.has_seen(item.dot)
        });
        self.clear_children(write);
    }

    /// Checks the field's shape, and removes the items of concurrent writes with another shape,
    /// which would reappear later.
    fn require_shape(
        &mut self,
        shape: Shape,
        fault: Fault,
        write: &Write<'_>,
    ) -> Result<(), Fault> {
        if !self.allows(shape) {
            return Err(fault);
        }

        let has_base = self.base(shape).is_some();
        self.remove_items(write, |item| {
            item.shape() != Some(shape) || !has_base && matches!(item.part, Part::Value(_))
        });
        if shape != Shape::Map {
            self.clear_children(&Write {
                seen: None,
                ..*write
            });
        }
        Ok(())
    }

    /// Keeps a field that has lost its last element or child. Any value that is set elsewhere wins
    /// over this one.
    fn keep_as_empty(&mut self, empty: &str, write: &Write<'_>) {
        if !self.exists() {
            self.push(Item {
                stamp: Stamp(0),
                ..write.item(Part::Value(empty.to_owned()))
            });
        }
    }

    /// Replaces the field's value by `json`, which must have no spaces. `depth` is the number of
    /// the field's ancestors.
    pub(super) fn set(&mut self, json: &str, depth: usize, write: &Write<'_>) -> Result<(), Fault> {
        self.clear(write);
        if !json.starts_with('{') || json == "{}" {
            self.push(write.item(Part::Value(json.to_owned())));
            return Ok(());
        }
        let members: BTreeMap<String, &RawValue> =
            serde_json::from_str(json).map_err(|_lone_surrogate| Fault::NoObject)?;
        for (name, value) in members {
            self.child(name, depth)?
                .set(value.get(), depth + 1, write)?;
        }
        Ok(())
    }

    fn child(&mut self, name: String, depth: usize) -> Result<&mut Self, Fault> {
        if depth >= DEPTH_MAX || name.len() > NAME_BYTES_MAX {
            return Err(Fault::TooDeep);
        }
        Ok(self.children.entry(name).or_default())
    }

    pub(super) fn patch(&mut self, patch: &Patch, write: &Write<'_>) -> Result<(), Refusal> {
        for (nth, (path, change)) in (0..=u16::MAX).zip(&patch.edits) {
            self.edit(path, 0, change, write)
                .map_err(|fault| Refusal::Field {
                    edit: Some(nth),
                    fault,
                })?;
        }
        self.keep_as_empty("{}", write);
        Ok(())
    }

    fn edit(
        &mut self,
        path: &[String],
        depth: usize,
        change: &FieldChange,
        write: &Write<'_>,
    ) -> Result<(), Fault> {
        let Some((name, rest)) = path.split_first() else {
            return self.change(change, depth, write);
        };

        self.require_shape(Shape::Map, Fault::NoMap, write)?;
        let child = self.child(name.clone(), depth)?;
        // Only the last field of a path can disappear. Keeping its parent keeps all ancestors.
        let may_disappear = rest.is_empty() && child.exists();
        child.edit(rest, depth + 1, change, write)?;
        let has_disappeared = may_disappear && !child.exists();
        if child.is_empty() {
            self.children.remove(name);
        }

        if has_disappeared {
            self.keep_as_empty("{}", write);
        }
        Ok(())
    }

    fn change(
        &mut self,
        change: &FieldChange,
        depth: usize,
        write: &Write<'_>,
    ) -> Result<(), Fault> {
        match change {
            FieldChange::Add {
                amount,
                least,
                most,
            } => return self.add(*amount, (*least, *most), write),
            FieldChange::Set(json) => return self.set(json, depth, write),
            FieldChange::Remove => self.clear(write),
            FieldChange::Enter if self.shape() == Some(Shape::Map) => {}
            FieldChange::Enter => return self.set("{}", depth, write),
            FieldChange::Put(elements) => {
                self.require_shape(Shape::Set, Fault::NoSet, write)?;
                let all: BTreeSet<&String> = elements.iter().collect();
                self.items.retain(
                    |item| !matches!(&item.part, Part::Element(stored) if all.contains(stored)),
                );
                for element in elements {
                    self.push(write.item(Part::Element(element.clone())));
                }
                self.keep_as_empty("[]", write);
            }
            FieldChange::Take(_) if !self.exists() => {}
            FieldChange::Take(elements) => {
                self.require_shape(Shape::Set, Fault::NoSet, write)?;
                self.take(&elements.iter().map(String::as_str).collect(), write);
                self.keep_as_empty("[]", write);
            }
        }
        Ok(())
    }

    fn add(
        &mut self,
        amount: i64,
        (least, most): (Option<i64>, Option<i64>),
        write: &Write<'_>,
    ) -> Result<(), Fault> {
        self.require_shape(Shape::Counter, Fault::NoCounter, write)?;
        let old = self.sum();
        match old.saturating_add(amount.into()) {
            // A merge may have left the counter out of range. An add towards the range is allowed.
            new if i64::try_from(new).is_err() && new.unsigned_abs() > old.unsigned_abs() => {
                return Err(Fault::Overflow);
            }
            new if least.is_some_and(|least| new < least.into())
                && !Mutant::IgnoreABound.is_on() =>
            {
                return Err(Fault::TooLow);
            }
            new if most.is_some_and(|most| new > most.into()) => return Err(Fault::TooHigh),
            _ => {}
        }

        let own = self
            .items
            .iter()
            .position(|item| item.run().is_some() && item.dot.actor == write.dot.actor);
        let (first, sum) = match own.map(|at| self.items.remove(at).part) {
            Some(Part::Total { first, sum }) => (first, sum),
            Some(_) | None => (write.dot.counter, 0),
        };
        self.push(write.item(Part::Total {
            first,
            sum: sum.saturating_add(amount.into()),
        }));
        if let Some(request) = write.request {
            self.push(write.item(Part::Added {
                request: self.unused_request(request),
                first,
                amount,
            }));
        }
        Ok(())
    }

    fn take(&mut self, elements: &BTreeSet<&str>, write: &Write<'_>) {
        self.items.retain(|item| {
            !matches!(&item.part, Part::Element(stored) if elements.contains(stored.as_str()) && write.has_seen(item.dot))
        });
        let Some((of, list)) = self
            .base(Shape::Set)
            .filter(|(dot, _)| write.has_seen(*dot))
        else {
            return;
        };

        let listed = elements_of(list)
            .into_iter()
            .map(patch::canonical)
            .filter(|listed| elements.contains(&**listed));
        let taken: BTreeSet<Part> = listed
            .map(|element| Part::Taken {
                of,
                element: element.into_owned(),
            })
            .collect();
        self.items.retain(|item| !taken.contains(&item.part));
        for part in taken {
            self.push(write.item(part));
        }
    }

    /// Forgets resets that exceed the limits on age, count or name bytes, unless their actor has
    /// continued the total.
    pub(super) fn forget_resets(&mut self, now: Stamp) {
        let mut stamps = Vec::new();
        self.visit(&mut |item| {
            if matches!(item.part, Part::Reset { .. }) {
                stamps.push(item.stamp);
            }
        });
        if stamps.is_empty() {
            return;
        }

        stamps.sort_unstable();
        let too_many = stamps.iter().rev().nth(RESETS_MAX).copied();
        let too_old = Stamp(now.0.saturating_sub(RESET_KEPT_MS << 16));
        self.forget_resets_before(
            too_many
                .max(self.names_limit_stamp())
                .map_or(too_old, |stamp| stamp.max(too_old)),
        );
    }

    /// The removal at which the names of removed fields pass their limit, counted from the latest.
    fn names_limit_stamp(&self) -> Option<Stamp> {
        let mut names = Vec::new();
        self.list_removed_names(&mut names);
        names.sort_unstable();
        let mut sum = 0;
        let passes_limit = |(_, bytes): &(Stamp, usize)| {
            sum += bytes;
            sum > REMOVED_NAMES_BYTES_MAX
        };
        names
            .into_iter()
            .rev()
            .find(passes_limit)
            .map(|(stamp, _)| stamp)
    }

    /// Lists the latest stamp and the name length of each removed field. Returns the latest stamp
    /// under this field.
    fn list_removed_names(&self, names: &mut Vec<(Stamp, usize)>) -> Stamp {
        let mut latest = self.items.last().map_or(Stamp(0), |item| item.stamp);
        for (name, child) in &self.children {
            let stamp = child.list_removed_names(names);
            if !child.exists() {
                names.push((stamp, name.len()));
            }
            latest = latest.max(stamp);
        }
        latest
    }

    fn forget_resets_before(&mut self, stamp: Stamp) {
        let runs: BTreeSet<Dot> = self.items.iter().filter_map(Item::run).collect();
        self.items.retain(|item| {
            item.stamp >= stamp
                || !matches!(&item.part, Part::Reset { first, .. } if !runs.contains(first))
        });
        for child in self.children.values_mut() {
            child.forget_resets_before(stamp);
        }
        self.children.retain(|_, child| !child.is_empty());
    }
}
