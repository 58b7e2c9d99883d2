//! A key's stored overrides, one for each [`OverrideLayer`].
//!
//! Layers hold settings and no counts, so changing one cannot touch the key's usage. Nothing
//! happens when a layer expires: every read skips it from then on.

use ratelimit_core::policy::{
    DenialCause, KeyOverride, Limits, MAX_NOTE_BYTES, OverrideLayer, OverrideLimits, Policy,
    TimeZone, are_names_storable,
};
use ratelimit_core::protocol::client::WireBlock;
use ratelimit_core::types::{GrantedPermits, SlotTime};
use serde::{Deserialize, Serialize};

use super::block::{Block, Blocks};
use super::expiry::Expiry;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Layers {
    blocks: Blocks,
    temporary: Option<Box<StoredOverride>>,
    permanent: Option<Box<StoredOverride>>,
    /// The note of the admin's block. It is dropped with that block.
    note: Option<Box<str>>,
}

/// The stored form of a [`KeyOverride`], which does not change when that message does.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct StoredOverride {
    limits: Option<OverrideLimits>,
    reset_day: Option<u8>,
    timezone: Option<String>,
    expiry: Expiry,
}

/// What applies to a key while it is not blocked. It has `limits` or a `tier` or, if it has
/// neither, the limits of the policy file.
#[derive(Debug)]
pub struct KeySettings<'layers, 'policy> {
    pub limits: Option<&'layers Limits>,
    /// The tier's name and its limits.
    pub tier: Option<(&'policy String, &'policy Limits)>,
    pub zone: &'policy TimeZone,
    pub reset_day: u8,
}

/// The block of a key that ends last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastBlock {
    pub cause: DenialCause,
    /// `None` if it does not expire.
    pub expires_in_ms: Option<u64>,
}

impl Layers {
    /// The layers of a key that has no overrides.
    pub const NONE: &'static Self = &Self {
        blocks: Blocks::NONE,
        temporary: None,
        permanent: None,
        note: None,
    };

    /// Takes each setting from the topmost layer that has it. A tier or a zone that no longer
    /// exists is skipped.
    #[inline]
    pub fn settings<'policy>(
        &self,
        policy: &'policy Policy,
        now: SlotTime,
    ) -> KeySettings<'_, 'policy> {
        let mut settings = KeySettings {
            limits: None,
            tier: None,
            zone: &policy.timezone,
            reset_day: 1,
        };
        for stored in self.bottom_up().filter(|stored| now < stored.expiry.time()) {
            settings.apply(stored, policy);
        }
        settings
    }

    /// The layers beneath the block, including one that has expired.
    fn bottom_up(&self) -> impl Iterator<Item = &StoredOverride> {
        self.permanent
            .as_deref()
            .into_iter()
            .chain(self.temporary.as_deref())
    }

    /// Whether the key is `unlimited` beneath its blocks. `file_limits` are those that `policy` has
    /// for it.
    pub fn is_unlimited(&self, policy: &Policy, file_limits: &Limits, now: SlotTime) -> bool {
        *self.limits(policy, file_limits, now) == Limits::UNLIMITED
    }

    /// A copy without the blocks that do not apply: the pause of a key that has since become
    /// `unlimited`, and a block by a `block_for` that the policy does not enforce.
    #[must_use]
    pub fn in_force(&self, policy: &Policy, file_limits: &Limits, now: SlotTime) -> Self {
        let mut layers = self.clone();
        if self.is_unlimited(policy, file_limits, now) {
            layers.lift_pause();
        }
        if !enforces_block_for(policy) {
            layers.lift_denial_block();
        }
        layers
    }

    pub fn is_blocked_by_admin(&self, now: SlotTime) -> bool {
        self.blocks.admin_until().is_some_and(|until| now < until)
    }

    /// The time left of the block that `block_for` has imposed, or 0.
    pub fn denial_block_ms(&self, now: SlotTime) -> u64 {
        self.blocks
            .denial
            .map_or(0, |block| block.until.ms_since(now))
    }

    /// The block that `block_for` has imposed, whether or not it is in force.
    pub fn denial_block(&self, now: SlotTime) -> Option<KeyOverride> {
        let block = self.blocks.live(now).denial?;
        Some(KeyOverride {
            expires_in_ms: left_ms(block.until, now),
            automatic: true,
            ..KeyOverride::blocked()
        })
    }

    /// The time left of a pause, or 0.
    #[inline]
    pub fn pause_ms(&self, now: SlotTime) -> u64 {
        self.blocks
            .pause_until
            .map_or(0, |until| until.ms_since(now))
    }

    /// Of all that blocks the key, the block that ends last. `file_limits` are those that `policy`
    /// has for it.
    pub fn last_block(
        &self,
        policy: &Policy,
        file_limits: &Limits,
        now: SlotTime,
    ) -> Option<LastBlock> {
        let blocks = self.blocks.live(now);
        let after_denial = blocks.denial.filter(|_| enforces_block_for(policy));
        let pause_until = blocks
            .pause_until
            .filter(|_| !self.is_unlimited(policy, file_limits, now));
        let limits_until = self.blocked_limits_until(policy, file_limits, now);

        // A tie goes to the later entry.
        let ends = [
            (DenialCause::BlockFor, after_denial.map(|block| block.until)),
            (DenialCause::Pause, pause_until),
            (DenialCause::PolicyBlock, limits_until),
            (DenialCause::AdminBlock, blocks.admin_until()),
        ];
        let &(cause, until) = ends.iter().max_by_key(|(_, until)| *until)?;
        Some(LastBlock {
            cause,
            expires_in_ms: left_ms(until?, now),
        })
    }

    /// Sums up all that blocks the key. `file_limits` are those that `policy` has for it.
    pub fn describe_block(
        &self,
        policy: &Policy,
        file_limits: &Limits,
        now: SlotTime,
    ) -> Option<WireBlock> {
        let last = self.last_block(policy, file_limits, now)?;
        let has_blocked_limits = *self.limits(policy, file_limits, now) == Limits::BLOCKED;
        Some(WireBlock {
            expires_in_ms: last.expires_in_ms,
            automatic: !has_blocked_limits && !self.is_blocked_by_admin(now),
        })
    }

    /// If the policy file or a tier makes the key's limits `blocked`, returns when that ends.
    fn blocked_limits_until(
        &self,
        policy: &Policy,
        file_limits: &Limits,
        now: SlotTime,
    ) -> Option<SlotTime> {
        let has_blocked_limits = |at| *self.limits(policy, file_limits, at) == Limits::BLOCKED;
        has_blocked_limits(now).then(|| match &self.temporary {
            Some(temporary) if !has_blocked_limits(temporary.expiry.time().max(now)) => {
                temporary.expiry.time()
            }
            _ => SlotTime::NEVER,
        })
    }

    /// The key's limits beneath its blocks.
    fn limits<'a>(
        &'a self,
        policy: &'a Policy,
        file_limits: &'a Limits,
        now: SlotTime,
    ) -> &'a Limits {
        let settings = self.settings(policy, now);
        let tier_limits = settings.tier.map(|(_, limits)| limits);
        settings.limits.or(tier_limits).unwrap_or(file_limits)
    }

    /// The time until the temporary override expires, if the key has one.
    pub fn temporary_expires_in_ms(&self, now: SlotTime) -> Option<u64> {
        left_ms(self.temporary.as_ref()?.expiry.time(), now).filter(|&ms| ms > 0)
    }

    /// The override in `layer`, with the time that it has left. Of several blocks, this is the
    /// admin's, or else the one that ends last.
    pub fn get(&self, layer: OverrideLayer, now: SlotTime) -> Option<KeyOverride> {
        match layer {
            OverrideLayer::Block => {
                let blocks = self.blocks.live(now);
                let until = blocks.admin_until().or_else(|| blocks.until())?;
                let note = self.note.as_deref().filter(|_| blocks.admin.is_some());
                Some(KeyOverride {
                    expires_in_ms: left_ms(until, now),
                    note: note.map(str::to_owned),
                    automatic: blocks.admin.is_none(),
                    ..KeyOverride::blocked()
                })
            }
            OverrideLayer::Temporary => self.temporary.as_ref()?.read(now),
            OverrideLayer::Permanent => self.permanent.as_ref()?.read(now),
        }
    }

    /// All overrides that have not expired, from the top down.
    pub fn all(&self, now: SlotTime) -> impl Iterator<Item = KeyOverride> {
        OverrideLayer::ALL
            .into_iter()
            .filter_map(move |layer| self.get(layer, now))
    }

    /// Replaces the layer of `value`, on behalf of an admin. Automatic blocks stay.
    pub fn set(&mut self, value: KeyOverride, now: SlotTime) {
        let layer = value.layer();
        let expiry = match value.expires_in_ms {
            Some(ms) => Expiry::At(now.plus_ms(ms)),
            None => Expiry::Never,
        };
        let stored = StoredOverride {
            limits: value.limits,
            reset_day: value.reset_day,
            timezone: value.timezone,
            expiry,
        };
        match layer {
            OverrideLayer::Block => {
                self.blocks.admin = Some(expiry);
                self.note = value.note.map(String::into_boxed_str);
            }
            OverrideLayer::Temporary => self.temporary = Some(Box::new(stored)),
            OverrideLayer::Permanent => self.permanent = Some(Box::new(stored)),
        }
    }

    pub fn lift(&mut self, layer: OverrideLayer) {
        match layer {
            OverrideLayer::Block => self.blocks = Blocks::NONE,
            OverrideLayer::Temporary => self.temporary = None,
            OverrideLayer::Permanent => self.permanent = None,
        }
    }

    /// Starts a block after a denial, unless the key is blocked already.
    pub fn impose(&mut self, block: Block, now: SlotTime) {
        if self.blocks.live(now).count() == 0 {
            self.blocks.denial = Some(block);
        }
    }

    /// Pauses the key, unless it has a pause that ends later.
    pub fn pause(&mut self, duration_ms: u64, now: SlotTime) {
        let until = now.plus_ms(duration_ms);
        self.blocks.pause_until = self.blocks.pause_until.max(Some(until));
    }

    pub const fn lift_pause(&mut self) {
        self.blocks.pause_until = None;
    }

    pub const fn lift_denial_block(&mut self) {
        self.blocks.denial = None;
    }

    /// See [`Block::excuse`].
    pub(crate) fn excuse(&mut self, grant: GrantedPermits, now: SlotTime) -> bool {
        self.blocks
            .denial
            .as_mut()
            .is_some_and(|block| block.excuse(grant, now))
    }

    /// Whether the key has more than one kind of block. They may have expired.
    pub const fn has_several_blocks(&self) -> bool {
        self.blocks.count() > 1
    }

    // Storage

    /// Whether `layer` holds anything, even if that has expired.
    pub const fn stores(&self, layer: OverrideLayer) -> bool {
        match layer {
            OverrideLayer::Block => self.blocks.count() > 0,
            OverrideLayer::Temporary => self.temporary.is_some(),
            OverrideLayer::Permanent => self.permanent.is_some(),
        }
    }

    pub(crate) fn drop_expired(&mut self, now: SlotTime) {
        self.blocks = self.blocks.live(now);
        if self.blocks.admin.is_none() {
            self.note = None;
        }
        self.temporary.take_if(|stored| stored.expiry.time() <= now);
    }

    /// When a layer or a block has last ended, of those that have not been dropped yet.
    pub fn last_ended(&self, now: SlotTime) -> Option<SlotTime> {
        let ends = [
            self.blocks.admin_until(),
            self.blocks.pause_until,
            self.blocks.denial.map(|block| block.until),
            self.temporary.as_ref().map(|stored| stored.expiry.time()),
        ];
        ends.into_iter().flatten().filter(|&end| end <= now).max()
    }

    /// When the last layer expires.
    pub(crate) fn expires_at(&self) -> SlotTime {
        let blocked_until = self.blocks.until().unwrap_or(SlotTime::ZERO);
        let expiries = self.bottom_up().map(|stored| stored.expiry.time());
        expiries.fold(blocked_until, SlotTime::max)
    }

    /// How long a grant counts under the layers' own limits, or 0.
    pub(crate) fn longest_window_ms(&self) -> u64 {
        let windows = self.bottom_up().map(|stored| match &stored.limits {
            Some(OverrideLimits::Limits(limits)) => limits.longest_window_ms(),
            Some(OverrideLimits::Tier(_)) | None => 0,
        });
        windows.max().unwrap_or(0)
    }

    /// The approximate memory of the layers, including this struct.
    pub(crate) fn heap_bytes(&self) -> usize {
        let stored = self.bottom_up().map(StoredOverride::heap_bytes);
        size_of::<Self>() + stored.sum::<usize>() + self.note_bytes()
    }

    pub(crate) fn is_storable(&self) -> bool {
        self.note_bytes() <= MAX_NOTE_BYTES && self.bottom_up().all(StoredOverride::is_storable)
    }

    fn note_bytes(&self) -> usize {
        self.note.as_deref().map_or(0, str::len)
    }
}

impl<'layers, 'policy> KeySettings<'layers, 'policy> {
    /// Lays `value` on top of the settings.
    fn apply(&mut self, value: &'layers StoredOverride, policy: &'policy Policy) {
        match &value.limits {
            Some(OverrideLimits::Limits(limits)) => {
                self.limits = Some(limits);
                self.tier = None;
            }
            Some(OverrideLimits::Tier(name)) => {
                if let Some(tier) = policy.tiers.get_key_value(name) {
                    self.limits = None;
                    self.tier = Some(tier);
                }
            }
            None => {}
        }
        if let Some(day) = value.reset_day {
            self.reset_day = day;
        }
        if let Some(Ok(zone)) = value.timezone.as_deref().map(TimeZone::cached) {
            self.zone = zone;
        }
    }
}

impl StoredOverride {
    /// The override with the time that it has left, unless it has expired.
    fn read(&self, now: SlotTime) -> Option<KeyOverride> {
        let expires_in_ms = match self.expiry {
            Expiry::Never => None,
            Expiry::At(time) if now < time => Some(time.ms_since(now)),
            Expiry::At(_) => return None,
        };
        Some(KeyOverride {
            limits: self.limits.clone(),
            expires_in_ms,
            reset_day: self.reset_day,
            timezone: self.timezone.clone(),
            automatic: false,
            note: None,
        })
    }

    fn is_storable(&self) -> bool {
        are_names_storable(self.limits.as_ref(), self.timezone.as_deref())
    }

    fn heap_bytes(&self) -> usize {
        let limits = match &self.limits {
            Some(OverrideLimits::Limits(_)) => size_of::<Limits>(),
            Some(OverrideLimits::Tier(name)) => name.len(),
            None => 0,
        };
        size_of::<Self>() + limits + self.timezone.as_ref().map_or(0, String::len)
    }
}

const fn enforces_block_for(policy: &Policy) -> bool {
    policy.block_for.is_some() && policy.enforces(DenialCause::BlockFor)
}

/// Returns `None` for something that does not expire.
fn left_ms(expires_at: SlotTime, now: SlotTime) -> Option<u64> {
    (expires_at != SlotTime::NEVER).then(|| expires_at.ms_since(now))
}
