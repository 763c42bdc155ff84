//! The command lines of `cairn admin`.

mod backup;
pub mod erasure;
mod monitoring;
mod names;
pub mod security;

pub use backup::BackupArgs;
pub use names::{Part, TypedName};

use super::{CertsCommand, ClientCommand, SecurityCommand, bytes};
use clap::Subcommand;
use common::problem::ProblemCode;
use erasure::{ErasureArg, erasure, time_ms};
use monitoring::{ignored_problem, since_ns};
use names::{
    MASTER_HINT, absent_name, count, drained_name, forgotten_name, master_name, stopped_name, store_name,
};
use std::ffi::OsString;
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum Admin {
    /// Show the masters, and whether every chunk has its live replicas; exits with 1 if something is wrong
    ///
    /// That is so if the masters have no leader, if a master does not answer or has another state than the
    /// others, or if a chunk has too few live replicas.
    ///
    /// The role of a master is `leader`, `follower`, `voter` (it does not answer, or there is no leader) or
    /// `learner` (new, and does not vote yet). `applied`, `log` and `snapshot` are positions in the Raft log:
    /// a master that is far behind is catching up. The `version` of a master is `unknown` if its build is too
    /// old to tell it.
    ///
    /// JSON: `healthy`, `problems` (texts), `majority` (the masters have a leader), `leader`, `term`,
    /// `masters` (`id`, `addr`, `votes`, `answers`, `applied`, `last_log`, `snapshot`, `rules`, `version`;
    /// null: unknown), `digests_agree`, `rules`, `files`, `chunks`, `stores`, `stores_up`, `degraded` (as
    /// `lacking`), `security` (`open`, `permissive`, `closed`; null: unknown), `backup_age_ms` and
    /// `backup_period_ms` (null: none is known), and the state of the replicas.
    ///
    /// State of the replicas: `replicas` (`want`, `live`, `chunks`: how many chunks want and have so many),
    /// `lacking` (chunks with too few live replicas), `lost` (chunks without any store left), `crowded`
    /// (chunks with too many replicas or strips in one rack although another has space), `down` (stores). A
    /// coded chunk counts as one replica more than the strips that it can still lose, so 4+2 counts like
    /// three replicas.
    ///
    /// `erasure` (null: unknown) has `policies` (directories with one), `chunks` and `bytes` (what is coded),
    /// `stored_bytes`, `saved_bytes` (compared with replicas), `jobs` (chunks that are being converted or
    /// rebuilt), and `waiting` (`why`, `chunks`, `bytes`; null until the leader has looked at all chunks).
    Status,
    /// Show problems of the cluster, and what to do about each; exits with 1 if there are any
    ///
    /// OVERLOADED changes the exit status only when it has lasted for a minute.
    ///
    /// JSON, one object per problem: `code`, `severity` (`warning`, `critical`), `items` (the first that are
    /// affected, at most ten), `count`, `ms` (for how long the leader has seen it), `remedy`.
    #[command(
        after_help = "Examples:\n  cairn admin health\n  cairn admin health --lasting 2    # for alerts: a restart is over by then\n  cairn admin health --ignore QUOTA_LOW,QUOTA_FULL"
    )]
    Health {
        /// Only problems that have lasted for this many minutes
        #[arg(long, value_name = "MINUTES", default_value_t = 0)]
        lasting: u64,
        /// Leave out the problems with these codes, separated by commas; they do not change the exit status
        #[arg(long, value_name = "CODES", value_delimiter = ',', value_parser = ignored_problem)]
        ignore: Vec<ProblemCode>,
    },
    /// Show what the loss of each disk, host and rack would mean, and whether it could be repaired
    ///
    /// Servers that are down, in maintenance, suspected or unreachable count as absent, too. The sizes are
    /// estimates. The command changes nothing, and its exit status does not depend on the answer.
    ///
    /// JSON, one object per part, the worst of each kind first: `kind` (`disk`, `host`, `rack`, `chosen`), `name`,
    /// `safe` (all reads and writes go on), `majority`, `chunks` (on the part), `lost`, `unreadable`, `unwritable`,
    /// `replicas_left`, `new_chunks` (can be stored), `repair` (`possible`, `tight`, `no-space`, `no-server`),
    /// `headroom_bytes` (of further files until a repair no longer fits), `missing_bytes`, `doubts` (texts).
    #[command(
        after_help = "Examples:\n  cairn admin what-if\n  cairn admin what-if node1 s4    # both at once"
    )]
    WhatIf {
        /// Stores, servers or hosts that fail together [default: each disk, host and rack alone]
        #[arg(value_name = "NAME", value_parser = absent_name)]
        names: Vec<TypedName>,
    },
    /// Declare that the cluster is small on purpose, so that `health` warns only if it gets smaller
    ///
    /// A cluster with fewer than three masters or chunkservers does not survive the failure of each. `cairn
    /// up` accepts the size that --masters or --chunkservers asks for.
    ///
    /// JSON: `accepted`, `warnings` (codes of the problems that are no longer reported).
    AcceptSize {
        /// Warn about the size again
        #[arg(long)]
        undo: bool,
    },
    /// Show the chunkservers and their stores
    ///
    /// The state of a store is `up`, `sick?` (suspected: others find it slow, or do not reach it), `drain`
    /// (its data moves to other servers), `down` (it does not answer the masters) or `gone` (declared lost).
    ///
    /// The scrub compares all data of a store with its checksums, again and again. `scrub` estimates how much
    /// of the present pass is done; it goes on after a restart. `scrubbed` is when the last pass ended, or when
    /// the store was new. They are `?` for a store that is down or has not reported yet, which takes 5 s.
    ///
    /// JSON, one object per store: `store`, `server`, `rack`, `label`, `addr`, `up`, `doubted` (suspected,
    /// and avoided), `drained`, `given_up` (declared lost), `used`, `capacity`, `host`, `dir`, `disk`,
    /// `version`, `scrub_percent`, `scrubbed_ago_ms`, `scrub_period_ms` (null: unknown).
    Servers,
    /// Check this machine, its disks and its network, also before a cluster exists; exits with 1 if there is
    /// an error
    ///
    /// JSON, one object per check: `level` (`ok`, `warning`, `error`), `check`, `about` (directory, address
    /// or store), `found`, `remedy`.
    #[command(after_help = "Examples:\n  cairn admin doctor --config /etc/cairn/chunkserver.toml")]
    Doctor {
        /// Configuration of a server, can be repeated [default: those in /etc/cairn]
        #[arg(long, value_name = "FILE")]
        config: Vec<PathBuf>,
    },
    /// Collect health, load, slow requests, logs and configurations into an archive, for others who look for
    /// a problem
    ///
    /// It contains no keys. Check it before you publish it, since it names machines and clients.
    ///
    /// JSON: `file`, `parts` (names of the files in it).
    Diag {
        /// Archive [default: cairn-diag-TIME.tar.gz in the current directory]
        file: Option<PathBuf>,
        /// Also include names of files
        #[arg(long)]
        names: bool,
    },
    /// Show what has happened: problems, changes of the leader, and who has changed settings or destroyed
    /// history
    ///
    /// The masters keep the last 10,000 events. Times are local. A problem that is over is followed by its
    /// duration. Only administrators see addresses, refusals, and changes of access. A client that is limited
    /// to a directory sees only the changes within it.
    ///
    /// JSON, one object per event: `number`, `time_ns`, `kind` (`warning` or `critical` when a problem
    /// begins, `ended`, `cluster`, `change`, `access`, `refusal`), `code`, `object`, `actor`, `from` (each
    /// null if there is none), `text`.
    #[command(after_help = "Examples:\n  cairn admin events --since 12h\n  cairn admin events --follow")]
    Events {
        /// Show all since then: 1h30m, 7d, 22:00, yesterday or "2026-03-01 22:00" [default: the last 100]
        #[arg(long, value_name = "TIME", value_parser = since_ns)]
        since: Option<i64>,
        /// Go on, and show new events as they happen
        #[arg(short, long)]
        follow: bool,
    },
    /// Show the load of each store or client, busiest first, until it is interrupted
    ///
    /// JSON, one object per store, again every 5 s: `store`, `server`, `host`, `up`, `reads_per_s`,
    /// `writes_per_s`, `read_bytes_per_s`, `written_bytes_per_s`, `copied_bytes_per_s`, `p99_us` (of reads
    /// and writes, rounded up; null: none, or above 10 s), `disk_oldest_ms` (age of the oldest disk
    /// operation). These figures are null if the store has not reported lately.
    ///
    /// With --clients, one object per process, again every 2 s: `member`, `name`, `addr`, `host`, `program`,
    /// `pid`, `build` (null: unknown), `connections`, `master_requests_per_s`, `store_requests_per_s`,
    /// `read_bytes_per_s`, `written_bytes_per_s`.
    Top {
        /// Show clients: their requests to masters and stores, and their bytes, as means of the last 6 s
        ///
        /// The leader counts the requests that it gets. The other figures are what the clients report.
        /// Short commands with the same credential file and address count as one.
        #[arg(long)]
        clients: bool,
        /// Show it once
        #[arg(long)]
        once: bool,
    },
    /// Show requests that took longer than 100 ms, with the time of each step
    ///
    /// Masters and stores remember the last ones. Stores report theirs within some seconds.
    ///
    /// JSON, one object per request, the latest last: `server`, `kind`, `request` (its number, if it changes
    /// something), `file`, `handle`, `ago_ms`, `steps` (`step`, `us`: microseconds since it was received).
    Slow {
        /// Show only this request: c12345678/9
        request: Option<String>,
    },
    /// Show the chunks of a file, and the state of each replica or strip
    ///
    /// JSON, one object per chunk: `index`, `handle`, `epoch`, `start`, `length`, `sealed`, `primary`,
    /// `replicas` (`store`, `rack`, and `epoch`, `length`, `committed`, `applied` or `error`). For a hole:
    /// `index`, `hole`, `start`, `length`. A coded chunk has no replicas, but a `code` and `strips` (`store`,
    /// `rack`, `strip`: its number, `role`: `data` or `parity`, and `epoch`, `length` or `error`).
    Chunks {
        /// File
        path: OsString,
    },
    /// Show the file, the replicas and the pending repair of a chunk
    ///
    /// JSON: `handle`, `file`, `path`, `epoch`, `primary`, `want`, `live`, `length`, `sealed`, `replicas`,
    /// `target` (receives a copy), `leaving` (stores to be removed from it), `old_copies` (stores with an
    /// outdated copy), `unconfirmed` (removed stores that may still serve it: writes wait for at most
    /// `wait_ms`), `lacking_ms` (how long it has had too few replicas), `why` (what its repair waits for),
    /// `kept_for`, `fork_of` and `forks` (snapshots and copies that share its data). A coded chunk has `code`
    /// and `strips` as in `admin chunks`; its `want` and `live` count as in `admin status`.
    Explain {
        /// Chunk, as in `admin chunks`: ch_00042
        #[arg(value_parser = chunk_handle)]
        chunk: u64,
    },
    /// Compare the replicas of each chunk with each other, byte by byte
    ///
    /// The background scrub finds a replica that does not match its own checksums. This finds replicas that
    /// match theirs, and differ.
    ///
    /// Of a coded chunk, it reads all strips, compares the parity with the data, and names the wrong strip.
    ///
    /// Exits with 1 if replicas differ or are damaged, or if a chunk could not be compared.
    ///
    /// JSON, one object per problem: `path`, `handle`, and `unread` (the reason) or `damaged` (stores whose
    /// data does not match its checksums) or `at` (the first offset), `camps` (stores that agree), `wrong`,
    /// `made_anew` (the store that gets a new copy). For strips, `parity` (stores whose parity differs from
    /// the data) takes the place of `camps`. The last object: `files`, `chunks`, `bytes`, `differ`,
    /// `damaged`, `unread`, `coded` (sound chunks that are coded), `stopped_at` (for --from).
    Audit {
        /// File or directory. What snapshots have kept of it follows the live files
        #[arg(default_value = "/")]
        path: OsString,
        /// Path at which to continue an interrupted audit
        #[arg(long)]
        from: Option<OsString>,
        /// MiB to read per second, from all replicas together. By default, 1 TB with three replicas takes 12
        /// hours
        #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=65536))]
        rate: u64,
        /// Replace replicas that the majority disagrees with, and rebuild wrong strips
        #[arg(long)]
        repair: bool,
        /// Save each version of chunks that differ to a file in this directory, before any repair
        #[arg(long, value_name = "DIR")]
        save: Option<PathBuf>,
    },
    /// Show which stores hold a byte of a file
    ///
    /// JSON, one object per replica: `handle`, `offset_in_chunk`, `store`, `rack`, `addr`, `role`. For a
    /// coded chunk, these are the strip with the byte (`data`) and the parity strips (`parity`).
    Locate {
        /// File
        path: OsString,
        /// Offset of the byte
        #[arg(default_value_t = 0)]
        offset: u64,
    },
    /// Show the policy for the files in a directory, or change the settings that are named
    ///
    /// Erasure coding and the label for cold files also apply to the files that exist already, and to those
    /// that are moved there. The other settings apply to new files, unless --existing is given.
    ///
    /// JSON: `path`, `replication`, `chunk_bytes`, `label`, `durability`, `trash`. For administrators also
    /// `erasure` (a code, `off`, or null if no directory sets it), `erasure_after_ms` and `spare_servers`
    /// (both null without a code), and `cold_label` and `cold_after_ms` (both null without one). With
    /// --existing also `existing_files`, and for a bucket with lifecycle rules their number, `lifecycle_rules`.
    #[command(after_help = "Examples:\n  cairn admin policy /scratch --replication 2 --trash off\n  \
                      cairn admin policy /archive --erasure 4+2 --after 7d\n  \
                      cairn admin policy /data --label ssd --cold-label hdd --after 30d\n  \
                      cairn admin policy /project --replication 2 --existing\n  cairn admin policy /scratch --inherit")]
    #[command(group(clap::ArgGroup::new("cold").args(["erasure", "cold_label"]).multiple(true)))]
    Policy {
        /// Directory
        path: OsString,
        /// Replicas of each chunk, 1 to 5
        #[arg(long)]
        replication: Option<u8>,
        /// Remove the directory's own policy and lifecycle rules, so that it follows its parent again
        #[arg(long, conflicts_with_all = ["replication", "chunk_mib", "label", "trash", "erasure", "cold_label"])]
        inherit: bool,
        /// Maximum size of a chunk in MiB, 1 to 64
        #[arg(long)]
        chunk_mib: Option<u64>,
        /// Use only stores that have this label, or whose rack begins with it
        #[arg(long)]
        label: Option<String>,
        /// Keep deleted files in the trash for a day
        #[arg(long, value_name = "on|off", value_parser = on_or_off)]
        trash: Option<bool>,
        /// Store cold data with an erasure code: 2+2, 3+2, 4+2 or 8+3; `off` turns it into replicas again
        ///
        /// The numbers are those of the data strips and parity strips of a chunk. Each strip needs a server
        /// of its own, and the data survives the loss of as many as there are parity strips. Change other
        /// settings by a command of their own, since the code is checked against them.
        #[arg(long, value_name = "CODE|off", value_parser = erasure)]
        #[arg(conflicts_with_all = ["replication", "chunk_mib", "label", "trash"])]
        erasure: Option<ErasureArg>,
        /// Move cold files to the stores with this label; "" switches that off
        #[arg(long, value_name = "LABEL")]
        cold_label: Option<String>,
        /// With --erasure or --cold-label: a file is cold when its data has not changed for this time: 0,
        /// 90s, 30m, 12h, 7d [default: as before, or 7d]
        #[arg(long, value_name = "TIME", value_parser = time_ms, requires = "cold")]
        after: Option<u64>,
        /// Also give the files that exist below the directory the replication and the label that new ones
        /// would get
        #[arg(long)]
        existing: bool,
    },
    /// Show or limit the entries and bytes below a directory, or list all quotas
    ///
    /// A file with several names (hard links) counts once towards each quota under which it has a name.
    ///
    /// JSON, one object per directory: `path`, `entries`, `bytes`, `max_entries`, `max_bytes` (null: no
    /// limit).
    #[command(
        after_help = "Examples:\n  cairn admin quota /home/dev --bytes 100GiB --entries 1000000\n  cairn admin quota"
    )]
    Quota {
        /// Directory [default: list all that have a quota]
        path: Option<OsString>,
        /// Maximum number of files, directories and symbolic links: 5000, 200k, 1M (units are powers of 1000)
        #[arg(long, value_parser = count, requires = "path")]
        entries: Option<u64>,
        /// Maximum total size of files: 500M, 10GiB (units are powers of 1024)
        #[arg(long, value_parser = bytes, requires = "path")]
        bytes: Option<u64>,
        /// Remove the limits
        #[arg(long, requires = "path", conflicts_with_all = ["entries", "bytes"])]
        remove: bool,
    },
    /// Add, remove or move masters
    ///
    /// JSON: `done`, `voters`, `client` (after `remove`: the administrator that the host of the master still
    /// has, else null).
    Master {
        #[command(subcommand)]
        command: MasterCommand,
    },
    /// Show chunks with too few live replicas, and what their repair waits for; exits with 1 if there are any
    ///
    /// JSON, one object per chunk: `handle`, `live`, `want`, `target` (the store that receives a copy), `ms`
    /// (how long it has waited), `why` (what it waits for). The last object has the state of the replicas, as
    /// for `admin status`; `lacking` also counts chunks that are only being moved.
    Repair {
        /// Return when every chunk has all its live replicas
        #[arg(long)]
        wait: bool,
        /// List up to 1000 chunks instead of ten
        #[arg(long)]
        all: bool,
    },
    /// Move all data off a server or a disk, so that it can be removed; without a name, show all drains
    ///
    /// JSON, one object per drain: `server` or `store`, `host`, `addrs`, `chunks` and `copies` (still there), `safe`
    /// (can be removed for good).
    #[command(after_help = "Examples:\n  cairn admin drain cs2 --wait\n  cairn admin drain s4 --wait")]
    Drain {
        /// Chunkserver or its host, as in `admin servers`: cs2; or the store of one disk: s4
        #[arg(value_name = "NAME", value_parser = drained_name)]
        server: Option<TypedName>,
        /// Use the server or disk again
        #[arg(long, requires = "server")]
        undo: bool,
        /// Return when the server or disk is empty
        #[arg(long)]
        wait: bool,
    },
    /// Announce downtime of a server, so that its chunks are not copied elsewhere; without a server, list
    /// announcements
    ///
    /// Refused if some chunks would have too few live replicas, or the masters no majority. Other servers in
    /// maintenance count as stopped. The servers of a host are announced together or not at all; a refusal
    /// shows those that are needed.
    ///
    /// JSON, one object per server: `server` or `master`, `host`, `left_ms`, `chunks`, `at_risk`, `safe` (can be
    /// stopped now), `why` (the reason if not), `up`.
    #[command(
        after_help = "Examples:\n  cairn admin maintenance cs2 --minutes 60\n  cairn admin maintenance cs2 --end"
    )]
    Maintenance {
        /// Host, for all its masters and chunkservers; or one of them: cs2, m2
        #[arg(value_parser = stopped_name)]
        server: Option<TypedName>,
        /// Announce it even if the cluster cannot spare the server
        #[arg(long, requires = "server")]
        force: bool,
        /// Duration in minutes, at most a week
        #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=10_080))]
        minutes: u64,
        /// End it now
        #[arg(long, requires = "server")]
        end: bool,
    },
    /// Save the metadata (all names, and where data is stored) to a file, for `cairn master --recover`
    ///
    /// With --every, it keeps a directory of backups, and makes one only if the present period has none there.
    /// So a timer can run it often, and on each master. Health then reports BACKUP_LATE if they stop.
    ///
    /// JSON: `file`, `bytes`, `cluster`, `taken_ns`, `term`, `applied`. With --check also `files` and `chunks`.
    /// With --every also `made` (false: the file existed) and `deleted` (names).
    #[command(after_help = "Examples:
  cairn admin backup /backup/cairn-$(date +%F)
  cairn admin backup /var/backups/cairn --every 1d --keep 14
  cairn admin backup --check /backup/cairn-2026-12-30")]
    Backup(BackupArgs),
    /// Show which mounts hold file locks
    ///
    /// A mount that can lock any part of a file without asking the masters may hold no lock in it now.
    ///
    /// JSON, one object per lock: `file`, `path`, `kind`, `mount`, `holder`, `ranges` (`first`, `last`,
    /// `exclusive`), `may_not_be_needed` (the mount may lock the file without asking the masters, and
    /// releases it on request).
    Locks,
    /// Declare a store lost for good, so that its chunks continue with the replicas that are left
    ///
    /// Without --yes it only shows what would be lost. A chunk is lost if all of its replicas are, even if
    /// another store has an outdated copy: that can lack changes that programs have seen.
    ///
    /// JSON: `store`, `up`, `chunks`, `single` (chunks with one live replica left), `unreadable` (chunks
    /// without one now), `lost`, `lost_chunks` (`handle`, `path`, `length`), `down`, `given_up`.
    AcceptLoss {
        /// Store, as in `admin servers`: s3
        #[arg(value_parser = store_name)]
        store: TypedName,
        /// Declare it; this cannot be undone
        #[arg(long)]
        yes: bool,
    },
    /// Remove a store from the list for good; it must be down, and no chunk may need it
    Forget {
        /// Store, as in `admin servers`: s3; or a chunkserver or its host, for all its stores: cs2
        #[arg(value_parser = forgotten_name)]
        store: TypedName,
    },
    /// Delete everything in the trash for good, without asking
    ///
    /// A file keeps its space for 20 seconds after its deletion, and for as long as a program has it open.
    EmptyTrash,
    /// Give clients access to a cluster with certificates, or take it away
    Client {
        #[command(subcommand)]
        command: ClientCommand,
    },
    /// Print a join token, with which another host becomes a chunkserver
    ///
    /// It is valid for one hour, for any number of hosts. Keep it secret.
    ///
    /// JSON: `token`.
    Token {
        /// Let it admit masters, too, until the cluster has three, or one more than now
        #[arg(long)]
        master: bool,
    },
    /// Show all members of a cluster with certificates, remove one, or replace all certificates
    ///
    /// JSON, one object per member: `member` (`m1`, `cs2`, `client3`), `name`, `key` (public), `write`,
    /// `admin`, `root` (id of the directory to which it is limited, else null), `root_path`, `connected` (a
    /// client's processes, as in `admin top --clients`), `left_ms` (until its access ends), `last_addr`,
    /// `last_use_ms` (how long ago), `outdated` (it has a certificate of an earlier authority), `gateway`,
    /// `keep_history`, `access_key_id` (of an S3 key in `admin client list`, else null).
    Certs {
        #[command(subcommand)]
        command: Option<CertsCommand>,
    },
    /// Close an open cluster to everybody without a certificate, while it is in use
    ///
    /// First `permissive`, then `cairn admin client add` for each other client, and then `required`.
    Security {
        #[command(subcommand)]
        command: SecurityCommand,
    },
    /// Show or cap the rate at which each chunkserver fetches data for repairs, drains and erasure coding
    ///
    /// The cap applies within a second. It does not apply to a store while that repairs a chunk which one more
    /// failure would lose, nor to data for which a writer waits.
    ///
    /// JSON: `bytes_per_s` (null: no limit); after a change also `cannot_obey` (texts).
    #[command(
        after_help = "Examples:\n  cairn admin background --bytes 100MB\n  cairn admin background --remove"
    )]
    Background(Background),
}

#[derive(clap::Args)]
pub struct Background {
    /// Bytes per second for each chunkserver: 100MB, 1GiB (units are powers of 1024)
    #[arg(long, value_parser = bytes)]
    pub bytes: Option<u64>,
    /// Remove the cap
    #[arg(long, conflicts_with = "bytes")]
    pub remove: bool,
}

#[derive(Subcommand)]
pub enum MasterCommand {
    /// Add a new master, which was created with `cairn master --init` and is running
    ///
    /// It votes as soon as it has caught up. This is for clusters without certificates; in others, masters
    /// join with a token. The configuration of the new master has an `id` that none had, the `cluster` of the
    /// others, and no `initial`.
    Add {
        /// Master: 2 or m2
        #[arg(value_parser = master_id)]
        id: u64,
        /// Address (host:port)
        #[arg(value_parser = master_address)]
        addr: String,
        /// Add it even if no majority of live masters would remain
        #[arg(long)]
        force: bool,
    },
    /// Remove a master
    Remove {
        /// Master: 2 or m2
        #[arg(value_parser = master_name)]
        id: TypedName,
        /// Remove it even if no majority of live masters would remain; the cluster then stops until others
        /// return
        #[arg(long)]
        force: bool,
    },
    /// Record the new address of a master that already runs there
    Move {
        /// Master: 2 or m2
        #[arg(value_parser = master_name)]
        id: TypedName,
        /// New address (host:port)
        #[arg(value_parser = master_address)]
        addr: String,
        /// Record it even if no master answers there
        #[arg(long)]
        force: bool,
    },
    /// Make another master the leader
    Transfer {
        /// Master: 2 or m2
        #[arg(value_parser = master_name)]
        id: TypedName,
    },
}

/// The id of a master: `2` as in `admin status`, or `m2` as in `admin certs`.
fn master_id(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix(['m', 'M']).unwrap_or(text);
    number.parse().map_err(|_| MASTER_HINT.into())
}

/// Parses a master's address. It is validated here because all servers and clients will use it.
fn master_address(text: &str) -> Result<String, String> {
    common_net::address::check(text).map(|()| text.into())
}

fn on_or_off(text: &str) -> Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("`on` or `off`".into()),
    }
}

/// The number of a chunk: `ch_00042`, or `42`.
fn chunk_handle(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix("ch_").unwrap_or(text);
    number.parse().map_err(|_| "a chunk is named as `admin chunks` shows it: ch_00042".into())
}
