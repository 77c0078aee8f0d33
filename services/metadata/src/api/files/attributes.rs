//! Extended attributes and ACLs by paths.
//!
//! Source: xattr(7).

use xsan_meta_core::files::{ACCESS_ACL, DEFAULT_ACL};
use xsan_meta_core::proto::{GetAttribute, Inode, ListAttributes, SetAttribute};
use xsan_protocol::error::Code;
use xsan_protocol::files::escape;
use xsan_protocol::proto::{FileAttribute, FileAttributes};

use super::Result;
use super::path::Path;
use super::permissions::READ;

pub async fn get(path: Path) -> Result<FileAttributes> {
    let (inode, mut attributes) = (path.inode().await?, Vec::new());
    for name in path.files.call(ListAttributes { inode: inode.id }).await?.names {
        if name.starts_with(b"user.") && !path.allows(&inode, READ).await?
            || name.starts_with(b"trusted.") && !path.is_root()
        {
            continue;
        }
        match path.files.call(GetAttribute { inode: inode.id, name: name.clone() }).await {
            Err(refusal) if refusal.reason() == Code::AttributeNotFound => {}
            found => attributes.push(FileAttribute { name: name.into(), value: Some(found?.bytes.into()) }),
        }
    }
    Ok(FileAttributes { attributes })
}

/// Refuses a change that the owner of a file may not make.
pub fn check_change(path: &Path, FileAttribute { name, .. }: &FileAttribute) -> Result<()> {
    if name.starts_with(b"user.") || [ACCESS_ACL, DEFAULT_ACL].contains(&&name[..]) {
        Ok(())
    } else if !name.starts_with(b"trusted.") && !name.starts_with(b"security.") {
        let reason = format!(
            "its attribute {} is no ACL, and lies outside user., trusted. and security.",
            escape(name)
        );
        Err(path.because(Code::InvalidArgument, &reason))
    } else if path.is_root() {
        Ok(())
    } else {
        Err(path.deny(&format!("set its attribute {}", escape(name))))
    }
}

/// A removal succeeds also if the attribute is missing, so that it can be repeated.
pub async fn set(path: &Path, inode: Inode, FileAttribute { name, value }: &FileAttribute) -> Result<Inode> {
    if value.is_none() && inode.attribute_bytes == 0 {
        return Ok(inode);
    }
    let set = SetAttribute {
        inode: inode.id,
        name: name.clone().into(),
        value: value.clone().map(Into::into),
        clears_setgid: !path.is_root() && !path.is_member(inode.gid),
        ..SetAttribute::default()
    };
    match path.files.set_attribute(set).await {
        Err(refusal) if refusal.reason() == Code::AttributeNotFound => Ok(inode),
        changed => changed,
    }
}
