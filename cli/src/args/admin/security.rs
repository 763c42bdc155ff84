//! The command lines of `cairn admin security`, `client` and `certs`.

use super::names::count;
use super::names::{TypedName, member_name};
use crate::args::{bytes, nonempty_path};
use clap::{Args, Subcommand};
use std::ffi::OsString;
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum SecurityCommand {
    /// Give all servers certificates, and continue to serve callers without one
    ///
    /// Run this on the machine of a master, as a user who may write to its directory. It writes the
    /// credential file of an administrator, admin.toml: into the directory of a cluster that `cairn up` made,
    /// else into the current one. If it is interrupted, repeat it. In a closed cluster it lets callers
    /// without a certificate in again.
    ///
    /// JSON: `security`, `file` (the administrator's, if it is new).
    #[command(
        after_help = "Examples:\n  cairn --cluster /srv/cairn-data admin security permissive\n  cairn admin security permissive --config /etc/cairn/master.toml"
    )]
    Permissive {
        /// Configuration file of the master on this machine, if `cairn up` did not make the cluster
        #[arg(long)]
        config: Option<PathBuf>,
    },
    /// Refuse callers without a certificate
    ///
    /// Lists such callers, and changes nothing while there are any. It cannot list those that are not
    /// connected now, such as scripts that run once a day.
    ///
    /// JSON, one object per caller without a certificate: `addr`, `kind`, `idle_ms` (since its last request);
    /// per chunkserver that does not run: `server`, `kind`. The last object: `security`.
    Required {
        /// Cut them off
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Subcommand)]
pub enum ClientCommand {
    /// Write a credential file for another client: NAME.toml in the current directory
    ///
    /// The file contains a private key. Copy it to the other machine over an encrypted connection, such as
    /// scp, and name it there with --cluster, CAIRN_CLUSTER or in /etc/fstab.
    ///
    /// JSON: `member`, `name`, `file` (null with --from); with --s3 also `access_key_id`.
    #[command(
        after_help = "Examples:\n  cairn admin client add web1\n  cairn admin client add auditor --read-only --days 30\n  cairn admin client add build --path /build\n  cairn admin client add laptop --keep-history\n  cairn admin client add backup --s3 --path /backup"
    )]
    Add {
        #[command(flatten)]
        new: NewClient,
        /// Do not let it delete or take snapshots, empty the trash, or delete files without the trash
        ///
        /// It can still overwrite files. Only snapshots protect against that.
        #[arg(long, conflicts_with_all = ["admin", "read_only", "gateway", "s3"])]
        keep_history: bool,
    },
    /// List the clients and S3 keys, with their rights, and who is connected from where
    ///
    /// The masters do not see the use of S3 keys, only that of their gateways.
    ///
    /// JSON: as for `admin certs`.
    List,
    /// Show or cap the bytes and requests per second of a client or an S3 key, or list all such caps
    ///
    /// A cap holds for all processes of the client together, and for an S3 key at all gateways together. It
    /// applies within two seconds. Programs become slow, and get no errors. A rate that is not named stays as
    /// it is. A mirror has the caps of its clients.
    ///
    /// JSON, one object per client: `name`, `bytes_per_s`, `requests_per_s` (null: no limit); after a change
    /// also `cannot_obey` (texts).
    #[command(
        after_help = "Examples:\n  cairn admin client limit build --bytes 50MB --requests 2000\n  cairn admin client limit build --remove\n  cairn admin client limit"
    )]
    Limit {
        /// Name, as in `admin client list` [default: list all that have a cap]
        name: Option<String>,
        /// Bytes per second, read and written together: 50MB, 1GiB (units are powers of 1024)
        #[arg(long, value_parser = bytes, requires = "name")]
        bytes: Option<u64>,
        /// Requests per second, of a client to the masters, or of an S3 key to gateways: 500, 2k
        #[arg(long, value_parser = count, requires = "name")]
        requests: Option<u64>,
        /// Remove the cap
        #[arg(long, requires = "name", conflicts_with_all = ["bytes", "requests"])]
        remove: bool,
    },
    /// Remove a client; returns when no server serves it any more
    ///
    /// Gateways refuse a removed S3 key within 30 s. For a gateway, this lists the S3 keys whose secrets it
    /// knew.
    ///
    /// JSON: `member`, `name`, `removed`; `s3_keys` (names) if it knew any.
    Remove {
        /// Name, as in `admin client list`
        name: String,
        /// Also if this command uses the file of that client, and can do nothing with it afterwards
        #[arg(long)]
        yes: bool,
    },
    /// Take all file locks from a mount, for a machine that hangs with them
    ///
    /// Returns when the stores refuse what the mount has written to the locked files, and others can have the
    /// locks. Programs that hold one get I/O errors, and what they have not synced of these files is lost.
    /// Data for other files is still sent, and the mount can take new locks. With a mount or a chunkserver of
    /// an earlier release, the locks are taken, but late writes are not refused.
    ///
    /// JSON: `mount`, `holder`, `files`, for each mount.
    #[command(
        after_help = "Examples:\n  cairn admin client evict web1\n  cairn admin client evict 'web1 4711'"
    )]
    Evict {
        /// A host for all its mounts; a host and a process, as `admin locks` names them; or a `holder` of
        /// `admin locks --json`
        mount: String,
    },
}

#[derive(Subcommand)]
pub enum CertsCommand {
    /// Remove a member; returns when no server serves it any more
    ///
    /// JSON: `member`, `name`, `removed`.
    Revoke {
        /// Member, as in `admin certs`: m2, cs2, client3
        #[arg(value_parser = member_name)]
        member: TypedName,
    },
    /// Replace all certificates, because somebody may have read a master's disk or a backup of its directory
    ///
    /// Servers and clients get new certificates by themselves, and write them into their files. Clients ask
    /// for them when they start, and every hour. Then end the rotation with --finish.
    ///
    /// JSON: `rotation` (`begun`, `finished`).
    #[command(
        after_help = "Examples:\n  cairn admin certs rotate\n  cairn admin certs             # shows who still has an old certificate\n  cairn admin certs rotate --finish"
    )]
    Rotate {
        /// Refuse the old certificates; refused while a chunkserver or client has no new one
        #[arg(long)]
        finish: bool,
        /// With --finish: also if some have no new certificate; they need new files
        #[arg(long, requires = "finish")]
        force: bool,
    },
}

/// A new client, gateway or S3 key.
#[derive(Args)]
pub struct NewClient {
    /// Unique name, such as that of the machine
    pub name: String,
    /// Let it read files, but not change them
    #[arg(long)]
    pub read_only: bool,
    /// Let it run all `cairn admin` commands. Others run only some, such as `status` and `health`
    #[arg(long, conflicts_with = "path")]
    pub admin: bool,
    /// Let it see and change nothing outside this directory
    #[arg(long, value_name = "DIR", value_parser = nonempty_path())]
    pub path: Option<OsString>,
    /// End its access after this many days
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: Option<u32>,
    /// Let it run `cairn s3`: it gets the secrets of all S3 keys within its directory
    #[arg(long, conflicts_with_all = ["admin", "read_only", "s3"])]
    pub gateway: bool,
    /// Make an S3 key, and write it to NAME.env. Needs --path, where / means everything
    #[arg(long, requires = "path", conflicts_with = "admin")]
    pub s3: bool,
    /// With --s3: take the key from a file that sets AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and write
    /// none
    ///
    /// This restores an S3 key after a recovery, or takes over one of another S3 server. The file can also be
    /// an AWS credentials file, whose only profile or profile `default` is used.
    #[arg(long, value_name = "FILE", requires = "s3")]
    pub from: Option<PathBuf>,
}

pub const DAY_MS: u64 = 24 * 3600 * 1000;

impl NewClient {
    /// The lifetime of the client's access. `None` if unlimited.
    pub fn lifetime_ms(&self) -> Option<u64> {
        self.days.map(|days| u64::from(days) * DAY_MS)
    }
}
