//! The faults, procedures and bursts of a soak, in one table.

use super::means::Means;
use serde::{Deserialize, Serialize};

/// Whether an action is an injected fault, a procedure of the administrator, or a burst of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Family {
    Fault,
    Procedure,
    Burst,
}

macro_rules! actions {
    ($($action:ident = $name:literal, $family:ident, $weight:literal, [$($needs:ident),*], $text:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub(super) enum Action { $(#[serde(rename = $name)] $action,)* }

        impl Action {
            pub const ALL: &'static [Action] = &[$(Action::$action,)*];

            /// The name in plans and reports.
            pub fn name(self) -> &'static str {
                match self { $(Action::$action => $name,)* }
            }

            pub fn family(self) -> Family {
                match self { $(Action::$action => Family::$family,)* }
            }

            /// How often the action is drawn, beside the others.
            pub fn weight(self) -> u32 {
                match self { $(Action::$action => $weight,)* }
            }

            pub fn needs(self) -> &'static [Means] {
                match self { $(Action::$action => &[$(Means::$needs),*],)* }
            }

            pub fn description(self) -> &'static str {
                match self { $(Action::$action => $text,)* }
            }
        }
    };
}

impl Action {
    /// Whether it concerns only the users and their files, and leaves the servers alone.
    pub fn is_of_users(self) -> bool {
        use Action::*;
        self.family() == Family::Burst || matches!(self, RestartMount | Undelete | Restore | Rollback)
    }
}

actions! {
    KillMaster = "kill-master", Fault, 3, [], "kill -9 of a master, mostly the leader";
    PauseMaster = "pause-master", Fault, 2, [], "SIGSTOP of a master, mostly the leader";
    MastersAway = "masters-away", Fault, 2, [], "two or all masters are killed or paused";
    KillChunkserver = "kill-chunkserver", Fault, 4, [], "kill -9 of a chunkserver, or of its worker";
    PauseChunkserver = "pause-chunkserver", Fault, 3, [], "SIGSTOP of a chunkserver's worker";
    SlowChunkserver = "slow-chunkserver", Fault, 1, [], "a chunkserver runs for a tenth of the time";
    NoDescriptors = "no-descriptors", Fault, 1, [], "a chunkserver can open no more files or sockets";
    PowerCut = "power-cut", Fault, 4, [], "a host loses its power, and its disks what was not synced";
    Blackout = "blackout", Fault, 1, [], "all hosts lose their power";
    PullCable = "pull-cable", Fault, 3, [Network], "a host's cable is pulled";
    CutOneWay = "cut-one-way", Fault, 1, [Network], "what a host sends to another one is lost";
    BadCable = "bad-cable", Fault, 1, [Network, Filters], "a host's cable loses one packet in 20";
    ClosePorts = "close-ports", Fault, 2, [Network, Filters], "a firewall closes a chunkserver's data ports";
    CutClient = "cut-client", Fault, 1, [Network], "the cable of a machine with mounts is pulled";
    HangDisk = "hang-disk", Fault, 2, [Disks], "a chunkserver's disk completes no write";
    HangMasterDisk = "hang-master-disk", Fault, 1, [Disks], "a master's disk completes no write";
    PullDisk = "pull-disk", Fault, 2, [Disks], "a disk answers with errors, and is then mounted again";
    Restart = "restart", Procedure, 2, [], "a host's servers are restarted";
    Maintenance = "maintenance", Procedure, 5, [], "a host is switched off as soon as that is called safe";
    DrainDisk = "drain-disk", Procedure, 3, [], "a disk is drained, and replaced as soon as it is called empty";
    RemoveHost = "remove-host", Procedure, 2, [], "a host is drained, and erased as soon as it is called empty";
    ReplaceDisk = "replace-disk", Procedure, 3, [], "a disk dies, and is replaced";
    ReplaceHost = "replace-host", Procedure, 2, [], "a host dies with all its disks, and is replaced";
    AddHost = "add-host", Procedure, 1, [], "an empty host joins";
    AddDisk = "add-disk", Procedure, 1, [], "a host gets another disk";
    SwapDisks = "swap-disks", Procedure, 1, [], "two disks are put into each other's hosts";
    RestartMount = "restart-mount", Procedure, 2, [Mounts], "a mount in use gets a new worker";
    Undelete = "undelete", Procedure, 2, [Mounts], "a user deletes a directory, and a file of it is restored";
    Restore = "restore", Procedure, 2, [Mounts], "a user spoils files, which are restored from a snapshot";
    Rollback = "rollback", Procedure, 3, [Mounts], "a user spoils a directory, which is rolled back";
    Uploads = "uploads", Burst, 2, [], "three machines each put a directory at once";
    Streams = "streams", Burst, 2, [Mounts], "32 programs write files at once, and read them on another mount";
    Appends = "appends", Burst, 1, [Mounts], "24 programs append large records to one file";
}
