//! What browsers need: pages of other origins, reads without a signature, and protection from uploaded pages.

pub mod cors;
pub mod public;
pub mod sandbox;
