//! The attributes that a put, a copy or a new upload asks for, after the checks of their rights.

use s3s::S3Result;
use xsan_meta_core::proto::Attributes;
use xsan_s3_rights::Action;

use super::Context;
use crate::access::Subject;
use crate::encryption::{self, ClientKey, Seal};
use crate::{acl, attributes, lock, wire};

/// Returns the attributes of a new object, and its keys if it is sealed. Adds its encryption to the reply.
pub async fn of_request(context: &mut Context<'_>, key: &str) -> S3Result<(Attributes, Option<Seal>)> {
    let (gate, headers, name) = (context.gate(), &context.headers, context.sender.name());
    let mut attributes = attributes::of_request(headers, name)?;
    let acl = acl::of_request(headers, None, &[gate.owner(), name])?.unwrap_or_default();
    attributes.acl = acl::stored(acl).unwrap_or_default();
    (attributes.retention, attributes.has_legal_hold) = lock::of_request(headers)?;
    let (is_asked, client_key) =
        (encryption::is_asked_of_server(headers)?, ClientKey::of_request(headers, encryption::OF_OBJECT)?);
    let wishes = [
        (!attributes.tags.is_empty(), Action::PutObjectTagging),
        (!attributes.acl.is_empty(), Action::PutObjectAcl),
        (attributes.retention.is_some(), Action::PutObjectRetention),
        (attributes.has_legal_hold, Action::PutObjectLegalHold),
    ];
    for (_, action) in wishes.into_iter().filter(|(is_wished, _)| *is_wished) {
        gate.allow(Subject::of_new_object(action, key)).await?;
    }
    if !attributes.acl.is_empty() || client_key.is_some() {
        context.require_level().await?;
        acl::admit(gate, acl).await?;
    }
    if attributes.retention.is_some() || attributes.has_legal_hold {
        lock::require(gate).await?;
    }
    lock::admit(gate, attributes.retention.map(lock::compliance_days)).await?;
    if is_asked {
        context.require_encrypted().await?;
    } else if client_key.is_none() && !context.is_encrypted() {
        gate.require(|_, terms| if terms.wants_encryption { Err(encryption::unavailable()) } else { Ok(()) })
            .await?;
    }
    attributes.sealing = client_key.as_ref().map(ClientKey::new_sealing);
    let seal = unlock(context, Some(&attributes))?;
    Ok((attributes, seal))
}

/// Returns the keys of an object or upload, if it is sealed. Adds its encryption to the reply.
pub fn unlock(context: &mut Context<'_>, attributes: Option<&Attributes>) -> S3Result<Option<Seal>> {
    let client_key = ClientKey::of_request(&context.headers, encryption::OF_OBJECT)?;
    let seal = Seal::open(attributes, client_key.as_ref())?;
    match client_key {
        Some(key) => key.show(&mut context.reply),
        None => show_encryption(context, attributes),
    }
    Ok(seal)
}

/// Reports SSE-S3 for an object that is not sealed, in a bucket on encrypted devices.
pub fn show_encryption(context: &mut Context<'_>, attributes: Option<&Attributes>) {
    if attributes.is_none_or(|all| all.sealing.is_none()) && context.is_encrypted() {
        wire::set(&mut context.reply, encryption::BY_SERVER, encryption::ALGORITHM);
    }
}
