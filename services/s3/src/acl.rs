//! Canned ACLs in requests and replies. A list of grants is accepted if it equals a canned ACL.

use http::{HeaderMap, StatusCode};
use s3s::dto::{Grant, Grantee, Permission, Type};
use s3s::{S3Result, s3_error};
use xsan_s3_rights::Acl;

use crate::access::Gate;
use crate::error;
use crate::request::header;

const ANYONE: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
const ANY_KEY: &str = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers";
const GRANT_HEADERS: [(&str, &str); 5] = [
    ("x-amz-grant-read", Permission::READ),
    ("x-amz-grant-write", Permission::WRITE),
    ("x-amz-grant-read-acp", Permission::READ_ACP),
    ("x-amz-grant-write-acp", Permission::WRITE_ACP),
    ("x-amz-grant-full-control", Permission::FULL_CONTROL),
];

/// The groups and permissions of an ACL, beside its owner's.
const fn groups(acl: Acl) -> &'static [(&'static str, &'static str)] {
    match acl {
        Acl::Private => &[],
        Acl::AuthenticatedRead => &[(ANY_KEY, Permission::READ)],
        Acl::PublicRead => &[(ANYONE, Permission::READ)],
        Acl::PublicReadWrite => &[(ANYONE, Permission::READ), (ANYONE, Permission::WRITE)],
    }
}

/// The grants of an ACL for a reply.
pub fn grants(acl: Acl, owner: &str) -> Vec<Grant> {
    let grant = |kind, uri: Option<&str>, id: Option<&str>, permission| {
        let (uri, id) = (uri.map(str::to_owned), id.map(str::to_owned));
        let grantee = Grantee {
            display_name: id.clone(),
            email_address: None,
            id,
            type_: Type::from_static(kind),
            uri,
        };
        Grant { grantee: Some(grantee), permission: Some(Permission::from_static(permission)) }
    };
    let others = groups(acl).iter().map(|(uri, permission)| grant(Type::GROUP, Some(uri), None, permission));
    others.chain([grant(Type::CANONICAL_USER, None, Some(owner), Permission::FULL_CONTROL)]).collect()
}

/// Finds the ACL with these pairs of a grantee and a permission. Owners always have all rights.
fn of_pairs<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>, owners: &[&str]) -> S3Result<Acl> {
    let (own, mut others): (Vec<_>, Vec<_>) = pairs.partition(|(grantee, _)| owners.contains(grantee));
    let limits_owner =
        !own.is_empty() && own.iter().all(|(_, permission)| *permission != Permission::FULL_CONTROL);
    others.sort_unstable();
    others.dedup();
    Acl::ALL.into_iter().find(|acl| groups(*acl) == others && !limits_owner).ok_or_else(|| {
        s3_error!(
            NotImplemented,
            "only the grants of canned ACLs are supported; give other rights by the policy of the bucket"
        )
    })
}

/// The ACL that a request asks for, by a name, by headers with grants, or by the grants of its body.
pub fn of_request(headers: &HeaderMap, body: Option<&[Grant]>, owners: &[&str]) -> S3Result<Option<Acl>> {
    let lists = Vec::from_iter(
        GRANT_HEADERS.iter().filter_map(|(name, permission)| Some((header(headers, name)?, *permission))),
    );
    let acl = match (header(headers, "x-amz-acl").filter(|name| !name.is_empty()), &lists[..], body) {
        (None, [], None) => return Ok(None),
        (Some(name), [], None) => Acl::parse(&name.to_ascii_lowercase()).ok_or_else(|| match name {
            "aws-exec-read" | "log-delivery-write" => {
                s3_error!(NotImplemented, "the ACL {name} is not supported")
            }
            _ => s3_error!(InvalidArgument, "no canned ACL has the name {name:?}"),
        }),
        (None, lists, None) => {
            let grantees = lists.iter().flat_map(|(list, permission)| {
                list.split(',').map(|item| {
                    (item.split_once('=').map_or(item, |(_, id)| id).trim().trim_matches('"'), *permission)
                })
            });
            of_pairs(grantees, owners)
        }
        (None, [], Some(grants)) => {
            let pairs = grants.iter().map(|Grant { grantee, permission }| {
                let grantee =
                    grantee.as_ref().and_then(|grantee| grantee.uri.as_deref().or(grantee.id.as_deref()));
                (grantee.unwrap_or("?"), permission.as_ref().map_or("", Permission::as_str))
            });
            of_pairs(pairs, owners)
        }
        _ => Err(s3_error!(InvalidRequest, "the request has more than one ACL")),
    };
    acl.map(Some)
}

/// The refusal of an ACL in a bucket with the ownership `BucketOwnerEnforced`.
pub fn disabled() -> s3s::S3Error {
    error::custom(
        "AccessControlListNotSupported",
        StatusCode::BAD_REQUEST,
        "the ownership of the bucket allows no ACLs",
    )
}

/// Refuses an ACL that the bucket or the cluster does not allow.
pub async fn admit(gate: &Gate, acl: Acl) -> S3Result {
    gate.require(move |visit, terms| match acl {
        Acl::Private => Ok(()),
        _ if terms.has_no_acls => Err(disabled()),
        _ if visit.is_public_blocked => Err(error::blocked_by_cluster()),
        _ if terms.refuses_public_acls => Err(error::blocked_by_bucket(&visit.bucket)),
        _ => Ok(()),
    })
    .await
}

/// The stored form of an ACL.
pub fn stored(acl: Acl) -> Option<String> {
    (acl != Acl::Private).then(|| acl.name().to_owned())
}
