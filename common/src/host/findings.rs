//! The findings of `xsan-cli doctor` about a host. `xsan-data --examine` contributes some, as JSON.

use serde_json::{Value, json};
use xsan_formats::error::Code;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Ok,
    /// A node can run, but the operator should know.
    Warning,
    /// A node would not start, and end with this error.
    Error(Code),
}

impl Verdict {
    pub const fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Error(_) => "error",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub verdict: Verdict,
    /// The examined part, such as `clock` or the path of a device.
    pub subject: String,
    pub message: String,
    /// Empty if the verdict is `Ok`.
    pub remedy: String,
}

impl Finding {
    pub fn ok(subject: &str, message: impl Into<String>) -> Self {
        Self { verdict: Verdict::Ok, subject: subject.into(), message: message.into(), remedy: String::new() }
    }

    pub fn warning(subject: &str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { verdict: Verdict::Warning, remedy: remedy.into(), ..Self::ok(subject, message) }
    }

    pub fn error(code: Code, subject: &str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { verdict: Verdict::Error(code), ..Self::warning(subject, message, remedy) }
    }

    fn to_json(&self) -> Value {
        let Self { verdict, subject, message, remedy } = self;
        let number = if let Verdict::Error(code) = verdict { Some(code.number()) } else { None };
        json!({ "verdict": verdict.word(), "number": number, "subject": subject, "message": message, "remedy": remedy })
    }

    fn from_json(value: &Value) -> Option<Self> {
        let text = |name| value[name].as_str().map(str::to_owned);
        let verdict = match value["verdict"].as_str()? {
            "ok" => Verdict::Ok,
            "warning" => Verdict::Warning,
            _ => Verdict::Error(Code::from_message(value["number"].as_u64()?.try_into().ok()?)?),
        };
        Some(Self { verdict, subject: text("subject")?, message: text("message")?, remedy: text("remedy")? })
    }
}

/// All findings about a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Examination {
    pub findings: Vec<Finding>,
    /// The proposed value of `dataplane.cores`. `None`: the topology of the host is unknown.
    pub cores: Option<String>,
}

impl Examination {
    pub fn to_json(&self) -> Value {
        json!({ "findings": Vec::from_iter(self.findings.iter().map(Finding::to_json)), "cores": self.cores })
    }

    /// `None`: `to_json` has not written the value.
    pub fn from_json(value: &Value) -> Option<Self> {
        let findings = value["findings"].as_array()?.iter().map(Finding::from_json).collect::<Option<_>>()?;
        Some(Self { findings, cores: value["cores"].as_str().map(str::to_owned) })
    }
}
