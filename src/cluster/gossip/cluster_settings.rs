//! Cluster-wide settings: currently only the replica count.
//!
//! Every node stores the settings, and the higher version wins (a last-writer-wins register).
//!
//! ```text
//! settings = format (1; currently 1) version (8, little-endian) replicas (1)
//! ```

const FORMAT: u8 = 1;

/// The settings that an operator has chosen for the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ClusterSettings {
    /// Incremented by each change. 0 means that the defaults apply.
    version: u64,
    /// The desired replicas per slot: 1 or 3. A smaller cluster has fewer.
    replicas: u8,
}

/// A replica count other than 1 or 3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the replica count must be 1 or 3, not {0}: with 2, losing either replica stops all grants"
)]
pub(crate) struct InvalidReplicaCount(pub(crate) u8);

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            version: 0,
            replicas: 1,
        }
    }
}

impl ClusterSettings {
    /// # Errors
    /// Fails unless `replicas` is 1 or 3.
    pub(crate) fn new(version: u64, replicas: u8) -> Result<Self, InvalidReplicaCount> {
        match replicas {
            1 | 3 => Ok(Self { version, replicas }),
            other => Err(InvalidReplicaCount(other)),
        }
    }

    pub(crate) const fn version(self) -> u64 {
        self.version
    }

    pub(crate) const fn replicas(self) -> u8 {
        self.replicas
    }

    /// The next version of the settings, with a new replica count.
    ///
    /// # Errors
    /// Fails unless `replicas` is 1 or 3.
    pub(crate) fn with_replicas(self, replicas: u8) -> Result<Self, InvalidReplicaCount> {
        Self::new(self.version.saturating_add(1), replicas)
    }

    /// Adopts `other` if it is newer, and returns whether it was.
    pub(crate) fn merge(&mut self, other: Self) -> bool {
        let is_newer = other > *self;
        if is_newer {
            *self = other;
        }
        is_newer
    }

    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let mut bytes = vec![FORMAT];
        bytes.extend_from_slice(&self.version.to_le_bytes());
        bytes.push(self.replicas);
        bytes
    }

    /// Decodes the output of [`ClusterSettings::to_bytes`], or returns `None` if it is malformed.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let &[FORMAT, ref version @ .., replicas] = bytes else {
            return None;
        };
        let version = u64::from_le_bytes(version.try_into().ok()?);
        Self::new(version, replicas).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_settings_win_in_any_merge_order() {
        let first = ClusterSettings::default();
        let three = first.with_replicas(3).unwrap();
        let one = three.with_replicas(1).unwrap();
        for order in [
            [first, three, one],
            [one, three, first],
            [three, one, first],
        ] {
            let mut known = ClusterSettings::default();
            for settings in order {
                known.merge(settings);
            }
            assert_eq!(known, one);
        }
        // Concurrent changes on two nodes converge.
        let mut a = first.with_replicas(3).unwrap();
        let mut b = first.with_replicas(1).unwrap();
        a.merge(b);
        b.merge(a);
        assert_eq!(a, b);
    }

    #[test]
    fn settings_round_trip_and_malformed_bytes_are_rejected() {
        let settings = ClusterSettings::new(300, 3).unwrap();
        let bytes = settings.to_bytes();
        assert_eq!(bytes, [1, 44, 1, 0, 0, 0, 0, 0, 0, 3]);
        assert_eq!(ClusterSettings::from_bytes(&bytes), Some(settings));
        for len in 0..bytes.len() {
            assert_eq!(ClusterSettings::from_bytes(&bytes[..len]), None);
        }
        for bad in [[&bytes[..9], &[2]].concat(), [&bytes[..], &[0]].concat()] {
            assert_eq!(ClusterSettings::from_bytes(&bad), None);
        }
        assert_eq!(ClusterSettings::new(1, 2), Err(InvalidReplicaCount(2)));
    }
}
