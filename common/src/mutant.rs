//! Deliberate faults that can be switched on, one at a time, to check that the simulator detects them.
//! Release builds do not contain them, since they are compiled only with debug assertions.
//!
//! `(I1)` and so on name the invariant in `docs/design/architecture.md` that a fault breaks. To add one, add
//! a name to `mutants!`, and `Mutant::Name.on()` where the mistake belongs. None breaks I2: leases and the
//! check of origins (I3) would prevent the effects.

macro_rules! mutants {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A deliberate fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutant {
            $($(#[$doc])* $name,)*
        }

        impl Mutant {
            pub const ALL: &[Mutant] = &[$(Mutant::$name,)*];
        }
    };
}

mutants! {
    /// The balancer moves a replica or strip into a rack that already has its full share of the chunk.
    BalanceCrowds,
    /// A replica cannot move to another disk of its server.
    NoMoveWithinServer,
    /// Replicas and strips are not moved off stores that lack their placement label.
    LabelForgotten,
    /// The planner forgets a move as soon as it has ended, although the stores have not reported it yet.
    TrafficForgotten,
    /// A coded chunk is converted back to too few replicas to keep its fault tolerance, although no writer
    /// waits.
    DecodedThin,
    /// The trash of a quota has no limit, so one tenant can fill the cluster with it.
    TrashUnlimited,
    /// A wait ends by its age, although the server makes progress.
    WaitEndsByAge,
    /// A store tells nobody that a request waits in a queue that moves.
    NoProgressNotices,
    /// A store takes all writes at once, whatever its links and its disk carry.
    AdmitsAllWrites,
    /// A log batch counts as durable before it is flushed (I1).
    AckBeforeFlush,
    /// A log batch that refers to extents counts as durable without a flush of these extents (I1).
    NoFlushOfExtents,
    /// If a batch needs flushes of several extent segments, one of them is left out (I1).
    OneSegmentSynced,
    /// A flush counts for all writes that were queued before it, although it can overtake them (I1).
    FlushOvertakesWrite,
    /// The primary counts its own copy of a record before it is durable (I1).
    SelfAckEarly,
    /// A write is committed as soon as one replica has it (I1).
    CommitAtFastest,
    /// A new epoch does not wait until the lease of a removed replica has ended (I5).
    ForgetHold,
    /// The masters neither tell nor wait for a replica that a copy has replaced, so it serves old data (I5).
    ReplacedStillServes,
    /// A store serves requests after its lease has ended (I5).
    ServeAfterSession,
    /// A store that takes itself out of service serves requests until the masters know it (I5).
    AsideServes,
    /// If the masters have confirmed a chunk once, the store serves it in all later leases (I5).
    ConfirmOnce,
    /// A chunk from an earlier lease of a store needs no confirmation if its first write arrives late (I5).
    YoungForEver,
    /// A retried request is applied twice (I7).
    NoAnswers,
    /// With more than 64 clients, a chunk evicts the cached replies of the longest-idle client before they
    /// expire (I7).
    ForgetClients,
    /// A repeated request is admitted although the first one is still in progress (I7).
    NoDedupInTail,
    /// A primary treats a chunk that it had created and lost as a new one, and the replicas do not check that
    /// a record follows their last one (I3).
    LedAsNew,
    /// A primary reads before the records that it took over are committed (I6).
    ReadUnresolved,
    /// A secondary reads without asking the primary how far the chunk is committed (I6).
    ReadWithoutAsking,
    /// A replica reports its uncommitted records before it has recorded the new epoch durably (I3).
    TailBeforeDurable,
    /// Blocks are reused before the commit point that frees them is in the log (I8).
    FreeAtCommit,
    /// Blocks are reused while a read of them is in progress (I8).
    FreeUnderRead,
    /// Blocks are reused while a read of them waits in the disk's queue (I8).
    FreeUnderQueuedRead,
    /// The index of a checkpoint is written before its checksum pages are durable (I8).
    PagesUnsynced,
    /// Small writes that were overwritten while they were written back replace the newer data (I8).
    HomeAnyway,
    /// Blocks that were moved are reused while the older checkpoint still refers to them (I8).
    MovedBlocksFreed,
    /// Compaction moves the index to its copy of blocks that were overwritten in the meantime (I8).
    MovedDespiteWrite,
    /// A replica of a truncated chunk also drops data before the new end (I11).
    TrimmedTooFar,
    /// A joining replica keeps data of its old copy whose checksums are in no checkpoint (I10).
    CopyOnMoved,
    /// Recovery keeps the uncommitted records of a copy that the log replaces with a later one (I8).
    CopyStays,
    /// A read that fails is not repeated.
    ReadOnce,
    /// An incremental checkpoint omits a chunk that has changed (I10).
    ChangeForgotten,
    /// An incremental checkpoint omits that a chunk was removed (I10).
    GoneForgotten,
    /// A checkpoint contains chunks as they are when it writes them, not as they were when it began (I10).
    CutMoves,
    /// The primary admits writes during the last round of a copy to a joining replica (I4).
    AdmitWhileJoining,
    /// The last round of a copy does not wait until all writes are committed (I4).
    LastRoundWithTail,
    /// The last live replica of a chunk is copied without its uncommitted records (I4).
    SurvivorWithoutTail,
    /// A copy that was found corrupt becomes the start of a new one (I4).
    CorruptBase,
    /// A joining replica does not copy the reply cache (I7).
    NoAnswersCopied,
    /// A round of a copy asks for changes since the end of the previous round, not since its beginning (I4).
    SinceRoundEnd,
    /// A joining replica copies only what follows the last record of its old copy, even if that was never
    /// committed (I4).
    CopyFromTail,
    /// A primary resumes writes after it has asked the masters to add a replica, without waiting for their
    /// answer (I4).
    GoOnAfterAsked,
    /// A primary writes to a chunk without asking whether a snapshot needs it (I9).
    NoFork,
    /// A chunk is forked while writes are in progress (I9).
    ForkWithTail,
    /// A replica reports a fork before it is durable (I9).
    ForkEarly,
    /// The primary admits writes while a chunk is forked for a clone (I9).
    CloneAdmits,
    /// A fork that the primary has given up can still be made by a later request (I9).
    CloneTwice,
    /// A primary confirms a truncation without asking the masters for the new length (I11).
    CutUnasked,
    /// A primary uses the masters' answer to a request that it sent before the truncation (I11).
    CutAskedBefore,
    /// A primary ignores truncations of which only the masters have told it, because their client has died
    /// (I11).
    CutUnheard,
    /// A late write creates a chunk that a truncation removed before it existed on the store (I11).
    MadeAfterCut,
    /// A store that is not the primary confirms that a truncation has removed a chunk (I11).
    CutAtOtherStore,
    /// The masters truncate a file for a client that knows only former primaries of its chunks (I11).
    CutWithOldEpoch,
    /// A primary admits writes to a chunk that the masters have deleted (I11).
    GoneAdmits,
    /// A store applies answers of the masters that are out of date (I6).
    LateAnswer,
    /// The new primary of a sealed chunk does not ask the masters whether a snapshot needs the chunk (I11).
    TakenOverUnasked,
    /// A store ignores the snapshot number in the requests of clients (I9).
    NoStamp,
    /// A chunk changes, but its validity token stays in the table for clients on the same host (I6).
    StampStays,
    /// A store tells clients on the same host where a chunk is on disk, although it has uncommitted records
    /// (I6).
    StampWithTail,
    /// The masters reduce a chunk to a single live replica, although others may return (I4).
    NoFloor,
    /// A store serves although its log ends before the position that the masters have recorded (I1).
    OldImageServes,
    /// A replica from before a restart answers reads without a comparison with the others (I1).
    ReadUncompared,
    /// After a recovery of the masters, a chunk continues with a copy that a later configuration had left
    /// out (I4).
    OutdatedRecovered,
    /// Delegations of directories survive a recovery of the masters.
    DelegationsRecovered,
    /// A client looks names up in a directory that is delegated to another one.
    LookupUnrecalled,
    /// The leader logs a change without recalling the delegations that it needs.
    ChangeUnrecalled,
    /// A mount returns a directory before the masters have its changes there.
    ReturnBeforeBatch,
    /// A mount returns a directory before the masters have the new attributes of the files in it.
    AttrNotConcerned,
    /// A mount sends the name of a closed file before its bytes.
    NameBeforeBytes,
    /// A mount seals a new file while a program still has it open for writing.
    SealedUnderWriter,
    /// A mount defers a hard link into another directory, although that directory's delegation can be
    /// recalled separately.
    LinkedElsewhere,
    /// A mount sends the name of a closed file without its bytes, because a later change removes the file.
    RemovedNameAlone,
    /// The masters carry out a repeated batch again.
    BatchTwice,
    /// A mount requests the delegation of a directory that it has removed, before it has flushed the removal.
    RemovedRequested,
    /// The masters remove a directory although the client that asks may have delayed changes in it.
    OwnRemoved,
    /// A mount measures its delegation lease from the masters' reply instead of from its request.
    LeaseByReceipt,
    /// A mount treats a timeout as a refusal when stores are unreachable for minutes.
    SilenceIsRefusal,
    /// A client repeats a change of metadata after the masters may have forgotten it.
    ChangeRepeated,
    /// A namespace change is logged before other mounts have invalidated the affected names.
    DropAfterApply,
    /// The leader invalidates nothing for a change of a known client, as if it were the retry of an applied
    /// one.
    TakenForRetry,
    /// A mount acknowledges an invalidation before its kernel has carried it out.
    ConfirmBeforeKernel,
    /// A mount lists a directory from its cache, omitting the entries that were invalidated.
    ListedWithoutDropped,
    /// A mount uses data that it has read ahead, although the file has changed since.
    ReadAheadUnchecked,
    /// The masters allow a mount to cache an entry that another client is changing.
    GrantWhileChanging,
    /// A mount measures its cache lease from the masters' reply instead of from its request.
    CacheByReceipt,
    /// A mount caches a reply although an invalidation arrived while the request was in flight.
    LateAnswerKept,
    /// After its own change, a mount caches the result of the log entry instead of the state read after
    /// applying it.
    OwnAnswerOfEntry,
    /// The masters omit an invalidation while an earlier one is still pending at the mount.
    DropOnce,
    /// The masters renew a mount's cache lease while other clients are waiting for that mount.
    StuckRenewed,
    /// An idle mount stops polling for invalidations before its lease has expired.
    DeafWhenIdle,
    /// The kernel may use a name for a second, however soon the lease of the mount ends.
    KernelOutlives,
    /// The leader offers to transfer leadership while mounts still have cache leases.
    OfferWithCaches,
    /// A mount keeps its cache under a new lease without invalidating the entries that changed between the
    /// leases.
    KeptUnchecked,
    /// Two changes of one name are logged together, although the first can point the name to an inode for
    /// which no invalidation was sent.
    SameNameTogether,
    /// The mount gives the kernel a stale file length although it knows a newer one.
    OlderLengthTold,
    /// The kernel gets a greater length of an open file before it has invalidated its last page.
    LengthBeforeDrop,
    /// A write past the kernel's pages is answered before the kernel has invalidated its last page.
    WriteBeforeDrop,
    /// A buffered write is answered although a read may have filled its page with the old bytes again.
    ReadOvertakesWrite,
    /// A program opens a changed file, and the kernel keeps its pages.
    OldPagesKept,
    /// A program opens a file that has grown, and the mount passes the new length only in replies, without
    /// storing the last byte in the page cache.
    EndNotStored,
    /// The mount stores a file's last byte in the page cache although a program may have modified that page.
    StoreOverWrite,
    /// The chunks of an upload's parts become one file although a snapshot holds the parts (I9).
    NeededPartsMoved,
    /// A put takes a chunk for finished as soon as it has declared its length.
    DeclaredIsFinished,
    /// A primary asks for the switch to strips although the chunk was written to after they were computed
    /// (I12).
    RecodedWithWrite,
    /// A primary resumes writes after it has asked for the switch to strips, without waiting for the answer
    /// (I12).
    RecodedGoesOn,
    /// The primary resumes writes after any refusal of the switch to strips, even if the switch can still be
    /// committed (I12).
    RefusalNotFinal,
    /// Strips do not get the reply cache of their chunk (I7).
    AnswersDropped,
    /// The masters describe a coded chunk to its stores like one with replicas (I12).
    CodedMadeEmpty,
    /// A store reads a strip although it has the label of another conversion (I12).
    StripsMixed,
    /// A client that decodes a chunk names no epoch, and so mixes the strips of two conversions (I12).
    EpochsMixed,
    /// The masters switch to strips before all of them are complete (I12).
    StripsNotAwaited,
    /// Replicas are deleted as soon as all strips are complete, before the switch (I12).
    ReplicasDroppedEarly,
    /// Strips are deleted with the switch to replicas, before these have recorded their epoch (I12).
    StripsDroppedEarly,
    /// A read of a coded chunk ends where the strip of its first byte ends (I12).
    StripReadShort,
    /// After a recovery of the masters, a chunk continues with a replica that is older than its strips (I12).
    OldReplicaRecovered,
    /// The primary of new replicas does not wait until the stores of the strips have stopped serving them
    /// (I5).
    StripsStillServe,
    /// A primary admits the writes of a fenced client (I13).
    FenceIgnored,
    /// The locks of a fenced client are released before all stores enforce the fence (I13).
    FenceUnconfirmed,
    /// The locks of a fenced client are released while a primary has an uncommitted write of it (I13).
    FencedWriteUnawaited,
    /// The masters carry out a change whose client has lost the locks under which it was requested (I13).
    HolderIgnored,
    /// A silent client gets a lock back that another client has taken meanwhile (I13).
    TakenLockReturned,
    /// A pass of the scrub goes on for as long as new chunks arrive (P4).
    EndlessScrub,
    /// A Raft snapshot takes a page that has changed for the one that is saved.
    ChangedPageLooksSaved,
    /// A Raft snapshot refers to a page in an earlier file that it does not keep.
    PageInDeletedFile,
    /// Earlier files are deleted before the Raft snapshot that no longer needs them is durable.
    PageFileDeletedEarly,
    /// A Raft snapshot gets a format that earlier builds cannot read, without a new state machine version.
    NewSnapshotFormat,
    /// The leader stamps and deletes by its own clock, although most masters agree on another time.
    OwnClock,
    /// A client's report returns the role of primary to a store from which another report has just taken it.
    PrimaryMovesBack,
    /// A client's report moves a primary although the chunk could not do without the old one.
    MovesWithoutSpare,
}

impl Mutant {
    /// Whether this fault is switched on: never in release builds.
    #[cfg(not(debug_assertions))]
    pub const fn on(self) -> bool {
        false
    }

    /// Whether this fault is switched on for the current thread.
    #[cfg(debug_assertions)]
    pub fn on(self) -> bool {
        switch::ON.get() == Some(self)
    }
}

#[cfg(debug_assertions)]
pub mod switch {
    //! The fault that is switched on, by thread.

    use super::Mutant;
    use std::cell::Cell;
    use std::sync::LazyLock;

    /// Each thread begins with the fault that `CAIRN_MUTANT` names, so that tests of real processes can be
    /// tried on it.
    static FROM_ENV: LazyLock<Option<Mutant>> = LazyLock::new(|| {
        let name = std::env::var("CAIRN_MUTANT").ok()?;
        let found = Mutant::ALL.iter().find(|mutant| format!("{mutant:?}") == name);
        Some(*found.unwrap_or_else(|| panic!("CAIRN_MUTANT={name}: common/src/mutant.rs has no such fault")))
    });

    thread_local! {
        pub(super) static ON: Cell<Option<Mutant>> = Cell::new(*FROM_ENV);
    }

    /// Switches one fault on and all others off.
    pub fn set(mutant: Option<Mutant>) {
        ON.set(mutant);
    }
}
