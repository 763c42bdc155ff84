//! Programs that use the client libraries.

mod coded;
mod object_store;
mod object_versions;
mod objects;
mod tokio_files;
mod truncations;
mod writes;
