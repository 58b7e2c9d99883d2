//! Fail points that each disable one safeguard, to show that the simulator notices its absence.

#[cfg(feature = "simulator")]
static ACTIVE: std::sync::OnceLock<Mutation> = std::sync::OnceLock::new();

/// A deliberate bug. Rule codes refer to the list in `cluster::consensus`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "simulator", derive(clap::ValueEnum))]
pub enum Mutation {
    // Consensus.
    /// R3: a promise is sent before it is synced.
    PromiseNotSynced,
    /// O4: an owner keeps granting after it has promised a higher ballot.
    OwnerIgnoresItsPromise,
    /// O5: a restarted owner serves its previous epoch again. Disables the table's guard too.
    EpochResumed,
    /// R5: a replica's data stays complete after a power loss.
    IncompleteTrusted,
    /// R5: so does that of a follower which does not know yet that it is a replica.
    IncompleteLearnerTrusted,
    /// R7: a node is admitted although its generation has gone back.
    GenerationIgnored,
    /// R7: a node's id derives from its address, and so survives the loss of its disk.
    WipedDiskUnderOldId,
    /// R8: a slot's acceptor state is deleted with its data.
    TombstoneDeleted,
    /// T4: the proposer ignores configurations that were already accepted.
    AcceptedIgnored,
    /// T4: the proposer takes an accepted configuration to be chosen.
    AcceptedTakenAsChosen,
    /// T5: one replica with complete data is enough.
    SingleCompleteReplica,
    /// T5: truncated data counts before all replicas have replied.
    TruncatedDataTrusted,
    /// T5: the data with the most commits is selected, whatever its epoch.
    EpochIgnoredInPosition,
    /// T5: the slot clock may be taken from data of a lower epoch.
    ClockOfLowerEpoch,
    /// T5: a new owner restarts the slot clock from its node's clock.
    NoClockInHandOff,
    /// T6: the proposer sends `Accept` while it is still fetching the data.
    ConfigurationBeforeInstall,
    /// T7: only replicas that remain in the new configuration need to accept it.
    QuorumOfNewReplicas,
    /// T7: the proposer's own acceptance is enough.
    ServeOnOwnAcceptance,
    /// T8: the proposer serves as soon as it has installed the data.
    ServeBeforeChosen,
    // Replication and transfer.
    /// O3: a grant is acknowledged before a quorum has it.
    GrantBeforeQuorum,
    /// O3: a replica acknowledges a commit before it is in its WAL.
    AcknowledgedBeforeAppend,
    /// R1: a replica keeps following after it has promised a higher ballot. Disables the guards of
    /// the stream and the table, and the notice to the owner.
    ReplicateBelowPromise,
    /// R1: a replica applies commits after a gap. Disables the guards of the stream and the table.
    GapsAccepted,
    /// R1: a replica applies commits to the data of an older epoch. Disables both guards too.
    ReplicateOntoOlderEpoch,
    /// R1: a replica starts following although it has dropped commits that its data lacks.
    DroppedCommitsIgnored,
    /// R2: the snapshot of an abandoned catch-up is installed if it still arrives.
    StaleSnapshotInstalled,
    /// T5: a hand-off omits the commits that the new owner has not applied by its own promise.
    FinalCommitsOmitted,
    /// A snapshot omits the slot's quarantine.
    QuarantineNotTransferred,
    // Storage, clocks and clients.
    /// A grant is acknowledged before its commit is written.
    GrantBeforeWrite,
    /// An `fsync` grant is acknowledged before its commit is synced.
    GrantBeforeSync,
    /// The node keeps running after an install has failed.
    FailedInstallIgnored,
    /// A power loss causes no quarantine, although `after_power_loss` demands one.
    QuarantineForgotten,
    /// The slot clock never advances.
    FrozenSlotClock,
    /// The slot clock follows the wall clock.
    WallClock,
    /// If the wall clock went back during a reboot, the difference is credited as downtime.
    NegativeDowntimeCredited,
    /// An atomic check sends each rollback twice.
    DoubleRollback,
    /// The client keeps its cached denials when the policies change.
    DenialsKept,
    /// The client serves a cached denial until its retry time, however long that is.
    DenialsCachedUntilRetry,
    /// The holder of a reservation measures its time to live from the response, not the request.
    TtlMeasuredFromResponse,
    // Limit types and overrides.
    /// A grant is counted only under the first limit of its policy.
    OnlyFirstLimitCounts,
    /// A token bucket starts full after its rate has changed.
    RateChangeResetsUsage,
    /// A limit starts with no usage after its type has changed.
    TypeChangeResetsUsage,
    /// A token bucket rounds its arrival time down to a millisecond.
    ArrivalTimeRounded,
    /// A token bucket refunds the whole cost, including what has refilled since.
    RefillRefunded,
    /// A token bucket starts full after its state was lost.
    BucketNotQuarantined,
    /// A calendar quota takes the wall clock to be exact.
    ClockErrorIgnored,
    /// The wall clock is still trusted after a step.
    ClockStepIgnored,
    /// The wall clock is still trusted although most peers disagree with it.
    ClockSkewIgnored,
    /// A stored period ends earlier after a change of the time zone.
    PeriodEndMovesEarlier,
    /// The state of a calendar quota expires before its period ends.
    QuotaExpiresEarly,
    /// A calendar quota starts unused after its state was lost.
    QuotaNotQuarantined,
    /// Setting the usage of one limit ends the quarantine of the key's other limits.
    SetUsageFreesOtherLimits,
    /// A plain check passes a concurrency limit without holding a permit.
    CheckIgnoresConcurrency,
    /// A renewal extends all reservations of its key.
    RenewalExtendsOthers,
    /// A reservation is kept, and can be renewed, after it has expired.
    ExpiredReservationRenewed,
    /// A reservation is acknowledged before it is committed.
    ReservationNotCommitted,
    /// A renewal is acknowledged without being committed.
    RenewalNotCommitted,
    /// A concurrency limit starts with no holders after its reservations were lost.
    ConcurrencyNotQuarantined,
    /// An override is acknowledged before it is synced.
    OverrideNotSynced,
    /// An override is forgotten when its key is evicted.
    EvictedOverrideDropped,
    /// A snapshot omits the keys that have an override.
    OverrideNotTransferred,
    /// An override in the policy file takes precedence over a stored one.
    FileBeatsOverride,
    /// An override outlasts its expiry.
    OverrideNeverExpires,
    /// A block that `block_for` imposes is not committed.
    BlockNotCommitted,
    /// A key starts with no usage after its override has changed.
    OverrideResetsUsage,
    /// A reset removes the key's override.
    ResetClearsOverride,

    // Leases.
    /// A lease is valid for a second, even if its bucket ends sooner.
    LeaseFixedTtl,
    /// A lease is valid until the last of its buckets ends, instead of the first.
    LeaseLongestBucket,
    /// A lease may take all permits that are left, instead of half.
    LeaseTakesAll,
    /// A change of window treats the permits of the current bucket as already spent.
    RebucketClipsAtNow,
    /// A quarantine lasts one window, although lost leases may be spent after it has begun.
    QuarantineIgnoresLeases,
    /// The client measures a lease's validity from the response.
    LeaseTimedFromResponse,
    /// The client trusts the rate of its clock.
    LeaseWithoutDriftMargin,
    /// The client's lease clock stops while its machine is suspended.
    LeaseClockStopsInSuspend,
    /// The client refunds the rest of a lease twice.
    LeaseRefundedTwice,
    /// The client refunds the rest of a lease, but can still spend it.
    LeaseSpentAfterRefund,
}

impl Mutation {
    /// Whether the code must misbehave in this way. Constant `false` without the `simulator`
    /// feature.
    #[inline]
    pub fn is_active(self) -> bool {
        #[cfg(feature = "simulator")]
        return ACTIVE.get() == Some(&self);
        #[cfg(not(feature = "simulator"))]
        {
            let _: Self = self;
            false
        }
    }

    /// Returns `correct`, or `wrong` if this mutation is active.
    #[inline]
    pub fn replace<T>(self, correct: T, wrong: T) -> T {
        if self.is_active() { wrong } else { correct }
    }

    /// Activates this mutation for the rest of the process.
    #[cfg(feature = "simulator")]
    pub(crate) fn activate(self) {
        ACTIVE.set(self).expect("only one mutation is activated");
    }
}
