//! Checks that the pages of a list come to an end.

use std::collections::HashSet;
use std::io;

/// A server may send empty pages while it passes deleted objects, a thousand in each.
const EMPTY_PAGES_MAX: u32 = 1000;

pub struct Pages {
    server: String,
    tokens: HashSet<String>,
    empty_in_a_row: u32,
}

impl Pages {
    pub fn of(server: String) -> Self {
        Self { server, tokens: HashSet::new(), empty_in_a_row: 0 }
    }

    /// `token` names the next page.
    pub fn check_progress(&mut self, token: &str, is_empty: bool) -> io::Result<()> {
        self.empty_in_a_row = if is_empty { self.empty_in_a_row + 1 } else { 0 };
        if self.tokens.insert(token.to_owned()) && self.empty_in_a_row <= EMPTY_PAGES_MAX {
            return Ok(());
        }
        Err(io::Error::other(format!("{} sends a list that does not end", self.server)))
    }
}
