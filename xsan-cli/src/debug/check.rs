//! `xsan-debug fs-check`: verifies a file system, and shows its counts and problems.

use xsan_client::view::file::CheckView;
use xsan_client::view::json;
use xsan_client::{ControlClient, ObjectClient};
use xsan_common::config::size::Amount;
use xsan_common::logging::output;
use xsan_common::process::exit;
use xsan_protocol::proto::FileSystemCheck;

use crate::failure::{About, Failure, Shown};
use crate::text::facts;

pub async fn run(client: &ControlClient, name: &str, as_json: bool) -> Result<Shown, Failure> {
    let check = ObjectClient::new(client).file_system(name).check().await.about("file system", name)?;
    Ok(show(name, &check, as_json))
}

fn show(name: &str, check: &FileSystemCheck, as_json: bool) -> Shown {
    let exit_code = if check.problem_count == 0 { exit::DONE } else { exit::REFUSED };
    if as_json {
        return Shown { text: json(CheckView::of(name, check)), exit_code };
    }
    let mut text = facts(&[
        ("File system", name.to_owned()),
        ("Inodes", check.inode_count.to_string()),
        ("Names", check.name_count.to_string()),
        ("Extents", Amount(check.extent_bytes).to_string()),
        ("Pending", Amount(check.pending_bytes).to_string()),
        ("Problems", check.problem_count.to_string()),
    ]);
    text.extend(check.problems.iter().map(|problem| format!("  {}\n", output::escape(problem))));
    let more = check.problem_count.saturating_sub(check.problems.len() as u64);
    text.extend((more > 0).then(|| format!("  and {more} more\n")));
    Shown { text, exit_code }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_shown_and_fails_the_command() {
        let problems = vec!["inode 7 has no name".to_owned()];
        let shown =
            show("home", &FileSystemCheck { problems, problem_count: 3, ..Default::default() }, false);
        assert!(shown.text.ends_with("3\n  inode 7 has no name\n  and 2 more\n"), "{}", shown.text);
        assert_eq!([shown.exit_code, show("home", &FileSystemCheck::default(), true).exit_code], [1, 0]);
    }
}
