//! Programs of an ordinary user on one or two mounts.

mod cached_names;
mod coherence;
mod coherent_names;
mod commands_in_mounts;
mod copies_at_offsets;
mod earlier_mounts;
mod file_operations;
mod holes;
mod lengths;
mod like_local_disks;
mod locks;
mod mounting;
mod new_files;
mod races;
mod sealed_files;
mod shared_files;
mod snapshots;
mod space;
mod write_behind;
