//! `why` as text: where the operations of a volume spend their time, the reasons, and what to do.

pub mod store;

use xsan_client::view::why::{WaitView, WhyView};
use xsan_protocol::objects::describe_volume;

use crate::text::{Number, Text, latency, table};

pub fn text(view: &WhyView) -> String {
    costs_text(view) + &buffers_text(view) + &silent_text(view)
}

fn buffers_text(view: &WhyView) -> String {
    if view.nodes_short_of_buffers.is_empty() {
        return String::new();
    }
    format!(
        "\nrequests also wait for buffers at {}; if the devices there have time left, raise dataplane.memory\n",
        view.nodes_short_of_buffers.join(", ")
    )
}

fn silent_text(view: &WhyView) -> String {
    if view.silent_nodes.is_empty() {
        return String::new();
    }
    format!(
        "\nno answer from {}, whose clients are missing here; follow xsan-cli health\n",
        view.silent_nodes.join(", ")
    )
}

fn waits_text(subject: &str, waiting: &[WaitView]) -> String {
    if waiting.is_empty() {
        return String::new();
    }
    let lines =
        String::from_iter(waiting.iter().map(|wait| format!("  at {}: {}\n", wait.node, wait.description)));
    format!(
        "{subject} has requests that wait:\n{lines}what to do: follow xsan-cli health; xsan-cli network check tests the links\n\n"
    )
}

fn costs_text(view: &WhyView) -> String {
    let volume = describe_volume(&view.name);
    let failed = match view.failed_requests {
        0 => String::new(),
        count => format!("{count} of its requests have failed since the start of their nodes\n"),
    };
    waits_text(&volume, &view.waiting) + &times_text(view, &volume) + &failed
}

fn times_text(view: &WhyView, volume: &str) -> String {
    if view.operations_per_second == 0.0 {
        return match view.waiting.is_empty() {
            true if !view.silent_nodes.is_empty() => {
                format!("the nodes that answered had no request for {volume} during the measurement\n")
            }
            true => format!("no client used {volume} during the measurement\n"),
            false => "no read or write has ended during the measurement\n".to_owned(),
        };
    }
    let (rate, us) = (view.operations_per_second, latency(view.us_mean));
    let rows = view.reasons.iter().map(|cost| {
        let share = format!("{:.0} %", 100.0 * cost.us / view.us_mean);
        vec![latency(cost.us), share, cost.node.clone().unwrap_or_default(), cost.description.to_owned()]
    });
    let columns = [Number("TIME"), Number("SHARE"), Text("NODE"), Text("REASON")];
    let summary = format!("{volume}: {rate:.0} reads and writes per second, {us} each\n");
    let Some(first) = view.reasons.first() else { return summary };
    format!("{summary}\n{}\nwhat to do about the first: {}\n", table(&columns, rows), first.remedy)
}
