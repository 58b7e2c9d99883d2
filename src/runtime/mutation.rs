//! Fail points that each disable one safeguard, to show that the simulator notices its absence.

#[cfg(feature = "simulator")]
static ACTIVE: std::sync::OnceLock<Mutation> = std::sync::OnceLock::new();

/// A deliberate bug. Rule codes refer to the list in `cluster::consensus`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(feature = "simulator", derive(clap::ValueEnum))]
pub(crate) enum Mutation {
    // Consensus.
    /// R3: a promise is sent before it is synced.
    PromiseNotSynced,
    // Replication and transfer.
    // Storage, clocks and clients.
}

impl Mutation {
    /// Whether the code must misbehave in this way. Constant `false` without the `simulator`
    /// feature.
    #[inline]
    pub(crate) fn is_active(self) -> bool {
        #[cfg(feature = "simulator")]
        return ACTIVE.get() == Some(&self);
        #[cfg(not(feature = "simulator"))]
        {
            let _: Self = self;
            false
        }
    }

    /// Activates this mutation for the rest of the process.
    #[cfg(feature = "simulator")]
    pub(crate) fn activate(self) {
        ACTIVE.set(self).expect("only one mutation is activated");
    }
}
