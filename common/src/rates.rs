//! The limits that each gateway keeps for volumes and tenants.

pub mod tenants;
pub mod token_bucket;
