//! Reports the policies whose keys were readable before they turned out to be credentials.

use std::collections::BTreeSet;

use super::failing_checks::Visibility;
use super::format::escape;
use super::redundancy::abbreviate;
use super::snapshot::ClusterSnapshot;

/// It is about the past, so it is no fault of the cluster.
pub(super) fn exposure_notice(
    cluster: &ClusterSnapshot<'_>,
    visibility: Visibility<'_>,
) -> Option<String> {
    let names = cluster
        .statuses()
        .flat_map(|it| &it.notices.exposed_policies);
    let names: BTreeSet<_> = names.filter(|name| (visibility.policy)(name)).collect();
    if names.is_empty() {
        return None;
    }

    let policies = abbreviate(names.iter().map(|name| format!("`{}`", escape(name))));
    Some(format!(
        "Some keys under {policies} were stored as text before the first check with a credential. \
         They are secret now, but earlier logs, exports and backups have them.\n\
         If they are credentials, replace any that others could have read, and set \
         `secret_keys = true` to end this notice. If they are not, set `secret_keys = false`."
    ))
}
