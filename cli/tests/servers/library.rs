//! Programs that use the client libraries.

mod object_store;
mod objects;
mod tokio_files;
mod truncations;
mod writes;
