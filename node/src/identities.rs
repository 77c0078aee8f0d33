//! Prepares the file of the devices' identities for a start. Only xsan-node can tell a start from a restart of a process.

use std::path::PathBuf;

use xsan_common::config::{Identities, NodeConfig};

use crate::args::Args;
use crate::error::NodeError;

/// `before` is the node at its last start. `is_restored`: this start has made the data directory from a backup.
pub fn prepare(
    config: &NodeConfig,
    before: Option<&NodeConfig>,
    args: &Args,
    is_restored: bool,
) -> Result<(), NodeError> {
    let data_dir = &config.cluster.data_dir;
    let served = if is_restored { Some(config) } else { before.filter(|before| before.established) };
    // A new node does not take over the file of an earlier one.
    let stored = if before.is_some() { Identities::load(data_dir)? } else { None };
    let mut identities = match (stored.clone(), served) {
        (Some(stored), _) => stored,
        (None, Some(served)) => Identities::expected_by(served)?,
        (None, None) => Identities::default(),
    };
    // These starts are made by hand, so they do not show whether the unit still has `--force-format`.
    if is_restored {
        identities.known.iter_mut().for_each(|known| known.is_spared = true);
        identities.spent = identities.known.iter().map(|known| known.device.path.clone()).collect();
    } else if !args.recover && args.restore.is_none() {
        let named = Vec::from_iter(args.force_format.iter().flat_map(std::path::absolute));
        identities.spent.retain(|path: &PathBuf| named.contains(path));
    }
    for known in identities.known.iter_mut().filter(|known| config.force_format.contains(&known.device.path))
    {
        known.is_spared &= !known.store_ids().any(|id| config.given_up.contains(&id));
    }
    if stored.as_ref() != Some(&identities) {
        identities.save(data_dir)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ordinary_start_without_force_format_lets_that_option_act_again() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut config = NodeConfig { established: true, ..NodeConfig::default() };
        config.cluster.data_dir = directory.path().into();
        let files = config.store_files();
        let start = |args: Args, is_restored: bool| {
            prepare(&config, (!is_restored).then_some(&config), &args, is_restored).expect("it is writable");
            Identities::load(directory.path()).expect("it is valid").expect("it exists")
        };
        let upgraded = start(Args::default(), false);
        assert!(upgraded.at(&files[0]).is_some_and(|known| !known.is_spared), "{upgraded:?}");
        let restored = start(Args::default(), true);
        assert!(restored.known[0].is_spared && restored.spent == files, "{restored:?}");
        assert_eq!(start(Args { recover: true, ..Args::default() }, false), restored);
        assert_eq!(start(Args { force_format: files, ..Args::default() }, false), restored);
        assert_eq!(start(Args::default(), false), Identities { spent: Vec::new(), ..restored });
    }
}
