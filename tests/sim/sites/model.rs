//! What a key must hold, from the operations that a site has heard of. It knows no dots, contexts
//! or purges: an operation replaces those that its site knew when it was made, and nothing else.

use std::collections::BTreeSet;

/// Numbers of operations. They rise with time.
pub type Known = BTreeSet<usize>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// In a map it sets the counter.
    Put,
    /// A put that replaces nothing.
    PutBeside,
    Add,
    Delete,
}

#[derive(Default)]
pub struct History(Vec<(Change, Known)>);

impl History {
    /// Notes an operation of a site that knows so much. Returns its number, which is also the value
    /// that it puts or adds.
    pub fn record(&mut self, change: Change, known: &mut Known) -> usize {
        let number = self.0.len();
        let replaces = matches!(change, Change::Put | Change::Delete);
        self.0.push((
            change,
            if replaces {
                known.clone()
            } else {
                Known::new()
            },
        ));
        known.insert(number);
        number
    }

    /// The sorted values of a key in the bucket of this kind.
    pub fn values(&self, kind: &str, known: &Known) -> Vec<String> {
        // From the latest on: what a replaced operation knew, its successor knew too.
        let mut replaced = Known::new();
        let mut standing = Vec::new();
        for number in known.iter().rev() {
            if !replaced.contains(number) {
                replaced.extend(&self.0[*number].1);
                standing.push((*number, self.0[*number].0));
            }
        }
        if kind == "lww" {
            standing.truncate(1);
        }
        standing.retain(|(_, change)| *change != Change::Delete);
        if kind != "map" || standing.is_empty() {
            return standing
                .iter()
                .map(|(number, _)| number.to_string())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect();
        }
        let numbers_of = |wanted| {
            standing
                .iter()
                .filter(move |(_, change)| *change == wanted)
                .map(|(number, _)| *number)
        };
        let sum =
            numbers_of(Change::Put).max().unwrap_or(0) + numbers_of(Change::Add).sum::<usize>();
        vec![format!("{{\"n\":{sum}}}")]
    }
}
