//! Options that all tools share, the client built from them, and shell completion.

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::{ArgMatches, Args, CommandFactory, Parser};
use xsan_client::{Address, ControlClient, Credentials, Options};
use xsan_common::net::sockets::local_api;
use xsan_protocol::limits::NAME_BYTES_MAX;

use crate::failure::Failure;

/// Where tools without an address look first.
const LOOPBACK: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 8080);
/// No argument of text is longer, not even `POOL/FILE@SNAPSHOT`. The cluster checks the rules of shorter names.
const ARGUMENT_BYTES_MAX: usize = 4 * NAME_BYTES_MAX;
/// Characters of a longer argument that its error shows.
const QUOTE_CHARS: usize = 32;

/// Parses the command line of a tool, and checks the length of its names. Wrong usage ends the process.
pub fn parse<Tool: Parser>() -> (Tool, ArgMatches, Result<(), Failure>) {
    let matches = Tool::command().get_matches();
    let tool = Tool::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let checked = check_lengths(&matches);
    (tool, matches, checked)
}

fn check_lengths(matches: &ArgMatches) -> Result<(), Failure> {
    // Paths and URLs have other types, and may be longer.
    let texts = matches.ids().filter_map(|id| matches.try_get_many::<String>(id.as_str()).ok().flatten());
    if let Some(name) = texts.flatten().find(|text| text.len() > ARGUMENT_BYTES_MAX) {
        return Err(Failure::NameTooLong {
            start: name.chars().take(QUOTE_CHARS).collect(),
            bytes: name.len(),
        });
    }
    matches.subcommand().map_or(Ok(()), |(_, inner)| check_lengths(inner))
}

/// Options that select the cluster and the output format.
#[derive(Clone, Debug, Args)]
pub struct Connection {
    /// Address of any node of the cluster. Separate several addresses with commas. The default port is 8080.
    /// An absolute path names the socket of a node on this host
    /// [default: 127.0.0.1:8080, or the node of this host if nothing listens there]
    #[arg(
        long,
        short,
        global = true,
        env = "XSAN_ADDRESS",
        value_name = "HOST[:PORT]",
        value_delimiter = ',',
        value_parser = address_or_socket
    )]
    pub address: Vec<Address>,
    /// File of a user of a secure cluster, from xsan-cli user create. It also has the addresses of the nodes.
    /// Root on a node needs none
    #[arg(long, global = true, env = "XSAN_CREDENTIALS", value_name = "FILE")]
    pub credentials: Option<PathBuf>,
    /// Seconds to wait for an answer. If no address accepts a connection, the tool waits at most 3 seconds
    #[arg(long, global = true, value_name = "SECONDS", default_value_t = 15,
          value_parser = clap::value_parser!(u64).range(1..=3600))]
    pub timeout: u64,
    /// Print the answer, or the error, as JSON for programs
    #[arg(long, global = true)]
    pub json: bool,
}

/// Only the user may name a socket. An address from a file or from a node never does.
fn address_or_socket(text: &str) -> Result<Address, <Address as FromStr>::Err> {
    if text.starts_with('/') { Ok(Address::of_socket(Path::new(text))) } else { text.parse() }
}

impl Connection {
    pub fn client(&self) -> Result<ControlClient, Failure> {
        let (options, mut addresses) = (self.options(), self.address.clone());
        if self.credentials.is_some() && addresses.iter().any(Address::is_socket) {
            return Err(Failure::CredentialsAtSocket);
        }
        let credentials =
            self.credentials.as_deref().map(Credentials::read).transpose().map_err(Failure::Credentials)?;
        if addresses.is_empty() {
            addresses.extend(
                credentials
                    .iter()
                    .flat_map(|file| &file.addresses)
                    .filter_map(|address| address.parse().ok()),
            );
        }
        if addresses.is_empty() {
            addresses = local_addresses(options.connect_timeout);
        }
        let client = ControlClient::new(addresses, options);
        Ok(match credentials {
            Some(credentials) => client.with_credentials(&credentials),
            None => client.with_local_node(local_api()),
        })
    }

    fn options(&self) -> Options {
        let deadline = Duration::from_secs(self.timeout);
        let defaults = Options::default();
        Options {
            connect_timeout: defaults.connect_timeout.min(deadline),
            // A call that cannot be repeated has one attempt only. The client leaves time for further addresses.
            attempt_timeout: deadline,
            deadline,
            unreachable_deadline: defaults.unreachable_deadline.min(deadline),
        }
    }
}

/// Returns the first local address that listens. The two may belong to different clusters, so a command uses one.
///
/// If none listens, returns both: a node may be starting, and the error names them.
fn local_addresses(wait: Duration) -> Vec<Address> {
    let (loopback, socket) = (SocketAddr::from(LOOPBACK), local_api());
    if TcpStream::connect_timeout(&loopback, wait).is_ok() {
        vec![loopback.into()]
    } else if UnixStream::connect(&socket).is_ok() {
        vec![Address::of_socket(&socket)]
    } else {
        vec![loopback.into(), Address::of_socket(&socket)]
    }
}

/// Returns the completion script of `tool` for a shell. The caller prints it, because a pipe may end early.
pub fn completion<Tool: CommandFactory>(shell: clap_complete::Shell, tool: &str) -> String {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Tool::command(), tool, &mut script);
    String::from_utf8(script).expect("the script contains only names and help texts, which are UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `vm snapshot --timeout 60` gave up after 12 s.
    #[test]
    fn one_attempt_may_take_the_whole_timeout() {
        let options =
            Connection { address: Vec::new(), credentials: None, timeout: 60, json: false }.options();
        assert_eq!(options.attempt_timeout, Duration::from_secs(60));
    }
}
