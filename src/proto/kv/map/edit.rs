//! Applies one write to a map record, a JSON object whose fields merge. Each field consists of
//! *items*, which [`super::record`] defines. Counters use two kinds of item:
//! - A *total* holds the sum of the adds by one actor, that is, one process run of a node.
//! - A *reset* records the removal of a total.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::value::RawValue;

use super::patch::{self, DEPTH_MAX, Fault, FieldChange, NAME_BYTES_MAX, Patch};
use super::record::{Field, Item, ItemContent, Shape, parse_list};
use crate::kv::causal::{Context, Dot};
use crate::kv::object::Stamp;
use crate::kv::object::apply::Refusal;
use crate::mutant::Mutant;

/// How long a reset is retained. If a network partition lasts longer, an add on a replica that
/// missed the removal can restore the removed total.
pub(super) const RESET_RETENTION_MS: u64 = 30 * 86_400_000;
/// If a record has more resets than this, the oldest are dropped. See `drop_old_resets`.
const RESETS_MAX: usize = 2000;
/// The maximum combined length of the names of removed fields. Such a name stays in the record as
/// long as the field has resets.
const REMOVED_NAMES_BYTES_MAX: usize = super::BYTES_MAX;

/// One write to a record. `dot` is its unique id, and `stamp` its hybrid logical clock timestamp.
pub(super) struct Write<'w> {
    pub(super) dot: Dot,
    pub(super) stamp: Stamp,
    /// The set of writes that the client had seen when it read the record. This write removes a
    /// value or a set element only if the client had seen it. `None` counts as having seen
    /// everything.
    pub(super) read_context: Option<&'w Context>,
    /// The request's id, if its counter adds must be recorded for deduplication: see
    /// [`super::retries`].
    pub(super) request_id: Option<u64>,
}

impl Write<'_> {
    fn new_item(&self, content: ItemContent) -> Item {
        Item {
            stamp: self.stamp,
            dot: self.dot,
            content,
        }
    }

    fn has_seen(&self, dot: Dot) -> bool {
        dot == self.dot || self.read_context.is_none_or(|context| context.covers(dot))
    }
}

impl Field {
    fn insert_item(&mut self, item: Item) {
        if let Err(index) = self.items.binary_search(&item) {
            self.items.insert(index, item);
        }
    }

    /// Removes the items that hold a value and that `should_remove` selects. A total that an
    /// earlier write started is replaced with a reset.
    fn remove_items(&mut self, write: &Write<'_>, should_remove: impl Fn(&Item) -> bool) {
        let removed_items: Vec<Item> = self
            .items
            .extract_if(.., |item| item.shape().is_some() && should_remove(item))
            .collect();
        for item in removed_items {
            if let (ItemContent::Total { sum, .. }, Some(total_start)) =
                (&item.content, item.total_start())
            {
                // A total that this write started needs no reset, because no other replica has seen
                // it.
                if total_start == write.dot {
                    // Drop the total's deduplication notes. A later edit in this patch may start a
                    // new total with the same dot, and the notes would then count towards that one.
                    self.items.retain(|other| {
                        other.dot != write.dot
                            || !matches!(other.content, ItemContent::AddNote { .. })
                    });
                } else {
                    self.insert_item(write.new_item(ItemContent::Reset {
                        total_start,
                        last_write_number: item.dot.counter,
                        sum: *sum,
                    }));
                }
            }
        }

        let value_dots: Vec<Dot> = self
            .items
            .iter()
            .filter(|item| matches!(item.content, ItemContent::Value(_)))
            .map(|item| item.dot)
            .collect();
        self.items.retain(
            |item| !matches!(&item.content, ItemContent::RemovedElement { list_dot, .. } if !value_dots.contains(list_dot)),
        );
    }

    fn clear_children(&mut self, write: &Write<'_>) {
        for child in self.children.values_mut() {
            child.clear(write);
        }
        self.children.retain(|_, child| !child.is_empty());
    }

    /// Removes the items that the client has seen, in this field and its descendants. Totals are
    /// removed even if they are unseen, because `read_context` does not show which part of a
    /// total's sum the client had read.
    pub(super) fn clear(&mut self, write: &Write<'_>) {
        self.remove_items(write, |item| {
            item.total_start().is_some() || write.has_seen(item.dot)
        });
        self.clear_children(write);
    }

    /// Fails with `fault` if the field exists with another shape than `shape`. Otherwise removes
    /// the items of other shapes, which concurrent writes may have left. They are hidden now, but
    /// could become visible later.
    fn require_shape(
        &mut self,
        shape: Shape,
        fault: Fault,
        write: &Write<'_>,
    ) -> Result<(), Fault> {
        if !self.allows_shape(shape) {
            return Err(fault);
        }

        let has_base_value = self.base_value(shape).is_some();
        self.remove_items(write, |item| {
            item.shape() != Some(shape)
                || !has_base_value && matches!(item.content, ItemContent::Value(_))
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
    /// exists. The new item gets timestamp 0, so any concurrently set value wins over it.
    fn set_empty_if_missing(&mut self, empty_json: &str, write: &Write<'_>) {
        if !self.exists() {
            self.insert_item(Item {
                stamp: Stamp(0),
                ..write.new_item(ItemContent::Value(empty_json.to_owned()))
            });
        }
    }

    /// Replaces the field's value by `json`, which must have no whitespace between tokens. `depth`
    /// is the number of the field's ancestors.
    pub(super) fn set(&mut self, json: &str, depth: usize, write: &Write<'_>) -> Result<(), Fault> {
        self.clear(write);
        if !json.starts_with('{') || json == "{}" {
            self.insert_item(write.new_item(ItemContent::Value(json.to_owned())));
            return Ok(());
        }
        let members: BTreeMap<String, &RawValue> =
            serde_json::from_str(json).map_err(|_lone_surrogate| Fault::NoObject)?;
        for (name, value) in members {
            self.get_or_create_child(name, depth)?
                .set(value.get(), depth + 1, write)?;
        }
        Ok(())
    }

    fn get_or_create_child(&mut self, name: String, depth: usize) -> Result<&mut Self, Fault> {
        if depth >= DEPTH_MAX || name.len() > NAME_BYTES_MAX {
            return Err(Fault::TooDeep);
        }
        Ok(self.children.entry(name).or_default())
    }

    pub(super) fn apply_patch(&mut self, patch: &Patch, write: &Write<'_>) -> Result<(), Refusal> {
        for (edit_index, (path, change)) in (0..=u16::MAX).zip(&patch.edits) {
            self.edit_at_path(path, 0, change, write).map_err(|fault| {
                Refusal::InvalidMapWrite {
                    edit_index: Some(edit_index),
                    fault,
                }
            })?;
        }
        self.set_empty_if_missing("{}", write);
        Ok(())
    }

    fn edit_at_path(
        &mut self,
        path: &[String],
        depth: usize,
        change: &FieldChange,
        write: &Write<'_>,
    ) -> Result<(), Fault> {
        let Some((name, remaining_path)) = path.split_first() else {
            return self.apply_change(change, depth, write);
        };

        self.require_shape(Shape::Map, Fault::ParentNotAMap, write)?;
        let child = self.get_or_create_child(name.clone(), depth)?;
        // If the edit removes this field's last child, this field must remain as an empty map. Only
        // the parent of the path's last field can lose a child.
        let may_disappear = remaining_path.is_empty() && child.exists();
        child.edit_at_path(remaining_path, depth + 1, change, write)?;
        let has_disappeared = may_disappear && !child.exists();
        if child.is_empty() {
            self.children.remove(name);
        }

        if has_disappeared {
            self.set_empty_if_missing("{}", write);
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
            } => return self.add_to_counter(*amount, (*least, *most), write),
            FieldChange::Set(json) => return self.set(json, depth, write),
            FieldChange::Remove => self.clear(write),
            FieldChange::EnsureMap if self.shape() == Some(Shape::Map) => {}
            FieldChange::EnsureMap => return self.set("{}", depth, write),
            FieldChange::AddElements(elements) => {
                self.require_shape(Shape::Set, Fault::NotASet, write)?;
                let new_elements: BTreeSet<&String> = elements.iter().collect();
                self.items.retain(
                    |item| !matches!(&item.content, ItemContent::Element(stored_element) if new_elements.contains(stored_element)),
                );
                for element in elements {
                    self.insert_item(write.new_item(ItemContent::Element(element.clone())));
                }
                self.set_empty_if_missing("[]", write);
            }
            FieldChange::RemoveElements(_) if !self.exists() => {}
            FieldChange::RemoveElements(elements) => {
                self.require_shape(Shape::Set, Fault::NotASet, write)?;
                self.remove_elements(&elements.iter().map(String::as_str).collect(), write);
                self.set_empty_if_missing("[]", write);
            }
        }
        Ok(())
    }

    fn add_to_counter(
        &mut self,
        amount: i64,
        (lower_bound, upper_bound): (Option<i64>, Option<i64>),
        write: &Write<'_>,
    ) -> Result<(), Fault> {
        self.require_shape(Shape::Counter, Fault::NotACounter, write)?;
        let old_sum = self.counter_value();
        match old_sum.saturating_add(amount.into()) {
            // A merge may have left the counter outside the `i64` range. An add that moves it back
            // towards that range is allowed.
            new_sum
                if i64::try_from(new_sum).is_err()
                    && new_sum.unsigned_abs() > old_sum.unsigned_abs() =>
            {
                return Err(Fault::Overflow);
            }
            new_sum
                if lower_bound.is_some_and(|lower_bound| new_sum < lower_bound.into())
                    && !Mutant::IgnoreABound.is_on() =>
            {
                return Err(Fault::TooLow);
            }
            new_sum if upper_bound.is_some_and(|upper_bound| new_sum > upper_bound.into()) => {
                return Err(Fault::TooHigh);
            }
            _ => {}
        }

        let writer_total_index = self
            .items
            .iter()
            .position(|item| item.total_start().is_some() && item.dot.actor == write.dot.actor);
        let (first_write_number, sum) =
            match writer_total_index.map(|index| self.items.remove(index).content) {
                Some(ItemContent::Total {
                    first_write_number,
                    sum,
                }) => (first_write_number, sum),
                Some(_) | None => (write.dot.counter, 0),
            };
        self.insert_item(write.new_item(ItemContent::Total {
            first_write_number,
            sum: sum.saturating_add(amount.into()),
        }));
        if let Some(request_id) = write.request_id {
            self.insert_item(write.new_item(ItemContent::AddNote {
                request_id: self.unused_request_id(request_id),
                first_write_number,
                amount,
            }));
        }
        Ok(())
    }

    fn remove_elements(&mut self, elements: &BTreeSet<&str>, write: &Write<'_>) {
        self.items.retain(|item| {
            !matches!(&item.content, ItemContent::Element(stored_element) if elements.contains(stored_element.as_str()) && write.has_seen(item.dot))
        });
        let Some((list_dot, list)) = self
            .base_value(Shape::Set)
            .filter(|(dot, _)| write.has_seen(*dot))
        else {
            return;
        };

        let base_elements = parse_list(list)
            .into_iter()
            .map(patch::canonical_element)
            .filter(|element| elements.contains(&**element));
        let removal_markers: BTreeSet<ItemContent> = base_elements
            .map(|element| ItemContent::RemovedElement {
                list_dot,
                element: element.into_owned(),
            })
            .collect();
        self.items
            .retain(|item| !removal_markers.contains(&item.content));
        for marker in removal_markers {
            self.insert_item(write.new_item(marker));
        }
    }

    /// Drops the oldest resets, to enforce `RESET_RETENTION_MS`, `RESETS_MAX` and
    /// `REMOVED_NAMES_BYTES_MAX`.
    ///
    /// A reset is always kept if a concurrent add has kept its total alive. The reset is then
    /// needed to subtract the removed part of the sum.
    pub(super) fn drop_old_resets(&mut self, now: Stamp) {
        let mut reset_stamps = Vec::new();
        self.visit_items(&mut |item| {
            if matches!(item.content, ItemContent::Reset { .. }) {
                reset_stamps.push(item.stamp);
            }
        });
        if reset_stamps.is_empty() {
            return;
        }

        reset_stamps.sort_unstable();
        let count_cutoff = reset_stamps.iter().rev().nth(RESETS_MAX).copied();
        let age_cutoff = Stamp(now.0.saturating_sub(RESET_RETENTION_MS << 16));
        self.drop_resets_before(
            count_cutoff
                .max(self.removed_names_cutoff())
                .map_or(age_cutoff, |stamp| stamp.max(age_cutoff)),
        );
    }

    /// Adds up the name lengths of removed fields, newest removal first. Returns the timestamp of
    /// the first removal that takes the sum above [`REMOVED_NAMES_BYTES_MAX`].
    fn removed_names_cutoff(&self) -> Option<Stamp> {
        let mut removals = Vec::new();
        self.collect_removals(&mut removals);
        removals.sort_unstable();
        let mut total_bytes = 0;
        let exceeds_limit = |(_, name_len): &(Stamp, usize)| {
            total_bytes += name_len;
            total_bytes > REMOVED_NAMES_BYTES_MAX
        };
        removals
            .into_iter()
            .rev()
            .find(exceeds_limit)
            .map(|(stamp, _)| stamp)
    }

    /// Appends `(latest timestamp, name length)` to `removals` for each removed descendant. Returns
    /// the latest timestamp in this field and its descendants.
    fn collect_removals(&self, removals: &mut Vec<(Stamp, usize)>) -> Stamp {
        let mut latest_stamp = self.items.last().map_or(Stamp(0), |item| item.stamp);
        for (name, child) in &self.children {
            let stamp = child.collect_removals(removals);
            if !child.exists() {
                removals.push((stamp, name.len()));
            }
            latest_stamp = latest_stamp.max(stamp);
        }
        latest_stamp
    }

    fn drop_resets_before(&mut self, cutoff: Stamp) {
        let total_starts: BTreeSet<Dot> = self.items.iter().filter_map(Item::total_start).collect();
        self.items.retain(|item| {
            item.stamp >= cutoff
                || !matches!(&item.content, ItemContent::Reset { total_start, .. } if !total_starts.contains(total_start))
        });
        for child in self.children.values_mut() {
            child.drop_resets_before(cutoff);
        }
        self.children.retain(|_, child| !child.is_empty());
    }
}
