use serde_json::{Value, json};

use super::*;

const OWNER: Caller<'static> = Caller {
    name: "owner",
    access_key: "KEY1",
    user: "",
    has_bucket: true,
    policy: None,
    is_read_only: false,
    is_foreign: false,
};
const OTHER: Caller<'static> =
    Caller { name: "anna", access_key: "KEY2", user: "shop", has_bucket: false, ..OWNER };

/// Pairs of a key and a value. The tags of the object are unknown.
struct Known<'a>(&'a [(&'a str, &'a str)]);

impl Facts for Known<'_> {
    fn values(&self, key: &str) -> Option<Vec<String>> {
        let values = self.0.iter().filter(|(name, _)| *name == key).map(|(_, value)| (*value).to_owned());
        (key != "s3:existingobjecttag/unknown").then(|| values.collect())
    }
}

fn statement(effect: &str, changes: &Value) -> Value {
    let mut all =
        json!({ "Effect": effect, "Principal": "*", "Action": "s3:*", "Resource": "arn:aws:s3:::b*" });
    let fields = all.as_object_mut().unwrap();
    for (name, value) in changes.as_object().unwrap() {
        fields.remove(name.strip_prefix("Not").unwrap_or(name));
        fields.insert(name.clone(), value.clone());
    }
    all
}

fn parse(statements: &[Value]) -> Result<Policy, PolicyError> {
    Policy::parse("box", json!({ "Version": "2012-10-17", "Statement": statements }).to_string().as_bytes())
}

fn rules(statements: &[Value]) -> Rules {
    Rules { policy: Some(parse(statements).unwrap()), ..Rules::default() }
}

fn question(caller: Option<Caller<'static>>, action: Action) -> Question<'static> {
    let (key, object_acl, facts) = (Some("anna/a.txt"), Some(Acl::Private), &Known(&[]));
    Question { caller, action, bucket: "box", key, object_acl, facts, is_public_blocked: false }
}

#[test]
fn every_action_follows_the_table_for_every_kind_of_caller() {
    let reader = Caller { is_read_only: true, ..OWNER };
    let callers = [Some(OWNER), Some(reader), Some(OTHER), Some(Caller { is_foreign: true, ..OTHER }), None];
    let (allow, deny) = (statement("Allow", &json!({})), statement("Deny", &json!({})));
    let named = statement("Allow", &json!({ "Principal": { "AWS": "arn:aws:iam:::user/anna" } }));
    let blocked = |statements| Rules { blocks: Blocks::ALL, acl: Acl::PublicReadWrite, ..rules(statements) };
    let (public, private) = ([allow.clone()], [named]);
    // For each caller: all actions, reads, or none.
    let table = [
        (Rules::default(), false, "ar---"),
        (rules(&public), false, "aaa-a"),
        (rules(&public), true, "ar---"),
        (blocked(&public), false, "ar---"),
        (rules(&private), true, "ara--"),
        (blocked(&private), false, "ara--"),
        (rules(&[allow, deny]), false, "-----"),
    ];
    for (row, (rules, is_public_blocked, rights)) in table.iter().enumerate() {
        for (caller, right) in callers.into_iter().zip(rights.chars()) {
            for &action in Action::ALL {
                let verdict = decide(
                    rules,
                    &Question { is_public_blocked: *is_public_blocked, ..question(caller, action) },
                );
                let expected = right == 'a' || right == 'r' && action.is_read();
                assert_eq!(verdict == Verdict::Allowed, expected, "row {row}: {caller:?} {action:?}");
                assert_ne!(verdict, Verdict::Open);
            }
        }
    }
}

#[test]
fn acls_give_only_listings_writes_and_reads() {
    let allowed = |caller, acl, object_acl| {
        let (rules, object_acl) = (Rules { acl, ..Rules::default() }, Some(object_acl));
        let is_allowed = |action: &&Action| {
            decide(&rules, &Question { object_acl, ..question(caller, **action) }) == Verdict::Allowed
        };
        Vec::from_iter(Action::ALL.iter().filter(is_allowed).map(|action| action.name())).join(" ")
    };
    let lists = "ListBucket ListBucketVersions ListBucketMultipartUploads";
    assert_eq!(allowed(None, Acl::PublicRead, Acl::Private), lists);
    assert_eq!(
        allowed(None, Acl::PublicReadWrite, Acl::Private),
        format!("{lists} PutObject DeleteObject AbortMultipartUpload")
    );
    assert_eq!(allowed(None, Acl::Private, Acl::PublicReadWrite), "GetObject GetObjectVersion");
    assert_eq!(allowed(None, Acl::AuthenticatedRead, Acl::AuthenticatedRead), "");
    assert_eq!(
        allowed(Some(OTHER), Acl::AuthenticatedRead, Acl::AuthenticatedRead),
        format!("GetObject GetObjectVersion {lists}")
    );
}

#[test]
fn statements_match_by_principal_action_and_resource() {
    for (changes, applies) in [
        (json!({ "Principal": { "AWS": ["x", "KEY2"] } }), true),
        (json!({ "Principal": { "AWS": "arn:aws:iam::shop:root" } }), true),
        (json!({ "Principal": { "CanonicalUser": "ann" } }), false),
        (json!({ "NotPrincipal": { "AWS": "anna" } }), false),
        (json!({ "Action": ["S3:get*"] }), true),
        (json!({ "NotAction": "s3:GetObject" }), false),
        (json!({ "Resource": "arn:aws:s3:::box" }), false),
        (json!({ "Resource": "arn:aws:s3:::box/${aws:username}/*" }), true),
        (json!({ "Resource": "arn:aws:s3:::box/*a/?.t*t" }), true),
        (json!({ "Resource": "arn:aws:s3:::box/*a.txt?" }), false),
        (json!({ "Resource": "arn:aws:s3:::box/anna*na/a.txt" }), false),
        (json!({ "NotResource": "arn:aws:s3:::box/bob/*" }), true),
    ] {
        let rules = rules(&[statement("Allow", &json!({})), statement("Deny", &changes)]);
        let verdict = decide(&rules, &question(Some(OTHER), Action::GetObject));
        assert_eq!(verdict == Verdict::Denied(Denial::Explicit), applies, "{changes}");
    }
}

#[test]
fn conditions_follow_aws_also_for_absent_and_repeated_facts() {
    let tags = "s3:requestobjecttagkeys";
    let facts = Known(&[
        ("aws:sourceip", "10.1.2.3"),
        ("s3:max-keys", "20"),
        ("aws:currenttime", "1800000000"),
        ("aws:securetransport", "false"),
        (tags, "a"),
        (tags, "b"),
    ]);
    for (operator, key, values, holds) in [
        ("IpAddress", "aws:SourceIp", json!(["::1", "10.0.0.0/8"]), true),
        ("NotIpAddress", "aws:SourceIp", json!("10.1.2.3"), false),
        ("NumericLessThanEquals", "s3:max-keys", json!(20), true),
        ("NumericNotEquals", "s3:max-keys", json!(["1", "20"]), false),
        ("DateLessThan", "aws:CurrentTime", json!("2027-01-01"), false),
        ("DateGreaterThan", "aws:CurrentTime", json!("2027-01-01T00:00:00+01:00"), true),
        ("Bool", "aws:SecureTransport", json!(false), true),
        ("StringEquals", "s3:prefix", json!(""), false),
        ("StringNotEquals", "s3:prefix", json!("a"), true),
        ("StringLikeIfExists", "s3:prefix", json!("a*"), true),
        ("StringEquals", "aws:username", json!("an*"), false),
        ("StringEqualsIgnoreCase", "aws:username", json!("ANNA"), true),
        ("Null", "s3:prefix", json!("true"), true),
        ("Null", "s3:max-keys", json!("true"), false),
        ("ForAllValues:StringEquals", tags, json!(["a", "c"]), false),
        ("ForAnyValue:StringEquals", tags, json!(["a", "c"]), true),
        ("ForAnyValue:StringNotEquals", "s3:prefix", json!("a"), false),
    ] {
        let rules = rules(&[statement("Allow", &json!({ "Condition": { operator: { key: values } } }))]);
        let verdict = decide(&rules, &Question { facts: &facts, ..question(Some(OTHER), Action::PutObject) });
        assert_eq!(verdict == Verdict::Allowed, holds, "{operator} {key}");
    }
}

#[test]
fn an_unknown_object_keeps_the_verdict_open() {
    let tagged = json!({ "Condition": { "StringEquals": { "s3:ExistingObjectTag/unknown": "x" } } });
    assert_eq!(
        decide(&rules(&[statement("Deny", &tagged)]), &question(Some(OWNER), Action::GetObject)),
        Verdict::Open
    );
    assert_eq!(
        decide(&rules(&[statement("Allow", &tagged)]), &question(None, Action::GetObject)),
        Verdict::Open
    );
    assert_eq!(
        decide(&Rules::default(), &Question { object_acl: None, ..question(None, Action::GetObject) }),
        Verdict::Open
    );
}

#[test]
fn a_policy_is_public_unless_it_names_its_callers() {
    for (condition, is_public) in [
        (json!({ "IpAddress": { "aws:SourceIp": "10.0.0.0/8" } }), false),
        (json!({ "IpAddress": { "aws:SourceIp": "0.0.0.0/1" } }), true),
        (json!({ "NotIpAddress": { "aws:SourceIp": "10.0.0.0/8" } }), true),
        (json!({ "StringLike": { "aws:username": "a*" } }), true),
        (json!({ "StringEqualsIfExists": { "aws:username": "anna" } }), true),
        (json!({ "StringLike": { "aws:Referer": "secret" } }), true),
    ] {
        assert_eq!(
            rules(&[statement("Allow", &json!({ "Condition": condition }))]).is_public(),
            is_public,
            "{condition}"
        );
    }
}

#[test]
fn whatever_would_not_be_evaluated_is_refused() {
    for (changes, word) in [
        (json!({ "Conditions": {} }), "Conditions"),
        (json!({ "Effect": "allow" }), "Effect"),
        (json!({ "Action": "s3:DeleteObjects" }), "deleteobjects"),
        (json!({ "Action": [] }), "Action"),
        (json!({ "Principal": { "Service": "logging" } }), "Service"),
        (json!({ "Principal": { "AWS": "arn:aws:iam::1:role/a" } }), "role/a"),
        (json!({ "NotPrincipal": { "AWS": "a" } }), "NotPrincipal"),
        (json!({ "Resource": "arn:aws:s3:::other/*" }), "other"),
        (json!({ "Resource": "arn:aws:s3:::box/${jwt:sub}" }), "variable"),
        (json!({ "Resource": vec!["*"; 501] }), "500"),
        (json!({ "Sid": "x".repeat(POLICY_BYTES_MAX) }), "bytes"),
        (json!({ "Condition": { "StringEquals": { "aws:SourceVpc": "a" } } }), "aws:SourceVpc"),
        (json!({ "Condition": { "ArnLike": { "s3:prefix": "a" } } }), "ArnLike"),
        (json!({ "Condition": { "IpAddress": { "aws:SourceIp": "10.0.0" } } }), "networks"),
    ] {
        let error = parse(&[statement("Allow", &changes)]).unwrap_err().to_string();
        assert!(error.contains(word), "{error}");
    }
    let twice = br#"{"Statement": {"Effect": "Deny", "Effect": "Allow"}}"#;
    assert!(Policy::parse("box", twice).unwrap_err().to_string().contains("repeated"));
    assert!(Policy::parse("box", &[b'['; 10_000]).is_err());
}

/// Regression: the first denial was accepted, and protected nothing.
#[test]
fn an_action_needs_a_resource_of_its_kind() {
    for (action, resource, needed) in [
        (json!("s3:DeleteObject"), "box", Some("box/*")),
        (json!("s3:DeleteObject*"), "box/", Some("box/*")),
        (json!(["s3:GetObject", "s3:ListBucket"]), "box/*", Some("box")),
        (json!("s3:PutBucketObjectLockConfiguration"), "box/*", Some("box")),
        (json!("s3:AbortMultipartUpload"), "box/${aws:username}", None),
        (json!(["s3:*", "s3:Delete*", "s3:RestoreObject"]), "box", None),
        (json!(["s3:GetObject", "s3:ListBucket"]), "box*", None),
    ] {
        let changes = json!({ "Action": action, "Resource": format!("arn:aws:s3:::{resource}") });
        let error = parse(&[statement("Deny", &changes)]).unwrap().check_effect(|_| false).err();
        let text = error.map(|error| error.to_string());
        assert_eq!(text.as_ref().and_then(|text| text.split(":::").nth(1)), needed, "{changes}");
    }
}

#[test]
fn a_condition_an_exception_or_a_principal_that_would_protect_nothing_is_refused() {
    let on = |actions: Value, operator: &str, key: &str, value: &str| json!({ "Action": actions, "Condition": { operator: { key: value } } });
    let (tag, listing) = ("s3:ExistingObjectTag/keep", json!(["s3:ListBucket", "s3:GetObject"]));
    for (effect, changes, expected) in [
        (
            "Deny",
            on(json!(["s3:GetObject", "s3:DeleteObject"]), "StringEquals", tag, "1"),
            Some("s3:DeleteObject"),
        ),
        ("Deny", on(json!("s3:*"), "StringEquals", tag, "1"), None),
        (
            "Allow",
            on(listing.clone(), "StringNotLike", "s3:prefix", "private/*"),
            Some("no fact of s3:GetObject"),
        ),
        ("Allow", on(listing, "StringLike", "s3:prefix", "open/*"), None),
        ("Allow", on(json!("s3:GetObject"), "StringLike", "s3:prefix", "open/*"), Some("no fact")),
        ("Deny", on(json!("s3:*"), "StringEquals", "aws:SourceIp", "10.0.0.0/8"), Some("needs IpAddress")),
        ("Deny", on(json!("s3:*"), "IpAddress", "aws:Referer", "10.0.0.0/8"), Some("is no address")),
        ("Allow", json!({ "NotResource": "arn:aws:s3:::box" }), Some("excepts no object")),
        ("Allow", json!({ "NotResource": "arn:aws:s3:::box/secret/*" }), None),
        ("Deny", json!({ "Principal": { "AWS": "arn:aws:iam:::user/ana" } }), Some("is no key")),
        ("Deny", json!({ "Principal": { "AWS": "arn:aws:iam:::user/anna" } }), None),
    ] {
        let policy = parse(&[statement(effect, &changes)]).unwrap();
        let error = policy.check_effect(|_| false).and(policy.check_denied_keys(|name| name == "anna")).err();
        let is_expected = error.as_ref().map(|error| error.to_string().contains(expected.unwrap_or("?")));
        assert_eq!(is_expected, expected.map(|_| true), "{changes}: {error:?}");
    }
}

fn of_key(statements: &Value) -> Result<Policy, PolicyError> {
    let text = json!({ "Version": "2012-10-17", "Statement": statements }).to_string();
    Policy::parse_of_key(&Policy::admit_for_key(&text, |bucket| bucket != "foreign")?)
}

#[test]
fn the_policy_of_a_key_only_narrows_its_rights() {
    let policy = of_key(&json!([
        { "Effect": "Allow", "Action": ["s3:GetObject", "kms:Decrypt"], "Resource": ["arn:aws:s3:::b*/${aws:username}/*", "arn:aws:kms:a"] },
        { "Effect": "Allow", "Action": ["s3:ListAllMyBuckets", "s3:ListObjects", "s3:Describe*"], "Resource": "*" },
        { "Effect": "Deny", "Action": "s3:DeleteObject", "Resource": "*" },
    ]))
    .unwrap();
    assert_eq!(["box", "other"].map(|bucket| policy.reaches("anna", bucket)), [true, false]);
    assert_eq!(["anna/a", "bert/a"].map(|key| policy.may_get("anna", "box", key)), [true, false]);
    let (anna, open) = (
        Caller { has_bucket: true, policy: Some(&policy), ..OTHER },
        rules(&[statement("Allow", &json!({}))]),
    );
    let (closed, refused) = (rules(&[statement("Deny", &json!({}))]), Verdict::Denied(Denial::NotAllowed));
    for (caller, rules, action, expected) in [
        (anna, &Rules::default(), Action::GetObject, Verdict::Allowed),
        (anna, &Rules::default(), Action::PutObject, refused),
        (Caller { name: "bert", ..anna }, &Rules::default(), Action::GetObject, refused),
        (Caller { has_bucket: false, ..anna }, &Rules::default(), Action::GetObject, refused),
        (Caller { is_foreign: true, ..anna }, &open, Action::GetObject, refused),
        (anna, &open, Action::PutObject, Verdict::Allowed),
        (
            Caller { has_bucket: false, ..anna },
            &open,
            Action::DeleteObjectVersion,
            Verdict::Denied(Denial::Explicit),
        ),
        (anna, &closed, Action::GetObject, Verdict::Denied(Denial::Explicit)),
    ] {
        assert_eq!(
            decide(rules, &Question { caller: Some(caller), ..question(None, action) }),
            expected,
            "{caller:?} {action:?}"
        );
    }
}

#[test]
fn a_policy_of_a_key_that_cannot_do_what_it_says_is_refused() {
    let long = Vec::from_iter((0..300).map(|index| format!("arn:aws:s3:::box/{index}/*")));
    for (changes, expected) in [
        (json!({ "Principal": "*" }), "other callers"),
        (json!({ "Effect": "Deny", "Principal": { "AWS": "arn:aws:iam::1:user/a" } }), "other callers"),
        (json!({ "Principal": { "AWS": "arn:aws:iam:::user/admin" } }), "other callers"),
        (
            json!({ "Principal": { "AWS": ["arn:aws:iam::1:user/a", "arn:aws:iam::1:user/b"] } }),
            "other callers",
        ),
        (json!({ "Effect": "Deny", "Resource": "arn:aws:s3:::<bucket>/*" }), "no valid name"),
        (json!({ "Action": "ec2:CreateVolume" }), "no statement about S3"),
        (json!({ "Effect": "Deny", "Action": "s4:DeleteObject" }), "not known"),
        (json!({ "Effect": "Deny", "Action": "s3:ListAllMyBuckets" }), "cannot be denied"),
        (json!({ "Resource": "arn:aws:s3:::box" }), "BUCKET/*"),
        (json!({ "Action": "s3:ListBucket" }), "no resource"),
        (json!({ "Resource": "arn:aws:s3:::foreign/*" }), "foreign"),
        (json!({ "Resource": "arn:aws:s3:::${BUCKET}/*" }), "variable"),
        (json!({ "Resource": long }), "6144 bytes"),
    ] {
        let mut one =
            json!({ "Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::box/*" });
        one.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let error = of_key(&one).unwrap_err().to_string();
        assert!(error.contains(expected), "{changes}: {error}");
    }
}
