//! Building blocks of the Envoy service: deadlines, owned checks and status codes.

use std::marker::PhantomData;
use std::time::Duration;

use ratelimit_core::api::OwnedTarget;
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::client::{CheckRequest, PolicyKey, PolicyRef};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::{CheckMode, CheckResult};
use tonic::codec::{BufferSettings, Codec};
use tonic::metadata::MetadataMap;
use tonic::server::Grpc;
use tonic::{Code, Status, Streaming};
use tonic_prost::{ProstDecoder, ProstEncoder};

use crate::dispatch::Dispatcher;
use crate::frontend::long_key::shorten;

/// Enough for a thousand checks with the longest keys and policy names.
pub(super) const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// The initial size of a call's two buffers, which grow if they must. An ordinary message fits, and
/// tonic's default would be 8 KiB.
const INITIAL_BUFFER_BYTES: usize = 512;

/// The longest timeout of a call, and the timeout of one without `grpc-timeout`.
pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(10);

/// The most time that is reserved for the response to travel back to the caller.
const MAX_RESPONSE_MARGIN: Duration = Duration::from_millis(50);

/// Returns the call's `grpc-timeout`, capped at [`MAX_TIMEOUT`]. An invalid value is ignored.
pub(super) fn call_timeout(metadata: &MetadataMap) -> Duration {
    metadata
        .get("grpc-timeout")
        .and_then(|value| parse_timeout(value.to_str().ok()?))
        .map_or(MAX_TIMEOUT, |timeout| timeout.min(MAX_TIMEOUT))
}

/// Parses one to eight digits followed by a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 || digits.starts_with('+') {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

/// Returns the time by which a call must be decided for its response to arrive within `timeout`.
pub(super) fn decision_deadline(now: MonoTime, timeout: Duration) -> MonoTime {
    let margin = (timeout / 10).min(MAX_RESPONSE_MARGIN);
    now.plus(timeout.saturating_sub(margin))
}

pub(super) fn codec<Resp, Req>() -> Grpc<SmallBufferCodec<Resp, Req>>
where
    Resp: prost::Message + 'static,
    Req: prost::Message + Default + 'static,
{
    Grpc::new(SmallBufferCodec(PhantomData)).max_decoding_message_size(MAX_MESSAGE_BYTES)
}

/// Like tonic's codec for Protocol Buffers, but with buffers of [`INITIAL_BUFFER_BYTES`].
pub(super) struct SmallBufferCodec<Resp, Req>(PhantomData<(Resp, Req)>);

impl<Resp, Req> Codec for SmallBufferCodec<Resp, Req>
where
    Resp: prost::Message + 'static,
    Req: prost::Message + Default + 'static,
{
    type Encode = Resp;
    type Decode = Req;
    type Encoder = ProstEncoder<Resp>;
    type Decoder = ProstDecoder<Req>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(small_buffers())
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(small_buffers())
    }
}

fn small_buffers() -> BufferSettings {
    /// tonic's default. A response has only one message, which is sent at once anyway.
    const YIELD_THRESHOLD_BYTES: usize = 32 * 1024;
    BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
}

/// Reads the message of a unary call. If tonic did that, it would answer an oversized message with
/// an error, and the caller might fail open.
pub(super) async fn read_message<T>(
    mut stream: Streaming<T>,
    dispatcher: &Dispatcher,
) -> Result<T, Status> {
    let message = stream.message().await.inspect_err(|status| {
        if status.code() == Code::ResourceExhausted {
            dispatcher.recorder().record_overload();
        }
    })?;
    message.ok_or_else(|| Status::invalid_argument("the call has no message"))
}

/// A check that owns its strings, so that it can outlive the request message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GrpcCheck {
    target: OwnedTarget,
    is_credential: bool,
    /// Permits to consume, to charge or to refund.
    cost: u64,
}

impl GrpcCheck {
    /// A key that is too long is replaced by its hash.
    pub(super) fn new(policy: PolicyRef<'_>, key: &str, cost: u64, is_credential: bool) -> Self {
        let key = &shorten(key.into());
        let target = OwnedTarget::new(&PolicyKey { policy, key });
        Self {
            target,
            is_credential,
            cost,
        }
    }

    pub(super) fn policy_name(&self) -> &str {
        self.target.get().policy.name()
    }

    pub(super) fn is_inline(&self) -> bool {
        matches!(self.target.get().policy, PolicyRef::Inline { .. })
    }

    pub(super) const fn cost(&self) -> u64 {
        self.cost
    }

    pub(super) fn request(&self) -> CheckRequest<'_> {
        self.request_with_cost(self.cost)
    }

    pub(super) fn request_with_cost(&self, cost: u64) -> CheckRequest<'_> {
        CheckRequest {
            target: self.target.get(),
            cost,
            is_credential: self.is_credential,
            needs_receipt: false,
        }
    }

    /// Counts the check's cost, even beyond the limit. The decision says whether it has fitted.
    pub(super) async fn charge(&self, dispatcher: &Dispatcher, deadline: MonoTime) -> CheckResult {
        let charge = call::key::charge(self.request());
        let timeout = dispatcher.time_until(deadline);
        let response = dispatcher.command(charge.request(), timeout).await;
        Ok(charge.result(response)?)
    }

    /// Reports whether `cost` permits are available, without consuming any.
    pub(super) async fn peek(
        &self,
        cost: u64,
        dispatcher: &Dispatcher,
        deadline: MonoTime,
    ) -> CheckResult {
        let peek = [self.request_with_cost(cost)];
        let timeout = dispatcher.time_until(deadline);
        let results = dispatcher.decide(&peek, CheckMode::Peek, timeout);
        results.await.swap_remove(0)
    }

    /// Refunds the check's cost without naming a grant, and returns the number of permits refunded.
    pub(super) async fn refund(
        &self,
        dispatcher: &Dispatcher,
        deadline: MonoTime,
    ) -> Result<u64, WireError> {
        let refund = call::key::refund_oldest(self.target.get(), self.cost);
        let timeout = dispatcher.time_until(deadline);
        let response = dispatcher.command(refund.request(), timeout).await;
        Ok(refund.result(response)?)
    }
}

/// Converts an error to a gRPC status. Envoy treats every status but `OK` as a failure of the
/// service and applies its `failure_mode_deny` setting.
pub(super) fn to_status(error: &WireError) -> Status {
    let code = match error {
        WireError::KeyEmpty
        | WireError::KeyTooLong { .. }
        | WireError::CostAboveLimit { .. }
        | WireError::Malformed { .. }
        | WireError::InvalidInlineLimit { .. }
        | WireError::InvalidArgument { .. }
        | WireError::BatchTooLarge { .. } => Code::InvalidArgument,
        WireError::UnknownPolicy { .. } | WireError::UnknownReservation => Code::NotFound,
        WireError::InlineLimitsDisabled
        | WireError::VersionMismatch { .. }
        | WireError::ReservationRequired
        | WireError::PoliciesChanged { .. }
        | WireError::CommandRefused { .. } => Code::FailedPrecondition,
        WireError::Overloaded { .. }
        | WireError::KeyOverloaded { .. }
        | WireError::TooManyReservations { .. }
        | WireError::NewKeyRefused { .. }
        | WireError::QueueFull { .. } => Code::ResourceExhausted,
        WireError::Unavailable
        | WireError::NotOwner { .. }
        | WireError::CatalogUnavailable { .. }
        | WireError::CountsUnavailable { .. } => Code::Unavailable,
        WireError::DeadlineExceeded => Code::DeadlineExceeded,
        WireError::ResponseLost => Code::Unknown,
        WireError::RoleRefused { .. } => Code::PermissionDenied,
        _ => Code::Internal,
    };
    Status::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_parsed_and_capped() {
        for (text, expected) in [
            ("20m", Duration::from_millis(20)),
            ("1S", Duration::from_secs(1)),
            ("99999999u", MAX_TIMEOUT),
            ("5u", Duration::from_micros(5)),
            ("7n", Duration::from_nanos(7)),
            ("1M", MAX_TIMEOUT),
            ("99999999H", MAX_TIMEOUT),
            ("0m", Duration::ZERO),
            ("", MAX_TIMEOUT),
            ("m", MAX_TIMEOUT),
            ("20", MAX_TIMEOUT),
            ("+2m", MAX_TIMEOUT),
            ("999999999n", MAX_TIMEOUT),
            ("2é", MAX_TIMEOUT),
        ] {
            let mut metadata = MetadataMap::new();
            if let Ok(value) = text.parse() {
                metadata.insert("grpc-timeout", value);
            }
            assert_eq!(call_timeout(&metadata), expected, "{text}");
        }
        assert_eq!(call_timeout(&MetadataMap::new()), MAX_TIMEOUT);
    }
}
