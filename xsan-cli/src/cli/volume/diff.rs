//! `xsan-cli volume diff`, `export-diff` and `import-diff`: their calls of `xsan_transfer::diff`, and their output.

use std::path::PathBuf;

use serde_json::json;
use xsan_client::view::volume::ExtentView;
use xsan_client::{ControlClient, view};
use xsan_common::config::size::Size;
use xsan_common::logging::output::note;
use xsan_transfer::diff::{self, ExportOptions, Exported, ImportOptions, Step};

use crate::cli::stdout::is_standard_output;
use crate::cli::transfer::{self, monitor};
use crate::failure::Failure;
use crate::text::{Number, Text, table};

pub async fn show(
    client: &ControlClient,
    volume: &str,
    from: &str,
    to: Option<&str>,
    as_json: bool,
) -> Result<String, Failure> {
    let changes = diff::changes(client, &monitor(), volume, from, to).await?;
    if as_json {
        return Ok(view::json(Vec::from_iter(changes.iter().map(ExtentView::of))));
    }
    let rows = changes
        .iter()
        .map(|one| vec![one.offset.to_string(), one.length.to_string(), ExtentView::of(one).content.into()]);
    let total = changes.iter().map(|one| one.length).sum();
    let shown = table(&[Number("OFFSET"), Number("LENGTH"), Text("CONTENT")], rows);
    Ok(format!("{shown}\n{} changed", Size(total)))
}

pub async fn export(
    client: &ControlClient,
    options: ExportOptions,
    path: PathBuf,
    as_json: bool,
) -> Result<String, Failure> {
    let (file, is_piped) = (path.display().to_string(), is_standard_output(&path));
    let Exported { from, to, data_bytes } =
        diff::export(client, &monitor(), transfer::target(path)?, options).await?;
    let done = format!("{} of data exported from {to}", Size(data_bytes));
    if is_piped {
        note(done);
        return Ok(String::new());
    }
    let fields = json!({ "exported": to, "from": from, "file": file, "data_bytes": data_bytes });
    Ok(if as_json { format!("{fields:#}") } else { format!("{done} to {file}") })
}

pub async fn import(
    client: &ControlClient,
    options: ImportOptions,
    path: PathBuf,
    as_json: bool,
) -> Result<String, Failure> {
    Ok(describe(&diff::import(client, &monitor(), transfer::source(path)?, options).await?, as_json))
}

fn describe(steps: &[Step], as_json: bool) -> String {
    if as_json {
        let last = steps.last().expect("an input has a file");
        let data_bytes: u64 = steps.iter().filter_map(|step| step.data_bytes).sum();
        let snapshots = |is_new: bool| -> Vec<&str> {
            steps
                .iter()
                .filter(|step| step.data_bytes.is_some() == is_new)
                .map(|step| &*step.snapshot)
                .collect()
        };
        let fields = json!({
            "imported": last.origin, "snapshot": last.snapshot, "data_bytes": data_bytes,
            "snapshots": snapshots(true), "skipped": snapshots(false),
        });
        return format!("{fields:#}");
    }
    let line = |Step { origin, snapshot, data_bytes }: &Step| match data_bytes {
        Some(bytes) => format!("{} of data imported; {snapshot} has the content of {origin}", Size(*bytes)),
        None => format!("{snapshot} has the content of {origin} already"),
    };
    steps.iter().map(line).collect::<Vec<_>>().join("\n")
}
