//! `file ls`, `stat`, `du` and `quota`, and their text.

use std::collections::HashSet;
use std::io::{self, IsTerminal};

use xsan_client::view::file::{QuotaView, TotalsView};
use xsan_client::view::{json, value};
use xsan_common::config::size::Amount;
use xsan_protocol::error::Code;
use xsan_protocol::files::{FileKind, escape};
use xsan_protocol::proto::{FileInfo, FileTime};

use super::batch::add;
use super::place::Remote;
use crate::cli::stdout;
use crate::failure::Failure;
use crate::text::{self, facts};

/// Returns a mode as `ls -l` shows it, for example `drwxr-xr-x`.
fn mode_letters(mode: u32) -> String {
    let mut letters = String::from(match FileKind::of(mode) {
        FileKind::Regular => '-',
        FileKind::Directory => 'd',
        FileKind::Symlink => 'l',
        FileKind::Pipe => 'p',
        FileKind::Socket => 's',
        FileKind::CharacterDevice => 'c',
        FileKind::BlockDevice => 'b',
    });
    for (shift, special, letter) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
        letters.push(if mode >> shift & 4 == 0 { '-' } else { 'r' });
        letters.push(if mode >> shift & 2 == 0 { '-' } else { 'w' });
        letters.push(match (mode & special != 0, mode >> shift & 1 != 0) {
            (false, false) => '-',
            (false, true) => 'x',
            (true, false) => letter.to_ascii_uppercase(),
            (true, true) => letter,
        });
    }
    letters
}

fn time(time: Option<FileTime>) -> String {
    match time.map(|time| (time.seconds, u64::try_from(time.seconds))) {
        None => "-".to_owned(),
        Some((_, Ok(seconds))) => text::time(seconds.saturating_mul(1000)),
        Some((seconds, Err(_))) => format!("@{seconds}"),
    }
}

/// Returns the lines of a listing. Only a terminal gets escaped names, so that scripts can use the others.
fn lines(entries: &[(Vec<u8>, FileInfo)], is_long: bool, is_terminal: bool) -> Vec<u8> {
    let numbers =
        |info: &FileInfo| [info.link_count.into(), info.uid.into(), info.gid.into(), info.size_bytes];
    let width = |column: usize| {
        entries.iter().map(|(_, info)| numbers(info)[column]).max().unwrap_or(0).to_string().len()
    };
    let widths = [0, 1, 2, 3].map(width);
    let shown = |name: &[u8]| if is_terminal { escape(name).into_bytes() } else { name.to_vec() };
    let mut lines = Vec::new();
    for (name, info) in entries {
        if is_long {
            let columns =
                numbers(info).into_iter().zip(widths).map(|(number, width)| format!(" {number:width$}"));
            let columns = String::from_iter(columns);
            lines.extend(format!("{}{columns} {} ", mode_letters(info.mode), time(info.modified)).bytes());
        }
        lines.extend(shown(name));
        if is_long && info.kind() == FileKind::Symlink {
            lines.extend(b" -> ".iter().chain(&shown(&info.target)));
        }
        lines.push(b'\n');
    }
    lines
}

pub async fn list(place: Remote, is_long: bool, as_json: bool) -> Result<String, Failure> {
    let mut info = place.files.link_info(&place.path).await?;
    if info.kind() == FileKind::Symlink && !is_long {
        match place.files.info(&place.path).await {
            Ok(target) if target.is_directory() => info = target,
            Err(error) if ![Code::PathNotFound, Code::NotADirectory].contains(&error.code()) => {
                return Err(error.into());
            }
            _ => {}
        }
    }
    let entries = if info.is_directory() {
        let mut entries = place.entries(info.inode).await?;
        entries.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        if as_json {
            return Ok(json(Vec::from_iter(entries.iter().map(|(name, info)| place.join(name).view(info)))));
        }
        entries
    } else if as_json {
        return Ok(json([place.view(&info)]));
    } else {
        vec![([place.file_system.as_bytes(), b":", &place.path].concat(), info)]
    };
    stdout::write(&lines(&entries, is_long, io::stdout().is_terminal())).map(|_| String::new())
}

pub async fn stat(place: Remote, as_json: bool) -> Result<String, Failure> {
    let info = place.files.link_info(&place.path).await?;
    let view = place.view(&info);
    if as_json {
        return Ok(json(view));
    }
    let mut lines = vec![("Path", view.path), ("Kind", view.kind.to_owned())];
    lines.extend(view.target.map(|target| ("Target", target)));
    lines.extend([
        ("Size", format!("{} ({} bytes)", Amount(info.size_bytes), info.size_bytes)),
        ("Used", Amount(info.used_bytes).to_string()),
        ("Mode", format!("{} ({})", view.mode, mode_letters(info.mode))),
        ("Owner", format!("{}:{}", info.uid, info.gid)),
        ("Inode", info.inode.to_string()),
        ("Links", info.link_count.to_string()),
        ("Accessed", time(info.accessed)),
        ("Modified", time(info.modified)),
        ("Changed", time(info.changed)),
    ]);
    Ok(facts(&lines))
}

/// Counts a tree. A file with several names counts once.
pub async fn usage(top: Remote, as_json: bool) -> Result<String, Failure> {
    let (mut totals, mut used_bytes, mut linked) = (TotalsView::default(), 0, HashSet::new());
    let mut count = |info: &FileInfo| {
        if info.is_directory() || info.link_count == 1 || linked.insert(info.inode) {
            add(&mut totals, info);
            used_bytes += info.used_bytes;
        }
    };
    let info = top.files.link_info(&top.path).await?;
    count(&info);
    let mut pending = Vec::from_iter(info.is_directory().then(|| (top.clone(), info.inode)));
    while let Some((place, inode)) = pending.pop() {
        let entries = match place.entries(inode).await {
            // Another client has removed it.
            Err(failure) if [Code::PathNotFound, Code::FileStale].contains(&failure.code()) => continue,
            entries => entries?,
        };
        for (name, info) in entries {
            count(&info);
            pending.extend(info.is_directory().then(|| (place.join(&name), info.inode)));
        }
    }
    if as_json {
        let mut view = value(totals);
        (view["path"], view["used_bytes"]) = (top.to_string().into(), used_bytes.into());
        return Ok(json(view));
    }
    Ok(facts(&[
        ("Path", top.to_string()),
        ("Used", Amount(used_bytes).to_string()),
        ("Size", Amount(totals.size_bytes).to_string()),
        ("Files", totals.file_count.to_string()),
        ("Directories", totals.directory_count.to_string()),
    ]))
}

pub async fn quota(
    place: Remote,
    bytes: Option<u64>,
    files: Option<u64>,
    as_json: bool,
) -> Result<String, Failure> {
    let limits = |view: QuotaView| (view.directory, view.bytes_max, view.files_max);
    let old = place.files.quota(&place.path).await;
    let before = old.as_ref().ok().map(|quota| limits(QuotaView::of(&place.file_system, quota)));
    let quota = match (bytes, files) {
        (None, None) => old?,
        _ => place.files.set_counted_quota(&place.path, bytes, files).await?,
    };
    let is_changed = before != Some(limits(QuotaView::of(&place.file_system, &quota)));
    if quota.is_counting && !as_json {
        xsan_common::logging::output::note("note: the quota is new, and its content is still being counted");
    }
    let view = QuotaView::of(&place.file_system, &quota);
    let limit = |max: Option<String>| max.map_or_else(|| ", no limit".to_owned(), |max| format!(" of {max}"));
    let text = facts(&[
        ("Quota of", view.directory.clone()),
        (
            "Used",
            format!(
                "{}{}",
                Amount(view.used_bytes),
                limit(view.bytes_max.map(|max| Amount(max).to_string()))
            ),
        ),
        ("Files", format!("{}{}", view.file_count, limit(view.files_max.map(|max| max.to_string())))),
    ]);
    Ok(match (bytes, files, as_json) {
        (None, None, false) => text,
        _ => crate::cli::change::reported(view, text, is_changed, as_json),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_escaped_names() {
        let link = FileInfo { mode: 0o120_777, link_count: 1, target: b"\x1b".into(), ..FileInfo::default() };
        let modified = Some(FileTime { seconds: 60, nanos: 0 });
        let file = FileInfo { mode: 0o104_751, uid: 1000, size_bytes: 12, modified, ..link.clone() };
        let entries = [(b"a\xff".to_vec(), file), (b"b".to_vec(), link)];
        assert_eq!(lines(&entries, false, false), b"a\xff\nb\n");
        assert_eq!(
            String::from_utf8_lossy(&lines(&entries, true, true)),
            "-rwsr-x--x 1 1000 0 12 1970-01-01 00:01:00 UTC a\\xff\nlrwxrwxrwx 1    0 0  0 - b -> \\x1b\n"
        );
    }
}
