//! All tests of the simulator, in one program so that they are built only once. `cargo simulate
//! world::` runs one module. Mutants and captured panics are thread-local, so the tests can share a process.

mod client_limit;
mod coherence;
mod failure_reports;
mod jsonl;
mod lengths;
mod load;
mod model;
mod mutants;
mod page_files;
mod seeds;
mod store;
mod world;
mod write_behind;
mod years;
