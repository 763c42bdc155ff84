//! What browsers need: forms, other origins, reads without a signature, and protection from uploaded pages.
//! This folder may import all below `ops`, and changes nothing in the cluster.

pub mod cors;
pub mod form;
pub mod public;
pub mod sandbox;
