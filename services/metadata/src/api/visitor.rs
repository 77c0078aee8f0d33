//! The caller of one request. The table of roles has admitted it; this checks the names that it uses.

use std::sync::Arc;

use tonic::{Request, Status};
use xsan_meta_core::proto::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::proto::Rights;
use xsan_rpc::Admission;
use xsan_trust::audit::Audit;

#[derive(Clone)]
pub struct Visitor(Arc<(Admission, Audit)>);

impl Visitor {
    pub fn of<T>(request: &Request<T>, audit: &Audit) -> Result<Self, Status> {
        Ok(Self(Arc::new((Admission::of(request)?, audit.clone()))))
    }

    pub fn rights(&self) -> &Rights {
        &self.0.0.caller.rights
    }

    /// Records a refusal about `object`.
    pub fn on_refusal(&self, object: &str, code: Code) {
        let (Admission { caller, rule, .. }, audit) = &*self.0;
        audit.refusal(caller, rule.call, object, code);
    }

    /// Refuses a bucket or file system of others, whether it exists or not.
    pub fn uses(&self, noun: &str, name: &str) -> Result<(), Refusal> {
        if self.rights().covers(name) {
            return Ok(());
        }
        let object = format!("{noun} {name}");
        self.on_refusal(&object, Code::Denied);
        Err(Refusal {
            code: Code::Denied.number().into(),
            message: self.0.0.caller.denial(&format!("use {object}")),
            object,
            ..Refusal::default()
        })
    }

    /// Makes a change, and records it in the audit.
    pub async fn audited<T>(
        &self,
        request: &str,
        change: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let (Admission { caller, rule, .. }, audit) = &*self.0;
        let begun = audit.begin(caller, rule.call, request).await;
        let result = change.await;
        begun.end(result.as_ref().err().map(Refusal::reason));
        result
    }
}
