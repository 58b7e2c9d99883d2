//! The command line's door to a node: one connection, a stream a request.

use std::time::Duration;

use super::client::target;
use super::dial::Session;
use super::error::Error;
use crate::protocol::admin::{
    ActivePolicies, AdminRequest, AdminResponse, HotKeys, KeyInspection, KeyOwner, NodeCommand,
    NodeStatus, PolicySummary, RingStatus,
};
use crate::protocol::error::WireError;
use crate::protocol::frame::{
    FrameBuffer, MAX_ADMIN_REQUEST_BYTES, MAX_ADMIN_RESPONSE_BYTES, decode, encode_within,
};
use crate::protocol::replicas::SlotView;
use crate::types::validate_key;

/// Bytes of an answer's length before its body.
const LENGTH_BYTES: usize = 4;

/// Looks into one node, with an admin's certificate; see
/// [`Builder::connect_admin`](super::Builder::connect_admin).
///
/// Made for tools: it does not connect again, and each request is sent once. Each ends by the
/// builder's deadline.
///
/// ```no_run
/// use std::time::Duration;
/// use distributed_rate_limiter::client::{Client, Credentials, Role};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let admin = Client::builder()
///     .seeds(["limits-1.example:7400"])
///     .tls(Credentials::load("/etc/limits".as_ref(), Role::Admin)?)
///     .deadline(Duration::from_secs(5))
///     .connect_admin()
///     .await?;
/// println!("{} checks", admin.status().await?.checks);
/// for limit in admin.inspect("api", "user-7").await?.limits {
///     println!("{} buckets count", limit.buckets.len());
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Admin {
    session: Session,
    deadline: Duration,
}

impl Admin {
    pub(super) const fn new(session: Session, deadline: Duration) -> Self {
        Self { session, deadline }
    }

    /// The address of the node that answered.
    pub const fn address(&self) -> std::net::SocketAddr {
        self.session.address
    }

    /// What is counted of `key` under `policy`.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn inspect(&self, policy: &str, key: &str) -> Result<KeyInspection, Error> {
        let request = AdminRequest::Inspect(target(policy, key)?);
        match self.ask(&request).await? {
            AdminResponse::KeyInspection(inspected) => Ok(inspected),
            other => Err(unexpected(other)),
        }
    }

    /// The node's policies, by name, those that requests brought along included.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn policies(&self) -> Result<Vec<PolicySummary>, Error> {
        match self.ask(&AdminRequest::Policies).await? {
            AdminResponse::Policies(lines) => Ok(lines),
            other => Err(unexpected(other)),
        }
    }

    /// How the node is.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn status(&self) -> Result<NodeStatus, Error> {
        match self.ask(&AdminRequest::NodeStatus).await? {
            AdminResponse::NodeStatus(status) => Ok(*status),
            other => Err(unexpected(other)),
        }
    }

    /// The keys that are asked for most at the node, of those that it decides for.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn hot_keys(&self) -> Result<HotKeys, Error> {
        match self.ask(&AdminRequest::Hot).await? {
            AdminResponse::Hot(hot) => Ok(*hot),
            other => Err(unexpected(other)),
        }
    }

    /// The cluster as the node sees it.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn ring(&self) -> Result<RingStatus, Error> {
        match self.ask(&AdminRequest::RingStatus).await? {
            AdminResponse::RingStatus(ring) => Ok(*ring),
            other => Err(unexpected(other)),
        }
    }

    /// Who owns `key`, as the node knows it.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn owner(&self, key: &str) -> Result<KeyOwner, Error> {
        validate_key(key)?;
        match self.ask(&AdminRequest::KeyOwner(key)).await? {
            AdminResponse::KeyOwner(owner) => Ok(owner),
            other => Err(unexpected(other)),
        }
    }

    /// What the node knows and holds of a slot, 0 to 4095.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn slot(&self, slot: u16) -> Result<SlotView, Error> {
        match self.ask(&AdminRequest::Slot(slot)).await? {
            AdminResponse::Slot(view) => Ok(*view),
            other => Err(unexpected(other)),
        }
    }

    /// Changes a node's part in the cluster; returns when the node has accepted the command, which
    /// it then goes on to carry out (see [`Admin::ring`]).
    ///
    /// # Errors
    /// [`Error`]: [`CommandRefused`](WireError::CommandRefused) if it does not fit how things stand,
    /// and then nothing has changed. After [`Error::maybe_counted`] it may have been accepted or
    /// not; asking again does no harm.
    ///
    /// ```no_run
    /// use distributed_rate_limiter::client::{Admin, NodeCommand};
    /// # async fn example(admin: Admin) -> Result<(), Box<dyn std::error::Error>> {
    /// admin.node(NodeCommand::Drain).await?;
    /// while admin.ring().await?.owned() > 0 {
    ///     tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn node_command(&self, command: NodeCommand) -> Result<(), Error> {
        match self.ask(&AdminRequest::Node(command)).await? {
            AdminResponse::Done => Ok(()),
            other => Err(unexpected(other)),
        }
    }

    /// The policy set in force on the node, as text.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn policy_file(&self) -> Result<ActivePolicies, Error> {
        match self.ask(&AdminRequest::ActivePolicies).await? {
            AdminResponse::ActivePolicies(file) => Ok(file),
            other => Err(unexpected(other)),
        }
    }

    /// Puts the policies of this `limits.toml`, at most 1 MiB, in force on the whole cluster;
    /// returns the set when the node has it, and the other nodes follow.
    ///
    /// # Errors
    /// [`Error`]: [`Malformed`](WireError::Malformed) with all that is wrong in the text, or
    /// [`CommandRefused`](WireError::CommandRefused) if it does not fit how things stand, and then nothing
    /// has changed. Applying the same text again does no harm.
    pub async fn apply_policies(&self, text: &str) -> Result<ActivePolicies, Error> {
        match self.ask(&AdminRequest::PolicyApply(text)).await? {
            AdminResponse::Applied(file) => Ok(file),
            other => Err(unexpected(other)),
        }
    }

    /// As [`Admin::policy_apply`], but only in the place of `shown`, so that nothing is undone that somebody
    /// else has applied since.
    ///
    /// # Errors
    /// The same; [`CommandRefused`](WireError::CommandRefused) also if another set is in force by now.
    pub async fn replace_policies(
        &self,
        shown: &ActivePolicies,
        text: &str,
    ) -> Result<ActivePolicies, Error> {
        let request = AdminRequest::PolicyReplace((shown.version, shown.hash), text);
        match self.ask(&request).await? {
            AdminResponse::Applied(file) => Ok(file),
            other => Err(unexpected(other)),
        }
    }

    async fn ask(&self, request: &AdminRequest<'_>) -> Result<AdminResponse, Error> {
        let mut frame = Vec::new();
        encode_within(MAX_ADMIN_REQUEST_BYTES, request, &mut frame).map_err(|error| {
            WireError::Malformed {
                reason: error.to_string(),
            }
        })?;
        match tokio::time::timeout(self.deadline, self.exchange(&frame)).await {
            Ok(answer) => answer,
            Err(_) => Err(Error::Timeout {
                after: self.deadline,
                maybe_counted: true,
            }),
        }
    }

    async fn exchange(&self, frame: &[u8]) -> Result<AdminResponse, Error> {
        let lost = |error: &dyn std::error::Error| {
            tracing::debug!(error = %error, address = %self.session.address, "request failed");
            Error::ConnectionLost
        };
        let (mut send, mut recv) = self
            .session
            .connection
            .open_bi()
            .await
            .map_err(|error| lost(&error))?;
        send.write_all(frame).await.map_err(|error| lost(&error))?;
        if let Err(error) = send.finish() {
            return Err(lost(&error));
        }
        let answer = recv
            .read_to_end(MAX_ADMIN_RESPONSE_BYTES + LENGTH_BYTES)
            .await
            .map_err(|error| lost(&error))?;
        let mut frames = FrameBuffer::with_max(MAX_ADMIN_RESPONSE_BYTES);
        frames.push(&answer);
        let body = frames.take().ok().flatten();
        body.and_then(|body| decode(body).ok())
            .ok_or(Error::UnexpectedResponse)
    }
}

fn unexpected(response: AdminResponse) -> Error {
    match response {
        AdminResponse::Failed(error) => error.into(),
        AdminResponse::KeyInspection(_)
        | AdminResponse::Policies(_)
        | AdminResponse::NodeStatus(_)
        | AdminResponse::RingStatus(_)
        | AdminResponse::KeyOwner(_)
        | AdminResponse::Done
        | AdminResponse::ActivePolicies(_)
        | AdminResponse::Applied(_)
        | AdminResponse::Hot(_)
        | AdminResponse::Slot(_) => Error::UnexpectedResponse,
    }
}
