//! Placement labels. A policy's label allows the stores with exactly that label, and those whose rack name
//! begins with it.

pub(crate) use common::wire::space::label_allows as allows;

use super::Stores;
use crate::{Answer, require_rules};
use common::wire::chunk_master::StoreReply;
use common::{Code, Feature, Refusal, Rules, StoreId};
use std::collections::BTreeSet;

/// How many racks, and how many labels, a refusal lists.
const LISTED_NAMES_MAX: usize = 10;

fn short_list(names: BTreeSet<&str>) -> String {
    let more = if names.len() > LISTED_NAMES_MAX { ", ..." } else { "" };
    names.into_iter().take(LISTED_NAMES_MAX).collect::<Vec<_>>().join(", ") + more
}

impl Stores {
    /// The label that a store has reported; empty if it has none.
    pub fn label(&self, id: StoreId) -> &str {
        self.tables.labels.get(&id).map_or("", String::as_str)
    }

    /// The empty label allows all stores.
    pub(crate) fn is_in_label(&self, id: StoreId, label: &str) -> bool {
        label.is_empty()
            || self.get(&id).is_some_and(|store| allows(label, &store.register.rack, self.label(id)))
    }

    /// The number of chunkservers within a label that are neither lost nor drained. They may be down.
    pub(crate) fn servers_in_use(&self, label: &str) -> usize {
        let allowed = self.in_use().filter(|(id, _)| self.is_in_label(*id, label));
        allowed.map(|(_, store)| store.server).collect::<BTreeSet<_>>().len()
    }

    pub(crate) fn record_label(&mut self, rules: Rules, store: StoreId, label: &str) -> Answer<StoreReply> {
        require_rules(rules, Feature::Tiers, "the label of a store")?;
        self.find(store)?;
        match label {
            "" => self.tables.labels.remove(&store),
            _ => self.tables.labels.insert(store, label.into()),
        };
        self.on_changed(store);
        Ok(StoreReply::Done)
    }

    /// Refuses a label that allows no store: no file in the directory could be stored any more.
    pub(crate) fn check_label(&self, label: &str) -> Answer<()> {
        let stores = || self.all().filter(|(id, _)| !self.is_declared_lost(*id));
        if label.is_empty() || stores().any(|(id, _)| self.is_in_label(id, label)) {
            return Ok(());
        }
        let racks = short_list(stores().map(|(_, store)| store.register.rack.as_str()).collect());
        let mut why = format!("no rack begins with {label}; there are {racks}");
        let own = short_list(stores().map(|(id, _)| self.label(id)).filter(|own| !own.is_empty()).collect());
        if !own.is_empty() {
            why += &format!("; and the stores have the labels {own}");
        }
        Err(Refusal::new(Code::BadArgument, why))
    }
}
