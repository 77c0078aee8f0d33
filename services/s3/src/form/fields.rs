//! Reads a form up to its file, in bounded memory. Its sender is not known yet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use multer::{Field, Multipart};
use s3s::{Body, S3Result, StdError, s3_error};

use crate::limits::{BUFFER_BYTES, FORM_FIELDS_MAX, FORM_TEXT_BYTES_MAX};

/// The parser gets the text before the file in pieces of this size, so that it does not read far into the file.
const STEP_BYTES: usize = 512;

/// The values by their names in lower case.
pub type Fields = BTreeMap<String, String>;

/// Returns the fields before the file, and the file.
pub async fn read(content_type: &str, body: Body) -> S3Result<(Fields, Field<'static>)> {
    let malformed =
        |cause: &dyn std::fmt::Display| s3_error!(MalformedPOSTRequest, "the form cannot be read: {cause}");
    let boundary = multer::parse_boundary(content_type).map_err(|error| malformed(&error))?;
    let is_in_file = Arc::new(AtomicBool::new(false));
    let mut form = Multipart::new(paced(body, Arc::clone(&is_in_file)), boundary);
    let (mut fields, mut text_bytes) = (Fields::new(), 0);
    while let Some(field) = form.next_field().await.map_err(|error| malformed(&error))? {
        let name = field.name().unwrap_or_default().to_ascii_lowercase();
        if name == "file" {
            is_in_file.store(true, Ordering::Relaxed);
            return Ok((fields, field));
        }
        let value = String::from_utf8(field.bytes().await.map_err(|error| malformed(&error))?.into());
        let value = value.map_err(|_| s3_error!(InvalidArgument, "the field {name:?} is not UTF-8"))?;
        text_bytes += name.len() + value.len();
        if fields.len() == FORM_FIELDS_MAX || text_bytes > FORM_TEXT_BYTES_MAX {
            return Err(s3_error!(
                MaxPostPreDataLengthExceededError,
                "a form has at most {FORM_FIELDS_MAX} fields with {FORM_TEXT_BYTES_MAX} bytes before its file"
            ));
        } else if fields.contains_key(&name) {
            return Err(s3_error!(InvalidArgument, "the field {name:?} is repeated"));
        }
        fields.insert(name, value);
    }
    Err(s3_error!(InvalidArgument, "the form has no field file"))
}

/// The parser takes all data that is ready. This stream is not ready after each piece, and bounds the text before the file.
fn paced(body: Body, is_in_file: Arc<AtomicBool>) -> impl Stream<Item = Result<Bytes, StdError>> + Send {
    stream::try_unfold((body, Bytes::new(), 0), move |(mut body, mut rest, before)| {
        let is_in_file = Arc::clone(&is_in_file);
        async move {
            tokio::task::yield_now().await;
            if rest.is_empty() {
                let Some(data) = body.next().await.transpose()? else { return Ok(None) };
                rest = data;
            }
            if is_in_file.load(Ordering::Relaxed) {
                return Ok(Some((rest, (body, Bytes::new(), before))));
            } else if before > BUFFER_BYTES {
                return Err("its fields are too long".into());
            }
            let piece = rest.split_to(rest.len().min(STEP_BYTES));
            Ok(Some((piece.clone(), (body, rest, before + piece.len()))))
        }
    })
}
