//! Decides whether the sender of a request may make its call, by the settings of the bucket. `xsan-s3-rights` has the rules.
//!
//! The server keeps the settings, so that a decision costs no call to the service. Each call names their revision instead.
//!
//! Invariants
//! - A call acts only if all checks of its request hold under the settings that the service has at that moment.
//! - A check fails only by settings that were read after its request began.

mod facts;
mod terms;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use s3s::{S3Error, S3Result, s3_error};
use xsan_meta_core::proto::{BucketRecord, Refusal};
use xsan_meta_gateway::{Assumption, Bucket, Gateway};
use xsan_protocol::error::Code;
use xsan_protocol::limits::ACCESS_KEYS_MAX;
use xsan_protocol::proto::AccessKey;
use xsan_s3_rights::{
    Acl, Action, Caller, Denial, Policy, Principal, Question, Rules, Verdict, decide, may_allow,
};
use xsan_trust::Trust;

pub use facts::{Sender, Step, Subject};
pub use terms::Terms;
use terms::{BucketId, Kept};

use crate::error::{self, OrS3};

type Check = Box<dyn Fn(&Visit, &Terms) -> S3Result + Send + Sync>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The way to all buckets. Clones share their settings.
#[derive(Clone)]
pub struct Access {
    pub gateway: Gateway,
    pub trust: Trust,
    kept: Arc<Kept>,
    /// The parsed policies of keys, by their text.
    key_policies: Arc<Mutex<HashMap<String, Arc<Policy>>>>,
}

/// The relation of a sender to a bucket.
pub struct Visit {
    sender: Arc<Sender>,
    pub bucket: String,
    has_bucket: bool,
    is_foreign: bool,
    /// The switch of the cluster.
    pub is_public_blocked: bool,
    /// The longest retention in compliance mode that the quotas of the bucket allow.
    pub lock_days_max: Option<u64>,
}

/// One request at one bucket, with the checks that it has passed.
#[derive(Clone)]
pub struct Gate {
    /// Its calls act only while these checks hold.
    pub bucket: Bucket,
    permit: Arc<Permit>,
}

struct Permit {
    visit: Visit,
    bucket_id: BucketId,
    kept: Arc<Kept>,
    state: Mutex<State>,
}

struct State {
    terms: Arc<Terms>,
    /// Whether the terms were read during this request.
    is_fresh: bool,
    checks: Vec<Check>,
}

/// The refusal for a sender without a right. It does not tell whether the bucket exists.
pub fn denied(sender: &Sender, action: Option<Action>, bucket: &str) -> S3Error {
    let action = action.map_or_else(String::new, |action| format!(" for s3:{}", action.name()));
    match &sender.key {
        None => {
            s3_error!(AccessDenied, "the request is not signed, and bucket {bucket} is not public{action}")
        }
        Some(key) if key.read_only && key.allows(bucket, &sender.view.roster) => {
            s3_error!(AccessDenied, "key {} may only read bucket {bucket}", key.name)
        }
        Some(key) => s3_error!(AccessDenied, "key {} may not use bucket {bucket}{action}", key.name),
    }
}

impl Access {
    pub fn new(gateway: Gateway, trust: Trust) -> Self {
        Self { gateway, trust, kept: Arc::default(), key_policies: Arc::default() }
    }

    /// The policy of a key, if it has one.
    pub fn policy_of(&self, key: &AccessKey) -> S3Result<Option<Arc<Policy>>> {
        if key.access_policy.is_empty() {
            return Ok(None);
        } else if let Some(known) = lock(&self.key_policies).get(&key.access_policy) {
            return Ok(Some(Arc::clone(known)));
        }
        let policy = Arc::new(Policy::parse_of_key(&key.access_policy).map_err(|error| {
            s3_error!(AccessDenied, "in the access policy of key {}, {error}; replace the key", key.name)
        })?);
        let mut all = lock(&self.key_policies);
        if all.len() > ACCESS_KEYS_MAX {
            all.clear();
        }
        all.insert(key.access_policy.clone(), Arc::clone(&policy));
        Ok(Some(policy))
    }

    /// Whether a user may use a bucket. `None`: there is no such user.
    fn covers(&self, user: &str, bucket: &str) -> Option<bool> {
        Some(self.trust.view().roster.user(user)?.rights.as_ref().is_some_and(|rights| rights.covers(bucket)))
    }

    /// The patterns of a tenant's key are within the tenant's prefix.
    fn is_foreign_key(&self, key: &AccessKey, bucket: &str) -> bool {
        !key.allows(bucket, &self.trust.view().roster)
            && !key.user.is_empty()
            && self.covers(&key.user, bucket) != Some(true)
    }

    /// Whether a principal exists, and no policy can let it use a bucket.
    pub fn is_foreign(&self, principal: &Principal, bucket: &str) -> bool {
        match principal {
            Principal::Anyone => false,
            Principal::User(user) => self.covers(user, bucket) == Some(false),
            Principal::Key(name) => {
                self.gateway.link().catalog().keys.iter().any(|key| {
                    [&key.name, &key.access_key].contains(&name) && self.is_foreign_key(key, bucket)
                })
            }
        }
    }

    fn visit(&self, sender: &Arc<Sender>, name: &str) -> Visit {
        Visit {
            lock_days_max: self.gateway.lock_days_max(name),
            sender: Arc::clone(sender),
            bucket: name.to_owned(),
            has_bucket: sender.has_bucket(name),
            is_foreign: sender.key.as_ref().is_some_and(|key| self.is_foreign_key(key, name)),
            is_public_blocked: self.gateway.link().catalog().blocks_public_access,
        }
    }

    /// Refuses a sender who would not have an action in a new bucket.
    pub fn check_creation(&self, sender: &Arc<Sender>, name: &str, action: Action) -> S3Result {
        let terms = Terms::new(name, &BucketRecord::default());
        self.visit(sender, name).check(&terms, &Subject::new(action, None, None))
    }

    /// Finds a bucket and its settings. `action` only words a refusal: the caller must ask the gate for it.
    pub async fn open(&self, sender: &Arc<Sender>, name: &str, action: Option<Action>) -> S3Result<Gate> {
        let bucket = self.gateway.bucket(name).await;
        let visit = self.visit(sender, name);
        let bucket = match bucket {
            _ if visit.is_foreign => return Err(denied(sender, action, name)),
            Err(refusal) if refusal.reason() == Code::BucketNotFound && !visit.has_bucket => {
                return Err(denied(sender, action, name));
            }
            bucket => bucket.or_s3()?,
        };
        let bucket_id = (bucket.record.store, bucket.record.id);
        let (terms, is_fresh) = match self.kept.get(bucket_id) {
            Some(terms) => (terms, false),
            None => (self.kept.learn(bucket_id, name, &bucket.settings().await.or_s3()?), true),
        };
        let state = Mutex::new(State { terms, is_fresh, checks: Vec::new() });
        let permit = Arc::new(Permit { visit, bucket_id, kept: Arc::clone(&self.kept), state });
        Ok(Gate { bucket: bucket.assuming(Arc::clone(&permit) as Arc<dyn Assumption>), permit })
    }
}

impl Visit {
    fn ask<T>(
        &self,
        terms: &Terms,
        subject: &Subject,
        answer: fn(&Rules, &Question<'_>) -> T,
    ) -> S3Result<T> {
        let caller = self.sender.key.as_ref().map(|key| Caller {
            name: &key.name,
            access_key: &key.access_key,
            user: &key.user,
            has_bucket: self.has_bucket,
            is_read_only: key.read_only,
            is_foreign: self.is_foreign,
            policy: self.sender.policy.as_deref(),
        });
        let question = Question {
            caller,
            action: subject.action,
            bucket: &self.bucket,
            key: subject.key.as_deref(),
            object_acl: subject.object.as_ref().map(|object| object.acl),
            facts: &facts::Of(&self.sender, subject),
            is_public_blocked: self.is_public_blocked,
        };
        Ok(answer(terms.rules(&self.bucket)?, &question))
    }

    fn check(&self, terms: &Terms, subject: &Subject) -> S3Result {
        // A writer by the ACL of the bucket may give its new object an ACL and tags.
        let comes_with_put = || {
            subject.is_new_object
                && matches!(subject.action, Action::PutObjectAcl | Action::PutObjectTagging)
                && terms.effective_acl(self.is_public_blocked) == Acl::PublicReadWrite
        };
        match self.ask(terms, subject, decide)? {
            Verdict::Allowed => Ok(()),
            Verdict::Open if subject.is_incomplete() || self.sender.step.is_one_of_several(subject) => Ok(()),
            Verdict::Denied(Denial::NotAllowed) if comes_with_put() => Ok(()),
            Verdict::Denied(Denial::Explicit) if self.has_bucket => Err(s3_error!(
                AccessDenied,
                "the policy of bucket {}{} denies s3:{}",
                self.bucket,
                self.sender
                    .policy
                    .as_ref()
                    .map(|_| format!(" or of key {}", self.sender.name()))
                    .unwrap_or_default(),
                subject.action.name()
            )),
            _ => Err(denied(&self.sender, Some(subject.action), &self.bucket)),
        }
    }

    /// Refuses a sender who may delete no key at all.
    pub fn check_any_deletion(&self, terms: &Terms) -> S3Result {
        for action in [Action::DeleteObject, Action::DeleteObjectVersion] {
            if self.ask(terms, &Subject::new(action, None, None), may_allow)? {
                return Ok(());
            }
        }
        Err(denied(&self.sender, Some(Action::DeleteObject), &self.bucket))
    }
}

impl Gate {
    /// The settings by which the checks so far hold. They may be outdated until the service has taken a call.
    pub fn terms(&self) -> Arc<Terms> {
        Arc::clone(&lock(&self.permit.state).terms)
    }

    /// Reads the settings, unless this request has done so.
    pub async fn refresh(&self) -> S3Result {
        if lock(&self.permit.state).is_fresh {
            return Ok(());
        }
        self.permit.learn(&self.bucket.settings().await.or_s3()?)
    }

    /// Makes a check now, and again whenever the settings change during the request.
    pub async fn require(
        &self,
        check: impl Fn(&Visit, &Terms) -> S3Result + Send + Sync + 'static,
    ) -> S3Result {
        if check(&self.permit.visit, &self.terms()).is_err() {
            self.refresh().await?;
            check(&self.permit.visit, &self.terms())?;
        }
        lock(&self.permit.state).checks.push(Box::new(check));
        Ok(())
    }

    /// Requires the right to an action. For an incomplete subject, the caller must ask again with the rest.
    pub async fn allow(&self, subject: Subject) -> S3Result {
        let (sender, is_complete) = (&self.permit.visit.sender, !subject.is_incomplete());
        self.require(move |visit, terms| visit.check(terms, &subject)).await?;
        if is_complete && sender.key.is_none() {
            sender.exchange.client.admit(None);
        }
        Ok(())
    }

    /// Whether the sender has a right that only adds to an answer. The service must have taken the call.
    pub fn permits(&self, subject: &Subject) -> bool {
        self.permit.visit.check(&self.terms(), subject).is_ok()
    }

    /// Refuses an action on a missing key, unless the sender may learn that it is missing.
    pub fn check_listing(&self, missing: &Subject) -> S3Result {
        let visit = &self.permit.visit;
        let may_list = visit.has_bucket && visit.sender.policy.is_none() || self.permits(&missing.listing());
        if may_list { Ok(()) } else { Err(denied(&visit.sender, Some(missing.action), &visit.bucket)) }
    }

    /// The id of the bucket's owner in ACLs.
    pub fn owner(&self) -> &str {
        Some(self.bucket.record.creator.as_str()).filter(|name| !name.is_empty()).unwrap_or("xsan")
    }

    /// Refuses a bucket with another owner than the one that a header of the request expects.
    pub fn check_owner(&self, header: &str) -> S3Result {
        match crate::request::header(&self.permit.visit.sender.headers, header) {
            Some(expected) if expected != self.owner() => Err(s3_error!(
                AccessDenied,
                "bucket {} has another owner than {header} names",
                self.bucket.record.name
            )),
            _ => Ok(()),
        }
    }
}

impl Permit {
    fn learn(&self, record: &BucketRecord) -> S3Result {
        let terms = self.kept.learn(self.bucket_id, &self.visit.bucket, record);
        let mut state = lock(&self.state);
        // After a failed check the old revision stays, so that the service refuses every further call.
        state.checks.iter().try_for_each(|check| check(&self.visit, &terms))?;
        (state.terms, state.is_fresh) = (terms, true);
        Ok(())
    }
}

impl Assumption for Permit {
    fn revision(&self) -> u64 {
        lock(&self.state).terms.revision
    }

    fn on_changed(&self, record: BucketRecord) -> Result<(), Refusal> {
        self.learn(&record).map_err(|fault| {
            self.visit.sender.exchange.set_fault(fault);
            error::stand_in(&self.visit.bucket)
        })
    }
}
