//! The calls of the Rust client.

use distributed_rate_limiter::listing::{OverrideFilter, UsageFilter};
use distributed_rate_limiter::overrides::OverrideLayer;
use distributed_rate_limiter::{Check, Client, Error, KeyOverride, Limit, Reservation, WireError};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::input::{Input, Target};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QuicCall {
    CheckAndRefund,
    InlineCheck,
    Peek,
    Batch,
    CheckAll,
    Wait,
    WaitAll,
    ReserveAll,
    ChargeAll,
    Usage,
    SetUsage,
    Reset,
    Pause,
    SetOverride,
    GetOverride,
    DeleteOverride,
    ListOverrides,
    ListUsage,
}

impl QuicCall {
    pub(super) const ALL: [Self; 18] = [
        Self::CheckAndRefund,
        Self::InlineCheck,
        Self::Peek,
        Self::Batch,
        Self::CheckAll,
        Self::Wait,
        Self::WaitAll,
        Self::ReserveAll,
        Self::ChargeAll,
        Self::Usage,
        Self::SetUsage,
        Self::Reset,
        Self::Pause,
        Self::SetOverride,
        Self::GetOverride,
        Self::DeleteOverride,
        Self::ListOverrides,
        Self::ListUsage,
    ];

    /// Calls with several keys have the most orders of events.
    pub(super) const fn weight(self) -> u32 {
        match self {
            Self::CheckAll | Self::WaitAll | Self::ReserveAll => 4,
            _ => 1,
        }
    }

    /// Makes the call with random arguments, and returns whether it has succeeded.
    pub(super) async fn send(self, client: &Client, input: &mut Input) -> bool {
        let result = self.try_send(client, input).await;
        let refusal = result.as_ref().err().and_then(Error::refusal);
        assert_ne!(refusal, Some(&WireError::Internal), "{self:?}");
        result.is_ok()
    }

    async fn try_send(self, client: &Client, input: &mut Input) -> Result<(), Error> {
        let Target { policy, key, cost } = input.target();
        let key = key.as_str();
        let targets = input.targets();
        let checks: Vec<_> = targets.iter().map(to_check).collect();
        match self {
            Self::CheckAndRefund => {
                let decision = client.check(policy, key).cost(cost).await?;
                if let Some(grant) = decision.grant {
                    client.refund(policy, key, grant).await?;
                }
                Ok(())
            }
            Self::InlineCheck => {
                let limit = Limit::per_second(input.random.random_range(1..5));
                client.check("inline", key).limits(limit).await.map(drop)
            }
            Self::Peek => client.peek(policy, key).cost(cost).await.map(drop),
            Self::Batch => {
                let results = client.check_batch(checks).await;
                results.into_iter().try_for_each(|result| result.map(drop))
            }
            Self::CheckAll => client.check_all(checks).await.map(drop),
            Self::Wait => {
                let call = client.wait(policy, key).cost(cost);
                call.max_wait(input.duration(600)).await.map(drop)
            }
            Self::WaitAll => {
                let call = client.wait_all(checks);
                call.max_wait(input.duration(600)).await.map(drop)
            }
            Self::ReserveAll => {
                let mut call = client.reserve_all(checks).ttl(input.duration(2000));
                if input.random.random() {
                    call = call.max_wait(input.duration(600));
                }
                if input.random.random() {
                    call = call.id(key);
                }
                match call.await {
                    Err(Error::RateLimitExceeded { .. }) => Ok(()),
                    result => close(result?.reservation, targets.len(), input).await,
                }
            }
            Self::ChargeAll => client.charge_all(checks).await.map(drop),
            Self::Usage => client.usage(policy, key).await.map(drop),
            Self::SetUsage => client.set_usage(policy, key, &[Some(cost)]).await,
            Self::Reset => client.reset(policy, key).await,
            Self::Pause => {
                let duration = input.duration(500);
                client.pause(policy, key, duration).await.map(drop)
            }
            Self::SetOverride => {
                let value = if input.random.random() {
                    KeyOverride::blocked()
                } else {
                    KeyOverride::limits(Limit::per_second(2).into())
                };
                let value = value.expires_in(input.duration(2000));
                client.set_override(policy, key, value).await.map(drop)
            }
            Self::GetOverride => client.get_override(policy, key).await.map(drop),
            Self::DeleteOverride => {
                let layer = *OverrideLayer::ALL.choose(&mut input.random).unwrap();
                client.delete_override(policy, key, layer).await.map(drop)
            }
            Self::ListOverrides => {
                let filter = OverrideFilter::default();
                let page = client.list_overrides(&filter, None).await?;
                client.list_overrides(&filter, page.next).await.map(drop)
            }
            Self::ListUsage => {
                let filter = UsageFilter::new("closed");
                client.list_usage(&filter, None).await.map(drop)
            }
        }
    }
}

fn to_check(target: &Target) -> Check<'_> {
    Check::new(target.policy, &target.key).cost(target.cost)
}

/// Settles, cancels, renews or just drops a reservation of `keys` keys.
async fn close(reservation: Reservation, keys: usize, input: &mut Input) -> Result<(), Error> {
    match input.random.random_range(0..4) {
        0 => {
            let costs: Vec<_> = (0..keys).map(|_| input.cost()).collect();
            Ok(reservation.settle_all(costs).await?)
        }
        1 => Ok(reservation.cancel().await?),
        2 => reservation.renew().await,
        _ => Ok(()),
    }
}
