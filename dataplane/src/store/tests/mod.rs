//! Tests of the store on a simulated device: random work checked against a model, crashes, and damage.
//!
//! A failing random test prints its seed.
//! `STORE_SEED=n cargo test -p xsan-dataplane --lib store` runs only seed n.
//! `STORE_SEED=m..n` runs the seeds from m up to, but not including, n.

mod arrivals;
mod basics;
mod cold;
mod contradictions;
mod copies;
mod crash;
mod damage;
mod departures;
mod grow;
mod model;
mod pace;
mod packed;
mod paged;
mod placed;
mod random;
mod relog;
pub(crate) mod rig;
mod shares;
mod small;
