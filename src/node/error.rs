//! Why a node does not start.

use crate::cluster::controller::ClusterStartError;
use crate::config::PasswordError;
use crate::engine::EngineError;
use crate::storage::store::{REINITIALIZE_HINT, StoreError};
use crate::transport::{CertError, TransportError};

/// Why a node, or a limiter in this process, does not start. Nothing serves then, and no count
/// has changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    DataDirectory(Box<dyn std::error::Error + Send + Sync>),
    /// The data directory can be opened but not read or written.
    #[error("the data directory cannot be used")]
    Storage(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The configured policies have more combinations of windows than a node can hold.
    #[error("the policies cannot be put in force")]
    Policies(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The policy file cannot be used, and no policies are stored that the node could start with.
    #[error("no policies are stored in the data directory; correct the policy file")]
    NoStoredPolicies,
    /// The credentials are not a node's.
    #[error("the node's certificate cannot be used")]
    Credentials(#[source] CertError),
    /// The address cannot be listened on.
    #[error("cannot listen")]
    Listen(#[source] TransportError),
    /// No address is known by which other nodes could reach this one.
    #[error("`{advertise}` cannot be advertised: it is not of the form host:port")]
    Advertise {
        /// What was to be advertised.
        advertise: String,
    },
    /// An address to join is not one.
    #[error("`{seed}` cannot be joined: it is not of the form host:port")]
    BadSeed {
        /// The address.
        seed: String,
    },
    /// A cluster cannot be created with so many replicas.
    #[error("a slot has 1 or 3 replicas, not {replicas}: with 2, the loss of either stops grants")]
    BadReplicas {
        /// How many were asked for.
        replicas: u8,
    },
    /// The node could not become one of the cluster.
    #[error("cannot join the cluster")]
    Join(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// What the node has stored about its cluster cannot be read.
    #[error("what is stored about the cluster ({what}) is damaged; {REINITIALIZE_HINT}")]
    Damaged {
        /// Which part.
        what: String,
    },
    /// The slots that the node owns could not be taken up again in time.
    #[error("the node could not take up its slots; see the log")]
    NotReady,
    /// The cluster does not let this node grant any more.
    #[error("this node was evicted from the cluster: {reason}")]
    Evicted {
        /// Why, and what to do about it.
        reason: String,
    },
    /// The node cannot answer HTTP so.
    #[error("cannot answer HTTP")]
    Http(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// There is no password to use for the Redis protocol.
    #[error(transparent)]
    Password(#[from] PasswordError),
    /// A thread or runtime could not be started.
    #[error("cannot start a thread; check the limits of the process")]
    Thread(#[source] std::io::Error),
}

impl StartError {
    pub(super) fn http(error: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Http(Box::new(error))
    }
}

impl From<EngineError> for StartError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::DataDirectory(source) => Self::DataDirectory(source),
            EngineError::Storage(source) => Self::Storage(source),
            EngineError::Policies(source) => Self::Policies(source),
            EngineError::Thread(source) => Self::Thread(source),
            error @ EngineError::ClusterDataDirectory => Self::DataDirectory(Box::new(error)),
        }
    }
}

impl From<ClusterStartError> for StartError {
    fn from(error: ClusterStartError) -> Self {
        match error {
            ClusterStartError::Advertise { advertise } => Self::Advertise { advertise },
            ClusterStartError::BadSeed { seed } => Self::BadSeed { seed },
            ClusterStartError::BadReplicas { replicas } => Self::BadReplicas { replicas },
            ClusterStartError::Credentials(source) => Self::Credentials(source),
            ClusterStartError::Join(source) => Self::Join(source),
            ClusterStartError::Storage(source) => Self::Storage(source),
            ClusterStartError::Damaged { what } => Self::Damaged { what },
            ClusterStartError::Policies(source) => Self::Policies(source),
            ClusterStartError::NoStoredPolicies => Self::NoStoredPolicies,
            ClusterStartError::Evicted { reason } => Self::Evicted { reason },
            ClusterStartError::NotReady => Self::NotReady,
            ClusterStartError::Thread(source) => Self::Thread(source),
        }
    }
}

impl From<StoreError> for StartError {
    fn from(error: StoreError) -> Self {
        Self::Storage(Box::new(error))
    }
}
