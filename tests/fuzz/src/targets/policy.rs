//! The target for the access policy of a bucket, which any holder of a key can send.

use anyhow::ensure;
use serde_json::json;
use xsan_s3_rights::{
    Acl, Action, Caller, Facts, POLICY_BYTES_MAX, Policy, Question, Rules, Verdict as Decision, decide,
};

use crate::measure::Bound;
use crate::target::{Form, Target, Verdict, no_checksum};

pub const TARGETS: &[Target] = &[Target {
    name: "bucket-policy",
    description: "the access policy of a bucket",
    form: Form::Json,
    bytes_max: POLICY_BYTES_MAX + 1024,
    test_inputs: 4_000,
    seeds,
    fix: no_checksum,
    check,
    known_panics: &[],
}];

/// Each statement has its own list of actions, and each character of a pattern is a token.
const BOUND: Bound = Bound::new(600, 64 * 1024);

fn seeds() -> Vec<Vec<u8>> {
    let conditions = json!({
        "StringLike": { "s3:prefix": ["home/${aws:username}/*", "a?c"] },
        "ForAllValues:StringEquals": { "s3:RequestObjectTagKeys": ["a", "b"] },
        "NotIpAddress": { "aws:SourceIp": "10.0.0.0/8" },
        "DateLessThan": { "aws:CurrentTime": "2030-01-01T00:00:00Z" },
        "NumericLessThanEqualsIfExists": { "s3:max-keys": 10 },
        "Null": { "s3:x-amz-acl": true },
    });
    let (all, key) = ("arn:aws:s3:::photos/*", json!({ "AWS": ["arn:aws:iam:::user/app"] }));
    let statements = [
        json!({ "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": all }),
        json!({ "Sid": "a", "Effect": "Allow", "Principal": key, "Action": ["s3:*"], "Resource": ["*"], "Condition": conditions }),
        json!({ "Effect": "Deny", "NotPrincipal": key, "NotAction": "s3:List*", "NotResource": all }),
    ];
    let policy =
        |statements| json!({ "Version": "2012-10-17", "Statement": statements }).to_string().into_bytes();
    Vec::from_iter(statements.clone().into_iter().chain([json!(statements)]).map(policy))
}

/// Every fact has this value.
struct Same(&'static str);

impl Facts for Same {
    fn values(&self, _: &str) -> Option<Vec<String>> {
        Some(vec![self.0.to_owned()])
    }
}

fn check(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let Ok(policy) = BOUND.enforce(bytes.len(), || Policy::parse("photos", bytes))? else {
        return Ok(Verdict::Refused);
    };
    ensure!(bytes.len() <= POLICY_BYTES_MAX, "a policy above the limit is accepted");
    let rules = Rules { policy: Some(policy), ..Rules::default() };
    let tenant = Caller {
        name: "app",
        access_key: "KEY",
        user: "web",
        has_bucket: false,
        policy: None,
        is_read_only: false,
        is_foreign: true,
    };
    for (action, facts) in [
        (Action::GetObject, Same("10.0.0.1")),
        (Action::ListBucket, Same("7")),
        (Action::PutObject, Same("ä")),
    ] {
        let ask = |caller, is_public_blocked| {
            let (key, object_acl) = (Some("home/app/a"), Some(Acl::Private));
            decide(
                &rules,
                &Question {
                    caller,
                    action,
                    bucket: "photos",
                    key,
                    object_acl,
                    facts: &facts,
                    is_public_blocked,
                },
            )
        };
        ensure!(ask(None, false) != Decision::Open, "all facts are known, but {action:?} is not decided");
        ensure!(ask(None, true) != Decision::Allowed, "{action:?} passes the switch of the cluster");
        ensure!(ask(Some(tenant), false) != Decision::Allowed, "{action:?} leads a tenant beyond its prefix");
    }
    Ok(Verdict::Accepted)
}
