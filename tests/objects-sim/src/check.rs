//! The checkers: `history` for the results that clients see, and `database` for the records and the space.

pub mod database;
pub mod history;
pub mod model;
