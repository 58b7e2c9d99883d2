//! The administration client: one connection to one node, with a stream per request.

#![expect(clippy::missing_errors_doc, reason = "documented on `Admin`")]

use std::net::SocketAddr;
use std::time::Duration;

use ratelimit_core::api::{Error, Key, KeyTarget, new_error};
use ratelimit_core::policy::Limits;
use ratelimit_core::protocol::admin::{
    ActivePolicies, AdminRequest, AdminResponse, HotKeys, InitOutcome, InitStep, KeyInspection,
    KeyOwner, NodeActivity, NodeCommand, NodeDenials, NodeStatus, PolicySummary, PolicyVersion,
    RingStatus,
};
use ratelimit_core::protocol::call::{self, AdminCall};
use ratelimit_core::protocol::frame;
use ratelimit_core::protocol::frame::{
    FrameBuffer, MAX_ADMIN_REQUEST_BYTES, MAX_ADMIN_RESPONSE_BYTES,
};
use ratelimit_core::protocol::replicas::SlotView;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::validate_key;

use crate::conn::EstablishedSession;

/// The size of a frame's length prefix.
const PREFIX_BYTES: usize = size_of::<u32>();

/// Inspects and controls one node. Create it with
/// [`ClientBuilder::connect_admin`](crate::ClientBuilder::connect_admin).
///
/// It is meant for tools: it does not reconnect, and sends each request once. Every method fails if
/// the connection is lost, if the builder's timeout passes, or if the node refuses the request.
///
/// ```no_run
/// use std::time::Duration;
/// use ratelimit_client::{Client, Credentials, Role};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let admin = Client::builder()
///     .endpoints(["limits-1.example:7400"])
///     .tls(Credentials::load("/etc/limits", Role::Admin)?)
///     .timeout(Duration::from_secs(5))
///     .connect_admin()
///     .await?;
/// println!("{} checks", admin.status().await?.checks);
/// for limit in admin.inspect("api", "user-7").await?.limits {
///     println!("{} buckets in the window", limit.buckets.len());
/// }
/// admin.close().await;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Admin {
    session: EstablishedSession,
    timeout: Duration,
}

impl Admin {
    pub(crate) const fn new(session: EstablishedSession, timeout: Duration) -> Self {
        Self { session, timeout }
    }

    /// Returns the address of the connected node.
    pub const fn address(&self) -> SocketAddr {
        self.session.connection.address
    }

    /// Returns the counts of `key` under `policy`.
    pub async fn inspect<'a>(
        &self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
    ) -> Result<KeyInspection, Error> {
        let target = KeyTarget::new(policy, key);
        call_admin(self, call::admin::inspect(target.to_wire()?)).await
    }

    /// Returns the counts of `key` under an inline policy, as `limits` would see them. `policy` is
    /// its full name, such as `redis/throttle`; the default namespace is `native`.
    pub async fn inspect_inline<'a>(
        &self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
        limits: impl Into<Limits>,
    ) -> Result<KeyInspection, Error> {
        let mut target = KeyTarget::new(policy, key);
        target.limits = Some(limits.into());
        call_admin(self, call::admin::inspect(target.to_operator_wire()?)).await
    }

    /// Lists the node's configured policies by name.
    pub async fn policies(&self) -> Result<Vec<PolicySummary>, Error> {
        call_admin(self, call::admin::policies()).await
    }

    /// Returns the node's status and counters.
    pub async fn status(&self) -> Result<NodeStatus, Error> {
        call_admin(self, call::admin::node_status()).await
    }

    /// Returns the most requested and the most denied keys among the checks that the node has
    /// decided. With `policy`, it returns only the keys of that one.
    pub async fn hot_keys(&self, policy: Option<&str>) -> Result<HotKeys, Error> {
        call_admin(self, call::admin::hot_keys(policy)).await
    }

    /// Returns the recent denials of `key` that this node has decided. An inline `policy` needs its
    /// full name, such as `redis/throttle`.
    pub async fn denials<'a>(
        &self,
        policy: &'a str,
        key: impl Into<Key<'a>>,
    ) -> Result<NodeDenials, Error> {
        let target = KeyTarget::new(policy, key);
        validate_key(target.key())?;
        call_admin(self, call::admin::denials(target.policy(), target.key())).await
    }

    /// Returns the node's recent traffic, with at most `max_samples` samples.
    pub async fn activity(&self, max_samples: u16) -> Result<NodeActivity, Error> {
        call_admin(self, call::admin::activity(max_samples)).await
    }

    /// Creates a cluster from the nodes in this node's join list, unless there already is one.
    /// Repeated and concurrent calls, at any nodes, create at most one cluster.
    ///
    /// # Errors
    /// Fails with [`WireError::CommandRefused`](crate::WireError::CommandRefused) if the nodes' join
    /// lists disagree.
    pub async fn init_cluster(&self) -> Result<InitOutcome, Error> {
        init_step(self, InitStep::Request).await
    }

    /// Returns the node's view of the cluster.
    pub async fn ring(&self) -> Result<RingStatus, Error> {
        call_admin(self, call::admin::ring_status()).await
    }

    /// Returns the owner of `key` according to the node.
    pub async fn owner(&self, key: &str) -> Result<KeyOwner, Error> {
        validate_key(key)?;
        call_admin(self, call::admin::key_owner(key)).await
    }

    /// Returns the node's state for a slot, numbered from 0 to 4095.
    pub async fn slot(&self, slot: u16) -> Result<SlotView, Error> {
        call_admin(self, call::admin::slot(slot)).await
    }

    /// Submits a cluster command. It returns once the node has accepted the command; use
    /// [`Admin::ring`] to follow its progress.
    ///
    /// ```no_run
    /// use ratelimit_client::admin::{Admin, NodeCommand};
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// admin.node_command(NodeCommand::Drain).await?;
    /// while admin.ring().await?.owned() > 0 {
    ///     tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with [`WireError::CommandRefused`](crate::WireError::CommandRefused), and changes
    /// nothing, if the command is not valid
    /// in the cluster's current state. Commands are idempotent, so it is safe to retry after any
    /// error.
    pub async fn node_command(&self, command: NodeCommand) -> Result<(), Error> {
        call_admin(self, call::admin::node_command(command)).await
    }

    /// Returns the node's active policy set as `limits.toml` text.
    pub async fn policy_file(&self) -> Result<ActivePolicies, Error> {
        call_admin(self, call::admin::active_policies()).await
    }

    /// Activates the policies of a `limits.toml` of at most 1 MiB on the whole cluster. It returns
    /// once a quorum has synced them and all nodes use them, except one that is down or slow. A
    /// text that is equivalent to the active one creates no version.
    ///
    /// # Errors
    /// Nothing has changed after these errors:
    /// - [`WireError::Malformed`](crate::WireError::Malformed), listing every problem, if the text
    ///   is invalid.
    /// - [`WireError::CommandRefused`](crate::WireError::CommandRefused) if it has no policies, if
    ///   an admin's overrides would stop applying, or if it changes `ipv6_prefix`.
    /// - [`WireError::CatalogUnavailable`](crate::WireError::CatalogUnavailable) during an outage.
    ///
    /// After an error for which [`Error::may_have_counted`] holds, the outcome is unknown: either
    /// all nodes activate the policies, or none does.
    pub async fn apply_policies(&self, text: &str) -> Result<ActivePolicies, Error> {
        call_admin(self, call::admin::apply_policies(text, None, false)).await
    }

    /// Like [`Admin::apply_policies`], but only if `expected` is still the active set, so that a
    /// concurrent change is not overwritten.
    ///
    /// # Errors
    /// Also fails with [`WireError::PoliciesChanged`](crate::WireError::PoliciesChanged) if a
    /// different set is active.
    pub async fn replace_policies(
        &self,
        expected: &ActivePolicies,
        text: &str,
    ) -> Result<ActivePolicies, Error> {
        let expected = Some(vec![expected.tag()]);
        call_admin(self, call::admin::apply_policies(text, expected, false)).await
    }

    /// Like [`Admin::replace_policies`], even if overrides stop applying, or if a new `ipv6_prefix`
    /// gives IPv6 clients a fresh budget.
    pub async fn force_policies(
        &self,
        expected: &ActivePolicies,
        text: &str,
    ) -> Result<ActivePolicies, Error> {
        let expected = Some(vec![expected.tag()]);
        call_admin(self, call::admin::apply_policies(text, expected, true)).await
    }

    /// Lists the last 20 versions of the policies that the node knows of, newest first.
    pub async fn policy_history(&self) -> Result<Vec<PolicyVersion>, Error> {
        call_admin(self, call::admin::policy_history()).await
    }

    /// Returns a version of the policies as `limits.toml` text, or `None` if the cluster does not
    /// keep it. To roll back, pass the text to [`Admin::replace_policies`].
    pub async fn policy_text(&self, version: u64) -> Result<Option<String>, Error> {
        call_admin(self, call::admin::policy_text(version)).await
    }

    /// Closes the connection, and returns once the node has been notified.
    pub async fn close(self) {
        self.session.connection.close_and_flush().await;
    }

    /// Sends a request, and decodes its response.
    async fn exchange(
        &self,
        timeout: Duration,
        request: &AdminRequest<'_>,
    ) -> Result<AdminResponse, Error> {
        let mut encoded = Vec::new();
        frame::encode_within(MAX_ADMIN_REQUEST_BYTES, request, &mut encoded)
            .map_err(|error| new_error::malformed(error.to_string()))?;

        let Ok(result) = tokio::time::timeout(timeout, self.round_trip(&encoded)).await else {
            return Err(new_error::timeout(timeout, true));
        };
        let bytes = result.map_err(|error| {
            tracing::debug!(%error, address = %self.address(), "admin request failed");
            Error::ConnectionLost
        })?;

        let mut frames = FrameBuffer::with_max(MAX_ADMIN_RESPONSE_BYTES);
        frames.push(&bytes);
        let body = frames.take().ok().flatten();
        let response = body.and_then(|body| frame::decode_extensible(body).ok());
        response.ok_or(Error::UnexpectedResponse)
    }

    async fn round_trip(
        &self,
        request: &[u8],
    ) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        let (mut send, mut recv) = self.session.connection.quic.open_bi().await?;
        send.write_all(request).await?;
        send.finish()?;
        let max_bytes = PREFIX_BYTES + MAX_ADMIN_RESPONSE_BYTES;
        Ok(recv.read_to_end(max_bytes).await?)
    }
}

/// Sends any admin request.
pub async fn call_admin<T>(admin: &Admin, call: AdminCall<'_, T>) -> Result<T, Error> {
    call_admin_within(admin, call, admin.timeout).await
}

/// Like [`call_admin`], with another timeout than the builder's.
pub async fn call_admin_within<T>(
    admin: &Admin,
    call: AdminCall<'_, T>,
    timeout: Duration,
) -> Result<T, Error> {
    let response = admin.exchange(timeout, call.request()).await?;
    Ok(call.result(response)?)
}

/// Sends one of the steps that create or restore a cluster.
pub async fn init_step(admin: &Admin, step: InitStep<'_>) -> Result<InitOutcome, Error> {
    call_admin(admin, call::admin::init(step)).await
}

/// Hashes keys as the node does.
pub fn key_hasher(admin: &Admin) -> KeyHasher {
    KeyHasher::new(&admin.session.welcome.key_secret)
}

/// Returns the number of UDP datagrams received. A slow node still acknowledges packets, so this
/// keeps growing unless the node is dead.
pub fn datagrams_received(admin: &Admin) -> u64 {
    admin.session.connection.quic.stats().udp_rx.datagrams
}
