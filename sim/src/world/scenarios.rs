//! The simulator's named scenarios. Each sets the size of the cluster and a mix of faults.

use super::plan::Options;

/// The scenarios, by name.
pub fn scenarios() -> Vec<(&'static str, Options)> {
    let calm = Options {
        stores: 4,
        replicas: 3,
        chunks: 1,
        writers: 3,
        writes: 20,
        append: true,
        span_ms: 200,
        checkpoints: 2,
        rough_disks: true,
        young_chunks: true,
        flow_control: true,
        compactions: true,
        ..Options::default()
    };
    let repair = Options { stores: 5, writes: 40, span_ms: 800, kills: 8, checkpoints: 8, ..calm.clone() };
    let net = Options {
        span_ms: 3000,
        late_answers: true,
        late_writes: true,
        cuts: 3,
        deafs: 1,
        islands: 2,
        elections: 1,
        pauses: 2,
        drains: 1,
        ..repair.clone()
    };
    let coded = Options {
        stores: 8,
        chunks: 3,
        writes: 12,
        append: false,
        span_ms: 3000,
        kills: 3,
        policies: 3,
        varied_writes: true,
        ..calm.clone()
    };
    let varied = Options {
        stores: 7,
        replicas: 3,
        chunks: 12,
        writers: 16,
        writes: 40,
        append: true,
        small: true,
        span_ms: 3000,
        kills: 16,
        power: true,
        pauses: 6,
        cuts: 8,
        deafs: 4,
        islands: 4,
        elections: 4,
        drains: 4,
        checkpoints: 60,
        snapshots: 8,
        deletions: 6,
        clones: 24,
        truncations: 16,
        emptyings: 8,
        late_answers: true,
        late_writes: true,
        hangs: 5,
        busy: true,
        // Together with lost stores, corruption could hit the last good copy.
        damages: 0,
        rough_disks: true,
        losses: 2,
        losses_unsaid: true,
        slow_disks: 4,
        slow_links: 3,
        varied: true,
        young_chunks: true,
        flow_control: true,
        compactions: true,
        set_backs: 1,
        policies: 3,
        fences: 12,
        ..Options::default()
    };
    vec![
        ("varied", varied.clone()),
        ("appends", calm.clone()),
        ("overwrites", Options { append: false, ..calm.clone() }),
        ("appends-kills", Options { kills: 4, ..calm.clone() }),
        ("appends-power", Options { kills: 4, power: true, ..calm.clone() }),
        ("overwrites-power", Options { kills: 4, power: true, append: false, ..calm.clone() }),
        (
            "single-power",
            Options { stores: 1, replicas: 1, kills: 6, power: true, append: false, ..calm.clone() },
        ),
        ("repair-kills", repair.clone()),
        ("repair-power", Options { power: true, append: false, ..repair.clone() }),
        ("pauses", Options { kills: 1, pauses: 4, span_ms: 2000, ..repair.clone() }),
        ("cuts", Options { kills: 0, pauses: 0, ..net.clone() }),
        ("islands", Options { kills: 1, pauses: 0, cuts: 0, islands: 4, ..net.clone() }),
        ("net", Options { chunks: 2, kills: 3, ..net.clone() }),
        ("net-power", Options { chunks: 2, kills: 4, power: true, append: false, ..net.clone() }),
        ("fences", Options { chunks: 2, writers: 6, writes: 60, fences: 12, append: false, ..net.clone() }),
        // Writes take long to commit, but no primary fails.
        (
            "fences-slow",
            Options { writers: 6, writes: 60, span_ms: 2000, fences: 12, slow_disks: 4, ..calm.clone() },
        ),
        ("births", Options { chunks: 8, writers: 8, writes: 4, kills: 6, power: true, ..calm.clone() }),
        // New chunks are lost together with the stores that have just created them.
        (
            "cradles",
            Options {
                stores: 3,
                chunks: 12,
                writers: 36,
                writes: 2,
                span_ms: 60,
                kills: 12,
                power: true,
                checkpoints: 0,
                ..calm.clone()
            },
        ),
        (
            "long",
            Options {
                stores: 6,
                chunks: 3,
                writers: 4,
                writes: 100,
                span_ms: 10_000,
                kills: 8,
                power: true,
                pauses: 3,
                cuts: 6,
                deafs: 2,
                islands: 2,
                elections: 2,
                drains: 3,
                late_answers: true,
                late_writes: true,
                checkpoints: 12,
                ..calm.clone()
            },
        ),
        // A checkpoint is in progress most of the time.
        (
            "checkpoints",
            Options {
                chunks: 3,
                writers: 12,
                writes: 40,
                append: false,
                span_ms: 400,
                kills: 12,
                power: true,
                checkpoints: 100,
                ..calm.clone()
            },
        ),
        ("snapshots", Options { chunks: 2, snapshots: 4, kills: 2, ..repair.clone() }),
        (
            "snapshots-power",
            Options { chunks: 2, snapshots: 4, kills: 6, power: true, append: false, ..net.clone() },
        ),
        ("clones", Options { chunks: 2, clones: 12, kills: 2, append: false, ..repair.clone() }),
        (
            "clones-power",
            Options {
                chunks: 2,
                clones: 20,
                snapshots: 2,
                kills: 6,
                power: true,
                append: false,
                ..net.clone()
            },
        ),
        (
            "scattered",
            Options {
                small: true,
                append: false,
                writes: 300,
                kills: 6,
                power: true,
                checkpoints: 60,
                clones: 2,
                ..repair.clone()
            },
        ),
        // Writers continue to write to chunks that were truncated.
        (
            "truncations",
            Options { chunks: 3, writers: 6, truncations: 12, append: false, kills: 4, ..repair.clone() },
        ),
        (
            "truncations-power",
            Options {
                chunks: 4,
                writers: 6,
                truncations: 16,
                snapshots: 6,
                deletions: 4,
                kills: 4,
                power: true,
                append: false,
                ..net.clone()
            },
        ),
        // Like `truncations`, with clones of truncated chunks, also from snapshots.
        (
            "truncations-clones",
            Options {
                chunks: 3,
                writers: 6,
                truncations: 12,
                clones: 24,
                snapshots: 4,
                deletions: 3,
                late_answers: true,
                kills: 3,
                append: false,
                ..repair.clone()
            },
        ),
        // Files are emptied without sealing their chunk first.
        (
            "emptyings",
            Options { chunks: 6, writers: 12, emptyings: 6, kills: 4, span_ms: 400, ..repair.clone() },
        ),
        (
            "emptyings-power",
            Options {
                chunks: 6,
                writers: 9,
                emptyings: 5,
                truncations: 4,
                clones: 8,
                snapshots: 3,
                deletions: 2,
                kills: 4,
                power: true,
                append: false,
                ..net.clone()
            },
        ),
        (
            "hangs",
            Options { chunks: 3, writers: 6, hangs: 4, kills: 2, power: true, append: false, ..net.clone() },
        ),
        (
            "damage",
            Options { chunks: 4, writers: 6, damages: 30, power: true, append: false, ..repair.clone() },
        ),
        ("busy", Options { chunks: 2, busy: true, kills: 4, power: true, ..repair.clone() }),
        // More clients append to one chunk than `CHUNK_CLIENTS_MAX`, for long enough that the replies of idle
        // clients are evicted.
        (
            "crowd",
            Options { writers: 200, writes: 3, small: true, span_ms: 12_000, kills: 4, ..calm.clone() },
        ),
        // Chunks always keep at least two live replicas, so one lost store loses no data.
        ("loss", Options { chunks: 2, kills: 4, losses: 1, ..net.clone() }),
        // More stores are lost than the fault model allows.
        (
            "beyond",
            Options { stores: 7, chunks: 4, writers: 4, kills: 3, losses: 4, power: true, ..net.clone() },
        ),
        // One replica is left, and the other stores are never declared lost. The replica must be copied.
        (
            "survivor",
            Options {
                replicas: 2,
                chunks: 6,
                writers: 6,
                writes: 20,
                kills: 4,
                power: true,
                losses: 1,
                losses_unsaid: true,
                append: false,
                ..net.clone()
            },
        ),
        (
            "survivor-snapshots",
            Options {
                replicas: 2,
                chunks: 2,
                kills: 4,
                snapshots: 4,
                losses: 1,
                losses_unsaid: true,
                ..repair.clone()
            },
        ),
        // Two of three replicas are lost. There are no kills, since one could hit the last replica.
        (
            "survivor-of-three",
            Options { stores: 6, chunks: 2, kills: 0, losses: 2, losses_unsaid: true, ..repair.clone() },
        ),
        // The masters recover from a backup, or from the state of a lagging master.
        (
            "recovery",
            Options {
                chunks: 4,
                writers: 8,
                kills: 8,
                power: true,
                elections: 0,
                drains: 0,
                recoveries: 2,
                ..net.clone()
            },
        ),
        // Some chunks also lose most replicas, and others have had replicas removed while a store was down.
        (
            "recovery-losses",
            Options {
                stores: 6,
                chunks: 6,
                writers: 6,
                kills: 2,
                recoveries: 1,
                recovery_losses: 2,
                ..repair.clone()
            },
        ),
        // Chunks move from the parts of uploads to other files, unless a snapshot holds them.
        (
            "uploads-snapshots",
            Options {
                chunks: 3,
                writers: 6,
                uploads: 24,
                snapshots: 4,
                deletions: 6,
                truncations: 2,
                kills: 4,
                power: true,
                append: false,
                ..repair.clone()
            },
        ),
        // A store comes back with an earlier image of its disk.
        ("images", Options { chunks: 4, writers: 8, kills: 3, power: true, set_backs: 1, ..repair.clone() }),
        // The masters cannot detect this rollback; only the other replicas know which writes are missing.
        (
            "recent-images",
            Options {
                chunks: 4,
                writers: 8,
                kills: 0,
                set_backs: 1,
                positions_unreported: true,
                ..repair.clone()
            },
        ),
        // Chunks are converted to strips and back, during snapshots, clones, truncations and uploads.
        (
            "coded",
            Options {
                snapshots: 3,
                deletions: 2,
                clones: 4,
                truncations: 3,
                emptyings: 1,
                uploads: 3,
                drains: 1,
                ..coded.clone()
            },
        ),
        (
            "coded-power",
            Options {
                stores: 12,
                chunks: 2,
                kills: 14,
                power: true,
                checkpoints: 12,
                hangs: 1,
                damages: 6,
                ..coded.clone()
            },
        ),
        (
            "coded-net",
            Options {
                cuts: 6,
                deafs: 2,
                islands: 2,
                pauses: 2,
                elections: 1,
                truncations: 1,
                late_answers: true,
                late_writes: true,
                ..coded.clone()
            },
        ),
        (
            "coded-losses",
            Options { losses: 2, set_backs: 1, power: true, drains: 1, deafs: 1, ..coded.clone() },
        ),
        // Streams decode at the client while their chunks are overwritten, truncated and coded again.
        (
            "coded-streams",
            Options {
                degraded_streams: true,
                varied_writes: false,
                span_ms: 5000,
                truncations: 2,
                drains: 2,
                deafs: 1,
                ..coded.clone()
            },
        ),
        ("coded-recovery", Options { recoveries: 1, power: true, deafs: 2, islands: 1, ..coded.clone() }),
        // A rolled-back store finds its missing writes, even in chunks that nobody uses any more.
        (
            "inventories",
            Options {
                chunks: 4,
                writers: 8,
                kills: 0,
                set_backs: 1,
                positions_unreported: true,
                inventories: true,
                ..repair.clone()
            },
        ),
        // Stores with all their data must report nothing missing, however stale the masters' list is on
        // arrival.
        (
            "coded-inventories",
            Options {
                inventories: true,
                power: true,
                cuts: 3,
                drains: 1,
                snapshots: 2,
                clones: 2,
                truncations: 1,
                late_answers: true,
                ..coded.clone()
            },
        ),
        // Disks that seek beside fast ones, and wrong guesses of the kind.
        ("hard-disks", Options { hard_disks: true, ..varied.clone() }),
        (
            "hard-disks-power",
            Options {
                hard_disks: true,
                append: false,
                power: true,
                span_ms: 3000,
                hangs: 1,
                ..repair.clone()
            },
        ),
        (
            "hard-disks-coded",
            Options { hard_disks: true, power: true, losses: 1, drains: 1, ..coded.clone() },
        ),
        // Chunks are repaired and moved while they are declared but unfinished, and coded when they have a name.
        (
            "puts",
            Options {
                puts: 2,
                chunks: 2,
                kills: 6,
                power: true,
                cuts: 1,
                elections: 1,
                drains: 1,
                snapshots: 2,
                late_answers: true,
                ..coded.clone()
            },
        ),
        // Like `varied`, but replicas and strips also move between the disks of a server.
        ("disks", Options { stores: 5, second_disks: 3, ..varied }),
        // Writers miss single stores, and a client reports primaries at random while a drain copies chunks.
        (
            "client-links",
            Options {
                chunks: 3,
                writers: 4,
                writes: 12,
                span_ms: 100,
                client_cuts: 8,
                drains: 1,
                varied_writes: true,
                ..calm
            },
        ),
    ]
}
