//! What several frontends share. Each protocol has its own module beside this one.
//!
//! | module | responsibility |
//! |---|---|
//! | [`tcp`] | the accept loop, the TLS handshake and the write path |
//! | [`long_key`] | turns a value of any length, such as a header, into a key |
//! | [`openapi`] | builds the document that describes the REST API and Envoy's JSON routes |

pub(crate) mod long_key;
pub(crate) mod openapi;
pub(crate) mod tcp;
