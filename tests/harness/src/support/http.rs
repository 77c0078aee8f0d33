//! Plain HTTP to servers that a test has started. No proxy of the host is used.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use ureq::Agent;
use ureq::http::Request;

const ANSWER_WAIT: Duration = Duration::from_secs(90);

/// Returns the body of a successful answer.
pub fn send(method: &str, url: &str, kind: &str, body: String) -> Result<String> {
    let config =
        Agent::config_builder().proxy(None).http_status_as_error(false).timeout_global(Some(ANSWER_WAIT));
    let request = Request::builder().method(method).uri(url).header("Content-Type", kind).body(body)?;
    let mut answer = Agent::from(config.build()).run(request).with_context(|| format!("{method} {url}"))?;
    let text = answer.body_mut().with_config().limit(u64::MAX).read_to_string()?;
    ensure!(answer.status().is_success(), "{method} {url} answers {}: {text:.600}", answer.status());
    Ok(text)
}

pub fn get(url: &str) -> Result<String> {
    send("GET", url, "text/plain", String::new())
}

pub fn get_json(url: &str) -> Result<Value> {
    Ok(serde_json::from_str(&get(url)?)?)
}
