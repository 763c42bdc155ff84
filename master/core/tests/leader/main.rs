//! Stories about the decisions of the leading master, with explicit times.

mod clocks;
mod cluster;
mod coded_writes;
mod leases;
mod locks;
mod many_stores;
mod primary_moves;
mod repairs;
mod reports;
mod stops;
