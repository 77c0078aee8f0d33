//! Records encodings and a state history of this release, for the compatibility tests of later releases.
//!
//!   cargo run --release -p xsan-fuzz --example record -- tests/fuzz/released/RELEASE
//!
//! Run it once for each release, on the release's own commit.

use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;
use xsan_fuzz::campaign::{self, Outcome};
use xsan_fuzz::target::Verdict;
use xsan_fuzz::{history, targets};

const HISTORY_SEED: u64 = 1;
const HISTORY_COMMANDS: usize = 4000;
/// Larger seeds are skipped: they differ from smaller ones only in length.
const BYTES_MAX: usize = 8192;

fn main() -> anyhow::Result<()> {
    let directory = PathBuf::from(std::env::args_os().nth(1).context("missing argument: output directory")?);
    fs::create_dir_all(&directory)?;
    let mut lines = String::new();
    // Inputs of the store targets are skipped: they are edits of an image, not encodings of XSAN.
    for target in targets::all().filter(|target| !target.name.starts_with("store-")) {
        for seed in (target.seeds)().into_iter().filter(|seed| seed.len() <= BYTES_MAX) {
            let verdict = match campaign::run_one(target, &seed) {
                Outcome::Passed(Verdict::Accepted) => "accepted",
                Outcome::Passed(Verdict::Refused) => "refused",
                other => anyhow::bail!("{}: {other:?}", target.name),
            };
            let input = hex_simd::encode_to_string(&seed, hex_simd::AsciiCase::Lower);
            lines += &format!("{} {verdict} {input}\n", target.name);
        }
    }
    fs::write(directory.join("messages"), lines)?;
    fs::write(directory.join("history"), history::record(HISTORY_SEED, HISTORY_COMMANDS))?;
    Ok(())
}
