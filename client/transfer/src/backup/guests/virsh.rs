//! Runs `virsh` with the rights of this process. A definition can name any file of its host.

use std::io::Write;
use std::process::{Command, Stdio};

use xsan_protocol::error::Code;

use super::refusal;
use crate::error::TransferError;
use crate::job::unblocked;

/// The address of the libvirt of this host.
pub fn libvirt_uri() -> String {
    // For other users than root, libvirt would start a daemon of their own.
    std::env::var("LIBVIRT_DEFAULT_URI").unwrap_or_else(|_| "qemu:///system".to_owned())
}

/// The libvirt of this host.
pub struct Virsh<'a> {
    pub uri: &'a str,
    /// Errors name it.
    pub guest: &'a str,
}

impl Virsh<'_> {
    pub async fn run(&self, arguments: &[&str]) -> Result<String, TransferError> {
        self.run_with(arguments, String::new()).await
    }

    async fn run_with(&self, arguments: &[&str], input: String) -> Result<String, TransferError> {
        let mut command = Command::new("virsh");
        command.args(["--connect", self.uri]).args(arguments);
        let run = move || {
            let mut child =
                command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
            // If it has ended already, its message has the reason.
            let _ = child.stdin.take().expect("it is piped").write_all(input.as_bytes());
            child.wait_with_output()
        };
        let reason = match unblocked(run).await {
            Ok(output) if output.status.success() => {
                return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
            }
            Ok(output) => {
                String::from_utf8_lossy(&output.stderr).replace("error: ", "").trim().replace('\n', "; ")
            }
            Err(error) => format!("{error}; run the command on a host with libvirt"),
        };
        Err(refusal(Code::LibvirtFailed, self.guest, format!("virsh {}: {reason}", arguments[0])))
    }

    /// Whether a guest has this `--name` or `--uuid`.
    pub async fn has(&self, field: &str, value: &str) -> Result<bool, TransferError> {
        Ok(self.run(&["list", "--all", field]).await?.lines().any(|line| line.trim() == value))
    }

    /// The directory of a pool, if it is active.
    pub async fn directory_of(&self, pool: &str) -> Result<Option<String>, TransferError> {
        if self.run(&["pool-list", "--name"]).await?.lines().all(|line| line.trim() != pool) {
            return Ok(None);
        }
        let xml = self.run(&["pool-dumpxml", "--pool", pool]).await?;
        let document = roxmltree::Document::parse(&xml).ok();
        let path = document.iter().flat_map(|all| all.descendants()).find(|one| one.has_tag_name("path"));
        Ok(path.and_then(|path| path.text()).map(str::to_owned))
    }

    pub async fn define(&self, xml: &str) -> Result<(), TransferError> {
        self.run_with(&["define", "--file", "/proc/self/fd/0"], xml.to_owned()).await.map(drop)
    }
}
