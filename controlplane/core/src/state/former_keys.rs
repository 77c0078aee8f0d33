//! Keeps the names of the last deleted users and access keys, so that the audit can say who still tries them.

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::proto::FormerKey;

use super::roster::Edit;
use super::{ClusterState, Touched};

const KEPT_MAX: usize = 256;

fn remember(former: &mut Vec<FormerKey>, ended: Vec<FormerKey>) {
    former.splice(..0, ended);
    former.truncate(KEPT_MAX);
}

impl ClusterState {
    pub(super) fn note_former_keys(&mut self, before: &Self, touched: &mut Touched) {
        if self.feature_level() < FeatureLevel::GUARDS {
            return;
        }
        if self.roster().users.len() < before.roster().users.len() {
            let deleted =
                before.roster().users.iter().filter(|user| self.roster().user(&user.name).is_none());
            let keys = deleted.flat_map(|user| {
                user.keys.iter().map(|own| FormerKey { key: own.key.clone(), name: user.name.clone() })
            });
            let (ended, mut edit) = (keys.collect(), Edit::new(self.next_version(), touched));
            remember(self.identities.former_users(&mut edit), ended);
        }
        if self.catalog.keys.len() < before.catalog.keys.len() {
            let present = BTreeSet::from_iter(self.catalog.keys.iter().map(|key| &key.access_key));
            let deleted = before.catalog.keys.iter().filter(|key| !present.contains(&key.access_key));
            let ended = deleted
                .map(|key| FormerKey { key: key.access_key.clone(), name: key.name.clone() })
                .collect();
            remember(&mut self.change_catalog(touched).former_keys, ended);
        }
    }
}
