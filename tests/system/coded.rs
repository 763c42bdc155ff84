//! Files under `4+2` on seven chunkservers, while servers, disks and masters fail.

mod backups;
mod mounts;
mod reads;
mod repairs;
mod space;
mod tiers;
