//! Prints a listing page by page, so that its length does not matter.

use xsan_client::Bucket;
use xsan_client::view::json;
use xsan_client::view::object::ObjectView;
use xsan_common::logging::output::escape_lines;

use super::show;
use crate::cli::stdout;
use crate::failure::Failure;

/// Prints at most `limit` objects. Returns the rest of the output.
pub async fn print(
    bucket: &Bucket,
    prefix: &str,
    mut after: String,
    limit: u64,
    as_json: bool,
) -> Result<String, Failure> {
    let mut printed = 0;
    loop {
        let page = bucket.list(prefix, &after, u32::try_from(limit - printed).unwrap_or(u32::MAX)).await?;
        let mut text = String::new();
        for info in &page.objects {
            if as_json {
                text += if printed == 0 { "[\n  " } else { ",\n  " };
                text += &json(ObjectView::of(bucket.name(), info)).replace('\n', "\n  ");
            } else {
                text.extend((printed == 0).then(show::titles));
                text += &show::row(info);
            }
            printed += 1;
        }
        if !stdout::write(escape_lines(&text).as_bytes())? {
            return Ok(String::new());
        }
        if page.next.is_empty() || printed >= limit {
            break;
        }
        after = page.next;
    }
    Ok(String::from(match (as_json, printed) {
        (true, 0) => "[]",
        (true, _) => "\n]",
        (false, 0) => "no objects",
        (false, _) => "",
    }))
}
