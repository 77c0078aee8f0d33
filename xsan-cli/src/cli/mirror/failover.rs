//! `xsan-cli mirror promote` and `rejoin`. Each says what is lost, and which site may still serve.

use serde_json::json;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::mirror::{MirrorView, PointView};
use xsan_common::logging::output::note;
use xsan_protocol::proto::{MirrorRole, PointStatus, PromoteMirrorReply, PromoteMirrorRequest};

use super::wait_until;
use crate::cli::require;
use crate::failure::{About, Failure};
use crate::text::{age, time};

#[derive(Clone, Debug, clap::Args)]
pub struct PromoteOptions {
    /// Name of the mirror
    name: String,
    /// Do not need the other site. All writes there since the point are lost
    #[arg(long)]
    force: bool,
    /// The point to go back to [default: the newest]
    #[arg(long, requires = "force")]
    point: Option<String>,
    /// Change nothing. Only show what would happen
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
}

fn describe(point: &PointStatus) -> String {
    format!("point {} of {}, which is {} old", point.name, time(point.created_unix_ms), age(point.age_ms))
}

/// The effects of a promotion that has not begun.
fn outlook(reply: &PromoteMirrorReply, is_forced: bool) -> String {
    let status = reply.mirror.clone().unwrap_or_default();
    let (name, peer) = (&status.name, &status.peer);
    let content = reply.point.as_ref().map_or_else(
        || format!("The volumes keep their present content. Any writes at {peer} since the last failover will be missing here."),
        |point| {
            format!(
                "All volumes go back to {}. Later writes at {peer} will be missing here.",
                describe(point)
            )
        },
    );
    match reply.peer_problem.as_str() {
        _ if status.role() == MirrorRole::Primary => {
            format!("This site is the primary of mirror {name} already.")
        }
        _ if !is_forced && status.role() == MirrorRole::Demoted => {
            format!("{peer} gives up the failover, and this site serves again.")
        }
        _ if !is_forced => format!(
            "{peer} stops its clients, unless a guest or a mount refuses that. This site takes over with all writes."
        ),
        "" if status.role() == MirrorRole::Diverged || status.peer_role() == MirrorRole::Diverged => {
            format!("{content}\n{peer} answers, so its clients are stopped first.")
        }
        "" => format!(
            "{content}\n{peer} answers, so its clients are stopped first. Without --force, nothing would be lost."
        ),
        problem => {
            format!("{content}\nXSAN cannot stop {peer}: {problem}. Make sure that its guests are off.")
        }
    }
}

pub async fn promote(
    client: &ControlClient,
    options: PromoteOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let PromoteOptions { name, force, point, dry_run, yes } = options;
    let mut request =
        PromoteMirrorRequest { name: name.clone(), force, point: point.unwrap_or_default(), dry_run: true };
    if dry_run || force && !yes {
        let plan = client.promote_mirror(request.clone()).await.about("mirror", &name)?;
        warn(&plan);
        if dry_run {
            return Ok(if as_json { reply_json(&plan) } else { outlook(&plan, force) });
        } else if plan.mirror.as_ref().is_none_or(|status| status.role() != MirrorRole::Primary) {
            outlook(&plan, force).lines().for_each(note);
            require(&format!("Make this site the primary of mirror {name}?"))?;
        }
        // The operator has confirmed this point, and not one that arrives meanwhile.
        request.point = plan.point.map_or(request.point, |point| point.name);
    }
    let mut reply = client
        .promote_mirror(PromoteMirrorRequest { dry_run: false, ..request })
        .await
        .about("mirror", &name)?;
    if yes || !force {
        warn(&reply);
    }
    let begun = reply.mirror.take().unwrap_or_default();
    let (peer, term) = (begun.peer.clone(), begun.term);
    let outlook = format!(
        "no site serves now; the failover ends when that is solved, or with xsan-cli mirror promote {name} at {peer}"
    );
    let status =
        wait_until(client, begun, &outlook, |now| now.role() == MirrorRole::Primary || now.term != term)
            .await?;
    if status.role() != MirrorRole::Primary {
        let message = format!("mirror {name}: {peer} has ended the failover, and is the primary again");
        return Err(xsan_client::ClientError::refused(
            xsan_protocol::error::Code::MirrorRefused,
            format!("mirror {name}"),
            &message,
        )
        .into());
    } else if !reply.peer_problem.is_empty() {
        note(format_args!("warning: XSAN could not stop {peer}: {}", reply.peer_problem));
        note(format_args!(
            "warning: guests that run there go on; when it returns, stop them and run xsan-cli mirror rejoin there"
        ));
    }
    let mut lines = vec![format!("this site is the primary of mirror {name}, in term {}", status.term)];
    lines.extend(
        reply.point.iter().map(|point| format!("its volumes have the content of {}", describe(point))),
    );
    lines.extend(
        status
            .guests
            .iter()
            .map(|guest| format!("the definition of guest {guest}: xsan-cli mirror guest {name} {guest}")),
    );
    reply.mirror = Some(status);
    Ok(if as_json { reply_json(&reply) } else { lines.join("\n") })
}

fn warn(reply: &PromoteMirrorReply) {
    reply.warnings.iter().for_each(|text| note(format_args!("warning: {text}")));
}

fn reply_json(reply: &PromoteMirrorReply) -> String {
    json(json!({
        "mirror": reply.mirror.as_ref().map(MirrorView::of),
        "point": reply.point.as_ref().map(PointView::of),
        "warnings": reply.warnings,
        "peer_problem": Some(&reply.peer_problem).filter(|problem| !problem.is_empty()),
    }))
}

pub async fn rejoin(
    client: &ControlClient,
    name: &str,
    dry_run: bool,
    as_json: bool,
) -> Result<String, Failure> {
    let reply = client.rejoin_mirror(name, dry_run).await.about("mirror", name)?;
    for store in &reply.locked_stores {
        note(format_args!(
            "note: object store {store} has locks, so a rejoin also keeps its buckets as BUCKET-diverged-…"
        ));
    }
    let status = reply.mirror.unwrap_or_default();
    if as_json {
        return Ok(json(
            json!({ "mirror": MirrorView::of(&status), "common_point": reply.common.as_ref().map(PointView::of) }),
        ));
    }
    let copy = reply.common.as_ref().map_or_else(
        || format!("the sites have no point in common, so all data is copied from {}", status.peer),
        |point| {
            format!(
                "the volumes go back to {}, and get the changes since then from {}",
                describe(point),
                status.peer
            )
        },
    );
    let kept = match status.points.iter().rfind(|point| point.is_diverged) {
        _ if status.role() == MirrorRole::Diverged => {
            "the clients here would be stopped, and the present content kept in snapshots".to_owned()
        }
        Some(point) => format!(
            "this site is the standby of mirror {name}\nits diverged content is in the snapshots @{0}, until xsan-cli mirror forget {name} {0}",
            point.name
        ),
        None => format!("this site is the standby of mirror {name}"),
    };
    Ok(format!("{kept}\n{copy}"))
}
