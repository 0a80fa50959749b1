//! Applies one write to a map record, a JSON object whose fields merge. Each field consists of
//! *items*, which [`super::record`] defines. A *total* is what one actor (one process run of a
//! node) has added to a counter, and a *reset* records that a total was removed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use super::patch::{self, DEPTH_MAX, Fault, FieldChange, NAME_BYTES_MAX, Patch};
use super::record::{Field, Item, Part, Shape, elements_of};
use crate::kv::causal::{Context, Dot};
use crate::kv::object::Stamp;
use crate::kv::object::apply::Refusal;
use crate::mutant::Mutant;

/// How long a reset is retained. If a network split lasts longer, an add on the other side can
/// bring the removed total back.
pub(super) const RESET_RETENTION_MS: u64 = 30 * 86_400_000;
/// The maximum number of resets in one record.
const RESETS_MAX: usize = 2000;
/// The maximum total length of the names of removed fields that a record retains for their resets.
const REMOVED_NAMES_BYTES_MAX: usize = super::BYTES_MAX;

/// One write to a record. `dot` is its unique id, and `stamp` its hybrid logical clock timestamp.
pub(super) struct Write<'w> {
    pub(super) dot: Dot,
    pub(super) stamp: Stamp,
    /// The context of the client's read. The write does not remove values and elements that were
    /// written after that read. With `None` the write replaces everything.
    pub(super) read_context: Option<&'w Context>,
    /// The id of the request, if its adds are recorded for deduplication: see [`super::retries`].
    pub(super) request_id: Option<u64>,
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
        dot == self.dot || self.read_context.is_none_or(|context| context.covers(dot))
    }
}

impl Field {
    fn push(&mut self, item: Item) {
        if let Err(index) = self.items.binary_search(&item) {
            self.items.insert(index, item);
        }
    }

    /// Removes the items that `should_remove` selects. Each total leaves a reset behind.
    fn remove_items(&mut self, write: &Write<'_>, should_remove: impl Fn(&Item) -> bool) {
        let removed: Vec<Item> = self
            .items
            .extract_if(.., |item| item.shape().is_some() && should_remove(item))
            .collect();
        for item in removed {
            if let (Part::Total { sum, .. }, Some(first)) = (&item.part, item.total_start()) {
                // A total that this write began needs no reset, because no other replica has seen
                // it. Its deduplication notes (`Part::AddNote`) are dropped too, because the write
                // may begin another total under the same dot.
                if first == write.dot {
                    self.items.retain(|other| {
                        other.dot != write.dot || !matches!(other.part, Part::AddNote { .. })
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

        let value_dots: Vec<Dot> = self
            .items
            .iter()
            .filter(|item| matches!(item.part, Part::Value(_)))
            .map(|item| item.dot)
            .collect();
        self.items.retain(
            |item| !matches!(&item.part, Part::RemovedElement { of, .. } if !value_dots.contains(of)),
        );
    }

    fn clear_children(&mut self, write: &Write<'_>) {
        for child in self.children.values_mut() {
            child.clear(write);
        }
        self.children.retain(|_, child| !child.is_empty());
    }

    /// Removes the items that the write has seen. Totals are always removed, because a context
    /// cannot tell how much of a total the client has seen.
    pub(super) fn clear(&mut self, write: &Write<'_>) {
        self.remove_items(write, |item| {
            item.total_start().is_some() || write.has_seen(item.dot)
        });
        self.clear_children(write);
    }

    /// Fails with `fault` if the field exists with another shape (counter, set, map or plain
    /// value). Otherwise removes the items of concurrent writes with another shape. Those items are
    /// hidden now, but could become visible later.
    fn require_shape(
        &mut self,
        shape: Shape,
        fault: Fault,
        write: &Write<'_>,
    ) -> Result<(), Fault> {
        if !self.allows_shape(shape) {
            return Err(fault);
        }

        let has_base = self.base_value(shape).is_some();
        self.remove_items(write, |item| {
            item.shape() != Some(shape) || !has_base && matches!(item.part, Part::Value(_))
        });
        if shape != Shape::Map {
            self.clear_children(&Write {
                read_context: None,
                ..*write
            });
        }
        Ok(())
    }

    /// If the field has lost its last element or child, sets it to `empty_json`, so that it still
    /// exists. The item gets timestamp 0, so any concurrently set value wins over it.
    fn keep_as_empty(&mut self, empty_json: &str, write: &Write<'_>) {
        if !self.exists() {
            self.push(Item {
                stamp: Stamp(0),
                ..write.item(Part::Value(empty_json.to_owned()))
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

    pub(super) fn apply_patch(&mut self, patch: &Patch, write: &Write<'_>) -> Result<(), Refusal> {
        for (edit_index, (path, change)) in (0..=u16::MAX).zip(&patch.edits) {
            self.edit(path, 0, change, write)
                .map_err(|fault| Refusal::Field {
                    edit: Some(edit_index),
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
            return self.apply_change(change, depth, write);
        };

        self.require_shape(Shape::Map, Fault::NoMap, write)?;
        let child = self.child(name.clone(), depth)?;
        // An edit can remove only the last field of its path. That field's parent then stays as an
        // empty map, and so all other ancestors stay too.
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

    fn apply_change(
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
            FieldChange::EnsureMap if self.shape() == Some(Shape::Map) => {}
            FieldChange::EnsureMap => return self.set("{}", depth, write),
            FieldChange::AddElements(elements) => {
                self.require_shape(Shape::Set, Fault::NoSet, write)?;
                let new_elements: BTreeSet<&String> = elements.iter().collect();
                self.items.retain(
                    |item| !matches!(&item.part, Part::Element(stored) if new_elements.contains(stored)),
                );
                for element in elements {
                    self.push(write.item(Part::Element(element.clone())));
                }
                self.keep_as_empty("[]", write);
            }
            FieldChange::RemoveElements(_) if !self.exists() => {}
            FieldChange::RemoveElements(elements) => {
                self.require_shape(Shape::Set, Fault::NoSet, write)?;
                self.remove_elements(&elements.iter().map(String::as_str).collect(), write);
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
        let old_sum = self.counter_value();
        match old_sum.saturating_add(amount.into()) {
            // A merge may have left the counter out of range. An add towards the range is allowed.
            new_sum
                if i64::try_from(new_sum).is_err()
                    && new_sum.unsigned_abs() > old_sum.unsigned_abs() =>
            {
                return Err(Fault::Overflow);
            }
            new_sum
                if least.is_some_and(|least| new_sum < least.into())
                    && !Mutant::IgnoreABound.is_on() =>
            {
                return Err(Fault::TooLow);
            }
            new_sum if most.is_some_and(|most| new_sum > most.into()) => {
                return Err(Fault::TooHigh);
            }
            _ => {}
        }

        let own_total_index = self
            .items
            .iter()
            .position(|item| item.total_start().is_some() && item.dot.actor == write.dot.actor);
        let (first, sum) = match own_total_index.map(|index| self.items.remove(index).part) {
            Some(Part::Total { first, sum }) => (first, sum),
            Some(_) | None => (write.dot.counter, 0),
        };
        self.push(write.item(Part::Total {
            first,
            sum: sum.saturating_add(amount.into()),
        }));
        if let Some(request) = write.request_id {
            self.push(write.item(Part::AddNote {
                request_id: self.unused_request_id(request),
                first,
                amount,
            }));
        }
        Ok(())
    }

    fn remove_elements(&mut self, elements: &BTreeSet<&str>, write: &Write<'_>) {
        self.items.retain(|item| {
            !matches!(&item.part, Part::Element(stored) if elements.contains(stored.as_str()) && write.has_seen(item.dot))
        });
        let Some((list_dot, list)) = self
            .base_value(Shape::Set)
            .filter(|(dot, _)| write.has_seen(*dot))
        else {
            return;
        };

        let base_elements = elements_of(list)
            .into_iter()
            .map(patch::canonical)
            .filter(|element| elements.contains(&**element));
        let removal_markers: BTreeSet<Part> = base_elements
            .map(|element| Part::RemovedElement {
                of: list_dot,
                element: element.into_owned(),
            })
            .collect();
        self.items
            .retain(|item| !removal_markers.contains(&item.part));
        for part in removal_markers {
            self.push(write.item(part));
        }
    }

    /// Drops the resets that exceed the limits on age, count or name length. A reset is never
    /// dropped while its total exists, which happens if the actor added to that total concurrently
    /// with the removal.
    pub(super) fn drop_old_resets(&mut self, now: Stamp) {
        let mut stamps = Vec::new();
        self.visit_items(&mut |item| {
            if matches!(item.part, Part::Reset { .. }) {
                stamps.push(item.stamp);
            }
        });
        if stamps.is_empty() {
            return;
        }

        stamps.sort_unstable();
        let count_cutoff = stamps.iter().rev().nth(RESETS_MAX).copied();
        let age_cutoff = Stamp(now.0.saturating_sub(RESET_RETENTION_MS << 16));
        self.drop_resets_before(
            count_cutoff
                .max(self.name_bytes_cutoff())
                .map_or(age_cutoff, |stamp| stamp.max(age_cutoff)),
        );
    }

    /// Adds up the name lengths of removed fields, from the latest removal backwards. Returns the
    /// timestamp of the removal at which the sum exceeds [`REMOVED_NAMES_BYTES_MAX`].
    fn name_bytes_cutoff(&self) -> Option<Stamp> {
        let mut names = Vec::new();
        self.list_removed_names(&mut names);
        names.sort_unstable();
        let mut total_bytes = 0;
        let exceeds_limit = |(_, bytes): &(Stamp, usize)| {
            total_bytes += bytes;
            total_bytes > REMOVED_NAMES_BYTES_MAX
        };
        names
            .into_iter()
            .rev()
            .find(exceeds_limit)
            .map(|(stamp, _)| stamp)
    }

    /// Appends the latest timestamp and the name length of each removed field to `names`. Returns
    /// the latest timestamp in this field and its descendants.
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

    fn drop_resets_before(&mut self, cutoff: Stamp) {
        let total_starts: BTreeSet<Dot> = self.items.iter().filter_map(Item::total_start).collect();
        self.items.retain(|item| {
            item.stamp >= cutoff
                || !matches!(&item.part, Part::Reset { first, .. } if !total_starts.contains(first))
        });
        for child in self.children.values_mut() {
            child.drop_resets_before(cutoff);
        }
        self.children.retain(|_, child| !child.is_empty());
    }
}
