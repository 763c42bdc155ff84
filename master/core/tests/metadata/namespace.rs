//! Names and files: links, quotas, clones and the trash.

mod clones;
mod link_quotas;
mod open_files;
mod parents;
mod posix;
mod refused;
mod replaced;
mod trash;
