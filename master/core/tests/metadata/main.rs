//! Tests of the masters' state machine, which apply commands and check the state.

mod access;
mod admission;
mod copies;
mod differences;
mod driver;
mod events;
mod health;
mod image;
mod ledger;
mod limits;
mod locks;
mod namespace;
mod objects;
mod policies;
mod replicas;
mod requests;
mod rules;
mod snapshots;
mod state;
mod strips;
