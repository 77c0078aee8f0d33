//! `why` as text: where the operations of a volume spend their time, the reasons, and what to do.

pub mod store;

use xsan_client::view::why::WhyView;
use xsan_protocol::objects::describe_volume;

use crate::text::{Number, Text, latency, table};

pub fn text(view: &WhyView) -> String {
    costs_text(view) + &silent_text(view)
}

fn silent_text(view: &WhyView) -> String {
    if view.silent_nodes.is_empty() {
        return String::new();
    }
    format!("\nno answer from {}\n", view.silent_nodes.join(", "))
}

fn costs_text(view: &WhyView) -> String {
    let volume = describe_volume(&view.name);
    if view.operations_per_second == 0.0 {
        return format!("no client used {volume} during the measurement\n");
    }
    let (rate, us) = (view.operations_per_second, latency(view.us_mean));
    let rows = view.reasons.iter().map(|cost| {
        let share = format!("{:.0} %", 100.0 * cost.us / view.us_mean);
        vec![latency(cost.us), share, cost.node.clone().unwrap_or_default(), cost.description.to_owned()]
    });
    let columns = [Number("TIME"), Number("SHARE"), Text("NODE"), Text("REASON")];
    let remedy = view.reasons.first().map_or("", |cost| cost.remedy);
    format!(
        "{volume}: {rate:.0} reads and writes per second, {us} each\n\n{}\nwhat to do about the first: {remedy}\n",
        table(&columns, rows)
    )
}
