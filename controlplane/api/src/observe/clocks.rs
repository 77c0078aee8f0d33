//! The findings about clocks, from a survey. Leases use no wall clock, but certificates and signatures do.

use xsan_protocol::health::Check;
use xsan_trust::certificates;

use super::links::Found;
use super::survey::Survey;

/// S3 refuses signatures that are older or newer than this.
const SIGNATURE_SKEW_MS_MAX: u64 = 15 * 60_000;

pub fn findings(survey: &Survey) -> Vec<Found> {
    let (state, mut found) = (&survey.state, Vec::new());
    // Older releases send no time.
    let mut times =
        Vec::from_iter(survey.answers.values().map(|one| one.status.unix_ms).filter(|ms| *ms != 0));
    times.sort_unstable();
    // The node that answers may be the wrong one, so the majority decides.
    let usual_ms = if times.len() > 2 { times[times.len() / 2] } else { survey.unix_ms };
    let is_own_wrong = survey.unix_ms.abs_diff(usual_ms) >= SIGNATURE_SKEW_MS_MAX;
    for node in state.map().nodes.values() {
        let Some(answer) = survey.answers.get(&node.id).filter(|one| one.status.unix_ms != 0) else {
            continue;
        };
        let (object, off_ms) = (format!("node {}", node.name), answer.status.unix_ms.abs_diff(usual_ms));
        if off_ms >= SIGNATURE_SKEW_MS_MAX {
            let side = if answer.status.unix_ms > usual_ms { "ahead of" } else { "behind" };
            let message = format!(
                "its clock is {} minutes {side} the others, so it refuses clients of S3, and may refuse tickets and commands from other nodes",
                off_ms / 60_000
            );
            let has_expired =
                side == "behind" && u128::from(off_ms) >= certificates::NODE_LATE_MAX.as_millis();
            let more = if has_expired && state.roster().is_secure() {
                ", and clients refuse its certificate"
            } else {
                ""
            };
            found.push((Check::ClockWrong, object, message + more));
        } else if answer.skew_ms > 0 && !is_own_wrong {
            let message =
                format!("its clock differs by {} ms from that of the node that answers", answer.skew_ms);
            found.push((Check::ClockSkew, object, message));
        }
    }
    let begins_ms = state.roster().authority.as_ref().map_or(0, certificates::begins_unix_ms);
    if let Some(hours) = begins_ms.checked_sub(usual_ms).map(|ms| ms.div_ceil(3_600_000)) {
        let message = format!(
            "its authority was made with a clock that was ahead, so clients refuse it for {hours} more hours"
        );
        found.push((Check::ClockWrong, format!("cluster {}", state.map().cluster_id), message));
    }
    found
}
