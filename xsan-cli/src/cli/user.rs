//! `xsan-cli user`: the users of a secure cluster, and their files of credentials.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Subcommand, ValueEnum};
use xsan_client::view::json;
use xsan_client::view::security::UserView;
use xsan_client::{ControlClient, Credentials};
use xsan_common::logging::output::note;
use xsan_protocol::proto::{self, Rights, Role};
use xsan_protocol::roster::UID_DEFAULT;
use xsan_trust::write_private;

use super::{has_user, require};
use crate::failure::{About, Failure};
use crate::text::{Text, join, table, time};

#[derive(Clone, Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user, and write its credentials to a file
    #[command(after_help = "Examples:\n  xsan-cli user create alice --role operator --out alice.xsan\n  \
        xsan-cli user create web --role tenant --prefix web- --uid 1000 --out web.xsan")]
    Create {
        /// Name of the user
        name: String,
        #[arg(long, ignore_case = true)]
        role: UserRole,
        /// Beginning of the names of a tenant's volumes, buckets and file systems
        #[arg(long, required_if_eq("role", "tenant"))]
        prefix: Option<String>,
        /// Give a new tenant the existing volumes, buckets, file systems, keys and NVMe hosts with its prefix
        #[arg(long, requires = "prefix")]
        hand_over: bool,
        /// Owner for xsan-cli file and the SDK. 0 may use all files [default: 65534 for a tenant, else 0]
        #[arg(long)]
        uid: Option<u32>,
        /// Group of that owner, then its further groups, separated by commas [default: the uid]
        #[arg(long, value_delimiter = ',')]
        gid: Vec<u32>,
        /// New file for the credentials. Keep it secret
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
    /// List users
    #[command(after_help = "Example:\n  xsan-cli user list")]
    List,
    /// Make further credentials for a user: a file, or certificates for QEMU and libnbd
    #[command(
        group = ArgGroup::new("target").required(true).multiple(true),
        after_help = "Examples:\n  xsan-cli user export alice --qemu /etc/pki/xsan\n  \
        xsan-cli user export alice --replace --out alice.xsan"
    )]
    Export {
        /// Name of the user
        name: String,
        /// File for the credentials
        #[arg(long, value_name = "FILE", group = "target")]
        out: Option<PathBuf>,
        /// Directory for ca-cert.pem, client-cert.pem and client-key.pem
        #[arg(long, value_name = "DIR", group = "target")]
        qemu: Option<PathBuf>,
        /// End all earlier credentials of the user, and close their connections
        #[arg(long)]
        replace: bool,
    },
    /// Delete a user with its keys for S3, and close its connections. Its data stays
    ///
    /// The last user of a tenant takes the tenant's NVMe hosts along, and their devices disappear at once.
    #[command(after_help = "Example:\n  xsan-cli user delete alice")]
    Delete {
        /// Name of the user
        name: String,
        /// Do not ask on a terminal if keys for S3 or NVMe hosts are deleted too
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum UserRole {
    /// May do everything
    Operator,
    /// Sees the state of the cluster, changes nothing, and gets no data
    Viewer,
    /// Uses the volumes, buckets and file systems whose names begin with --prefix
    Tenant,
}

impl UserRole {
    /// The rights of the role, with its default owner of files.
    pub fn rights(self, prefix: String) -> Rights {
        let (role, uid) = match self {
            Self::Operator => (Role::Operator, 0),
            Self::Viewer => (Role::Viewer, 0),
            Self::Tenant => (Role::Tenant, UID_DEFAULT),
        };
        Rights { prefix, uid, gid: uid, ..Rights::of(role) }
    }
}

fn with_owner(rights: Rights, uid: Option<u32>, gid: &[u32]) -> Rights {
    let uid = uid.unwrap_or(rights.uid);
    let (gid, groups) = gid.split_first().map_or((uid, Vec::new()), |(own, rest)| (*own, rest.to_vec()));
    Rights { uid, gid, groups, ..rights }
}

/// For `--if-absent`: how a user differs from these options. Warns if the file lacks its credentials.
pub fn differences(command: &UserCommand, present: &serde_json::Value) -> Vec<String> {
    let UserCommand::Create { name, role, prefix, uid, gid, out, .. } = command else { return Vec::new() };
    if !Credentials::read(out).is_ok_and(|credentials| credentials.user == *name) {
        let out = out.display();
        note(format_args!(
            "warning: {out} has no credentials of {name}; xsan-cli user export makes further ones"
        ));
    }
    let own = with_owner(role.rights(String::new()), *uid, gid);
    let (role, prefix) = (own.role().name(), prefix.as_ref().filter(|prefix| !prefix.is_empty()));
    let asked = serde_json::json!({ "role": role, "prefix": prefix, "uid": own.uid, "gid": own.gid, "groups": own.groups });
    super::change::compare(present, &asked)
}

/// The NVMe hosts of a tenant that has no other user.
async fn ending_hosts(client: &ControlClient, name: &str) -> Result<Vec<String>, Failure> {
    let roster = proto::Roster { users: client.list_users().await?.users, ..Default::default() };
    let Some(own) = roster.last_of_tenant(name) else { return Ok(Vec::new()) };
    let hosts = client.list_nvme_hosts().await?.into_iter().filter_map(|status| status.host);
    Ok(hosts.map(|host| host.name).filter(|host| own.covers(host)).collect())
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: UserCommand, as_json: bool) -> Result<String, Failure> {
    let show = |value, text| Ok(if as_json { json(value) } else { text });
    match command {
        UserCommand::Create { name, role, prefix, hand_over, uid, gid, out } => {
            let rights = with_owner(role.rights(prefix.unwrap_or_default()), uid, &gid);
            check_writable(&out, |_| false)?;
            let credentials = client.create_user_with(&name, rights, hand_over).await.about("user", &name)?;
            save_secret(&out, &credentials.to_text())?;
            let out = out.display().to_string();
            show(
                serde_json::json!({ "created": name, "file": out }),
                format!("user {name} created; use it with --credentials {out}"),
            )
        }
        UserCommand::List => {
            let reply = client.list_users().await?;
            let users = Vec::from_iter(reply.users.iter().map(|user| UserView::of(user, &reply.authority)));
            Ok(if as_json { json(users) } else { list(&users) })
        }
        UserCommand::Export { name, out, qemu, replace } => {
            out.as_deref().map_or(Ok(()), |out| {
                check_writable(out, |old| old.is_empty() || Credentials::parse(old).is_some())
            })?;
            if let Some(directory) = &qemu {
                fs::create_dir_all(directory).map_err(unwritable(directory))?;
                check_writable(&directory.join("client-key.pem"), |_| true)?;
            }
            let credentials = client.export_user(&name, replace).await.about("user", &name)?;
            out.as_deref().map_or(Ok(()), |out| save_secret(out, &credentials.to_text()))?;
            qemu.as_deref().map_or(Ok(()), |directory| save_for_qemu(directory, &credentials))?;
            let places = Vec::from_iter(out.iter().chain(&qemu).map(|path| path.display().to_string()));
            let earlier = if replace { "; all earlier ones have ended" } else { "" };
            let text = format!("user {name} has new credentials in {}{earlier}", places.join(" and "));
            show(serde_json::json!({ "exported": name, "files": places }), text)
        }
        UserCommand::Delete { name, yes } => {
            if has_user(yes) {
                let keys = client.list_keys().await.about("user", &name)?;
                let keys = join(keys.iter().filter(|key| key.user == name).map(|key| &key.name));
                if !keys.is_empty() {
                    require(&format!("Delete user {name} and its keys for S3: {keys}?"))?;
                }
                let hosts = join(ending_hosts(client, &name).await?);
                if !hosts.is_empty() {
                    require(&format!(
                        "Delete user {name}, and take all volumes from its NVMe hosts {hosts}?"
                    ))?;
                }
            }
            let proto::DeleteUserReply { access_keys, silent_nodes, nvme_hosts } =
                client.delete_user(&name).await.about("user", &name)?;
            let mut text = format!("user {name} deleted");
            if !access_keys.is_empty() {
                text += &format!(", with its keys for S3: {}", join(&access_keys));
            }
            if !nvme_hosts.is_empty() {
                text += &format!(", with its NVMe hosts: {}", join(&nvme_hosts));
            }
            for node in &silent_nodes {
                text += &format!(
                    "\nnote: node {node} does not answer; it refuses the user once it reaches the cluster"
                );
            }
            show(
                serde_json::json!({ "deleted": name, "access_keys": access_keys, "nvme_hosts": nvme_hosts, "silent_nodes": silent_nodes }),
                text,
            )
        }
    }
}

/// A longer file has no credentials and no token.
const SECRET_BYTES_MAX: u64 = 1 << 20;

fn unwritable(path: &Path) -> impl Fn(io::Error) -> Failure {
    |source| Failure::Secret { path: path.display().to_string(), source }
}

/// The secret exists only in this process, so its file is tried before the cluster changes.
///
/// `may_replace` gets the content of a file that exists.
pub fn check_writable(file: &Path, may_replace: fn(&[u8]) -> bool) -> Result<(), Failure> {
    let is_replaceable =
        |bytes| bytes <= SECRET_BYTES_MAX && fs::read(file).is_ok_and(|old| may_replace(&old));
    let problem = match fs::symlink_metadata(file) {
        Ok(present) if !present.is_file() => io::Error::other("it is not a regular file"),
        Ok(present) if !is_replaceable(present.len()) => {
            io::Error::new(io::ErrorKind::AlreadyExists, "it exists already")
        }
        _ => {
            let directory = xsan_transfer::partial::parent(file);
            return tempfile::tempfile_in(directory).map(drop).map_err(unwritable(file));
        }
    };
    Err(unwritable(file)(problem))
}

/// Writes a file that only its owner can read.
pub fn save_secret(file: &Path, text: &str) -> Result<(), Failure> {
    write_private(file, text.as_bytes()).map_err(unwritable(file))
}

fn save_for_qemu(directory: &Path, credentials: &Credentials) -> Result<(), Failure> {
    for (name, text) in credentials.qemu_files() {
        let file = directory.join(name);
        save_secret(&file, &text)?;
        if name.ends_with("-cert.pem") {
            fs::set_permissions(&file, Permissions::from_mode(0o644)).map_err(unwritable(&file))?;
        }
    }
    Ok(())
}

fn list(users: &[UserView]) -> String {
    if users.is_empty() {
        return String::from("no users");
    }
    let row = |user: &UserView| {
        let outdated = if user.outdated_count == 0 {
            String::new()
        } else {
            format!(" ({} outdated)", user.outdated_count)
        };
        vec![
            user.name.to_owned(),
            user.role.to_owned(),
            user.prefix.clone().unwrap_or_else(|| "-".to_owned()),
            format!("{}:{}", user.uid, user.gid),
            format!("{}{outdated}", user.credential_count),
            time(user.created_unix_ms),
        ]
    };
    let columns =
        [Text("USER"), Text("ROLE"), Text("PREFIX"), Text("UID:GID"), Text("CREDENTIALS"), Text("CREATED")];
    table(&columns, users.iter().map(row))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A token and credentials replaced the file of `cluster backup`.
    #[test]
    fn a_secret_replaces_only_one_of_its_kind() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        fs::write(&file, "other").expect("writable");
        assert!(check_writable(file.path(), |old| old == b"other").is_ok());
        let refusal = check_writable(file.path(), <[u8]>::is_empty).expect_err("it has other content");
        assert_eq!(refusal.code(), xsan_protocol::error::Code::AlreadyExists);
    }
}
