//! The way of a new node into a cluster: it founds one, or joins with a token or an approval.
//!
//! Invariants
//! - With a token, the node joins no other cluster than that of the token.
//! - Without `--open`, the node neither founds nor joins an open cluster.
//! - The node's key is durable before the cluster sees it, so a join can be repeated.

use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use xsan_client::{Address, ClientError, ControlClient, Options, Refusal};
use xsan_common::config::{NodeConfig, Startup};
use xsan_common::logging::output;
use xsan_common::net::sockets::local_api;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{JoinReply, JoinRequest, NodeKey, Roster, Stage};
use xsan_protocol::roster::approval_code;
use xsan_protocol::wire::header::{VERSION, VERSION_MIN};
use xsan_rpc::Dialer;
use xsan_trust::token::Token;
use xsan_trust::{Directory, Key, certificates};

use crate::args::Args;
use crate::error::NodeError;
use crate::peers;

const TOKEN_FILE_BYTES_MAX: u64 = 64 * 1024;
const LOCAL_TOKEN_LIFETIME: Duration = Duration::from_secs(60);
const APPROVAL_INTERVAL: Duration = Duration::from_secs(1);

/// The options of the command line about the way into the cluster.
pub struct Entry {
    /// The addresses of `--peers`, as `HOST:PORT`.
    pub peers: Vec<String>,
    founds: bool,
    /// The node joins, and no option names a member.
    discovers: bool,
    accepts_open: bool,
    trusts_network: bool,
    token: Option<Token>,
    /// The file in which the token will appear once a peer has founded the cluster.
    later_token_file: Option<PathBuf>,
}

/// A roster that admits no caller.
fn closed() -> Roster {
    Roster { stage: Stage::Secure.into(), ..Roster::default() }
}

fn read_token(path: &Path) -> Result<Token, NodeError> {
    let mut bytes = Vec::new();
    let read = match path == Path::new("-") {
        true => io::stdin().take(TOKEN_FILE_BYTES_MAX).read_to_end(&mut bytes),
        false => {
            std::fs::File::open(path).and_then(|file| file.take(TOKEN_FILE_BYTES_MAX).read_to_end(&mut bytes))
        }
    };
    read.map_err(|source| NodeError::TokenFile { source: Some(source) })?;
    // A file in UTF-16 has a zero byte beside each character.
    bytes.retain(|byte| *byte != 0);
    Token::find(&String::from_utf8_lossy(&bytes)).ok_or(NodeError::TokenFile { source: None })
}

impl Entry {
    /// A member needs no token, so its file may be missing by now.
    pub fn of(args: &Args, config: &NodeConfig) -> Result<Self, NodeError> {
        let file = args.token_file.clone().filter(|_| config.numeric_id.0 == 0);
        let comes_later = |file: &PathBuf| !args.peers.is_empty() && file != Path::new("-");
        Ok(Self {
            peers: args.peers.iter().map(|peer| peer.with_port(config.cluster.bind_port)).collect(),
            founds: !args.join_cluster && config.startup == Startup::Init,
            discovers: args.join_cluster && args.join_address.is_none() && args.peers.is_empty(),
            accepts_open: args.open,
            trusts_network: args.trusted_network,
            token: file
                .as_ref()
                .filter(|file| !comes_later(file))
                .map(|file| read_token(file))
                .transpose()?,
            later_token_file: file.filter(comes_later),
        })
    }

    /// With `--peers`, waits until the node can found or join its cluster, and notes which in `config`.
    /// A node that joins without any address listens for a member.
    pub async fn meet_peers(&mut self, config: &mut NodeConfig) -> Result<(), NodeError> {
        if self.discovers {
            config.startup = Startup::Join { address: super::discovery::find_member(&config.cluster).await? };
            return config.validate().map_err(|source| NodeError::Field { source });
        }
        if self.peers.is_empty() {
            return Ok(());
        }
        let Some(address) = peers::meet(&config.cluster, &self.peers, self.founds).await? else {
            return Ok(());
        };
        if self.founds {
            tracing::warn!(member = %address, "the cluster exists already, so this node joins it instead of founding it");
        }
        config.startup = Startup::Join { address };
        if let Some(file) = &self.later_token_file {
            let is_missing = || match std::fs::metadata(file) {
                Ok(found) => found.is_file() && found.len() == 0,
                Err(error) => error.kind() == io::ErrorKind::NotFound,
            };
            if is_missing() {
                tracing::info!("the node waits for a token in the file of --token-file");
            }
            while is_missing() {
                tokio::time::sleep(APPROVAL_INTERVAL).await;
            }
            self.token = Some(read_token(file)?);
        }
        config.validate().map_err(|source| NodeError::Field { source })
    }

    /// Makes the keys of a founder with the number `node`, if its cluster is to be secure.
    pub fn found(&self, config: &NodeConfig, node: u32) -> Result<(), NodeError> {
        let (cluster, directory) = (&config.cluster, Directory::of(&config.cluster.data_dir));
        if self.accepts_open {
            output::note(
                "note: the cluster is open: anyone who reaches its ports can read and delete everything; run xsan-cli cluster secure",
            );
            return Ok(());
        }
        let (key, signer) = (Key::generate(), Key::generate());
        let (name, address) = (cluster.node_id.clone(), cluster.bind_ip.to_string());
        let roster = Roster {
            trusts_network: self.trusts_network,
            authority: Some(certificates::authority(&signer, None, SystemTime::now())),
            nodes: vec![NodeKey {
                node,
                name,
                address,
                control_port: cluster.bind_port.into(),
                key: key.fingerprint(),
            }],
            ..closed()
        };
        directory
            .remove()
            .and_then(|()| directory.create(&key, &roster, Some(&signer)))
            .map_err(failed(config))
    }

    /// Joins the cluster of the node at `address`. Without a token, it waits for its approval by a secure cluster.
    pub async fn join(
        &self,
        config: &NodeConfig,
        address: SocketAddr,
        options: Options,
    ) -> Result<JoinReply, NodeError> {
        let (client, directory) =
            (ControlClient::new(vec![address.into()], options), Directory::of(&config.cluster.data_dir));
        let refused = |source| refusal(config, source);
        if self.accepts_open && !directory.exists().map_err(failed(config))? {
            match client.join(request(config, "")).await {
                Err(error) if error.code() == Code::CredentialsNeeded => {}
                result => return result.map_err(refused),
            }
        }
        let authority = match client.authority().await {
            Err(ClientError::NotXsan { .. }) => Vec::new(),
            result => result.map_err(refused)?,
        };
        let own = |code: Code, message: &str| {
            let (number, message) = (code.number(), message.to_owned());
            refused(ClientError::Refused(Refusal {
                number,
                object: String::new(),
                message,
                uncertain: false,
            }))
        };
        let open = if self.token.is_some() { Code::ClusterOpen } else { Code::OpenNotChosen };
        let fingerprint = certificates::key_of(&authority).ok_or_else(|| own(open, "it is not secure"))?;
        if self.token.as_ref().is_some_and(|token| token.authority != fingerprint) {
            return Err(own(
                Code::TokenInvalid,
                "the token is of another cluster, or older than its last rotation",
            ));
        }
        if !directory.exists().map_err(failed(config))? {
            directory.create(&Key::generate(), &closed(), None).map_err(failed(config))?;
        }
        let key = directory.node_key().map_err(failed(config))?;
        let dialer = Dialer::with_key(&key, None, &authority)
            .ok_or_else(|| own(Code::FrameInvalid, "its authority is malformed"))?;
        let client = client.with_dialer(dialer);
        let (mut is_told, mut local) = (false, None);
        let reply = loop {
            // A founder that has just started opens its socket after its port.
            if self.token.is_none() && local.is_none() {
                local = local_token(&authority).await;
            }
            let secret = self.token.as_ref().or(local.as_ref()).map_or("", |token| &token.secret);
            match client.join(request(config, secret)).await {
                Err(error) if error.code() == Code::ApprovalNeeded => {
                    if !std::mem::replace(&mut is_told, true) {
                        ask_for_approval(&config.cluster.node_id, &key.fingerprint(), &fingerprint);
                    }
                    tokio::time::sleep(APPROVAL_INTERVAL).await;
                }
                result => break result.map_err(refused)?,
            }
        };
        let roster =
            reply.roster.as_ref().ok_or_else(|| own(Code::FrameInvalid, "its answer has no roster"))?;
        directory.save_roster(roster).map_err(failed(config))?;
        Ok(reply)
    }
}

/// Asks the node on this host for a token, if its cluster has this authority. That node admits only its operators.
async fn local_token(authority: &[u8]) -> Option<Token> {
    let options = Options { unreachable_deadline: Duration::ZERO, ..Options::default() };
    let client = ControlClient::new(vec![Address::of_socket(&local_api())], options);
    client.authority().await.ok().filter(|own| own == authority)?;
    Token::find(&client.create_token(LOCAL_TOKEN_LIFETIME).await.ok()?.token)
}

fn ask_for_approval(name: &str, key: &str, authority: &str) {
    output::notes(format_args!(
        "node {name} waits for its approval. Answer the question of the first node, or run this on any node, and compare the code:\n  \
         xsan-cli node approve {name}\nCode       {}\nNode       {key}\nAuthority  {authority}",
        approval_code(key, authority)
    ));
}

fn failed(config: &NodeConfig) -> impl Fn(io::Error) -> NodeError {
    |source| NodeError::DataDir {
        data_dir: Directory::of(&config.cluster.data_dir).path().to_owned(),
        source,
    }
}

fn refusal(config: &NodeConfig, source: ClientError) -> NodeError {
    if source.code() == Code::Unreachable && !source.is_uncertain() {
        return NodeError::JoinDead { source };
    }
    NodeError::Join {
        node: config.cluster.node_id.clone(),
        cluster: config.cluster.cluster_id.clone(),
        source,
    }
}

fn request(config: &NodeConfig, secret: &str) -> JoinRequest {
    let cluster = &config.cluster;
    JoinRequest {
        cluster_id: cluster.cluster_id.clone(),
        name: cluster.node_id.clone(),
        address: cluster.bind_ip.to_string(),
        control_port: u32::from(cluster.bind_port),
        failure_domain: cluster.failure_domain.clone(),
        version_min: u32::from(VERSION_MIN),
        version_max: u32::from(VERSION),
        instance: config.instance,
        feature_level: FeatureLevel::HIGHEST.to_message(),
        secret: secret.to_owned(),
    }
}
