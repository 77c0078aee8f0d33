//! Asks the operator at the founder's terminal about the nodes that wait, once for all of them.
//!
//! Invariants
//! - An answer admits only the keys whose codes the last question has shown for a while.
//! - A node in the background never reads its terminal, because the kernel would stop it.

use std::io::{self, IsTerminal};
use std::time::Duration;

use rustix::termios::{QueueSelector, tcflush, tcgetpgrp};
use tokio::time::{Instant, sleep};
use xsan_client::ControlClient;
use xsan_common::logging::output;
use xsan_protocol::proto::{Applicant, ListApplicantsReply};
use xsan_protocol::roster::approval_code;

const INTERVAL: Duration = Duration::from_millis(250);
/// An earlier answer was typed for the question before.
const READING_TIME: Duration = Duration::from_millis(750);

/// Runs for as long as the node does, unless the node has no terminal.
pub async fn ask(client: &ControlClient) {
    let (mut shown, mut shown_at, mut answered) = (Vec::new(), Instant::now(), Vec::new());
    let (mut was_in_front, mut is_changed) = (false, false);
    while io::stdin().is_terminal() && io::stderr().is_terminal() {
        sleep(INTERVAL).await;
        let is_in_front = tcgetpgrp(io::stdin()).is_ok_and(|group| group == rustix::process::getpgrp());
        if is_in_front
            && was_in_front
            && !shown.is_empty()
            && let Some(is_yes) = answer()
        {
            if is_changed && shown_at.elapsed() < READING_TIME {
                shown.clear();
            } else {
                if is_yes {
                    approve(client, &shown).await;
                }
                answered.append(&mut shown);
                is_changed = false;
            }
        }
        let Ok(mut waiting) = client.list_applicants().await else { continue };
        answered.retain(|one| waiting.applicants.contains(one));
        waiting.applicants.retain(|one| !answered.contains(one));
        if waiting.applicants != shown || is_in_front != was_in_front {
            show(&waiting, is_in_front);
            is_changed |= !shown.is_empty();
            (shown, shown_at, was_in_front) = (waiting.applicants, Instant::now(), is_in_front);
        }
    }
}

fn show(ListApplicantsReply { applicants, authority }: &ListApplicantsReply, asks: bool) {
    if applicants.is_empty() {
        return;
    }
    let line = |one: &Applicant| {
        format!(
            "  {} at {}, with the code {}\n",
            output::escape(&one.name),
            one.address,
            approval_code(&one.key, authority)
        )
    };
    let list = format!(
        "\nThese nodes ask to join, and will be able to read all data:\n{}",
        String::from_iter(applicants.iter().map(line))
    );
    if asks {
        // Earlier input is no answer to this question.
        let _ = tcflush(io::stdin(), QueueSelector::IFlush);
        let _ = output::ask(format_args!("{list}Has each of them printed the same code? [y/N] "));
    } else {
        output::notes(format_args!("{list}To admit them, run xsan-cli node approve --all"));
    }
}

/// Reads a line, if one has been typed.
fn answer() -> Option<bool> {
    let mut line = [0; 64];
    rustix::io::ioctl_fionread(io::stdin()).ok().filter(|waiting| *waiting > 0)?;
    let length = rustix::io::read(io::stdin(), &mut line).ok()?;
    Some(matches!(line[..length].trim_ascii(), b"y" | b"Y" | b"yes"))
}

async fn approve(client: &ControlClient, applicants: &[Applicant]) {
    for Applicant { name, key, .. } in applicants {
        let result = match applicants.iter().filter(|other| other.name == *name).count() {
            1 => client
                .approve_node(name, key)
                .await
                .map_err(|error| format!("error {}: {error}", error.code().number())),
            _ => Err("several hosts have this name; choose one with xsan-cli node approve --code".to_owned()),
        };
        match result {
            Ok(()) => output::note(format_args!("node {name} is approved, and joins in a moment")),
            Err(problem) => output::note(format_args!("node {name} is not approved: {problem}")),
        }
    }
}
