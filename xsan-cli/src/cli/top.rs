//! `xsan-cli top`: the busiest volumes and nodes, and the load of each shard's core.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::ValueEnum;
use crossterm::event::{self, Event, KeyCode, KeyModifiers};
use crossterm::{cursor, queue, terminal};
use tokio::sync::mpsc;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::load::{LoadView, RateView};
use xsan_common::config::size::Amount;
use xsan_common::logging::output::escape;

use super::signals;
use super::values::interval;
use crate::failure::Failure;
use crate::measure::Sample;
use crate::text::{Column, Number, Text, join, latency, table};

pub const HELP: &str = "Examples:\n  xsan-cli top\n  xsan-cli top --once --sort latency\n\n\
    Keys: o, d and l sort the volumes by operations, data or latency. q ends the command.\n\
    BUSY is the share of the time in which a shard has run. WAITS is the share in which another program had its core.\n\
    Without a terminal, or with --json, it measures once.";
const BAR_WIDTH: usize = 20;

#[derive(Clone, Debug, clap::Args)]
pub struct TopOptions {
    /// Order of the volumes
    #[arg(long, value_enum, ignore_case = true, default_value = "operations")]
    sort: Order,
    /// Duration of each measurement
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = interval)]
    interval: Duration,
    /// Measure once, and print all rows
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Order {
    Operations,
    Data,
    Latency,
}

impl Order {
    fn apply(self, view: &mut LoadView) {
        let key = |all: RateView| match self {
            Self::Operations => all.per_second,
            Self::Data => all.bytes_per_second,
            Self::Latency => all.us_mean.unwrap_or_default(),
        };
        view.volumes.sort_by(|a, b| key(b.all()).total_cmp(&key(a.all())));
    }
}

pub async fn run(client: &ControlClient, options: TopOptions, as_json: bool) -> Result<String, Failure> {
    let mut last = Sample::take(client, None).await?;
    let mut measure = async || {
        tokio::time::sleep(options.interval).await;
        let now = Sample::take(client, None).await?;
        let view = LoadView::measure(&last.nodes, &now.nodes, now.seconds_since(&last));
        last = now;
        Ok::<_, Failure>(view)
    };
    if options.once || as_json || !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        let mut view = measure().await?;
        options.sort.apply(&mut view);
        return Ok(if as_json { json(&view) } else { sections(&view).join("\n") });
    }
    let mut cancellations = signals::cancellations().map_err(Failure::System)?;
    let (screen, mut events) = (Screen::open().map_err(Failure::System)?, read_events());
    let watch = async {
        let (mut order, mut shown) = (options.sort, Err("measuring".to_owned()));
        loop {
            let mut next = std::pin::pin!(measure());
            shown = loop {
                shown.iter_mut().for_each(|view| order.apply(view));
                screen.draw(&shown).map_err(Failure::Output)?;
                let key = tokio::select! {
                    // The cluster may answer again.
                    view = &mut next => break view.map_err(|failure| escape(&failure.to_string()).into_owned()),
                    event = events.recv() => match event {
                        Some(Event::Key(key)) => key,
                        Some(_) => continue,
                        None => return Ok(String::new()),
                    },
                };
                match key.code {
                    KeyCode::Char('c') if key.modifiers == KeyModifiers::CONTROL => return Ok(String::new()),
                    KeyCode::Char('q') | KeyCode::Esc => return Ok(String::new()),
                    KeyCode::Char('o') => order = Order::Operations,
                    KeyCode::Char('d') => order = Order::Data,
                    KeyCode::Char('l') => order = Order::Latency,
                    _ => {}
                }
            };
        }
    };
    cancellations.unless_cancelled(watch).await
}

fn read_events() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(16);
    tokio::task::spawn_blocking(move || {
        while event::read().is_ok_and(|event| sender.blocking_send(event).is_ok()) {}
    });
    receiver
}

/// The whole terminal. It gets its earlier content and mode back when this is dropped.
struct Screen;

impl Screen {
    fn open() -> io::Result<Self> {
        terminal::enable_raw_mode()?;
        let screen = Self;
        queue!(io::stdout(), terminal::EnterAlternateScreen, terminal::DisableLineWrap, cursor::Hide)?;
        Ok(screen)
    }

    fn draw(&self, shown: &Result<LoadView, String>) -> io::Result<()> {
        let rows =
            terminal::size().ok().map(|(_, rows)| usize::from(rows)).filter(|rows| *rows > 0).unwrap_or(24);
        let sections = shown.as_ref().map_or_else(|note| vec![note.clone()], sections);
        let mut lines = vec!["xsan top    sort by: o operations, d data, l latency    q quit"];
        for (index, section) in sections.iter().enumerate() {
            // Each later section keeps its share of the rows that are left.
            let share = rows.saturating_sub(lines.len()) / (sections.len() - index);
            lines.extend(std::iter::once("").chain(section.lines()).take(share));
        }
        let mut output = io::stdout().lock();
        for (row, line) in (0..).zip(lines) {
            queue!(output, cursor::MoveTo(0, row), terminal::Clear(terminal::ClearType::CurrentLine))?;
            output.write_all(line.as_bytes())?;
        }
        queue!(output, terminal::Clear(terminal::ClearType::FromCursorDown))?;
        output.flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The terminal may be closed.
        let _ = crossterm::execute!(
            io::stdout(),
            cursor::Show,
            terminal::EnableLineWrap,
            terminal::LeaveAlternateScreen
        );
        let _ = terminal::disable_raw_mode();
    }
}

fn mean(rate: RateView) -> String {
    rate.us_mean.map(latency).unwrap_or_default()
}

fn rate_cells(reads: RateView, writes: RateView) -> Vec<String> {
    let cells = |rate: RateView| {
        [format!("{:.0}", rate.per_second), Amount(rate.bytes_per_second as u64).to_string(), mean(rate)]
    };
    [cells(reads), cells(writes)].concat()
}

/// The tables, with the busiest rows first.
fn sections(view: &LoadView) -> Vec<String> {
    let with_rates = |first: &'static str, rest: &[Column<'static>]| {
        let rates = ["READ/S", "DATA/S", "MEAN", "WRITE/S", "DATA/S", "MEAN"].map(Number);
        [&[Text(first)], &rates[..], rest].concat()
    };
    let mut nodes = Vec::from_iter(&view.nodes);
    nodes.sort_by_key(|node| std::cmp::Reverse((node.reads.per_second + node.writes.per_second) as u64));
    let mut shards =
        Vec::from_iter(view.nodes.iter().flat_map(|node| node.shards.iter().map(move |shard| (node, shard))));
    shards.sort_by_key(|(_, shard)| std::cmp::Reverse((shard.busy_share * 10.0) as u64));
    let node_rows = nodes.iter().map(|node| {
        [
            vec![node.node.clone()],
            rate_cells(node.reads, node.writes),
            vec![mean(node.device_reads), mean(node.device_writes)],
        ]
        .concat()
    });
    let shard_rows = shards.iter().map(|(node, shard)| {
        let [busy, waits] =
            [shard.busy_share, shard.wait_share].map(|share| format!("{:.0} %", 100.0 * share));
        let bar =
            format!("{:.<BAR_WIDTH$}", "#".repeat((shard.busy_share * BAR_WIDTH as f64).round() as usize));
        vec![node.node.clone(), shard.shard.to_string(), shard.core.to_string(), busy, waits, bar]
    });
    let volume_rows = view.volumes.iter().map(|volume| {
        [vec![volume.label.clone()], rate_cells(volume.reads, volume.writes), vec![join(&volume.nodes)]]
            .concat()
    });
    let silent = (!view.silent_nodes.is_empty())
        .then(|| format!("no answer from {}\n", escape(&join(&view.silent_nodes))));
    let tables = [
        table(&with_rates("NODE", &[Number("DEV-READ"), Number("DEV-WRITE")]), node_rows),
        table(
            &[Text("NODE"), Number("SHARD"), Number("CORE"), Number("BUSY"), Number("WAITS"), Text("LOAD")],
            shard_rows,
        ),
        match view.volumes.is_empty() {
            true => "no client uses a volume\n".to_owned(),
            false => table(&with_rates("VOLUME", &[Text("THROUGH")]), volume_rows),
        },
    ];
    silent.into_iter().chain(tables).collect()
}
