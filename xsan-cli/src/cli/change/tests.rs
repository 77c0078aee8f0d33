//! Tests of the table of changes, and of the comparison for `--if-absent`.

use clap::CommandFactory;

use super::*;
use crate::cli::Args;

#[test]
fn each_row_names_a_command_and_its_arguments() {
    let root = Args::command();
    for (thing, _, paths) in CHANGES {
        for path in *paths {
            let command = path.split(' ').try_fold(&root, |command, word| command.find_subcommand(word));
            let mut ids = command.expect(path).get_arguments().map(|argument| argument.get_id().as_str());
            assert!(thing.arguments().is_empty() || ids.any(|id| thing.arguments().contains(&id)), "{path}");
        }
    }
}

#[test]
fn a_difference_names_its_field_and_both_values() {
    let present = json!({ "size": 1, "list": ["a", "b"], "limits": { "iops": 5 }, "prefix": "none" });
    assert!(compare(&present, &json!({ "size": 1, "list": ["b", "a"], "absent": null })).is_empty());
    assert_eq!(
        compare(&present, &json!({ "size": 2, "list": ["a"], "limits": { "iops": null } })),
        ["iops is 5, not none", r#"list is ["a", "b"], not ["a"]"#, "size is 1, not 2"]
    );
    assert_eq!(compare(&present, &json!({ "prefix": null })).len(), 1);
    assert!(compare_given(&present, json!({ "prefix": null })).is_empty());
}

#[test]
fn a_field_is_added_to_each_object_that_lacks_it() {
    let text = json!([{ "vm": "a" }, { "vm": "b", "name": "c" }, 7]).to_string();
    let shown = with_field(text.into(), "name", |view| view.get("vm").cloned());
    assert_eq!(
        shown.text,
        format!("{:#}", json!([{ "vm": "a", "name": "a" }, { "vm": "b", "name": "c" }, 7]))
    );
}
