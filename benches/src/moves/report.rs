//! Builds the report of a run.

use std::fmt::Write as _;

use anyhow::Result;
use xsan_tests::load::foreground::{Write, percentile};

use crate::moves::phases::{PAUSE, QUIET};
use crate::moves::{
    Arguments, DOWN_OUT, FOREGROUND_CLIENTS, FOREGROUND_RATE, MOVED_RATIO_MAX, NODES, P99_RATIO_MAX, Phase,
    REPLICAS, SLICE, SlowNode, p99_us, ratio, worst_slice_us,
};
use crate::shared::machine;

pub fn write(
    arguments: &Arguments,
    machine: &[(&str, String)],
    phases: &[Phase],
    slow: &SlowNode,
    verified: u64,
) -> Result<String> {
    let mut page = introduction(arguments, verified);
    add_phases(&mut page, phases)?;
    add_slow_node(&mut page, slow)?;
    Ok(page + "\nThe machine:\n\n" + &machine::list(machine))
}

fn introduction(arguments: &Arguments, verified: u64) -> String {
    format!(
        "\
# Moving data

Written by `{command}`; not edited by hand.

This report shows the cost of moving data: the number of bytes, the time, and the delay for clients.

- {NODES} nodes on the loopback of one host hold {gib} GiB of data with {REPLICAS} replicas.
- {FOREGROUND_CLIENTS} clients of one gateway do {FOREGROUND_RATE} random 4 KiB operations a second. \
Half of them are writes, without flushes.
- The load is open: an operation waits from the time it is due, even if its client is still busy.
- `down-out-interval` is {DOWN_OUT}.
- At the end all {verified_mib} MiB were read through another gateway. Each page held its last write.

The columns:

- **ideal**: the bytes that had to be moved.
  - Rebuild and removal: the data of the dead or leaving node.
  - Return and join: an equal share of all data.
  - Maintenance: the 64 KiB units that were written while the node was away.
  - Scrub: the data that the primaries hold.
- **moved**: the units sent to learners. For a scrub, the bytes that the primaries read.
- **time**: until nothing moves and no group changes.
  - Maintenance begins with `on` and includes the stop, a minute away and the start.
  - A rebuild begins when data starts to move, after other nodes have taken over.
- **p99 moving**: of all writes that were due during the move.
- **p99 quiet**: of the writes in {quiet} s before and {quiet} s after it, when nothing moved.
- **worst slice**: the highest p99 of any {slice} s during the move.
- **kept**: whether moved ÷ ideal ≤ {MOVED_RATIO_MAX} and the p99 ratio ≤ {P99_RATIO_MAX}.

",
        command = arguments.command(),
        gib = arguments.gib,
        verified_mib = verified >> 20,
        quiet = QUIET.as_secs(),
        slice = SLICE.as_secs(),
    )
}

fn add_phases(page: &mut String, phases: &[Phase]) -> Result<()> {
    page.push_str(
        "| move | ideal | moved | moved ÷ ideal | time | p99 quiet | p99 moving | ratio | worst slice | longest wait | kept |\n",
    );
    page.push_str("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |\n");
    for phase in phases {
        writeln!(
            page,
            "| {} | {} MiB | {} MiB | {:.2} | {:.1} s | {:.0} µs | {:.0} µs | {:.2} | {:.0} µs | {} ms | {} |",
            phase.name,
            phase.ideal_bytes >> 20,
            phase.moved_bytes >> 20,
            phase.moved_ratio(),
            phase.time.as_secs_f64(),
            p99_us(&phase.quiet),
            p99_us(&phase.during),
            phase.p99_ratio(),
            worst_slice_us(&phase.during),
            longest_ms(&phase.during),
            verdict(phase.violations().is_empty()),
        )?;
    }
    Ok(())
}

fn add_slow_node(page: &mut String, slow: &SlowNode) -> Result<()> {
    writeln!(
        page,
        "
## A slow node

The data process of one node pauses for {pause} ms, runs for {pause} ms, and so on.

- With `slow-nodes report` clients wait for the slow node.
- With `slow-nodes demote` the cluster makes it a learner, and clients no longer wait for it.
- A learner receives new writes as fast as it accepts them.
- After its repair it receives the rest: at most the units that were written.
",
        pause = PAUSE.as_millis()
    )?;
    page.push_str("| | p99 | of quiet | longest wait |\n| --- | ---: | ---: | ---: |\n");
    let rows = [
        ("quiet", &slow.quiet),
        ("`report`: clients wait for the slow node", &slow.waiting),
        ("`demote`: clients do not wait for it", &slow.demoted),
        ("repaired, until it acts again", &slow.returning),
    ];
    for (name, writes) in rows {
        let (p99, of_quiet, longest) = (p99_us(writes), ratio(writes, &slow.quiet), longest_ms(writes));
        writeln!(page, "| {name} | {p99:.0} µs | {of_quiet:.2} | {longest} ms |")?;
    }
    writeln!(
        page,
        "
- The node acted in no group {:.1} s after `demote` was set, and in all its groups {:.1} s after its repair.
- {} MiB were moved, of at most {} MiB that it missed.
- Limits: p99 of the last two rows ≤ {P99_RATIO_MAX} × quiet, moved bytes ≤ {MOVED_RATIO_MAX} × ideal. Kept: {}.",
        slow.demoted_after.as_secs_f64(),
        slow.back_after.as_secs_f64(),
        slow.moved_bytes >> 20,
        slow.ideal_bytes >> 20,
        verdict(slow.violations().is_empty()),
    )?;
    Ok(())
}

fn verdict(kept: bool) -> &'static str {
    if kept { "yes" } else { "**no**" }
}

fn longest_ms(writes: &[Write]) -> u128 {
    percentile(writes, 100).map_or(0, |wait| wait.as_millis())
}
