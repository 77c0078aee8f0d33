//! Dotted version vectors, and their text.
//!
//! `1:7,3:2` covers the writes to a bucket through node 1 up to its seventh, and two through node 3.
//! `+1:7` covers that one write only. A sibling needs this form: `1:7` would also cover a sibling `1:6`.
//!
//! Source: Preguiça et al., "Dotted Version Vectors: Logical Clocks for Optimistic Replication", 2010.

use std::fmt;

use xsan_formats::limits::{NODES_MAX, SIBLINGS_MAX};

use crate::proto::{Dot, Entry, Seen, Value};

impl Seen {
    /// Joins the texts of versions. `None`: one of them is no version.
    pub fn parse<'a>(texts: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        let mut seen = Self::default();
        for item in texts.into_iter().flat_map(|text| text.split(',')).map(str::trim) {
            let (node, counter) = item.strip_prefix('+').unwrap_or(item).split_once(':')?;
            let dot = Dot { node: node.parse().ok()?, counter: counter.parse().ok()? };
            if item.starts_with('+') {
                seen.dots.push(dot);
            } else {
                let known = seen.vector.entry(dot.node).or_default();
                *known = dot.counter.max(*known);
            }
        }
        (seen.vector.len() <= 4 * NODES_MAX && seen.dots.len() <= 4 * SIBLINGS_MAX).then_some(seen)
    }

    /// Whether the write of this value is in the set.
    pub fn covers(&self, value: &Value) -> bool {
        let dot = value.dot.unwrap_or_default();
        self.vector.get(&dot.node).is_some_and(|counter| dot.counter <= *counter) || self.dots.contains(&dot)
    }

    /// The highest write of each node, and the single ones.
    pub(crate) fn all_dots(&self) -> impl Iterator<Item = Dot> {
        let highest = self.vector.iter().map(|(node, counter)| Dot { node: *node, counter: *counter });
        highest.chain(self.dots.iter().copied())
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, dot) in self.all_dots().enumerate() {
            let (comma, plus) =
                (if index > 0 { "," } else { "" }, if index >= self.vector.len() { "+" } else { "" });
            write!(f, "{comma}{plus}{}:{}", dot.node, dot.counter)?;
        }
        Ok(())
    }
}

impl Entry {
    /// The version that covers all siblings.
    pub fn version(&self) -> Seen {
        Seen { vector: self.clock.clone(), dots: Vec::new() }
    }

    /// The version that covers one sibling, and no other.
    pub fn version_of(&self, sibling: &Value) -> Seen {
        match self.siblings.len() {
            1 => self.version(),
            _ => Seen { dots: sibling.dot.into_iter().collect(), ..Seen::default() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_joined_and_wrong_ones_refused() {
        let joined = Seen::parse(["3:2, 1:7", "+2:9,1:5"]).expect("versions");
        assert_eq!(joined.to_string(), "1:7,3:2,+2:9");
        for text in ["", "1", "1:", "a:1", "1:-1", "1:1,", "1:18446744073709551616"] {
            assert_eq!(Seen::parse([text]), None, "{text}");
        }
    }
}
