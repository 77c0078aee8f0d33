//! The decision about one action of one caller.
//!
//! 1. A tenant's key stays within the tenant's prefix. Anonymous callers stay out while a switch blocks them.
//! 2. A denial in the policy of the bucket or of the key wins.
//! 3. The key's own rights, the bucket's policy, or an ACL may allow the action. A key's policy narrows its own rights.

use crate::action::Action;
use crate::condition::Facts;
use crate::policy::{Policy, Statement};

/// The holder of an access key.
#[derive(Clone, Copy, Debug)]
pub struct Caller<'a> {
    pub name: &'a str,
    pub access_key: &'a str,
    /// The user that has created the key; may be empty.
    pub user: &'a str,
    /// Whether a pattern of the key matches the bucket.
    pub has_bucket: bool,
    pub is_read_only: bool,
    /// Whether the key is a tenant's, and the bucket is not.
    pub is_foreign: bool,
    pub policy: Option<&'a Policy>,
}

impl Caller<'_> {
    /// Whether the key has an action, as far as its patterns decide.
    const fn may_own(&self, action: Action) -> bool {
        self.has_bucket && (action.is_read() || !self.is_read_only)
    }
}

/// A canned ACL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Acl {
    #[default]
    Private,
    AuthenticatedRead,
    PublicRead,
    PublicReadWrite,
}

impl Acl {
    pub const ALL: [Self; 4] =
        [Self::Private, Self::AuthenticatedRead, Self::PublicRead, Self::PublicReadWrite];

    /// The name in S3. It is stored, and must never change.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Private => "private",
            Self::AuthenticatedRead => "authenticated-read",
            Self::PublicRead => "public-read",
            Self::PublicReadWrite => "public-read-write",
        }
    }

    /// The keys of a bucket always have all its objects, so the ACLs for its owner add nothing.
    pub fn parse(name: &str) -> Option<Self> {
        let is_for_owner = matches!(name, "" | "bucket-owner-read" | "bucket-owner-full-control");
        Self::ALL.into_iter().find(|acl| acl.name() == name).or(is_for_owner.then_some(Self::Private))
    }

    fn lets_read(self, is_signed: bool) -> bool {
        matches!(self, Self::PublicRead | Self::PublicReadWrite)
            || self == Self::AuthenticatedRead && is_signed
    }
}

/// The switches that keep public statements and ACLs from having an effect.
#[derive(Clone, Copy, Debug, Default)]
pub struct Blocks {
    pub ignores_acls: bool,
    pub ignores_public_policy: bool,
}

impl Blocks {
    pub const ALL: Self = Self { ignores_acls: true, ignores_public_policy: true };
}

/// The rights that a bucket gives.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    pub policy: Option<Policy>,
    pub acl: Acl,
    pub blocks: Blocks,
}

impl Rules {
    /// Whether the bucket itself gives rights to callers that it does not name. ACLs of objects may do so too.
    pub fn is_public(&self) -> bool {
        self.acl != Acl::Private && !self.blocks.ignores_acls
            || self.policy.as_ref().is_some_and(Policy::is_public) && !self.blocks.ignores_public_policy
    }
}

#[derive(Clone, Copy)]
pub struct Question<'a> {
    /// `None`: the request has no signature.
    pub caller: Option<Caller<'a>>,
    pub action: Action,
    pub bucket: &'a str,
    /// `None`: the action is about the bucket.
    pub key: Option<&'a str>,
    /// `None`: the object has not been looked up yet.
    pub object_acl: Option<Acl>,
    pub facts: &'a dyn Facts,
    /// The switch of the cluster.
    pub is_public_blocked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Allowed,
    Denied(Denial),
    /// The caller must ask again with the object, or with the body of the request.
    Open,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denial {
    /// A statement of the policy denies it.
    Explicit,
    NotAllowed,
}

/// The statements of the caller's key and of the bucket. Those of the key allow nothing beyond its patterns.
fn statements<'a>(rules: &'a Rules, question: &Question<'a>) -> impl Iterator<Item = &'a Statement> {
    let may_own = question.caller.is_some_and(|caller| caller.may_own(question.action));
    let of_key = question.caller.and_then(|caller| caller.policy).into_iter();
    let of_key = of_key.flat_map(|policy| &policy.statements).filter(move |one| may_own || !one.allows);
    of_key.chain(rules.policy.iter().flat_map(|policy| &policy.statements))
}

pub fn decide(rules: &Rules, question: &Question<'_>) -> Verdict {
    let Question { caller, action, bucket, key, .. } = *question;
    if caller.map_or(question.is_public_blocked, |caller| caller.is_foreign) {
        return Verdict::Denied(Denial::NotAllowed);
    }
    let blocks = if question.is_public_blocked { Blocks::ALL } else { rules.blocks };
    let is_own = caller.is_some_and(|caller| caller.may_own(action) && caller.policy.is_none());
    // `None` stands for an answer that is not known yet.
    let (mut is_allowed, mut is_denied) =
        (if is_own { Some(true) } else { acl_allows(rules, blocks, question) }, Some(false));
    let mut statements = statements(rules, question).peekable();
    if statements.peek().is_some() {
        let resource = key.map_or_else(|| bucket.to_owned(), |key| format!("{bucket}/{key}"));
        for statement in statements {
            let is_ignored = || blocks.ignores_public_policy && (caller.is_none() || statement.is_public());
            let answer = match statement.allows {
                true if is_allowed == Some(true) || is_ignored() => continue,
                true => &mut is_allowed,
                false => &mut is_denied,
            };
            match statement.applies(question, &resource) {
                Some(true) => *answer = Some(true),
                None if *answer != Some(true) => *answer = None,
                _ => {}
            }
        }
    }
    match (is_allowed, is_denied) {
        (_, Some(true)) => Verdict::Denied(Denial::Explicit),
        (Some(false), _) => Verdict::Denied(Denial::NotAllowed),
        (Some(true), Some(false)) => Verdict::Allowed,
        _ => Verdict::Open,
    }
}

/// Whether the caller may have this action on any key at all. The key and the facts of the question are ignored.
pub fn may_allow(rules: &Rules, question: &Question<'_>) -> bool {
    let bare = Rules { policy: None, ..*rules };
    let is_blocked = question
        .caller
        .map_or(question.is_public_blocked || rules.blocks.ignores_public_policy, |caller| caller.is_foreign);
    decide(&bare, question) == Verdict::Allowed
        || !is_blocked
            && statements(rules, question).any(|statement| statement.allows && statement.is_about(question))
}

/// The ACL of a bucket is about its listings and writes. Only that of an object lets a caller read it.
fn acl_allows(rules: &Rules, blocks: Blocks, question: &Question<'_>) -> Option<bool> {
    let is_signed = question.caller.is_some();
    match question.action {
        _ if blocks.ignores_acls => Some(false),
        Action::GetObject | Action::GetObjectVersion => {
            question.object_acl.map(|acl| acl.lets_read(is_signed))
        }
        Action::ListBucket | Action::ListBucketVersions | Action::ListBucketMultipartUploads => {
            Some(rules.acl.lets_read(is_signed))
        }
        Action::PutObject | Action::DeleteObject | Action::AbortMultipartUpload => {
            Some(rules.acl == Acl::PublicReadWrite)
        }
        _ => Some(false),
    }
}
