//! The texts of `xsan-cli mirror`.

use xsan_client::view::mirror::{MemberView, MirrorView, PointView};
use xsan_common::config::size::Amount;

use crate::text::{Number, Text, age, count, facts, interval, table, time};

fn newest(view: &MirrorView) -> String {
    view.newest
        .as_ref()
        .map_or_else(|| "none".to_owned(), |point| format!("{}, {} old", point.name, age(point.age_ms)))
}

fn member_names(view: &MirrorView) -> String {
    let name = |one: &MemberView| {
        let kind = if one.kind == "volume" { String::new() } else { format!("{} ", one.kind) };
        format!("{kind}{}{}", one.name, if one.has_left { " (left)" } else { "" })
    };
    let pools = view.pools.iter().map(|pool| format!("pool {pool}"));
    let guests = view.guests.iter().map(|guest| format!("guest {guest}"));
    let prefixes = view.prefixes.iter().map(|prefix| format!("prefix {prefix}"));
    let patterns = pools.chain(prefixes).chain(view.all.then(|| "everything".to_owned()));
    let all = Vec::from_iter(guests.chain(patterns).chain(view.members.iter().map(name)));
    match view.exceptions {
        _ if all.is_empty() => "none".to_owned(),
        [] => all.join(", "),
        exceptions => format!("{}; but not {}", all.join(", "), exceptions.join(", ")),
    }
}

fn pace(view: &MirrorView) -> String {
    let rate = view.bytes_per_second.map_or_else(String::new, |rate| format!(", at most {}/s", Amount(rate)));
    format!("a point every {}{rate}; late after {}", interval(view.every_ms), interval(view.late_after_ms))
}

fn keeps(view: &MirrorView) -> String {
    let spread = format!(", and as many over the last {}", interval(view.keep_for_ms));
    let periods = [(view.keep_daily, "day"), (view.keep_weekly, "week"), (view.keep_monthly, "month")];
    let periods = periods.into_iter().filter(|(number, _)| *number > 0);
    let periods =
        String::from_iter(periods.map(|(number, period)| format!("; one each of {}", count(number, period))));
    format!(
        "the newest {}{}{periods}",
        count(view.keep, "point"),
        if view.keep_for_ms == 0 { "" } else { &spread }
    )
}

pub fn created(view: &MirrorView) -> String {
    let (name, peer) = (view.name, view.peer);
    format!(
        "mirror {name} copies {} to {peer}: {}\nxsan-cli mirror sync {name} waits for the first point",
        member_names(view),
        pace(view)
    )
}

pub fn settings(view: &MirrorView) -> String {
    format!("mirror {}: {}\nas the standby, this site keeps {}", view.name, pace(view), keeps(view))
}

pub fn members(view: &MirrorView) -> String {
    format!("mirror {} has {}", view.name, member_names(view))
}

pub fn state(view: &MirrorView) -> String {
    format!("mirror {} is {}; the standby's newest point: {}", view.name, view.state, newest(view))
}

pub fn rehearsal(view: &MirrorView) -> String {
    let Some(point) = view.rehearsal_point else {
        return format!("mirror {} has no rehearsal now", view.name);
    };
    let copies = view.rehearsal.join(", ");
    format!("copies of point {point}: {copies}\nxsan-cli mirror test {} --end deletes them", view.name)
}

pub fn list(views: &[MirrorView]) -> String {
    let row = |view: &MirrorView| {
        let point_age = view.newest.as_ref().map_or_else(|| "-".to_owned(), |point| age(point.age_ms));
        let transfer = view.percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent} %"));
        let cells = [view.name, view.role, view.peer, view.state].map(str::to_owned);
        [&cells[..], &[point_age, transfer, view.members.len().to_string()]].concat()
    };
    let columns = [
        Text("MIRROR"),
        Text("THIS SITE"),
        Text("PEER"),
        Text("STATE"),
        Number("NEWEST POINT"),
        Number("TRANSFER"),
        Number("MEMBERS"),
    ];
    if views.is_empty() { "no mirrors".to_owned() } else { table(&columns, views.iter().map(row)) }
}

pub fn status(view: &MirrorView) -> String {
    let peer = format!(
        "{}, {}",
        view.peer,
        view.peer_role.map_or("which does not have it yet".to_owned(), |role| format!("last seen as {role}"))
    );
    let mut lines = vec![
        ("mirror", view.name.to_owned()),
        (
            "state",
            view.problem
                .map_or_else(|| view.state.to_owned(), |problem| format!("{}: {problem}", view.state)),
        ),
        ("this site", format!("{}, in term {}", view.role, view.term)),
        ("peer", peer),
        ("newest point", newest(view)),
    ];
    let worker = view.worker.map(|node| format!(", on {node}")).unwrap_or_default();
    lines.extend(view.percent.map(|percent| ("transfer", format!("{percent} %{worker}"))));
    lines.extend([("members", member_names(view)), ("pace", pace(view)), ("keeps as standby", keeps(view))]);
    lines.extend(
        view.rehearsal_point.map(|point| ("rehearsal", format!("{}, of {point}", view.rehearsal.join(", ")))),
    );
    let row = |point: &PointView| {
        let sent = point.sent_bytes.map_or_else(|| "-".to_owned(), |bytes| Amount(bytes).to_string());
        vec![
            point.name.to_owned(),
            time(point.created_unix_ms),
            age(point.age_ms),
            sent,
            point.state.to_owned(),
        ]
    };
    let columns =
        [Text("POINT AT THIS SITE"), Text("TAKEN"), Number("AGE"), Number("RECEIVED"), Text("STATE")];
    match view.points.is_empty() {
        true => facts(&lines),
        false => format!("{}\n\n{}", facts(&lines), table(&columns, view.points.iter().map(row))),
    }
}
