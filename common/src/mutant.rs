//! Deliberate faults that can be switched on, one at a time, to check that the simulator detects them.
//! Release builds do not contain them, since they are compiled only with debug assertions.
//!
//! `(I1)` and so on name the invariant in `docs/design/architecture.md` that a fault breaks. To add one, add a name to
//! `mutants!`, and `Mutant::Name.on()` where the mistake belongs. None breaks I2: leases and the check of origins (I3) would
//! prevent the effects.

macro_rules! mutants {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A deliberate fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutant {
            $($(#[$doc])* $name,)*
        }

        impl Mutant {
            /// All faults.
            pub const ALL: &[Mutant] = &[$(Mutant::$name,)*];
        }
    };
}

mutants! {
    /// The balance moves a replica or strip into a rack that has enough of its chunk.
    BalanceCrowds,
    /// A replica cannot move to another disk of its server.
    NoMoveWithinServer,
    /// Replicas and strips stay outside their label.
    LabelForgotten,
    /// The planner forgets a move as soon as it has ended, although the stores have not reported it yet.
    TrafficForgotten,
    /// Strips are replaced by fewer replicas than they are worth, although no writer waits.
    DecodedThin,
    /// The trash of a quota has no limit, so one tenant can fill the cluster with it.
    TrashUnlimited,
    /// A log batch counts as durable before it is flushed (I1).
    AckBeforeFlush,
    /// A log batch that refers to extents counts as durable without a flush of these extents (I1).
    NoFlushOfExtents,
    /// If a batch needs flushes of several extent segments, one of them is left out (I1).
    OneSegmentSynced,
    /// The primary counts its own copy of a record before it is durable (I1).
    SelfAckEarly,
    /// A write is committed as soon as one replica has it (I1).
    CommitAtFastest,
    /// A new epoch does not wait until the lease of a removed replica has ended (I5).
    ForgetHold,
    /// A store serves requests after its lease has ended (I5).
    ServeAfterSession,
    /// A store that takes itself out of service serves requests until the masters know it (I5).
    AsideServes,
    /// If the masters have confirmed a chunk once, the store serves it in all later leases (I5).
    ConfirmOnce,
    /// A chunk from an earlier lease of a store needs no confirmation if its first write arrives late (I5).
    YoungForEver,
    /// A repeated request is carried out again (I7).
    NoAnswers,
    /// With more than 64 clients, a chunk forgets the one that has been idle longest, even if that was not
    /// long (I7).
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
    /// A checkpoint of changes omits a chunk that has changed (I10).
    ChangeForgotten,
    /// A checkpoint of changes omits that a chunk was removed (I10).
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
    /// A joining replica does not copy the remembered answers (I7).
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
    /// A primary ignores truncations of which only the masters have told it, because their client has died (I11).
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
    /// A store tells clients on the same host where a chunk is on disk, although it has uncommitted records (I6).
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
    /// A mount returns a directory before the masters have its changes there.
    ReturnBeforeBatch,
    /// A mount returns a directory before the masters have the new attributes of the files in it.
    AttrNotConcerned,
    /// A mount sends the name of a closed file before its bytes.
    NameBeforeBytes,
    /// A mount has a new file sealed while a program still has a handle through which it can write.
    SealedUnderWriter,
    /// A mount delays a hard link into another directory, although that one can be recalled alone.
    LinkedElsewhere,
    /// A mount sends the name of a closed file without its bytes, because a later change removes the file.
    RemovedNameAlone,
    /// The masters carry out a repeated batch again.
    BatchTwice,
    /// A mount requests a directory again that it has removed, before the masters know that.
    RemovedRequested,
    /// The masters remove a directory although the client that asks may have delayed changes in it.
    OwnRemoved,
    /// A mount counts its delegations from the receipt of the masters' answer, not from when it asked.
    LeaseByReceipt,
    /// A mount takes it for a refusal if stores do not answer for minutes.
    SilenceIsRefusal,
    /// A client repeats a change of metadata after the masters may have forgotten it.
    ChangeRepeated,
    /// A change of names is written to the log before other mounts have dropped the names.
    DropAfterApply,
    /// A mount confirms a drop before its kernel has carried it out.
    ConfirmBeforeKernel,
    /// A mount lists a directory from its cache without the names that it has had to drop.
    ListedWithoutDropped,
    /// A mount uses data that it has read ahead, although the file has changed since.
    ReadAheadUnchecked,
    /// A mount may cache what another client is changing.
    GrantWhileChanging,
    /// A mount counts the lease of its cache from the receipt of the masters' answer, not from when it asked.
    CacheByReceipt,
    /// A mount caches an answer although it had to drop something there after it had asked.
    LateAnswerKept,
    /// A mount caches what the log entry of its own change has returned, instead of what was there afterwards.
    OwnAnswerOfEntry,
    /// The masters do not tell a mount of a change while it has not carried out an earlier drop.
    DropOnce,
    /// The masters extend the lease of a cache while others wait for it.
    StuckRenewed,
    /// A mount that no program uses does not listen until its lease is over.
    DeafWhenIdle,
    /// The kernel may use a name for a second, however soon the lease of the mount ends.
    KernelOutlives,
    /// A master offers leadership while mounts have leases.
    OfferWithCaches,
    /// A mount takes its cache over into a new lease without learning what others have changed since the last one.
    KeptUnchecked,
    /// Two changes of one name are written to the log together, although the first one can give the name to an inode that
    /// nobody was asked to drop.
    SameNameTogether,
    /// The kernel gets a length although a later one is known.
    OlderLengthTold,
    /// The kernel gets a greater length of an open file before it has dropped its last page.
    LengthBeforeDrop,
    /// A write past the kernel's pages is answered before the kernel has dropped its last page.
    WriteBeforeDrop,
    /// A buffered write is answered although a read may have filled its page with the old bytes again.
    ReadOvertakesWrite,
    /// A program opens a changed file, and the kernel keeps its pages.
    OldPagesKept,
    /// A program opens a file that has grown, and the kernel gets the length only in answers.
    EndNotStored,
    /// The last byte of a file is stored in the kernel although a program can have changed it there.
    StoreOverWrite,
    /// The chunks of an upload's parts become one file although a snapshot holds the parts (I9).
    NeededPartsMoved,
    /// A primary asks for the switch to strips although the chunk was written to after they were computed (I12).
    RecodedWithWrite,
    /// A primary resumes writes after it has asked for the switch to strips, without waiting for the answer (I12).
    RecodedGoesOn,
    /// Any refusal of the switch ends the pause, also one after which the masters can still carry it out (I12).
    RefusalNotFinal,
    /// Strips do not get the remembered answers of their chunk (I7).
    AnswersDropped,
    /// The masters describe a coded chunk to its stores like one with replicas (I12).
    CodedMadeEmpty,
    /// A store reads a strip although it has the label of another conversion (I12).
    StripsMixed,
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
    /// The primary of new replicas does not wait until the stores of the strips have stopped serving them (I5).
    StripsStillServe,
    /// A primary admits the writes of a fenced client (I13).
    FenceIgnored,
    /// The locks of a fenced client are released before all stores enforce the fence (I13).
    FenceUnconfirmed,
    /// The locks of a fenced client are released while a primary has an uncommitted write of it (I13).
    FencedWriteUnawaited,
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

    /// Each thread begins with the fault that `CAIRN_MUTANT` names, so that tests of real processes can be tried on it.
    static NAMED: LazyLock<Option<Mutant>> = LazyLock::new(|| {
        let name = std::env::var("CAIRN_MUTANT").ok()?;
        let found = Mutant::ALL.iter().find(|mutant| format!("{mutant:?}") == name);
        Some(*found.unwrap_or_else(|| panic!("CAIRN_MUTANT={name}: common/src/mutant.rs has no such fault")))
    });

    thread_local! {
        pub(super) static ON: Cell<Option<Mutant>> = Cell::new(*NAMED);
    }

    /// Switches one fault on and all others off.
    pub fn set(mutant: Option<Mutant>) {
        ON.set(mutant);
    }
}
