//! What nodes tell each other apart from membership and consensus.
//!
//! | module | responsibility |
//! |---|---|
//! | [`catalog_exchange`] | announces the catalog's revision, and fetches newer ones |
//! | [`fetch_backoff`] | when to fetch the catalog from a peer again |
//! | [`emptiness`] | whether the cluster holds no keys, so that slots may move at full speed |
//! | [`generation`] | lets peers recognize a stale copy of this node |
//! | [`relay_offers`] | lets checks go through the replica in this node's zone |

pub(super) mod catalog_exchange;
pub(super) mod emptiness;
mod fetch_backoff;
pub(super) mod generation;
pub(super) mod relay_offers;
