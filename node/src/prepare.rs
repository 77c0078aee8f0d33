//! Prepares the start of a node from the command line, the configuration file and the data directory.
//!
//! All checks come before the first change.
//!
//! Invariants
//! - A configuration file of another node is refused, unless options replace the contradicting fields.
//! - If a check fails, the data directory is unchanged, and the cluster has received no request.
//! - The node stores its instance number before it asks to join.
//!   The number stays in the data directory unless the cluster surely refused the node.
//!   After a lost answer, the cluster therefore recognises the same node.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use xsan_client::{ClientError, Options};
use xsan_common::config::{Cluster, ConfigError, DEFAULT_FILE, FieldError, NodeConfig, Startup};
use xsan_common::host::random;
use xsan_protocol::ids::NodeId;
use xsan_trust::Directory;

use super::args::Args;
use super::data_dir::DataDir;
use super::entry::Entry;
use super::error::NodeError;
use super::{leave, ports, recover};

/// Number of the first node of a cluster. The cluster assigns the numbers of all other nodes.
const FOUNDER: NodeId = NodeId(1);

/// A node that is ready to start: it has an identity, a stored configuration and a locked data directory.
pub struct Prepared {
    pub config: NodeConfig,
    /// The lock on the data directory. It is held until the process ends.
    pub data_dir: DataDir,
}

/// The configuration to start with.
pub struct Plan {
    pub config: NodeConfig,
    /// Whether the data directory does not contain the node yet.
    pub is_first_start: bool,
    /// Warnings for the log. They arise before logging starts.
    pub warnings: Vec<String>,
    pub entry: Entry,
}

/// Decides what to start. It reads the disk but changes nothing.
pub fn plan(args: &Args, default_file: &Path) -> Result<Plan, NodeError> {
    let named = args.config.as_deref().map(absolute).transpose()?;
    // This file is for a new node, and for finding the data directory. `later_start` chooses its file itself.
    let file = named.clone().or_else(|| Some(default_file.to_owned()).filter(|file| file.exists()));
    let data_dir = match (&args.data_dir, &file) {
        (Some(data_dir), _) => absolute(data_dir)?,
        (None, Some(file)) => NodeConfig::read_file(file)?.cluster.data_dir,
        (None, None) => NodeConfig::default().cluster.data_dir,
    };
    let exists = NodeConfig::exists(&data_dir)
        .map_err(|source| NodeError::DataDir { data_dir: data_dir.clone(), source })?;
    let founds_or_joins = args.init_cluster || args.join_cluster;
    let restores = args.restore.is_some() && !recover::has_log(&data_dir);
    let mut plan = if founds_or_joins && !exists || restores {
        first_start(args, file.as_deref(), data_dir)?
    } else {
        let remembered = NodeConfig::load(&data_dir)?;
        if let Some(backup) = &args.restore
            && recover::read_backup(backup)?.founding != remembered.founding
        {
            let Cluster { node_id: node, cluster_id: cluster, .. } = remembered.cluster;
            return Err(NodeError::Exists { data_dir, node, cluster });
        }
        // A node that has left has no keys any more. Each start reports that it has left.
        if founds_or_joins && !leave::has_left(&data_dir) {
            check_repeated_start(args, named.as_deref(), &remembered)?;
        }
        later_start(args, named, default_file, remembered)?
    };
    plan.config.validate().map_err(|source| invalid(&plan.config, source))?;
    if let Some(file) = plan.config.config_file.as_deref().filter(|file| file.exists()) {
        plan.warnings.extend(NodeConfig::file_warnings(file)?);
    }
    Ok(plan)
}

/// Returns an error for a wrong field. It names the file and line if the value comes from a file.
fn invalid(config: &NodeConfig, source: FieldError) -> NodeError {
    match (&config.config_file, config.line_of(&source.field)) {
        (Some(file), Some(line)) => {
            ConfigError::Field { file: file.clone(), line: Some(line), source }.into()
        }
        _ => NodeError::Field { source },
    }
}

/// Plans the first start of a node.
fn first_start(args: &Args, file: Option<&Path>, data_dir: PathBuf) -> Result<Plan, NodeError> {
    let mut config = file.map(NodeConfig::read_file).transpose()?.unwrap_or_default();
    config.cluster.data_dir = data_dir;
    apply_options(args, &mut config)?;
    if let Some(backup) = &args.restore {
        recover::identify(&mut config, backup, args)?;
    }
    if let Some(file) = file {
        let read = NodeConfig::read_file_over(file, config.cluster.clone())?;
        let overridden = differences(&read.cluster, &config.cluster);
        config.overridden = overridden.into_iter().map(|difference| difference.field.into()).collect();
    }
    Ok(Plan { entry: Entry::of(args, &config)?, config, is_first_start: true, warnings: Vec::new() })
}

/// Replaces values of the configuration file by options.
fn apply_options(args: &Args, config: &mut NodeConfig) -> Result<(), NodeError> {
    let cluster = &mut config.cluster;
    let args = args.clone();
    cluster.cluster_id = args.cluster_id.unwrap_or_else(|| cluster.cluster_id.clone());
    cluster.node_id = args.node_id.unwrap_or_else(|| cluster.node_id.clone());
    cluster.bind_ip = args.bind_ip.unwrap_or(cluster.bind_ip);
    cluster.client_ips = args.client_ip.unwrap_or_else(|| cluster.client_ips.clone());
    cluster.bind_port = args.bind_port.unwrap_or(cluster.bind_port);
    cluster.failure_domain = args.failure_domain.unwrap_or_else(|| cluster.failure_domain.clone());
    config.startup = match args.join_address {
        Some(address) => Startup::Join { address },
        None => Startup::Init,
    };
    config.force_format = args.force_format.iter().map(|path| absolute(path)).collect::<Result<_, _>>()?;
    config.given_up = args.give_up_store;
    Ok(())
}

/// Checks that `--init-cluster` or `--join-cluster` names the node that the directory has.
fn check_repeated_start(args: &Args, named: Option<&Path>, remembered: &NodeConfig) -> Result<(), NodeError> {
    let cluster = &remembered.cluster;
    let (data_dir, is_member) = (cluster.data_dir.clone(), remembered.numeric_id != NodeId(0));
    let file = named.map(|file| NodeConfig::read_file_over(file, cluster.clone())).transpose()?;
    let mut wanted = file.unwrap_or_else(|| remembered.clone());
    apply_options(args, &mut wanted)?;
    // A join with an unknown result must be finished. A founder with --peers may have begun one.
    let has_same_way = args.init_cluster == (remembered.startup == Startup::Init);
    let is_same =
        (&wanted.cluster.cluster_id, &wanted.cluster.node_id) == (&cluster.cluster_id, &cluster.node_id);
    if !is_same || !(has_same_way || remembered.established || !args.peers.is_empty()) {
        return Err(NodeError::Exists {
            data_dir,
            node: cluster.node_id.clone(),
            cluster: cluster.cluster_id.clone(),
        });
    }
    let wants_secure = args.secure || args.join_cluster && args.token_file.is_some();
    if wants_secure && is_member && !Directory::of(&data_dir).path().exists() {
        return Err(NodeError::FoundedOpen { data_dir });
    }
    Ok(())
}

/// Plans a later start. The identity comes from the data directory, and the settings from the file.
fn later_start(
    args: &Args,
    named: Option<PathBuf>,
    default_file: &Path,
    remembered: NodeConfig,
) -> Result<Plan, NodeError> {
    let mut warnings = Vec::new();
    let mut config = match (named, &remembered.config_file) {
        (Some(file), _) => reread(args, &file, &remembered, &mut warnings)?,
        (None, Some(file)) if file.exists() => reread(args, file, &remembered, &mut warnings)?,
        (None, Some(file)) => {
            warnings
                .push(format!("{} is missing; the node uses the settings of its last start", file.display()));
            remembered.clone()
        }
        (None, None) if default_file.exists() => {
            read_default_file(args, default_file, &remembered, &mut warnings)?
        }
        (None, None) => remembered.clone(),
    };
    // Releases before 0.6.0 have saved a count that no file named.
    if config.config_file.is_none() && config.storage.default_replica_count == 2 {
        config.storage.default_replica_count = 0;
    }
    let cluster = &remembered.cluster;
    config.cluster = Cluster { client_ips: config.cluster.client_ips, ..cluster.clone() };
    config.startup = match args.join_address {
        // If a join was not answered, the next start may ask another member.
        Some(address) if remembered.numeric_id == NodeId(0) => Startup::Join { address },
        _ => remembered.startup,
    };
    config.numeric_id = remembered.numeric_id;
    config.instance = remembered.instance;
    config.founding = remembered.founding;
    config.founding_of_stores = remembered.founding_of_stores;
    config.established = remembered.established;
    let mut wanted = config.clone();
    apply_options(args, &mut wanted)?;
    config.force_format = std::mem::take(&mut wanted.force_format);
    config.given_up = std::mem::take(&mut wanted.given_up);
    // A container repeats the options of its first start for ever.
    if (args.init_cluster || args.join_cluster) && remembered.established && !config.force_format.is_empty() {
        config.force_format.clear();
        warnings.push("--force-format is ignored, because this start repeats the first one; to format a device again, leave out --init-cluster and --join-cluster".to_owned());
    }
    for difference in differences(&wanted.cluster, cluster) {
        let Difference { field, wanted, actual } = &difference;
        if !ADDRESS.contains(field) {
            return Err(NodeError::Field { source: difference.contradiction() });
        }
        warnings.push(format!(
            "an option asks to change {field} from {actual} to {wanted}; \
            afterwards, send SIGUSR2 to xsan-pool and mount the file systems of this host again"
        ));
        if !config.overridden.iter().any(|other| other == field) {
            config.overridden.push((*field).into());
        }
    }
    (config.cluster.bind_ip, config.cluster.bind_port) = (wanted.cluster.bind_ip, wanted.cluster.bind_port);
    config.cluster.client_ips = wanted.cluster.client_ips;
    Ok(Plan { entry: Entry::of(args, &config)?, config, is_first_start: false, warnings })
}

/// Reads the node's configuration file again.
///
/// It may contradict the data directory only in fields that options replace, now or at an earlier start.
fn reread(
    args: &Args,
    file: &Path,
    remembered: &NodeConfig,
    warnings: &mut Vec<String>,
) -> Result<NodeConfig, NodeError> {
    let mut config = NodeConfig::read_file_over(file, remembered.cluster.clone())?;
    let is_remembered = remembered.config_file.as_deref() == Some(file);
    for difference in differences(&config.cluster, &remembered.cluster) {
        let Difference { field, wanted, actual } = &difference;
        let was_overridden = is_remembered && remembered.overridden.iter().any(|other| other == field);
        if was_overridden || is_set_by_option(args, field) {
            config.overridden.push((*field).into());
        } else if IDENTITY.contains(field) {
            return Err(invalid(&config, difference.contradiction()));
        } else {
            let way = if ADDRESS.contains(field) {
                "; only --bind-ip and --bind-port change its address"
            } else {
                ""
            };
            warnings.push(format!("{field} is {wanted:?} in the file, but the node keeps {actual:?}{way}"));
        }
    }
    Ok(config)
}

/// Reads the default file for a node that was started without a file. It ignores the file of another node.
fn read_default_file(
    args: &Args,
    default_file: &Path,
    remembered: &NodeConfig,
    warnings: &mut Vec<String>,
) -> Result<NodeConfig, NodeError> {
    let read = NodeConfig::read_file_over(default_file, remembered.cluster.clone())?;
    let differences = differences(&read.cluster, &remembered.cluster);
    let Some(other) = differences.iter().find(|difference| IDENTITY.contains(&difference.field)) else {
        return reread(args, default_file, remembered, warnings);
    };
    warnings.push(format!(
        "{} is ignored: its {} {:?} belongs to another node",
        default_file.display(),
        other.field,
        other.wanted
    ));
    Ok(remembered.clone())
}

/// The fields that identify the node of a configuration file.
const IDENTITY: [&str; 3] = ["cluster.cluster_id", "cluster.node_id", "cluster.data_dir"];

/// The fields that an option may change at a later start. Releases before 0.3.0 ignored them in a file, so that stays.
const ADDRESS: [&str; 2] = ["cluster.bind_ip", "cluster.bind_port"];

/// A field for which a file or an option contradicts the data directory.
struct Difference {
    field: &'static str,
    wanted: String,
    actual: String,
}

impl Difference {
    fn contradiction(&self) -> FieldError {
        let Self { field, wanted, actual } = self;
        let problem = format!("{wanted:?} contradicts the data directory, whose node has {actual:?}");
        FieldError { field: (*field).into(), problem }
    }
}

fn differences(wanted: &Cluster, actual: &Cluster) -> Vec<Difference> {
    // A directory can have several names, for example through symbolic links.
    let resolved = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.into()).display().to_string();
    let fields = [
        ("cluster.cluster_id", wanted.cluster_id.clone(), actual.cluster_id.clone()),
        ("cluster.node_id", wanted.node_id.clone(), actual.node_id.clone()),
        ("cluster.data_dir", resolved(&wanted.data_dir), resolved(&actual.data_dir)),
        ("cluster.bind_ip", wanted.bind_ip.to_string(), actual.bind_ip.to_string()),
        ("cluster.bind_port", wanted.bind_port.to_string(), actual.bind_port.to_string()),
        ("cluster.failure_domain", wanted.failure_domain.clone(), actual.failure_domain.clone()),
    ];
    let differing = fields.into_iter().filter(|(_, wanted, actual)| wanted != actual);
    differing.map(|(field, wanted, actual)| Difference { field, wanted, actual }).collect()
}

/// Whether an option sets `field`, so that the value of the file is ignored.
fn is_set_by_option(args: &Args, field: &str) -> bool {
    match field {
        "cluster.cluster_id" => args.cluster_id.is_some(),
        "cluster.node_id" => args.node_id.is_some(),
        // Without --config, --data-dir only locates the node. It does not replace the value of a file.
        "cluster.data_dir" => args.data_dir.is_some() && args.config.is_some(),
        "cluster.bind_ip" => args.bind_ip.is_some(),
        "cluster.bind_port" => args.bind_port.is_some(),
        "cluster.failure_domain" => args.failure_domain.is_some(),
        _ => false,
    }
}

/// Checks the host, locks the data directory, joins the cluster if necessary, and saves the node.
pub async fn carry_out(plan: Plan) -> Result<Prepared, NodeError> {
    carry_out_with(plan, Options::default()).await
}

async fn carry_out_with(plan: Plan, options: Options) -> Result<Prepared, NodeError> {
    let Plan { mut config, mut entry, is_first_start, .. } = plan;
    // At a later start, a device may have failed. The node then serves with the others.
    if is_first_start {
        devices_exist(&config)?;
    }
    // The lock comes first. A second process in this directory must not report the ports of the first one.
    let data_dir = DataDir::take(&config)?;
    let wait_max = if is_first_start { Duration::ZERO } else { ports::RESTART_WAIT };
    let mut checked = ports::check(&config, wait_max).await;
    if checked.is_ok() && config.numeric_id == NodeId(0) {
        checked = entry.meet_peers(&mut config).await;
    }
    if let Err(error) = checked {
        if is_first_start {
            data_dir.restore();
        }
        return Err(error);
    }
    if config.numeric_id == NodeId(0) {
        match assign_identity(&mut config, &entry, is_first_start, options).await {
            Ok(()) => {}
            Err(error) => {
                // The cluster may have accepted the node. The next attempt must then use the same instance.
                if is_first_start
                    && !error.may_have_joined()
                    && Directory::of(&config.cluster.data_dir).remove().is_ok()
                    && config.remove().is_ok()
                {
                    data_dir.restore();
                }
                return Err(error);
            }
        }
    }
    config.save()?;
    Ok(Prepared { config, data_dir })
}

/// Gets the node's number and the cluster's random number. The first node chooses them itself.
///
/// The instance number is stored durably before the node asks to join.
async fn assign_identity(
    config: &mut NodeConfig,
    entry: &Entry,
    is_first_start: bool,
    options: Options,
) -> Result<(), NodeError> {
    if is_first_start {
        let keys = Directory::of(&config.cluster.data_dir);
        keys.remove().map_err(|source| NodeError::DataDir { data_dir: keys.path().into(), source })?;
        config.instance = random::number();
        config.save()?;
    }
    (config.numeric_id, config.founding) = match config.startup {
        Startup::Init => {
            entry.found(config, FOUNDER.0)?;
            (FOUNDER, random::number())
        }
        Startup::Join { address } => {
            let reply = entry.join(config, address, options).await?;
            if reply.node_id == 0 {
                let source =
                    ClientError::NotXsan { address: address.into(), reason: "it returned node id 0".into() };
                let (node, cluster) = (config.cluster.node_id.clone(), config.cluster.cluster_id.clone());
                return Err(NodeError::Join { node, cluster, source });
            }
            config.founding_of_stores = reply.founding_of_stores;
            (NodeId(reply.node_id), reply.founding)
        }
    };
    Ok(())
}

fn devices_exist(config: &NodeConfig) -> Result<(), NodeError> {
    for device in &config.storage.devices {
        let fails = |source| NodeError::Device { path: device.path.clone(), source };
        let kind = fs::metadata(&device.path).map_err(fails)?.file_type();
        if !kind.is_block_device() && !kind.is_file() {
            return Err(fails(io::Error::other("is neither a block device nor a file")));
        }
    }
    Ok(())
}

fn absolute(path: &Path) -> Result<PathBuf, NodeError> {
    std::path::absolute(path).map_err(NodeError::System)
}

/// Returns the configuration file that `plan` reads if none is named.
pub fn default_file() -> &'static Path {
    Path::new(DEFAULT_FILE)
}

#[cfg(test)]
mod tests;
