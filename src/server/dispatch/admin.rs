//! [`AdminRequests`]: the way to the node's admin API.

use ratelimit_cluster::audit::Actor;
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse};
use ratelimit_core::protocol::call::{AdminCall, CallError};

use super::backend::Backend;
use super::origin::Origin;
use crate::admission::Admission;
use crate::auth::Permission;

/// Executes admin requests. They bypass admission control, so that an overloaded node can still be
/// operated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AdminRequests<'d> {
    pub(super) backend: &'d dyn Backend,
    pub(super) admission: &'d Admission,
    pub(super) origin: &'d Origin,
}

impl AdminRequests<'_> {
    /// Executes `request` for the [caller](super::Dispatcher::for_caller), who must be an admin.
    pub(crate) async fn execute(self, request: &AdminRequest<'_>) -> AdminResponse {
        let open = self.admission.open_connections();
        match self.origin.authorized_actor(|_| Permission::AdministerAll) {
            Ok(actor) => self.backend.admin(request, &actor, open).await,
            Err(error) => AdminResponse::Failed(error),
        }
    }

    /// Asks this node about itself, as a probe does.
    pub(crate) async fn call_node<T>(self, call: AdminCall<'_, T>) -> Result<T, CallError> {
        let open = self.admission.open_connections();
        let response = self.backend.admin(call.request(), &Actor::THIS_NODE, open);
        call.result(response.await)
    }
}
