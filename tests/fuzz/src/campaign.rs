//! Runs inputs: a single one, or many from a seed. Also minimises findings.
//!
//! A panic hook captures the panics of decoders and turns them into findings.

use std::backtrace::Backtrace;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::time::{Duration, Instant};

use xsan_dataplane::testing::Random;
use xsan_protocol::checksum::crc64;

use crate::mutate;
use crate::target::{Target, Verdict};

/// Time limit for minimising a finding.
const MINIMISE_MAX: Duration = Duration::from_secs(20);

thread_local! {
    /// The last panic of this thread. It is `Some` only while a target checks an input.
    static PANIC: RefCell<Option<Panic>> = const { RefCell::new(None) };
}

#[derive(Clone, Debug)]
struct Panic {
    file: String,
    line: u32,
    message: String,
}

/// Result of one input.
#[derive(Debug)]
pub enum Outcome {
    Passed(Verdict),
    /// The target lists this panic as known.
    Known,
    Finding(String),
}

/// Installs the panic hook. It stores panics of decoders instead of printing them.
fn capture_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            // A panic outside a decoder, such as a failed assertion of a test, is no finding.
            if !PANIC.with_borrow(|panic| panic.is_some()) {
                return default_hook(info);
            }
            let (file, line) =
                info.location().map_or((String::new(), 0), |at| (at.file().to_owned(), at.line()));
            let (file, line) =
                if file.starts_with("/rustc/") { caller().unwrap_or((file, line)) } else { (file, line) };
            let message = info.payload_as_str().unwrap_or("a panic without a message").to_owned();
            PANIC.set(Some(Panic { file, line, message }));
        }));
    });
}

/// The innermost function of XSAN on the stack. It replaces a location inside the standard library.
fn caller() -> Option<(String, u32)> {
    let stack = Backtrace::force_capture().to_string();
    let own = ["/dataplane/src/", "/protocol/src/", "/protocol/formats/", "/controlplane/", "/common/src/"];
    let line = stack.lines().find(|line| own.iter().any(|part| line.contains(part)))?;
    let mut parts = line.trim().trim_start_matches("at ").rsplitn(3, ':').skip(1);
    let number = parts.next()?.parse().ok()?;
    Some((parts.next()?.to_owned(), number))
}

/// Decodes one input and checks it.
pub fn run_one(target: &Target, input: &[u8]) -> Outcome {
    capture_panics();
    // `Some` makes the hook capture a panic of the decoder.
    PANIC.set(Some(Panic { file: String::new(), line: 0, message: String::new() }));
    let result = catch_unwind(AssertUnwindSafe(|| (target.check)(input)));
    let panic = PANIC.take();
    match result {
        Ok(Ok(verdict)) => Outcome::Passed(verdict),
        Ok(Err(error)) => Outcome::Finding(format!("{error:#}")),
        Err(_) => {
            let Some(Panic { file, line, message }) = panic else {
                return Outcome::Finding("a panic that the hook did not capture".to_owned());
            };
            let is_known = target
                .known_panics
                .iter()
                .any(|known| file.ends_with(known.file) && message.contains(known.message));
            if is_known {
                Outcome::Known
            } else {
                Outcome::Finding(format!("panic at {file}:{line}: {message}"))
            }
        }
    }
}

/// Makes input `number` of a seed.
pub fn input(target: &Target, seeds: &[Vec<u8>], seed: u64, number: u64) -> Vec<u8> {
    let name = crc64(target.name.as_bytes());
    let mut random = Random::new(name ^ seed.rotate_left(32) ^ number.wrapping_mul(0x9fb2_1c65_1e98_df25));
    mutate::input(target, seeds, &mut random)
}

/// When a campaign without a finding ends.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    Inputs(u64),
    Time(Instant),
}

/// Result of a campaign.
#[derive(Debug, Default)]
pub struct Summary {
    pub inputs: u64,
    pub accepted: u64,
    /// Inputs that ended in a known panic.
    pub known: u64,
    pub elapsed: Duration,
    /// The first finding: number of the input, the input, and the message.
    pub finding: Option<(u64, Vec<u8>, String)>,
}

/// Runs the inputs of a seed from number `first` on, until `until` or the first finding.
pub fn run(
    target: &Target,
    seed: u64,
    first: u64,
    until: Until,
    mut before: impl FnMut(u64, &[u8]),
) -> Summary {
    let seeds = (target.seeds)();
    let started = Instant::now();
    let mut summary = Summary::default();
    for number in first.. {
        let over = match until {
            Until::Inputs(count) => number - first >= count,
            Until::Time(deadline) => number.is_multiple_of(16) && Instant::now() >= deadline,
        };
        if over {
            break;
        }
        let input = input(target, &seeds, seed, number);
        before(number, &input);
        summary.inputs += 1;
        match run_one(target, &input) {
            Outcome::Passed(Verdict::Accepted) => summary.accepted += 1,
            Outcome::Passed(Verdict::Refused) => {}
            Outcome::Known => summary.known += 1,
            Outcome::Finding(what) => {
                summary.finding = Some((number, input, what));
                break;
            }
        }
    }
    summary.elapsed = started.elapsed();
    summary
}

/// Minimises a finding: removes or zeroes parts of the input as long as the rest is still a finding.
pub fn minimise(target: &Target, input: &[u8]) -> Vec<u8> {
    let deadline = Instant::now() + MINIMISE_MAX;
    let fails = |candidate: &[u8]| matches!(run_one(target, candidate), Outcome::Finding(_));
    let mut best = input.to_vec();
    let mut step = best.len().div_ceil(2).max(1);
    while Instant::now() < deadline {
        let before = best.clone();
        let mut at = 0;
        while at < best.len() && Instant::now() < deadline {
            let end = (at + step).min(best.len());
            let without = [&best[..at], &best[end..]].concat();
            let mut zeroed = best.clone();
            zeroed[at..end].fill(0);
            if fails(&without) {
                best = without;
                continue;
            }
            if zeroed != best && fails(&zeroed) {
                best = zeroed;
            }
            at = end;
        }
        if step == 1 && best == before {
            break;
        }
        step = (step / 2).max(1);
    }
    best
}
