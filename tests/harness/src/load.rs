//! Clients that load a cluster and verify its answers.

pub mod churn;
pub mod crowd;
pub mod files;
pub mod fio;
pub mod foreground;
pub mod history;
pub mod image;
pub mod nbd;
pub mod nvme;
pub mod objects;
pub mod paced;
pub mod promises;
pub mod sharing;
pub mod stamp;
pub mod swarm;
pub mod writer;
