//! The policies of the cluster, by name.
//!
//! Changed by the commands in `state::policy`. Knows no volume.
//!
//! Invariants
//! - The built-in policies always exist. A record of one has the values that operators gave it.
//! - No two records have the same name.

use std::collections::BTreeMap;

use xsan_formats::limits::POLICIES_MAX;
use xsan_formats::policy::{Locality, Media, Policy};

use crate::state::Touched;
use crate::state::error::StateError;
use crate::state::image::Key;
use crate::state::invariants::{Checked, rules_of};

/// The policy of volumes that name none.
pub const DEFAULT: &str = "default";
const BUILT_IN: [(&str, Media); 3] =
    [(DEFAULT, Media::Any), ("high-performance", Media::Ssd), ("capacity", Media::Hdd)];

pub fn is_built_in(name: &str) -> bool {
    BUILT_IN.iter().any(|(built_in, _)| *built_in == name)
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Policies {
    /// Policies that operators created or changed, by the number of their record.
    records: BTreeMap<u32, Policy>,
}

impl Policies {
    /// The records that a new cluster begins with take no place of an operator's policy.
    pub fn count(&self) -> usize {
        let is_given = |policy: &&Policy| is_built_in(&policy.name) && policy.locality == Locality::Auto;
        self.records.len() - self.records.values().filter(is_given).count()
    }

    /// Returns all policies: the built-in ones first, then the others by name.
    pub fn all(&self) -> Vec<Policy> {
        let built_in = BUILT_IN.iter().filter_map(|(name, _)| self.get(name));
        let mut others: Vec<Policy> =
            self.records.values().filter(|policy| !is_built_in(&policy.name)).cloned().collect();
        others.sort_by(|a, b| a.name.cmp(&b.name));
        built_in.chain(others).collect()
    }

    pub fn get(&self, name: &str) -> Option<Policy> {
        let built_in = || {
            let (name, media) = BUILT_IN.iter().find(|(built_in, _)| *built_in == name)?;
            Some(Policy { name: (*name).to_owned(), media: *media, ..Policy::default() })
        };
        self.recorded(name).cloned().or_else(built_in)
    }

    /// Whether any policy gives homes.
    pub fn has_home(&self) -> bool {
        self.records.values().any(|policy| policy.locality != Locality::Any)
    }

    /// The locality of a new policy that names none.
    pub fn first_locality(&self) -> Locality {
        let default = self.recorded(DEFAULT).map(|policy| policy.locality);
        default.filter(|locality| *locality == Locality::Auto).unwrap_or_default()
    }

    /// Gives the built-in policies of a new cluster the locality `auto`.
    pub(in crate::state) fn give_auto_homes(&mut self, touched: &mut Touched) -> Result<(), StateError> {
        self.all()
            .into_iter()
            .try_for_each(|policy| self.set(Policy { locality: Locality::Auto, ..policy }, touched))
    }

    /// Like `get`, without a copy. `None` also for an unchanged built-in policy, which has no schedule and no home.
    pub(in crate::state) fn recorded(&self, name: &str) -> Option<&Policy> {
        self.records.values().find(|policy| policy.name == name)
    }

    pub(in crate::state) const fn records(&self) -> &BTreeMap<u32, Policy> {
        &self.records
    }

    fn number_of(&self, name: &str) -> Option<u32> {
        self.records.iter().find(|(_, policy)| policy.name == name).map(|(number, _)| *number)
    }

    /// Adds a policy, or replaces the one with its name.
    pub(super) fn set(&mut self, policy: Policy, touched: &mut Touched) -> Result<(), StateError> {
        let known = self.number_of(&policy.name);
        if known.is_none() && self.count() >= POLICIES_MAX {
            return Err(StateError::TooManyPolicies);
        }
        let unused =
            || (1..).find(|number| !self.records.contains_key(number)).expect("there are few policies");
        let number = known.unwrap_or_else(unused);
        self.records.insert(number, policy);
        touched.policies.insert(number);
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str, touched: &mut Touched) -> Result<(), StateError> {
        if is_built_in(name) {
            return Err(StateError::PolicyBuiltIn { name: name.to_owned() });
        }
        let number =
            self.number_of(name).ok_or_else(|| StateError::PolicyNotFound { name: name.to_owned() })?;
        self.records.remove(&number);
        touched.policies.insert(number);
        Ok(())
    }

    /// Takes a policy from its record.
    pub(in crate::state) fn load(&mut self, number: u32, policy: Policy) {
        self.records.insert(number, policy);
    }

    pub(in crate::state) fn check(&self) -> Checked {
        self.records.iter().try_for_each(|(number, policy)| {
            rules_of(Key::Policy(*number))(
                "no other policy has its name",
                self.number_of(&policy.name) == Some(*number),
            )
        })
    }
}
