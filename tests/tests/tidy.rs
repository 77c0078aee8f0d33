//! Checks the rules of CONTRIBUTING.md that a search in the text of the source can decide.
//!
//! Each rule is its own test and lists every line that breaks it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use xsan_protocol::error::Code;

#[path = "tidy/packages.rs"]
mod packages;
#[path = "tidy/words.rs"]
mod words;

const LINES_MAX: usize = 1000;

/// Modules of the data plane, from the highest level to the lowest.
/// A module imports only from its own level and lower ones. `net` and `disk` share a level.
const DATAPLANE_LEVELS: &[&[&str]] =
    &[&["shard"], &["gateway"], &["volume"], &["replication"], &["store"], &["net", "disk"], &["io"]];

/// Modules of the control plane's runtime, in the same way.
const CONTROLPLANE_LEVELS: &[&[&str]] = &[
    &["heartbeat"],
    &["security"],
    &["scrub", "smart"],
    &["event_file"],
    &["controller"],
    &["membership"],
    &["events"],
    &["data_process", "meta_process"],
    &["host"],
    &["asked_peers", "directories", "last_backup", "problems"],
];

/// Modules that every level may import. They hold data that the levels pass to each other.
const DATAPLANE_SHARED: &[&str] = &["disk::buffers", "config", "group_map", "hash", "pooled", "stats"];

/// The deterministic core. It must not use a clock, a file, a socket, a random number or a thread.
const CORE: &[&str] = &[
    "dataplane/src/replication",
    "dataplane/src/store",
    "controlplane/core/src",
    "services/metadata/core/src",
];
const CORE_FORBIDDEN: &[&str] = &[
    "Instant::now",
    "SystemTime",
    "std::fs",
    "std::net::Tcp",
    "std::net::Udp",
    "monoio",
    "io_uring",
    "std::thread",
];

/// Paths of the data plane that may contain `unsafe`.
const UNSAFE_ALLOWED: &[&str] =
    &["dataplane/src/disk/", "dataplane/src/gateway/vhost/", "dataplane/src/shard/mailbox"];

struct Source {
    /// Path from the root of the repository.
    name: String,
    text: String,
}

impl Source {
    /// Lines outside comments, with their numbers. Comments may mention forbidden code.
    fn code_lines(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate().map(|(index, line)| (index + 1, line));
        lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
    }

    /// Like `code_lines`, without tests: neither files of tests nor a module of tests in the file.
    fn product_lines(&self) -> Vec<(usize, &str)> {
        if self.is_tests() {
            return Vec::new();
        }
        let is_product = |(_, line): &(usize, &str)| !line.trim_start().starts_with("#[cfg(test)]");
        // The attribute may also apply to a single import. Tests begin only if a module follows it.
        let lines: Vec<(usize, &str)> = self.code_lines().collect();
        let tests = lines.windows(2).position(|pair| {
            !is_product(&pair[0]) && pair[1].1.trim_start().starts_with("mod ") && pair[1].1.ends_with('{')
        });
        lines[..tests.unwrap_or(lines.len())].to_vec()
    }

    fn is_tests(&self) -> bool {
        self.name.contains("/tests/") || self.name.ends_with("tests.rs") || self.name.contains("/examples/")
    }

    fn is_this_file(&self) -> bool {
        self.name.ends_with("tests/tests/tidy.rs")
    }
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().to_owned()
}

/// Every file of the repository with one of these endings, sorted by path.
fn files(endings: &[&str]) -> Vec<Source> {
    fn walk(directory: &Path, root: &Path, endings: &[&str], found: &mut Vec<Source>) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let file_name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() {
                if file_name != "target" && file_name != ".git" {
                    walk(&path, root, endings, found);
                }
            } else if endings.iter().any(|ending| file_name.ends_with(ending)) {
                let name = path.strip_prefix(root).unwrap().to_string_lossy().into_owned();
                found.push(Source { name, text: fs::read_to_string(&path).unwrap() });
            }
        }
    }
    let mut found = Vec::new();
    walk(&root(), &root(), endings, &mut found);
    found.sort_by(|a, b| a.name.cmp(&b.name));
    assert!(!found.is_empty(), "no file ends with {endings:?}: the walk is broken");
    found
}

fn rust_files() -> Vec<Source> {
    files(&[".rs"])
}

fn assert_none(title: &str, broken: &[String]) {
    assert!(broken.is_empty(), "{title}:\n{}", broken.join("\n"));
}

#[test]
fn every_file_starts_with_a_header() {
    let broken: Vec<String> = rust_files()
        .into_iter()
        // The file `x.rs` describes its tests in `x/tests.rs`.
        .filter(|file| !file.name.ends_with("/tests.rs") && !file.text.starts_with("//! "))
        .map(|file| file.name)
        .collect();
    assert_none("files that do not open with `//!`", &broken);
}

#[test]
fn no_file_is_too_long() {
    let broken: Vec<String> = rust_files()
        .iter()
        .map(|file| (file.text.lines().count(), &file.name))
        .filter(|(count, _)| *count > LINES_MAX)
        .map(|(count, name)| format!("{name}: {count} lines"))
        .collect();
    assert_none(&format!("files over {LINES_MAX} lines"), &broken);
}

#[test]
fn no_unfinished_code_is_left() {
    let words =
        ["todo!", "unimplemented!", "dbg!", "FIXME", "XXX", "TODO", "#[allow", "#![allow", "#[ignore"];
    let mut broken = Vec::new();
    for file in rust_files().iter().filter(|file| !file.is_this_file()) {
        for (index, line) in file.text.lines().enumerate() {
            if words.iter().any(|word| line.contains(word)) {
                broken.push(format!("{}:{}: {}", file.name, index + 1, line.trim()));
            }
        }
    }
    assert_none("unfinished code, bare allows and ignored tests", &broken);
}

/// The print macros panic if their output is closed or full, and they pass control characters on.
#[test]
fn programs_write_through_the_output_module() {
    let mut broken = Vec::new();
    for file in rust_files().iter() {
        if !file.name.contains("/src/")
            || file.name.starts_with("tests/")
            || file.name.starts_with("benches/")
        {
            continue;
        }
        for (number, line) in file.product_lines() {
            if ["print!", "println!", "eprint!", "eprintln!"].iter().any(|name| contains_word(line, name)) {
                broken.push(format!("{}:{number}: {}", file.name, line.trim()));
            }
        }
    }
    assert_none("print macros; use xsan_common::logging::output", &broken);
}

/// The generated services have default methods for mocks. So the compiler does not notice a missing handler.
#[test]
fn every_call_has_a_handler() {
    let is_api = |file: &Source| {
        ["controlplane/api/src", "services/metadata/src", "services/workers/src"]
            .iter()
            .any(|api| file.name.starts_with(api))
    };
    let is_handler = |file: &Source| is_api(file) && !file.is_tests();
    let starts = [
        "Raft for ",
        "MetaLink for ",
        "Objects for ",
        "Files for ",
        "Stores for ",
        "Points for ",
        "Backups for ",
        "Work for ",
    ];
    let handlers = rust_files().into_iter().filter(is_handler).map(|file| file.text);
    let handlers: Vec<String> = handlers.collect();
    let blocks = handlers.iter().flat_map(|text| text.split("\nimpl "));
    let services: String =
        blocks.filter(|block| starts.iter().any(|start| block.starts_with(start))).collect();
    let services = services.replace('_', "");
    let definitions = files(&[".proto"]);
    // The services of xsan-csi have no default methods, and a call of `Cluster` does not compile without a handler.
    let definitions = definitions
        .iter()
        .filter(|file| !file.name.starts_with("services/csi/") && !file.name.ends_with("/api.proto"));
    let lines = definitions.flat_map(|file| file.text.lines());
    let calls: Vec<&str> =
        lines.filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next()).collect();
    assert!(calls.len() > 50, "only {calls:?} were found: the search is broken");
    let is_missing = |call: &&str| !services.contains(&format!(" {}(", call.to_lowercase()));
    let missing: Vec<String> = calls.into_iter().filter(is_missing).map(str::to_owned).collect();
    assert_none("calls without a handler", &missing);
}

/// cargo-nextest runs no examples in comments, so a broken one would stay unnoticed.
#[test]
fn comments_contain_no_tests() {
    let mut broken = Vec::new();
    for file in rust_files() {
        let comments = file.text.lines().enumerate().filter_map(|(index, line)| {
            let line = line.trim_start();
            Some((index + 1, line.strip_prefix("///").or_else(|| line.strip_prefix("//!"))?.trim()))
        });
        let openings = comments.filter(|(_, text)| text.starts_with("```")).step_by(2);
        let code = openings.filter(|(_, text)| *text != "```text");
        broken.extend(code.map(|(number, _)| format!("{}:{number}", file.name)));
    }
    assert_none("code in comments; mark it as `text`, or make it a test or an example", &broken);
}

#[test]
fn no_file_contains_a_path_of_one_machine() {
    let roots = ["/root/", "/home/", "/work/"];
    let mut broken = Vec::new();
    for file in
        files(&[".rs", ".md", ".toml", ".sh", ".proto", ".txt"]).iter().filter(|file| !file.is_this_file())
    {
        for (index, line) in file.text.lines().enumerate() {
            // A path starts a word. In `file/work/` the search string is only a part of a longer path.
            let starts_path = |root: &&str| {
                line.match_indices(*root).any(|(at, _)| {
                    line[..at].chars().next_back().is_none_or(|before| " \"'`(=".contains(before))
                })
            };
            if roots.iter().any(starts_path) {
                broken.push(format!("{}:{}: {}", file.name, index + 1, line.trim()));
            }
        }
    }
    assert_none("paths of one machine", &broken);
}

fn contains_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        let is_part = |c: char| c.is_alphanumeric() || c == '_';
        !line[..at].ends_with(is_part) && !line[at + word.len()..].starts_with(is_part)
    })
}

#[test]
fn modules_of_the_data_plane_import_downwards() {
    assert_imports_go_downwards("dataplane/src/", DATAPLANE_LEVELS);
}

#[test]
fn modules_of_the_control_plane_import_downwards() {
    assert_imports_go_downwards("controlplane/runtime/src/", CONTROLPLANE_LEVELS);
}

fn assert_imports_go_downwards(directory: &str, levels: &[&[&str]]) {
    let level_of = |module: &str| levels.iter().position(|level| level.contains(&module));
    let mut broken = Vec::new();
    let mut seen = BTreeMap::new();
    for file in rust_files() {
        let Some(inside) = file.name.strip_prefix(directory) else { continue };
        let module = inside.split(['/', '.']).next().unwrap();
        let Some(level) = level_of(module) else { continue };
        *seen.entry(module.to_owned()).or_insert(0) += 1;
        for (number, line) in file.product_lines() {
            for imported in imports(line) {
                if DATAPLANE_SHARED.iter().any(|shared| imported.starts_with(shared)) {
                    continue;
                }
                let other = imported.split("::").next().unwrap();
                if level_of(other).is_some_and(|other| other < level) {
                    broken.push(format!("{}:{number}: {module} imports {imported}", file.name));
                }
            }
        }
    }
    assert!(seen.len() >= 5, "only {seen:?} were found: the walk is broken");
    assert_none("imports against the direction of the modules", &broken);
}

/// Paths that a line imports from its own crate. A group in braces yields each of its paths.
fn imports(line: &str) -> Vec<String> {
    let path = |tail: &str| -> String {
        tail.trim_start().chars().take_while(|c| c.is_alphanumeric() || "_:".contains(*c)).collect()
    };
    let mut found = Vec::new();
    for (at, prefix) in line.match_indices("crate::") {
        let tail = &line[at + prefix.len()..];
        let Some(group) = tail.strip_prefix('{') else {
            found.push(path(tail));
            continue;
        };
        let mut depth = 0;
        let members = group.split(|c| {
            depth += i32::from(c == '{') - i32::from(c == '}');
            depth == 0 && c == ','
        });
        found.extend(members.map(path).filter(|member| !member.is_empty()));
    }
    found
}

#[test]
fn imports_are_found_in_every_form() {
    assert_eq!(imports("use crate::store::Store;"), ["store::Store"]);
    assert_eq!(imports("let x = crate::io::now(crate::net::frame());"), ["io::now", "net::frame"]);
    let group = "use crate::{disk::{ring, device}, gateway, volume::request};";
    assert_eq!(imports(group), ["disk::", "gateway", "volume::request"]);
    assert!(imports("use xsan_protocol::error::Code;").is_empty());
}

#[test]
fn groups_of_imports_stay_on_one_line() {
    // `imports` reads single lines, so it misses the paths of a group that spans several lines.
    let mut broken = Vec::new();
    for file in rust_files().iter().filter(|file| file.name.starts_with("dataplane/src/")) {
        for (number, line) in file.product_lines() {
            if line.contains("crate::{") && !line.contains('}') {
                broken.push(format!("{}:{number}: name each module in a `use` of its own", file.name));
            }
        }
    }
    assert_none("imports that hide their direction", &broken);
}

#[test]
fn the_core_uses_no_clock_file_socket_or_thread() {
    let mut broken = Vec::new();
    for file in rust_files() {
        if !CORE.iter().any(|directory| file.name.starts_with(directory)) {
            continue;
        }
        for (number, line) in file.product_lines() {
            if CORE_FORBIDDEN.iter().any(|word| line.contains(word)) {
                broken.push(format!("{}:{number}: {}", file.name, line.trim()));
            }
        }
    }
    assert_none("the core uses a clock, file, socket or thread", &broken);
}

#[test]
fn unsafe_code_of_the_data_plane_is_only_in_allowed_paths() {
    let mut broken = Vec::new();
    for file in rust_files() {
        let is_product = file.name.starts_with("dataplane/src/") || file.name.starts_with("protocol/");
        if !is_product || UNSAFE_ALLOWED.iter().any(|place| file.name.starts_with(place)) {
            continue;
        }
        for (number, line) in file.product_lines() {
            if contains_word(line, "unsafe") && !line.contains("unsafe_op_in_unsafe_fn") {
                broken.push(format!("{}:{number}: {}", file.name, line.trim()));
            }
        }
    }
    assert_none("unsafe outside the allowed paths", &broken);
}

#[test]
fn every_error_number_is_documented_with_a_remedy() {
    let page = fs::read_to_string(root().join("docs/errors/README.md")).unwrap();
    let broken: Vec<String> = Code::ALL
        .iter()
        .filter(|code| {
            let row =
                format!("| {} | {} | {} | {} |", code.number(), code.name(), code.what(), code.remedy());
            !page.contains(&row) || code.remedy().is_empty()
        })
        .map(|code| format!("{code:?}"))
        .collect();
    assert_none("error numbers that docs/errors/README.md lacks", &broken);
    for code in Code::ALL {
        let known = [1..=99, 100..=199, 200..=299, 300..=399];
        assert!(known.iter().any(|range| range.contains(&code.number())), "{code:?} is outside all ranges");
    }
}

fn anchor_of(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

#[test]
fn links_between_documents_are_valid() {
    let mut broken = Vec::new();
    for file in files(&[".md"]) {
        let directory = root().join(&file.name).parent().unwrap().to_owned();
        for link in file.text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { root().join(&file.name) } else { directory.join(path) };
            let has_anchor = || {
                let text = std::fs::read_to_string(&target).unwrap_or_default();
                text.lines().filter(|line| line.starts_with('#')).any(|line| anchor_of(line) == anchor)
            };
            if !(path.contains("://") || target.exists() && (anchor.is_empty() || has_anchor())) {
                broken.push(format!("{}: {link}", file.name));
            }
        }
    }
    assert_none("broken links", &broken);
}

#[test]
fn paths_in_the_architecture_document_exist() {
    let root = root();
    let page: String = files(&["ARCHITECTURE.md"]).into_iter().map(|file| file.text).collect();
    let places = [
        "",
        "dataplane/src",
        "protocol/formats/src",
        "controlplane/src",
        "controlplane/core/src",
        "controlplane/runtime/src",
        "controlplane/api/src",
        "controlplane",
    ];
    let mut broken = Vec::new();
    let mut checked = 0;
    for name in page.split('`').skip(1).step_by(2) {
        let (path, function) = name.split_once(": ").unwrap_or((name, ""));
        if path.contains(['\n', ' ']) || !(path.ends_with(".rs") || path.contains('/')) {
            continue;
        }
        checked += 1;
        let found = places.iter().map(|place| root.join(place).join(path)).find(|path| path.exists());
        let declared = |path: PathBuf| {
            let forms = [format!("fn {function}("), format!("fn {function}<")];
            function.is_empty() || {
                let text = fs::read_to_string(path).unwrap();
                forms.iter().any(|form| text.contains(form))
            }
        };
        if !found.is_some_and(declared) {
            broken.push(name.to_owned());
        }
    }
    assert!(checked > 10, "only {checked} paths were checked: the page or the search has changed");
    assert_none("paths in ARCHITECTURE.md that do not exist", &broken);
}

/// Scripts that people or CI start: the files of `tools` and `benches` without an ending, and `.ci/run`.
fn scripts() -> Vec<(String, String)> {
    let listed = ["tools", "benches"].into_iter().flat_map(|directory| {
        let names = fs::read_dir(root().join(directory)).unwrap();
        names.map(move |entry| format!("{directory}/{}", entry.unwrap().file_name().to_string_lossy()))
    });
    let mut names: Vec<String> =
        listed.filter(|name| !name.contains('.') && root().join(name).is_file()).collect();
    names.push(".ci/run".to_owned());
    names.sort();
    assert!(names.len() >= 10, "only {names:?} were found");
    let read = |name: String| {
        let text = fs::read_to_string(root().join(&name)).unwrap();
        (name, text)
    };
    names.into_iter().map(read).collect()
}

#[test]
fn scripts_stop_at_the_first_error() {
    let strict =
        |text: &str| text.starts_with("#!/usr/bin/env bash\n") && text.contains("\nset -euo pipefail\n");
    let broken: Vec<String> =
        scripts().into_iter().filter(|(_, text)| !strict(text)).map(|(name, _)| name).collect();
    assert_none("scripts without `set -euo pipefail`", &broken);
}

#[test]
fn comments_and_documents_are_in_plain_english() {
    let mut broken = Vec::new();
    let mut check = |name: &str, text: &str| {
        for (index, line) in text.lines().enumerate() {
            for (word, instead) in words::unwanted_words(name, line) {
                broken.push(format!("{name}:{}: \"{word}\": write {instead}", index + 1));
            }
        }
    };
    files(&[".rs", ".proto", ".md", ".sh"]).iter().for_each(|file| check(&file.name, &file.text));
    scripts().iter().for_each(|(name, text)| check(name, text));
    assert_none("words that hide the subject or are not the field's own", &broken);
}

/// A script may call tools/setup directly, through a function of tools/lib.sh, or through tools/test.
#[test]
fn every_script_installs_its_tools() {
    let calls = |text: &str| {
        ["tools/setup", "build_release", "build_for_tests", "tools/test"]
            .iter()
            .any(|call| text.contains(call))
    };
    let lines = |text: &str| -> String {
        text.lines().filter(|line| !line.trim_start().starts_with('#')).collect::<Vec<_>>().join("\n")
    };
    let others = scripts().into_iter().filter(|(name, _)| name != "tools/setup");
    let broken: Vec<String> = others.filter(|(_, text)| !calls(&lines(text))).map(|(name, _)| name).collect();
    assert_none("scripts that do not call tools/setup", &broken);
}

/// The programs of 0.5.0 called themselves 0.4.0, so no package manager would have taken them for an upgrade.
#[test]
fn programs_packages_and_images_have_the_newest_version_of_the_changelog() {
    let version = env!("CARGO_PKG_VERSION");
    let changelog = fs::read_to_string(root().join("CHANGELOG.md")).unwrap();
    let newest = changelog.lines().find_map(|line| line.strip_prefix("## ")?.split([',', ' ']).next());
    assert_eq!(newest, Some(version));
    let mut broken = Vec::new();
    let texts = files(&[".md", ".yaml", "Containerfile"]).into_iter().map(|file| (file.name, file.text));
    for (name, text) in texts.chain(scripts()) {
        for start in ["xsan:", "xsan_", "xsan-", "xsan-proxmox_", "\nversion: ", "appVersion: "] {
            let rests =
                text.split(start).skip(1).filter(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
            let others = rests.filter(|rest| rest.get(1..2) == Some(".") && !rest.starts_with(version));
            broken.extend(others.map(|rest| format!("{name}: {start}{}", rest.lines().next().unwrap())));
        }
    }
    assert_none("names with another version", &broken);
}
