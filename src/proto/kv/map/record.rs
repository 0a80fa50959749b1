//! The fields of a record, their merge, and the JSON that they show.
//!
//! A field is a list of items, each with the dot of the write that made it. An item never changes;
//! a write removes some and adds others. A merge keeps an item unless one side has seen its dot and
//! no longer holds it. So a write wins over a concurrent removal, and a removal leaves nothing
//! behind (Almeida, Shoker and Baquero 2018, the dot store).
//!
//! A counter is a whole number plus totals, and a set is a list plus elements. So plain JSON is a
//! complete export.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::CONTEXT_ACTORS_MAX;
use super::patch::{self, DEPTH_MAX};
use super::retries::Side;
use crate::kv::causal::{Context, Dot};
use crate::kv::object::Stamp;
use crate::mutant::Mutant;

/// Stored: variants are appended, never reordered. All texts are JSON.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Part {
    /// The value of a `set`. The latest one is the field's base. An object is `{}` here, and has
    /// its fields as children.
    Value(String),
    Element(String),
    /// This element has left the list that the write `of` set.
    Taken {
        of: Dot,
        element: String,
    },
    /// What its actor has added since its write number `first`. Only that actor replaces it.
    Total {
        first: u64,
        sum: i128,
    },
    /// A removal saw this total. If its actor added more meanwhile, only the rest counts.
    Reset {
        first: Dot,
        last: u64,
        sum: i128,
    },
    /// This write added `amount` to the total that began with write number `first`, for a request
    /// that may be retried. Needs format level 4.
    Added {
        request: u64,
        first: u64,
        amount: i64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Item {
    pub(super) stamp: Stamp,
    pub(super) dot: Dot,
    pub(super) part: Part,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shape {
    Plain,
    Counter,
    Set,
    Map,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Field {
    /// The items are sorted, so the latest comes last.
    pub(super) items: Vec<Item>,
    pub(super) children: BTreeMap<String, Field>,
}

impl Item {
    /// The shape that this item gives its field, or `None` if the item is not visible itself.
    pub(super) fn shape(&self) -> Option<Shape> {
        match &self.part {
            Part::Value(json) if json == "{}" => Some(Shape::Map),
            Part::Value(json) if json.starts_with('[') => Some(Shape::Set),
            Part::Value(json) if json.parse::<i128>().is_ok() => Some(Shape::Counter),
            Part::Value(_) => Some(Shape::Plain),
            Part::Element(_) => Some(Shape::Set),
            Part::Total { .. } => Some(Shape::Counter),
            Part::Taken { .. } | Part::Reset { .. } | Part::Added { .. } => None,
        }
    }

    /// The first write of a total.
    pub(super) fn run(&self) -> Option<Dot> {
        if let Part::Total { first, .. } = self.part {
            Some(Dot {
                counter: first,
                ..self.dot
            })
        } else {
            None
        }
    }
}

pub(super) fn elements_of(list: &str) -> Vec<&str> {
    serde_json::from_str::<Vec<&RawValue>>(list)
        .unwrap_or_default()
        .into_iter()
        .map(RawValue::get)
        .collect()
}

impl Field {
    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty() && self.children.is_empty()
    }

    fn latest_item(&self) -> Option<(Stamp, Dot, Shape)> {
        #[cfg(test)]
        super::tests::count_visit();
        self.items
            .iter()
            .rev()
            .find_map(|item| Some((item.stamp, item.dot, item.shape()?)))
    }

    fn latest(&self) -> Option<(Stamp, Dot, Shape)> {
        let below = self.children.values().filter_map(Self::latest).max();
        self.latest_item()
            .max(below.map(|(stamp, dot, _)| (stamp, dot, Shape::Map)))
    }

    /// Whether the field has a shape. A patch removes fields in the order of their names, so the
    /// search begins at the end.
    pub(super) fn exists(&self) -> bool {
        self.latest_item().is_some() || self.children.values().rev().any(Self::exists)
    }

    /// Whether the field has this shape or none. Each edit checks all its parents, so the check of
    /// a map avoids a walk.
    pub(super) fn allows(&self, shape: Shape) -> bool {
        let is_map_at_most = self.latest_item().is_none_or(|(.., own)| own == Shape::Map);
        shape == Shape::Map && is_map_at_most || self.shape().is_none_or(|current| current == shape)
    }

    /// The latest write decides the shape. `None` if the field does not exist.
    pub(super) fn shape(&self) -> Option<Shape> {
        self.latest().map(|(.., shape)| shape)
    }

    /// The latest value that was set, if it has this shape.
    pub(super) fn base(&self, shape: Shape) -> Option<(Dot, &str)> {
        let (item, json) = self.items.iter().rev().find_map(|item| {
            if let Part::Value(json) = &item.part {
                Some((item, json.as_str()))
            } else {
                None
            }
        })?;
        (item.shape() == Some(shape)).then_some((item.dot, json))
    }

    pub(super) fn sum(&self) -> i128 {
        let mut resets = BTreeMap::new();
        for item in &self.items {
            if !Mutant::ForgetARemovedTotal.is_on()
                && let Part::Reset { first, last, sum } = item.part
            {
                resets
                    .entry(first)
                    .and_modify(|known: &mut (u64, i128)| *known = (last, sum).max(*known))
                    .or_insert((last, sum));
            }
        }

        let base = self
            .base(Shape::Counter)
            .and_then(|(_, json)| json.parse().ok())
            .unwrap_or(0);
        let counted = |item: &Item| {
            let Part::Total { sum, .. } = item.part else {
                return None;
            };
            Some(sum.saturating_sub(resets.get(&item.run()?).map_or(0, |(_, sum)| *sum)))
        };

        self.items
            .iter()
            .filter_map(counted)
            .fold(base, i128::saturating_add)
            .saturating_sub(self.counted_twice())
    }

    /// The elements of the base in their order, then the others sorted.
    pub(super) fn elements(&self) -> Vec<&str> {
        let base = self.base(Shape::Set);
        let mut put = BTreeSet::new();
        let mut taken = BTreeSet::new();
        for item in &self.items {
            match &item.part {
                Part::Element(element) => put.extend([element.as_str()]),
                Part::Taken { of, element } if Some(*of) == base.map(|(dot, _)| dot) => {
                    taken.extend([element.as_str()])
                }
                Part::Value(_)
                | Part::Taken { .. }
                | Part::Total { .. }
                | Part::Reset { .. }
                | Part::Added { .. } => {}
            }
        }

        let mut all = base.map(|(_, list)| elements_of(list)).unwrap_or_default();
        all.retain(|element| {
            let element: Cow<'_, str> = patch::canonical(element);
            let is_kept = !taken.contains(&*element);
            if is_kept {
                put.remove(&*element);
            }
            is_kept
        });
        all.extend(put);
        all
    }

    pub(super) fn json(&self) -> Option<String> {
        let shape = self.shape()?;
        Some(match (shape, self.items.as_slice()) {
            (
                Shape::Plain | Shape::Counter | Shape::Set,
                [
                    Item {
                        part: Part::Value(json),
                        ..
                    },
                ],
            ) => json.clone(),
            (Shape::Plain, _) => self.base(shape)?.1.to_owned(),
            (Shape::Counter, _) => self.sum().to_string(),
            (Shape::Set, _) => format!("[{}]", self.elements().join(",")),
            (Shape::Map, _) => {
                let member = |(name, child): (&String, &Self)| {
                    Some([serde_json::to_string(name).ok()?, child.json()?].join(":"))
                };
                format!(
                    "{{{}}}",
                    self.children
                        .iter()
                        .filter_map(member)
                        .collect::<Vec<_>>()
                        .join(",")
                )
            }
        })
    }

    /// Counts the fields below this one and all elements that were put.
    pub(super) fn count(&self) -> usize {
        let elements = self
            .items
            .iter()
            .filter(|item| matches!(item.part, Part::Element(_)))
            .count();
        elements
            + self
                .children
                .values()
                .filter(|child| child.exists())
                .map(|child| 1 + child.count())
                .sum::<usize>()
    }

    pub(super) fn visit(&self, visit: &mut impl FnMut(&Item)) {
        self.items.iter().for_each(&mut *visit);
        self.children.values().for_each(|child| child.visit(visit));
    }

    /// The runs of `all` for the actors of this field's values and elements. Totals are left out,
    /// because a counter has totals of many old actors.
    pub(super) fn context_within(&self, all: &Context) -> Context {
        let mut context = Context::new();
        self.visit(&mut |item| {
            if matches!(item.part, Part::Value(_) | Part::Element(_)) {
                context.add_run(all.run_of(item.dot.actor));
            }
        });
        if context.parts() <= CONTEXT_ACTORS_MAX {
            context
        } else {
            Context::new()
        }
    }

    pub(super) fn merge(
        (one, this_side): (Self, Side<'_>),
        (mut other, other_side): (Self, Side<'_>),
    ) -> Self {
        let kept = one
            .items
            .iter()
            .filter(|item| !other_side.has_removed(item, &other.items));
        let added = other
            .items
            .iter()
            .filter(|item| !this_side.has_removed(item, &one.items));
        let mut items: Vec<Item> = kept.chain(added).cloned().collect();
        items.sort();
        items.dedup();

        let mut pairs: Vec<_> = one
            .children
            .into_iter()
            .map(|(name, child)| {
                (
                    child,
                    other.children.remove(&name).unwrap_or_default(),
                    name,
                )
            })
            .collect();
        pairs.extend(
            other
                .children
                .into_iter()
                .map(|(name, child)| (Self::default(), child, name)),
        );

        let merged = pairs
            .into_iter()
            .map(|(one, other, name)| (name, Self::merge((one, this_side), (other, other_side))));
        Self {
            items,
            children: merged.filter(|(_, child)| !child.is_empty()).collect(),
        }
    }

    pub(super) fn is_sound(&self, context: &Context) -> bool {
        self.items.is_sorted()
            && self
                .items
                .iter()
                .all(|item| item.dot.counter > 0 && context.covers(item.dot))
            && self.children.values().all(|child| child.is_sound(context))
    }
}

/// Stores the tree as a list of (depth, name, items), so that no bytes can make a reader recurse
/// without a bound.
pub(super) mod flat {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{DEPTH_MAX, Field, Item};

    fn list<'f>(
        field: &'f Field,
        depth: usize,
        name: &'f str,
        all: &mut Vec<(usize, &'f str, &'f [Item])>,
    ) {
        all.push((depth, name, &field.items));
        for (name, child) in &field.children {
            list(child, depth + 1, name, all);
        }
    }

    pub(in crate::kv::map) fn serialize<S: Serializer>(
        root: &Field,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        let mut all = Vec::new();
        list(root, 0, "", &mut all);
        all.serialize(to)
    }

    pub(in crate::kv::map) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Field, D::Error> {
        let mut root = Field::default();
        for (depth, name, items) in Vec::<(usize, String, Vec<Item>)>::deserialize(from)? {
            if depth == 0 {
                root.items = items;
                continue;
            }
            let parent = (1..depth).try_fold(&mut root, |field, _| {
                field.children.values_mut().next_back()
            });
            let parent = match parent {
                Some(parent) if depth <= DEPTH_MAX => parent,
                Some(_) | None => return Err(D::Error::custom("a field has no parent")),
            };
            parent.children.insert(
                name,
                Field {
                    items,
                    ..Field::default()
                },
            );
        }
        Ok(root)
    }
}
